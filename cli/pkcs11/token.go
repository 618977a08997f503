// Package pkcs11 has the commands that manage PKCS #11 tokens, and that configure the module with
// which applications use them.
package pkcs11

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"
	"golang.org/x/text/unicode/norm"

	"tumbler/api/client"
	"tumbler/cli/command"
	ck "tumbler/cryptoki"
	"tumbler/label"
)

// Command returns `tumbler pkcs11`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "pkcs11",
		Usage: "Manage PKCS #11 tokens, and configure the module for applications",
		Description: "Applications such as nginx, ssh and Java load the module libtumbler-pkcs11.so, and keep their keys in a token. The cluster stores the token, " +
			"and its crypto units use the keys. An application needs an API key and the PIN of the token's user.\n\n" +
			"Example:\n   tumbler pkcs11 token create web\n" +
			"   tumbler kms apikey create --name web --role KeyOperator --only-token web --secret-out web.key\n" +
			"   tumbler pkcs11 config --token web --api-key-file web.key --out pkcs11.yaml\n" +
			"   TUMBLER_PKCS11_CONFIG=pkcs11.yaml pkcs11-tool --module /usr/lib/libtumbler-pkcs11.so --login --list-objects",
		Subcommands: []*urfave.Command{tokenCommands(s), configCommand(s)},
	}
}

func tokenCommands(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "token",
		Usage: "Manage the tokens in which applications keep keys",
		Subcommands: []*urfave.Command{
			{
				Name:      "create",
				Usage:     "Create an empty token",
				ArgsUsage: "LABEL",
				Description: "LABEL has up to 32 bytes. A token has two PINs. Applications log in with the user's PIN, to use private keys. " +
					"The security officer (SO) sets a new PIN for the user, and can erase the token. The command asks for each PIN that it is not given.\n\n" +
					"You need the role KeystoreOperator or Manager.\n\n" +
					"Examples:\n   tumbler pkcs11 token create web\n   tumbler pkcs11 token create web --so-pin-file so.pin --pin-file user.pin",
				Flags:  flags(officerPIN.flag(), userPIN.flag()),
				Action: action(s, createToken),
			},
			{
				Name:        "list",
				Usage:       "List the tokens that your roles cover",
				Description: "Example:\n   tumbler pkcs11 token list",
				Flags:       flags(),
				Action:      action(s, listTokens),
			},
			{
				Name:      "show",
				Usage:     "Show a token, and list its keys and certificates",
				ArgsUsage: "LABEL",
				Description: "This needs no PIN, and shows no value of an object. Applications see the objects in the private keystore only after the user has logged in.\n\n" +
					"Example:\n   tumbler pkcs11 token show web",
				Flags:  flags(),
				Action: action(s, showToken),
			},
			{
				Name:      "unlock",
				Usage:     "Allow logins again after too many wrong PINs",
				ArgsUsage: "LABEL",
				Description: fmt.Sprintf("%d wrong PINs in a row lock a PIN. This command gives both PINs all their attempts back, and changes neither. ", ck.MaxPINAttempts) +
					"First find out who has sent the wrong ones: `tumbler audit show` has each attempt.\n\nExample:\n   tumbler pkcs11 token unlock web",
				Flags:  flags(),
				Action: action(s, unlockToken),
			},
			{
				Name:      "delete",
				Usage:     "Delete a token for good",
				ArgsUsage: "LABEL",
				Description: "A token that has objects needs --force. Its keys are destroyed at once, and no command restores them.\n\n" +
					"Examples:\n   tumbler pkcs11 token delete web\n   tumbler pkcs11 token delete web --force --yes",
				Flags:  flags(command.BoolFlag("force", "also destroy its keys and other objects"), command.YesFlag("delete the token")),
				Action: action(s, deleteToken),
			},
		},
	}
}

// flags returns a command's own flags, followed by those of the key interface.
func flags(own ...urfave.Flag) []urfave.Flag { return append(own, command.KMSFlags()...) }

// action is command.Action for a command that uses the key interface.
func action(s command.Streams, do func(context.Context, *command.Invocation, *client.KMS) error) urfave.ActionFunc {
	return command.Action(s, func(ctx context.Context, i *command.Invocation) error {
		kms, err := i.KMSClient(ctx)
		if err != nil {
			return err
		}
		return do(ctx, i, kms)
	})
}

// pinSource says where a command finds a PIN. A PIN is never an argument, which every process on
// the machine could read.
type pinSource struct {
	owner         ck.User
	fileFlag, env string
}

var (
	officerPIN = pinSource{ck.SecurityOfficer, "so-pin-file", "TUMBLER_SO_PIN"}
	userPIN    = pinSource{ck.NormalUser, "pin-file", "TUMBLER_PIN"}
)

func (p pinSource) flag() urfave.Flag {
	return command.StringFlag(p.fileFlag, fmt.Sprintf("`FILE` with the PIN of the %v [$%s holds the PIN itself]", p.owner, p.env))
}

// read returns a new PIN from the file or the environment. Without them it asks twice.
func (p pinSource) read(i *command.Invocation) (string, error) {
	name := fmt.Sprint("the PIN of the ", p.owner)
	pin, err := i.Secret(name, p.env, p.fileFlag)
	if problem := checkTypeable(pin); err == nil && pin != "" && problem != nil {
		return "", i.UsageErrorf("%s differs from what people would type: %v", name, problem)
	}
	if err == nil && pin == "" && !i.Has(p.fileFlag) {
		hint, again := fmt.Sprintf("give --%s FILE, or set %s", p.fileFlag, p.env), ""
		if pin, err = i.AskPassword("Choose "+name+":", hint); err == nil {
			again, err = i.AskPassword("Re-enter the PIN to confirm:", hint)
		}
		if err == nil && again != pin {
			err = errors.New("the two PINs are different")
		}
	}
	if err == nil && (len(pin) < ck.MinPINSize || len(pin) > ck.MaxPINSize || pin != strings.ToValidUTF8(pin, "")) { // JSON would replace other bytes
		err = i.UsageErrorf("%s must be text of %d to %d bytes", name, ck.MinPINSize, ck.MaxPINSize)
	}
	return pin, err
}

