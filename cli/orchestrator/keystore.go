package orchestrator

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/credentials"
	"tumbler/internal/textfile"
)

const keystoreHelp = "A keystore holds copies of the keys of a vault. It is this cluster (internal), another service with the same key interface (kms), AWS KMS (aws), " +
	"or a PKCS #11 token (pkcs11). KEYSTORE is its name or its ID."

// keystoreType is a value of --type.
type keystoreType struct {
	wire, variant      string
	required, optional []string // flags
	credentials        []string // what each line of the credentials is
}

var keystoreTypes = map[string]keystoreType{
	"internal": {client.KeystoreKMS, client.VariantInternal, nil, []string{"key-ring"}, nil},
	"kms": {client.KeystoreKMS, client.VariantKeyProtect, []string{"endpoint", "remote-instance"},
		[]string{"endpoint-ca", "token-endpoint", "key-ring", "variant"}, []string{"API key"}},
	"aws":    {client.KeystoreAWS, "", []string{"region"}, []string{"endpoint", "endpoint-ca"}, []string{"access key ID", "secret access key"}},
	"pkcs11": {client.KeystorePKCS11, "", []string{"module", "token"}, nil, []string{"PIN"}},
}

// connectionFlags has the name and the usage of each flag that says where a keystore is.
var connectionFlags = [][2]string{
	{"endpoint", "kms, aws: `URL` of the service. For aws only if it is not that of the region"},
	{"endpoint-ca", "kms, aws: PEM `FILE` of the CA that signed the endpoint's certificate"},
	{"remote-instance", "kms: `UUID` of the instance there"},
	{"token-endpoint", "kms: `URL` where the API key gets a token, if that is not the endpoint"},
	{"key-ring", "internal, kms: key `RING` of the keys"},
	{"region", "aws: `REGION`, such as eu-central-1"},
	{"module", "pkcs11: `NAME` of the library in the nodes' configuration"},
	{"token", "pkcs11: `LABEL` of the token"},
	{"variant", "kms: `VARIANT` key_protect (the default, also for Tumbler) or hpcs"}, // the last, since only a new keystore has it
}

// typeName returns the value of --type for a keystore.
func typeName(wire, variant string) string {
	for name, t := range keystoreTypes {
		if t.wire == wire && (name == "internal") == (variant == client.VariantInternal) {
			return name
		}
	}
	return wire
}

var keystores = kind[client.Keystore, client.KeystoreFields]{
	noun: "keystore", resources: (*client.KMS).Keystores, entry: func(k client.Keystore) client.Entry { return k.Entry }, fields: keystoreFields,
	header: []string{"TYPE", "GROUPS", "LOCATION"},
	row: func(k client.Keystore) []any {
		if k.Closing != "" {
			k.Location += " (being deleted)"
		}
		return []any{typeName(k.Type, k.Variant), strings.Join(k.Groups, ", "), k.Location}
	},
	print: func(w io.Writer, k client.Keystore) {
		printFields(w, k.Entry, "Type", typeName(k.Type, k.Variant), "Groups", strings.Join(k.Groups, ", "), "Location", k.Location, "Being deleted", k.Closing)
	},
	after: func(c *call, k client.Keystore) {
		if (c.Has("type") || c.Has("group")) && len(k.Groups) > 0 {
			c.Infof("Keys go there only if their template has --to %s:%s.\nFor an existing template: `tumbler template update TEMPLATE`, with a --to for\n"+
				"each of its keystores. Then `tumbler key align KEY` for each existing key.", typeName(k.Type, ""), k.Groups[0])
		}
	},
}

func keystoreFlags(isNew bool, own ...urfave.Flag) []urfave.Flag {
	list := append(own, nameFlags(isNew,
		command.ListFlag("group", "`GROUP` by which templates select it, at first default; repeat the flag for more"),
		command.StringFlag("credentials-file", "read the credentials from `FILE`, or with - from standard input"))...)
	for _, f := range connectionFlags {
		if isNew || f[0] != "variant" {
			list = append(list, command.StringFlag(f[0], f[1]))
		}
	}
	return list
}

