package kmip

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/label"
)

func setupCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "setup",
		Usage:     "Make all that a program needs, and print its settings",
		ArgsUsage: "NAME",
		Description: "The command creates a root key, the adapter NAME, and a client. For a program that cannot create its key, it also creates that. " +
			"It keeps what exists: run it again after an interruption, or with --client for each further machine.\n\n" +
			"The directory gets the cluster's CA, and for the client " + identityRule + " The settings have the full paths of these files.\n\n" +
			"With a client certificate the command asks all operational nodes for their addresses. Without one it asks the nodes of --address. " +
			"The role KmipAdapterManager cannot create the root key: give --root-key, or have the role Writer too.\n\n" +
			"Programs:\n" + listPrograms() + "\n" +
			"Examples:\n   tumbler kmip setup orders-db --for percona-mongodb --dir orders-db\n" +
			"   tumbler kmip setup orders-db --for percona-mongodb --dir db2 --client db2\n" +
			"   tumbler kmip setup ceph --for ceph-rgw --dir ceph --kmip-address kms:5696",
		Flags: flags(
			command.StringFlag("for", "the `PROGRAM` that uses the adapter"),
			command.StringFlag("dir", "`DIRECTORY` for the client's files"),
			command.StringFlag("client", "`NAME` of the client and of its files. Default: that of the adapter"),
			command.StringFlag("root-key", "ID or alias of the root `KEY` for a new adapter. Default: a new key with the name kmip-NAME"),
			command.ListFlag("kmip-address", "`HOST:PORT` at which the program reaches KMIP, such as a load balancer whose name is in the nodes' certificates; "+
				"repeat the flag for more. Default: all operational nodes"),
		),
		Action: action(s, setUp),
	}
}

// setup is the result of `tumbler kmip setup`, and the input of the programs' templates.
type setup struct {
	Program   string   `json:"program"`
	Adapter   string   `json:"adapter"`
	AdapterID string   `json:"adapter_id"`
	IsNew     bool     `json:"adapter_is_new"`
	RootKeyID string   `json:"root_key_id"`
	Client    string   `json:"client"`
	ClientID  string   `json:"client_id"`
	Addresses []string `json:"addresses"` // at least one
	Files     files    `json:"files"`
	KeyID     string   `json:"key_id,omitempty"` // only for a program that cannot create its key
	KeyName   string   `json:"key_name,omitempty"`
	Settings  string   `json:"settings"` // text to paste, or values to enter
	Notes     string   `json:"notes"`    // says where
	Warnings  []string `json:"warnings,omitempty"`
}

// specialInSettings has the characters that some program's settings do not take literally.
const specialInSettings = "\"'`\\$%#;"

// readSetup checks the arguments, and returns what they say.
func readSetup(i *command.Invocation) (s setup, p program, err error) {
	s = setup{Program: i.String("for", ""), Adapter: i.Args[0], Client: cmp.Or(i.String("client", ""), i.Args[0]), Addresses: i.CommaSeparated("kmip-address", "")}
	n := slices.IndexFunc(programs, func(p program) bool { return p.name == s.Program })
	if n < 0 {
		return s, p, &command.UsageError{Problem: "--for must name a program", Command: command.CommandPath(i.Context), Advice: "The programs are:\n" + strings.TrimRight(listPrograms(), "\n")}
	}
	if !i.Has("dir") {
		return s, p, i.UsageErrorf("--dir is missing: name a directory for the client's key and certificate")
	}
	for _, address := range s.Addresses {
		if !isAddress(address) {
			return s, p, i.UsageErrorf("--kmip-address %.300q is not host:port, such as kms.example.com:5696", address)
		}
	}
	if err := checkName(i, s.Adapter); err != nil {
		return s, p, err
	}
	if s.Files, err = filesOf(i, s.Client); err != nil {
		return s, p, err
	}
	dir := filepath.Dir(s.Files.Key)
	if strings.ContainsAny(dir, specialInSettings) || label.Escape(dir) != dir {
		return s, p, i.UsageErrorf("a program would misread the path %q in its settings: give a --dir without invisible characters and without %s", dir, specialInSettings)
	}
	p, s.Files.CA = programs[n], filepath.Join(dir, "ca.pem")
	if p.needsCombinedFile {
		s.Files.Combined = filepath.Join(dir, s.Client+"-with-key.pem")
	}
	return s, p, nil
}

func setUp(ctx context.Context, i *command.Invocation, kms *client.KMS) error {
	s, p, err := readSetup(i)
	if err != nil {
		return err
	}
	a, err := kms.KMIPAdapter(ctx, s.Adapter)
	isNew := client.HasReason(err, "KMIP_NOT_FOUND_ERR")
	if err != nil && !isNew {
		return err
	}
	if len(s.Addresses) == 0 {
		if s.Addresses, s.Warnings, err = findAddresses(ctx, i); err != nil {
			return err
		}
	}
	authorities, err := textfile.ReadPEM(i.ClientConfig().CAFile) // the client has checked that the file has only certificates
	if err == nil {
		err = writeOnce(s.Files.CA, authorities, durable.ReplacePublic)
	}
	if err != nil {
		return err
	}
	if rootKey := i.String("root-key", ""); isNew {
		a, err = newAdapter(ctx, kms, s.Adapter, "for "+p.title, rootKey)
	} else if rootKey != "" {
		err = s.checkRootKey(ctx, kms, a, rootKey)
	}
	if err != nil {
		return err
	}
	s.AdapterID, s.IsNew, s.RootKeyID, s.Warnings = a.ID, isNew, a.ProfileData.RootKey, append(s.Warnings, problemsOf(a)...)
	if p.needsKey {
		key, err := findOrCreateKey(ctx, kms, a)
		if err != nil {
			return err
		}
		s.KeyID, s.KeyName = key.ID, a.Name
	}
	if err := s.addClient(ctx, kms, a); err != nil {
		return fmt.Errorf("the adapter %s and its root key exist, but its client was not set up: %w", a.Name, err)
	}
	if err := s.describe(p); err != nil {
		return err
	}
	return i.PrintResult(s, s.print)
}

