package signing

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

const (
	promptName        = "Enter an administrator name to be associated with the signature key:"
	messageKeyCreated = "A signature key was created."
)

// Commands returns `tke sigkeys`, `sigkey-add`, `sigkey-public`, `sigkey-rm` and `sigkey-sel`.
func Commands(s command.Streams) []*urfave.Command {
	return []*urfave.Command{
		{
			Name:        "sigkeys",
			Usage:       "List the signature keys on this workstation",
			Description: "Example:\n   tumbler tke sigkeys",
			Flags:       slices.Concat(command.OutputFlags(), command.WorkstationFlags()),
			Action:      Action(s, sigKeys),
		},
		{
			Name:  "sigkey-add",
			Usage: "Create a signature key for an administrator",
			Description: "A password that is easy to guess is rejected.\n\nExamples:\n   TUMBLER_SIGKEY_PASSWORD=... tumbler tke sigkey-add --name Alice\n" +
				"   tumbler tke sigkey-add --name Bob --generate-password\n   tumbler tke sigkey-add --name Carol --card 'pkcs11:token=carol?module-path=/usr/lib/softhsm/libsofthsm2.so'",
			Flags: slices.Concat([]urfave.Flag{
				command.StringFlag("name", "`NAME` of the administrator, at most 30 characters"),
				command.StringFlag("password-file", "`FILE` with the password on its first line [$"+EnvSigKeyPassword+"]"),
				command.GeneratePasswordFlag("the signature key"),
			}, CardFlags(), command.OutputFlags(), command.WorkstationFlags()),
			Action: Action(s, sigKeyAdd),
		},
		publicKeyCommand(s),
		{
			Name:        "sigkey-rm",
			Usage:       "Delete a signature key from this workstation",
			Description: "Without a copy of its file the key is lost.\n\nExample:\n   tumbler tke sigkey-rm --keynum 2 --yes",
			Flags:       slices.Concat([]urfave.Flag{command.StringFlag("keynum", "`KEYNUM` or name of the key"), command.YesFlag("delete the key")}, command.OutputFlags(), command.WorkstationFlags()),
			Action: Action(s, func(s *Session) error {
				if err := s.RequireKeyFiles(); err != nil {
					return err
				}
				return s.RemoveFile("signature key", s.ParseKeyNums, s.Dir.RemoveSigKey, func(keyNum int) (name, card string, err error) {
					info, err := s.Dir.SigKey(keyNum)
					return info.Name, info.Card, err
				})
			}),
		},
		{
			Name:        "sigkey-sel",
			Usage:       "Select the current signature keys, which sign from now on",
			Description: "Example:\n   tumbler tke sigkey-sel --keynum 1,2",
			Flags:       slices.Concat([]urfave.Flag{command.StringFlag("keynum", "`KEYNUM`s or names of the keys, separated by commas"), passwordFileFlag()}, command.OutputFlags(), command.WorkstationFlags()),
			Action:      Action(s, sigKeySelect),
		},
	}
}

// sigKeyOutput describes a signature key in the JSON output.
type sigKeyOutput struct {
	workstation.SigKeyInfo
	Current bool `json:"current"`
}

func sigKeys(s *Session) error {
	store, err := s.KeyStore()
	if err != nil {
		return err
	}
	keys, err := store.List()
	if err != nil {
		return err
	}
	selected, err := store.Selected()
	if err != nil {
		return err
	}
	list := make([]sigKeyOutput, len(keys))
	for n, k := range keys {
		list[n] = sigKeyOutput{k, slices.Contains(selected, k.KeyNum)}
	}
	return s.PrintResult(map[string]any{"sigkeys": list}, func(w io.Writer) {
		if len(keys) == 0 {
			command.PrintLine(w, "There are no signature keys in %s: `tumbler tke sigkey-add` creates one.", s.Dir.Path())
			return
		}
		ShowSigKeys(w, keys)
		for _, k := range keys {
			ShowCard(w, k.KeyNum, k.Card)
		}
		if len(selected) > 0 {
			command.PrintLine(w, "Current signature keys: KEYNUM %s", command.JoinNumbers(selected))
		}
	})
}