func keystoreVerbs() []verb {
	const credentials = "The command asks for the credentials, unless a file has them: for kms an API key with the role Manager, for aws the access key ID and the " +
		"secret access key (on two lines, as the CSV file of the console, or as ~/.aws/credentials), for pkcs11 the PIN. The keystore must accept them. They are never shown again."
	return []verb{
		{"create NAME", "Connect a vault to a keystore", credentials,
			examples("here --type internal", "frankfurt --type aws --region eu-central-1 --credentials-file aws.txt", "hsm --type pkcs11 --module softhsm --token shop --dry-run",
				"branch --type kms --endpoint https://kms.example.com:8443 --endpoint-ca ca.pem --remote-instance 5d4c2a1e-1111-4222-8333-444455556666"),
			keystoreFlags(true, command.StringFlag("type", "`TYPE` internal, kms, aws or pkcs11"), command.BoolFlag("dry-run", "only try the connection")), keystores.create},
		{"list", "List the keystores of a vault", "", examples("--vault shop"), nil, keystores.list},
		{"show KEYSTORE", "Show the settings of a keystore", "", examples("frankfurt"), nil, keystores.show},
		{"status KEYSTORE", "Ask a keystore now whether it works", "The exit code is 1 if it does not.", examples("frankfurt"), nil, keystoreStatus},
		{"update KEYSTORE", "Renew the credentials of a keystore, or change its settings", "A new address needs the credentials again.\n\n" + credentials,
			examples("frankfurt --renew-credentials", "frankfurt --group default --group europe"),
			keystoreFlags(false, command.BoolFlag("renew-credentials", "ask for new credentials")), keystores.update},
		{"delete KEYSTORE", "Delete a keystore, and say what happens to its keys",
			"The keys stay in the vault, and in its other keystores. If the keystore no longer answers, run the command again with --mode disconnect.",
			examples("frankfurt --mode deactivate"),
			flags(command.StringFlag("mode", "`MODE` restrict (the default: it must have no keys), disconnect (its keys stay usable), deactivate or destroy"),
				command.YesFlag("delete the keystore")), deleteKeystore},
	}
}

func keystoreFields(c *call, in client.Reference, old *client.Keystore) (f client.KeystoreFields, err error) {
	name, err := c.oneOf("type", slices.Sorted(maps.Keys(keystoreTypes))...)
	if old != nil {
		name = typeName(old.Type, old.Variant)
	}
	if name == "" {
		return f, cmp.Or(err, c.UsageErrorf("--type is missing"))
	}
	t, needsCredentials := keystoreTypes[name], old == nil
	for _, flag := range connectionFlags {
		switch isRequired := slices.Contains(t.required, flag[0]); {
		case c.Has(flag[0]) && !isRequired && !slices.Contains(t.optional, flag[0]):
			return f, c.UsageErrorf("a keystore of type %s has no --%s", name, flag[0])
		case c.Has(flag[0]):
			needsCredentials = true
		case isRequired && old == nil:
			return f, c.UsageErrorf("a keystore of type %s needs --%s", name, flag[0])
		}
	}
	f.Vault, f.Groups = in, c.CommaSeparated("group", "")
	if f.Name, f.Description = c.names(old == nil); old == nil {
		f.Type, f.Variant = t.wire, cmp.Or(c.String("variant", ""), t.variant)
	}
	f.Instance, f.TokenEndpoint, f.KeyRing = c.String("remote-instance", ""), c.String("token-endpoint", ""), c.String("key-ring", "")
	f.Region, f.Module, f.Token = c.String("region", ""), c.String("module", ""), c.String("token", "")
	endpoint, secrets := &f.Endpoint, []*string{&f.APIKey}
	switch t.wire {
	case client.KeystoreAWS:
		endpoint, secrets = &f.AWSEndpoint, []*string{&f.AccessKeyID, &f.SecretAccessKey}
	case client.KeystorePKCS11:
		secrets = []*string{&f.PIN}
	}
	*endpoint = c.String("endpoint", "")
	if path := c.String("endpoint-ca", ""); path != "" {
		pem, err := textfile.ReadPEM(path)
		if f.CA = string(pem); err != nil {
			return f, fmt.Errorf("--endpoint-ca: %w", err)
		}
	}
	givesCredentials := c.Has("credentials-file") || c.Bool("renew-credentials")
	if givesCredentials && t.credentials == nil {
		return f, c.UsageErrorf("a keystore of type %s has no credentials", name)
	}
	if needsCredentials || givesCredentials {
		err = c.readCredentials(t, &f, secrets)
	}
	return f, err
}