// newAdapter creates an adapter. If rootKey is "", it first creates a root key.
func newAdapter(ctx context.Context, kms *client.KMS, name, description, rootKey string) (client.KMIPAdapter, error) {
	if rootKey == "" {
		// The alias finds the key after an interruption. It cannot have a dot.
		alias := "kmip-" + strings.ReplaceAll(name, ".", "_")
		want := client.CreateKeyRequest{Name: "kmip-" + name, Aliases: []string{alias}, Description: "Encrypts the objects of the KMIP adapter " + name}
		key, err := kms.Create(ctx, want)
		if client.HasReason(err, "KEY_ALIAS_NOT_UNIQUE_ERR") {
			// Whoever has a key ring can take the alias, and could then disable the key.
			key, err = kms.Metadata(ctx, alias)
			if err == nil && (key.Description != want.Description || key.KeyRingID != client.DefaultKeyRing || key.Imported) {
				err = fmt.Errorf("another key has the alias %s", alias)
			}
		}
		if err != nil {
			return client.KMIPAdapter{}, fmt.Errorf("cannot create a root key, so name an existing one with --root-key: %w", err)
		}
		rootKey = key.ID
	}
	return kms.CreateKMIPAdapter(ctx, name, description, rootKey)
}

// checkRootKey returns an error if an existing adapter has another root key than the user asks for.
func (s *setup) checkRootKey(ctx context.Context, kms *client.KMS, a client.KMIPAdapter, want string) error {
	if !isID(want) {
		key, err := kms.Metadata(ctx, want)
		if err != nil { // a KmipAdapterManager may not read keys
			s.Warnings = append(s.Warnings, fmt.Sprintf("the adapter keeps its root key %s, which may not be %s: %v", a.ProfileData.RootKey, want, err))
			return nil
		}
		want = key.ID
	}
	if !strings.EqualFold(want, a.ProfileData.RootKey) {
		return fmt.Errorf("the adapter %s exists, with the root key %s, and cannot get another one: omit --root-key, or choose another name", a.Name, a.ProfileData.RootKey)
	}
	return nil
}

// findOrCreateKey returns the active key that has the name of the adapter. It creates none if a
// client has destroyed that key: data may still need it, and a restored key would share its name.
func findOrCreateKey(ctx context.Context, kms *client.KMS, a client.KMIPAdapter) (none client.KMIPObject, err error) {
	found, _, err := kms.KMIPObjects(ctx, a.ID, client.KMIPObjectQuery{Name: a.Name})
	switch {
	case err != nil:
		return none, err
	case len(found) == 1 && found[0].Type == typeSymmetricKey && found[0].State == stateActive:
		return found[0], nil
	case len(found) > 0:
		return none, fmt.Errorf("the program needs one active symmetric key with the name %s, but the adapter has other objects with that name: "+
			"`tumbler kmip object list --adapter %[1]s --name %[1]s` lists them", a.Name)
	}
	for o, err := range kms.AllKMIPObjects(ctx, a.ID, client.KMIPObjectQuery{States: destroyedStates, Limit: 5000}) {
		if err != nil {
			return none, err
		}
		if o.Name == a.Name {
			return none, fmt.Errorf("a client has destroyed the key %s: run `tumbler kmip object restore --adapter %[1]s --activate %s`. "+
				"If no data needs it, `tumbler kmip object create` makes a new one", a.Name, o.ID)
		}
	}
	return kms.CreateKMIPKey(ctx, a.ID, a.Name)
}

// addClient enrolls the client, and writes its files.
func (s *setup) addClient(ctx context.Context, kms *client.KMS, a client.KMIPAdapter) error {
	registered, err := enroll(ctx, kms, a, s.Client, s.Files)
	if err != nil {
		return err
	}
	if time.Now().After(registered.ExpiresAt) {
		return fmt.Errorf("the certificate of the client %s has expired: for a new one, give another name with --client", s.Client)
	}
	if s.ClientID = registered.ID; s.Files.Combined == "" {
		return nil
	}
	key, err := textfile.ReadPEM(s.Files.Key)
	if err != nil {
		return err
	}
	both := append([]byte(registered.Certificate), key...)
	defer clear(key)
	defer clear(both)
	return writeOnce(s.Files.Combined, both, durable.Create)
}

func (s *setup) print(w io.Writer) {
	command.PrintLine(w, "OK\nThe client %s can use the adapter %s.", s.Client, s.Adapter)
	if s.IsNew {
		command.PrintLine(w, "That adapter is new, and has none of the keys of other adapters.")
	}
	command.PrintFields(w, "KMIP addresses", strings.Join(s.Addresses, ", "), "Root key", s.RootKeyID, "The program's key", s.KeyID,
		"Cluster's CA", s.Files.CA, "Certificate", s.Files.Certificate, "Private key", s.Files.Key, "Both in one file", s.Files.Combined)
	for _, warning := range s.Warnings {
		command.PrintWarning(w, "%s", warning)
	}
	for line := range strings.Lines("\n" + s.Notes + "\n") {
		command.PrintWrapped(w, "", strings.TrimSuffix(line, "\n"))
	}
	for line := range strings.Lines("\n" + s.Settings) {
		command.PrintLine(w, "%s", strings.TrimSuffix(line, "\n"))
	}
}