// checkTypeable returns an error if a PIN has other bytes than a keyboard gives for the same text.
// Applications send the bytes of a PIN as they are, so nothing could match the two later.
func checkTypeable(pin string) error {
	if err := label.CheckText(pin); err != nil {
		return err
	}
	if !norm.NFC.IsNormalString(pin) {
		return errors.New("it has a letter and its accent as two characters: save it in Unicode's composed form (NFC)")
	}
	return nil
}

func createToken(ctx context.Context, i *command.Invocation, kms *client.KMS) (err error) {
	n := client.NewPKCS11Token{Label: i.Args[0]}
	if n.SOPIN, err = officerPIN.read(i); err != nil {
		return err
	}
	if n.UserPIN, err = userPIN.read(i); err != nil {
		return err
	}
	made, err := kms.CreatePKCS11Token(ctx, n)
	if err != nil {
		return err
	}
	return i.PrintOK(made, fmt.Sprintf("The token %s was created.", made.Label), "Next, give an application access: see `tumbler pkcs11 config --help`.")
}

func listTokens(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	all, err := kms.PKCS11Tokens(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(all, func(w io.Writer) {
		if len(all.Tokens) == 0 {
			command.PrintLine(w, "Your roles cover no token. `tumbler pkcs11 token create LABEL` creates one.")
			return
		}
		t := command.NewTable("LABEL", "USER PIN", "SO PIN", "CREATED")
		for _, token := range all.Tokens {
			t.AddRow(token.Label, token.UserPIN, token.SOPIN, token.CreatedAt.Format(time.DateOnly))
		}
		t.Print(w)
	})
}

// objectsPerRequest is how many objects showToken asks for at once.
const objectsPerRequest = 1000

func showToken(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	token, err := kms.PKCS11Token(ctx, i.Args[0], "", objectsPerRequest)
	for err == nil && token.Next != "" {
		var page client.PKCS11Page
		page, err = kms.PKCS11Token(ctx, token.ID, token.Next, objectsPerRequest)
		token.Objects, token.Next = append(token.Objects, page.Objects...), page.Next
	}
	if err != nil {
		return err
	}
	token.SortObjects()
	return i.PrintResult(token, func(w io.Writer) {
		command.PrintFields(w, "Label", token.Label, "ID", token.ID, "Created", command.FormatTime(token.CreatedAt),
			"User PIN", token.UserPIN, "SO PIN", token.SOPIN, "Objects", len(token.Objects))
		if len(token.Objects) == 0 {
			return
		}
		t := command.NewTable("LABEL", "CKA_ID", "CLASS", "TYPE", "KEYSTORE", "USES")
		for _, o := range token.Objects {
			dash := command.DashIfEmpty
			if o.NeedsNoPIN() {
				o.Keystore += " (needs no PIN)"
			}
			t.AddRow(dash(o.Label), dash(command.ShortID(o.KeyID)), o.Class, dash(o.Type), o.Keystore, dash(strings.Join(o.Uses, ", ")))
		}
		command.PrintLine(w, "")
		t.Print(w)
		command.PrintLine(w, "")
		command.PrintLine(w, "An application needs the user's PIN for objects in the private keystore. For those in the public one, its API key is enough.")
		printWaysOut(w, token.Objects)
	})
}

// printWaysOut names the keys that can leave a token, and the objects that it trusts.
func printWaysOut(w io.Writer, objects []client.PKCS11Object) {
	list := func(title string, has func(client.PKCS11Object) bool) {
		var labels []string
		for _, o := range objects {
			if has(o) {
				labels = append(labels, o.Label)
			}
		}
		if len(labels) > 0 {
			command.PrintLine(w, "%s: %q", title, labels)
		}
	}
	list("Extractable", func(o client.PKCS11Object) bool { return o.Extractable && !o.WrapWithTrusted })
	list("Extractable only by trusted keys", func(o client.PKCS11Object) bool { return o.Extractable && o.WrapWithTrusted })
	list("Trusted", func(o client.PKCS11Object) bool { return o.Trusted })
}

func unlockToken(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	token, err := kms.UnlockPKCS11Token(ctx, i.Args[0])
	if err != nil {
		return err
	}
	return i.PrintOK(token, fmt.Sprintf("Both PINs of the token %s have %d attempts again.", token.Label, token.SOPIN.AttemptsLeft))
}

func deleteToken(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	token, err := kms.PKCS11Token(ctx, i.Args[0], "", 1)
	force := i.Bool("force") && token.Total > 0 // objects must not be destroyed after a question about an empty token
	switch {
	case err != nil:
	case token.Total == 0:
		err = i.Confirm("Delete the empty token %s?", token.Label)
	case force:
		err = i.Confirm("Delete the token %s, and destroy its %s? Nobody can restore them.", token.Label, command.Plural(token.Total, "object"))
	default:
		err = fmt.Errorf("the token %s has %s, and was not deleted: `tumbler pkcs11 token show` lists them, and --force destroys them",
			token.Label, command.Plural(token.Total, "object"))
	}
	if err == nil {
		err = kms.DeletePKCS11Token(ctx, token.ID, force)
	}
	if err != nil {
		return err
	}
	return i.PrintOK(client.Result{}, "The token was deleted.")
}