// readCredentials reads one secret for each of t.credentials. A secret is never the value of a
// flag, which every process on the machine could read.
func (c *call) readCredentials(t keystoreType, f *client.KeystoreFields, secrets []*string) (err error) {
	path := c.String("credentials-file", "")
	if path == "" || t.credentials == nil {
		for n, name := range t.credentials {
			if *secrets[n], err = c.AskPassword("Enter the "+name+" for the keystore:", "give --credentials-file FILE"); err != nil {
				return err
			}
			if t.wire != client.KeystorePKCS11 { // only a PIN can have blanks
				*secrets[n] = textfile.Trim(*secrets[n])
			}
			if *secrets[n] == "" {
				return c.UsageErrorf("the %s is empty", name)
			}
		}
		return nil
	}
	return credentials.Read(c.Invocation, "--credentials-file", path, t.wire, f)
}

func keystoreStatus(c *call) error {
	k, err := keystores.find(c)
	if err != nil {
		return err
	}
	status, err := c.kms.KeystoreStatus(c.ctx, k.ID)
	if err != nil {
		return err
	}
	if status.Health != "ok" {
		return fmt.Errorf("the keystore %q does not work (%s): %s\n`tumbler keystore update` changes its address or its credentials", k.Name, words(status.Health), status.Message)
	}
	return c.PrintOK(status, "The keystore works.")
}

// deletionModes says for each value of --mode what happens to the keys.
var deletionModes = map[string]string{
	"restrict":   "It must have no keys.",
	"disconnect": "Its keys stay there as they are, and Tumbler no longer manages them.",
	"deactivate": "Its keys are deactivated there: applications can no longer use them.",
	"destroy": "Its keys are destroyed there: what only it can decrypt is lost.\n" +
		"With /api/v2 a Manager can restore them for 30 days. In this cluster that ends when the managed key is destroyed.",
}

func deleteKeystore(c *call) error {
	mode, err := c.oneOf("mode", slices.Sorted(maps.Keys(deletionModes))...)
	if err != nil {
		return err
	}
	e, err := keystores.confirm(c, "Delete %s?\n"+deletionModes[cmp.Or(mode, "restrict")])
	if err == nil {
		err = c.kms.Keystores().Delete(c.ctx, e.ID, client.ChangeOptions{ETag: e.ETag, Mode: mode})
	}
	if err != nil {
		return err
	}
	_, err = c.kms.Keystores().Get(c.ctx, e.ID)
	if answer, ok := errors.AsType[*client.KMSError](err); ok && answer.Status == http.StatusNotFound {
		return c.PrintOK(map[string]bool{"closing": false}, "The keystore was deleted.")
	}
	defer c.warnf("the change has not reached all keys of the keystore yet. The cluster continues, and `tumbler keystore list` shows the keystore until it is done. " +
		"If the keystore no longer answers, give --mode disconnect.")
	return c.PrintOK(map[string]bool{"closing": true}, "The keystore is being deleted.")
}