// ShowSigKeys prints a table of signature keys.
func ShowSigKeys(w io.Writer, keys []workstation.SigKeyInfo) {
	t := command.NewFixedTable("KEYNUM", "DESCRIPTION", "SUBJECT KEY IDENTIFIER")
	for _, k := range keys {
		ski := "unknown without its token" // a key in a signing service
		if k.SubjectKeyIdentifier != "" {
			ski = workstation.ShortSKI(k.SubjectKeyIdentifier) + "..."
		}
		t.AddRow(k.KeyNum, k.Name, ski)
	}
	t.Print(w)
}

func sigKeyAdd(s *Session) error {
	if err := s.RequireKeyFiles(); err != nil {
		return err
	}
	if uri, given, err := s.CardURI(); err != nil {
		return err
	} else if given {
		return addCardSigKey(s, uri)
	}
	name, err := s.Ask("name", "", promptName)
	if err != nil {
		return err
	}
	info, password, err := s.CreateSigKey(name, 0)
	if err != nil {
		return err
	}
	return s.PrintResult(struct {
		workstation.SigKeyInfo
		Password string `json:"password,omitempty"`
	}{info, password.TextIfGenerated()}, func(w io.Writer) {
		command.PrintLine(w, "OK\n"+messageKeyCreated)
		password.PrintIfGenerated(w)
	})
}

// CreateSigKey creates a signature key in a file, and returns its password too. index is the
// position of the key among the keys that the command uses, from 0.
func (s *Session) CreateSigKey(name string, index int) (workstation.SigKeyInfo, command.ChosenPassword, error) {
	if err := order.CheckAdministratorName(name); err != nil {
		return workstation.SigKeyInfo{}, command.ChosenPassword{}, s.UsageErrorf("%v", err)
	}
	password, err := s.NewPassword(sigKeyPasswords, index, "Enter a password to protect the signature key:", name)
	if err != nil {
		return workstation.SigKeyInfo{}, password, err
	}
	defer s.Busy("Protecting the signature key with its password")()
	info, err := s.Dir.AddSigKey(name, password.Text)
	return info, password, err
}

// RemoveFile runs a command that deletes the file of a signature key or key part. read returns the
// name in the file, and the URI of the smart card, if the key or key part is on one.
func (s *Session) RemoveFile(noun string, parse func(string) ([]int, error), remove func(keyNum int) error, read func(keyNum int) (name, card string, err error)) error {
	answer, err := s.Ask("keynum", "", "Enter the KEYNUM of the "+noun+" to delete:")
	if err != nil {
		return err
	}
	keyNums, err := parse(answer)
	if err != nil {
		return err
	}
	if len(keyNums) > 1 {
		return s.UsageErrorf("%s is not one KEYNUM", strconv.Quote(answer))
	}
	keyNum := keyNums[0]
	result := map[string]int{"keynum": keyNum}
	name, card, err := read(keyNum)
	if errors.Is(err, workstation.ErrNotFound) {
		return s.PrintOK(result, fmt.Sprintf("There is no %s with KEYNUM %d: nothing was deleted.", noun, keyNum))
	}
	if err != nil {
		return err
	}
	if err := s.Confirm("Delete %s %d (%s) from this workstation?", noun, keyNum, name); err != nil {
		return err
	}
	if err := remove(keyNum); err != nil {
		return err
	}
	lines := []string{"The " + noun + " was deleted."}
	if card != "" {
		lines = append(lines, "It is still on the smart card. To delete it there, use the card's own tools; to use it again, add it with --existing.")
	}
	return s.PrintOK(result, lines...)
}

func sigKeySelect(s *Session) error {
	store, err := s.KeyStore()
	if err != nil {
		return err
	}
	answer, err := s.Ask("keynum", "", "Enter the KEYNUM values to select as current signature keys, separated by spaces:")
	if err != nil {
		return err
	}
	keyNums, err := s.ParseKeyNums(answer)
	if err != nil {
		return err
	}
	lines := make([]string, len(keyNums))
	for index, n := range keyNums {
		if _, err := store.Open(n, index, fmt.Sprintf("Enter the password for KEYNUM %d:", n)); err != nil {
			return err
		}
		lines[index] = fmt.Sprintf("KEYNUM %d has been made the current signature key.", n)
	}
	if err := store.Select(keyNums); err != nil {
		return err
	}
	return s.PrintOK(map[string][]int{"keynums": keyNums}, lines...)
}
