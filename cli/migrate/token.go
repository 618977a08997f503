package migrate

import (
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	ck "tumbler/cryptoki"
	"tumbler/internal/command/keymove"
)

const (
	envFromPIN = "TUMBLER_FROM_PIN"
	envPIN     = "TUMBLER_PIN"
)

func tokenCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "pkcs11",
		Usage: "Copy the keys and certificates of any PKCS #11 token",
		Description: "This copies the extractable keys, the public keys and the certificates into a token here, with their labels, ids and uses, " +
			"and lists the rest. Keys travel wrapped, and each is proved before it is stored. " +
			"It changes no object on either side, so you can stop it and run it again.\n\n" +
			"It needs the program tumbler-cards, the user's PIN of both tokens, and here the role KeyOperator.\n\n" +
			"Example:\n   tumbler pkcs11 token create web\n" +
			"   tumbler migrate pkcs11 --from-module /usr/lib/softhsm/libsofthsm2.so --token web --dry-run",
		Flags: objectFlags(append(sourceTokenFlags(),
			command.StringFlag("token", "`LABEL` of the token here"),
			command.StringFlag("pin-file", "`FILE` with the PIN of its user [$"+envPIN+" holds the PIN itself]"),
			command.ListFlag("only", "copy only the objects with this `LABEL`; repeat the flag for more"),
			command.BoolFlag("drop-templates", "also copy keys with CKA_WRAP_TEMPLATE or CKA_UNWRAP_TEMPLATE, without those"),
		)...),
		Action: command.Action(s, migrateToken),
	}
}

func sourceTokenFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("from-module", "`FILE` with the PKCS #11 library of the old token"),
		command.StringFlag("from-token", "`LABEL` of the old token, or slot:NUMBER, if the library has several"),
		command.StringFlag("from-pin-file", "`FILE` with the PIN of its user [$"+envFromPIN+" holds the PIN itself]"),
		command.BoolFlag("from-no-pin", "do not log in, since the old token has no PIN"),
	}
}

// readPIN returns a PIN from its file, the environment or the terminal.
func readPIN(i *command.Invocation, of, flag, env string) (string, error) {
	if path := i.String(flag, ""); path != "" {
		text, err := i.ReadText(path)
		if err != nil {
			return "", fmt.Errorf("--%s: %w", flag, err)
		}
		return i.ExistingPIN(path, text)
	}
	if pin := i.SecretEnv(env); pin != "" {
		return pin, nil
	}
	return i.AskPassword("PIN of "+of+":", "set "+env+", or give --"+flag+" FILE")
}

func openSourceToken(ctx context.Context, i *command.Invocation) (*keymove.Token, error) {
	if err := i.CheckExclusive("from-no-pin", "from-pin-file"); err != nil {
		return nil, err
	}
	hasPIN := i.Has("from-pin-file") || i.SecretEnv(envFromPIN) != ""
	pin := func(isRequired bool) (string, error) {
		switch hasNone := i.Bool("from-no-pin"); {
		case hasNone && isRequired:
			return "", errors.New("the old token needs its PIN: leave out --from-no-pin")
		case hasNone:
			return "", nil
		case !isRequired && !hasPIN: // it may still hide its private objects
			i.Infof("The old token does not demand a PIN. If it has none, give --from-no-pin.")
		}
		return readPIN(i, "the old token", "from-pin-file", envFromPIN)
	}
	return keymove.OpenSource(ctx, i.String("from-module", ""), i.String("from-token", ""), pin, announceOnce(i))
}

func listObjects(ctx context.Context, i *command.Invocation, token *keymove.Token) ([]keymove.Object, error) {
	defer i.Busy("Listing the objects")()
	return token.Objects(ctx)
}

// readToken returns the objects of the old token, with their attributes.
func readToken(ctx context.Context, i *command.Invocation, token *keymove.Token) ([]oldObject, error) {
	found, err := listObjects(ctx, i, token)
	if err != nil {
		return nil, err
	}
	all := make([]oldObject, len(found))
	for n := range all {
		all[n].Object = found[n]
	}
	err = describeAll(ctx, i, all, func(ctx context.Context, o *oldObject) error {
		err := token.Describe(ctx, &o.Object)
		o.id, o.name = hex.EncodeToString(o.Attributes[ck.CKA_ID]), string(o.Attributes[ck.CKA_LABEL])
		return err
	})
	stays := map[string]bool{} // an id, or else a label, joins a pair and its certificate
	for _, o := range all {
		pair, why := cmp.Or(o.id, o.name), o.Obstacle()
		if pair != "" && o.Attributes.Class() == ck.CKO_PRIVATE_KEY && why != nil && (why.Code == "not-extractable" || why.Code == "unsupported") {
			stays[pair] = true
		}
	}
	for n, o := range all {
		all[n].lacksPrivateKey = stays[cmp.Or(o.id, o.name)] && !o.Attributes.IsSecret(ck.CKA_VALUE)
	}
	return slices.DeleteFunc(all, oldObject.IsPartOfToken), err
}

func migrateToken(ctx context.Context, i *command.Invocation) error {
	label := i.String("token", "")
	if label == "" || i.String("from-module", "") == "" {
		return i.UsageErrorf("give the library of the old token with --from-module, and the label of the token here with --token")
	}
	config, err := targetConfig(ctx, i)
	if err != nil {
		return err
	}
	from, err := openSourceToken(ctx, i)
	if err != nil {
		return err
	}
	defer from.Close()
	pin, err := readPIN(i, "the token here", "pin-file", envPIN)
	if err != nil {
		return err
	}
	to, err := keymove.OpenTarget(ctx, config, label, pin, announceOnce(i))
	if err != nil {
		return err
	}
	defer to.Close()
	all, err := objectsToMove(ctx, i, from, to)
	if err != nil {
		return err
	}
	m := &keymove.Mover{From: &from.Side, To: &to.Side, DryRun: i.Bool("dry-run"), DropTemplates: i.Bool("drop-templates")}
	defer m.Close()
	if err := negotiate(ctx, i, m); err != nil {
		return err
	}
	r, err := moveAll(ctx, i, m, all, func(oldObject, keymove.Object) error { return nil }) // the token has it
	if err != nil {
		return err
	}
	return r.print(i, "`tumbler pkcs11 config` writes the configuration for your programs.")
}

// objectsToMove returns the chosen objects of the old token, each with what may be its copy.
func objectsToMove(ctx context.Context, i *command.Invocation, from, to *keymove.Token) ([]oldObject, error) {
	all, err := readToken(ctx, i, from)
	if err != nil {
		return nil, err
	}
	if len(all) == 0 {
		return nil, errors.New("the old token shows no object: check --from-token, and the configuration of its library")
	}
	here, err := listObjects(ctx, i, to)
	if err != nil {
		return nil, err
	}
	there := make([]keymove.Object, len(all))
	for n, o := range all {
		there[n] = o.Object
	}
	for n, earlier := range keymove.Match(there, here) {
		all[n].earlier = earlier
	}
	only := i.StringSlice("only")
	for _, label := range only {
		if !slices.ContainsFunc(all, func(o oldObject) bool { return o.name == label }) {
			return nil, fmt.Errorf("the old token has no object with the label %q. Nothing was copied", label)
		}
	}
	return slices.DeleteFunc(all, func(o oldObject) bool { return len(only) > 0 && !slices.Contains(only, o.name) }), nil
}
