package registers

import (
	"fmt"
	"io"
	"slices"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/card"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
)

// EnvKeyPartPassword is the environment variable with the password of key parts.
const EnvKeyPartPassword = "TUMBLER_KEYPART_PASSWORD"

const (
	envKeyPartValue    = "TUMBLER_KEYPART_VALUE"
	flagPartPasswords  = "part-password-file"
	flagKeyPartValue   = "value-file"
	partPasswordsUsage = "`FILE` with the passwords of the key parts, one per line, in the order of --mk [$TUMBLER_KEYPART_PASSWORD, $TUMBLER_KEYPART_PASSWORD_<KEYNUM>]"

	promptDescription     = "Enter a description for the key part:"
	messageKeyPartCreated = "A key part was created."
)

// keyPartPasswords says where a command finds passwords of key parts without a prompt.
func keyPartPasswords(flag string) command.PasswordSource {
	return command.PasswordSource{Env: EnvKeyPartPassword, Flag: flag}
}

// KeyPartCommands returns `tke mks`, `mk-add` and `mk-rm`.
func KeyPartCommands(s command.Streams) []*urfave.Command {
	return []*urfave.Command{
		{
			Name:        "mks",
			Usage:       "List the key parts on this workstation",
			Description: "Example:\n   tumbler tke mks",
			Flags:       slices.Concat(command.OutputFlags(), command.WorkstationFlags()),
			Action:      signing.Action(s, keyPartList),
		},
		{
			Name:  "mk-add",
			Usage: "Create a part of a master key, protected by a password",
			Description: "A master key has 2 or 3 parts, each with its own custodian. Only crypto units combine them.\n" +
				"Never put the value of a key part on the command line: every process on the machine could read it.\n\n" +
				"Examples:\n   tumbler tke mk-add --random --description 'first part of 2026'\n" +
				"   tumbler tke mk-add --value --description 'first part of 2026' --value-file FILE\n" +
				"   tumbler tke mk-add --random --description 'second part' --card 'pkcs11:token=carol?module-path=/usr/lib/softhsm/libsofthsm2.so'",
			Flags: slices.Concat([]urfave.Flag{
				command.BoolFlag("random", "create a random value"),
				command.BoolFlag("value", "ask for a value of 64 hex digits"),
				command.StringFlag("description", "`TEXT` for lists, at most 30 characters"),
				command.StringFlag(flagKeyPartValue, "`FILE` with the value for --value [$"+envKeyPartValue+" holds the value itself]"),
				command.StringFlag("password-file", "`FILE` with the password on its first line [$TUMBLER_KEYPART_PASSWORD]"),
				command.GeneratePasswordFlag("the key part"),
			}, signing.CardFlags(), command.OutputFlags(), command.WorkstationFlags()),
			Before: func(c *urfave.Context) error {
				if c.Args().Present() {
					return &command.UsageError{Command: command.CommandPath(c), Problem: fmt.Sprintf("the command takes 0 arguments, not %d. "+
						"If you typed the value of a key part, do not use that value: other processes and the history of your shell may have seen it", c.NArg())}
				}
				return nil
			},
			Action: signing.Action(s, keyPartAdd),
		},
		{
			Name:  "mk-rm",
			Usage: "Delete a key part from this workstation",
			Description: "Without a copy of its file the key part is lost. A master key that was loaded from it stays in the crypto units.\n\n" +
				"Example:\n   tumbler tke mk-rm --keynum 2 --yes",
			Flags: slices.Concat([]urfave.Flag{command.StringFlag("keynum", "`KEYNUM` or description of the key part"), command.YesFlag("delete the key part")}, command.OutputFlags(), command.WorkstationFlags()),
			Action: signing.Action(s, func(s *signing.Session) error {
				return s.RemoveFile("key part", s.ParsePartKeyNums, s.Dir.RemoveKeyPart, func(keyNum int) (name, card string, err error) {
					info, err := s.Dir.KeyPart(keyNum)
					return info.Description, info.Card, err
				})
			}),
		},
	}
}

func keyPartList(s *signing.Session) error {
	list, err := s.Dir.KeyParts()
	if err != nil {
		return err
	}
	if list == nil {
		list = []workstation.KeyPartInfo{}
	}
	return s.PrintResult(map[string]any{"mks": list}, func(w io.Writer) {
		if len(list) == 0 {
			command.PrintLine(w, "There are no key parts in %s: `tumbler tke mk-add` creates one.", s.Dir.Path())
			return
		}
		showKeyParts(w, list...)
	})
}

func showKeyParts(w io.Writer, list ...workstation.KeyPartInfo) {
	t := command.NewFixedTable("KEYNUM", "DESCRIPTION", "VERIFICATION PATTERN")
	for _, p := range list {
		if p.Pattern == "" {
			t.AddRow(p.KeyNum, p.Description, "-")
			continue
		}
		first, second := command.SplitPattern(p.Pattern)
		t.AddRow(p.KeyNum, p.Description, first)
		t.AddRow("", "", second)
	}
	t.Print(w)
	for _, p := range list {
		signing.ShowCard(w, p.KeyNum, p.Card)
	}
}

func keyPartAdd(s *signing.Session) error {
	if s.Bool("random") == s.Bool("value") {
		return s.UsageErrorf("give either --random, for a random value, or --value, to enter one")
	}
	if err := s.CheckExclusive("random", flagKeyPartValue); err != nil {
		return err
	}
	if uri, given, err := s.CardURI(); err != nil {
		return err
	} else if given {
		return addCardKeyPart(s, uri)
	}
	description, err := s.Ask("description", "", promptDescription)
	if err != nil {
		return err
	}
	if err := workstation.CheckDescription(description); err != nil {
		return s.UsageErrorf("%v", err)
	}
	value := workstation.RandomKeyPart()
	if s.Bool("value") {
		if value, err = readKeyPartValue(s); err != nil {
			return err
		}
	}
	defer clear(value)
	password, err := s.NewPassword(keyPartPasswords("password-file"), 0, "Enter a password to protect the key part:", description)
	if err != nil {
		return err
	}
	if existing, ok := findExistingPart(s.Dir, description, value, password.Text); ok {
		return s.PrintOK(existing, fmt.Sprintf("KEYNUM %d already is this key part: nothing was created.", existing.KeyNum))
	}
	info, err := s.Dir.AddKeyPart(description, value, password.Text)
	if err != nil {
		return err
	}
	return s.PrintResult(struct {
		workstation.KeyPartInfo
		Password string `json:"password,omitempty"`
	}{info, password.TextIfGenerated()}, func(w io.Writer) {
		command.PrintLine(w, "OK\n"+messageKeyPartCreated)
		showKeyParts(w, info)
		password.PrintIfGenerated(w)
	})
}

// findExistingPart returns the key part that has this description, value and password already.
func findExistingPart(dir *workstation.Dir, description string, value []byte, password string) (workstation.KeyPartInfo, bool) {
	all, err := dir.KeyParts()
	if err != nil {
		return workstation.KeyPartInfo{}, false // AddKeyPart, which follows, returns the same error
	}
	for _, p := range all {
		if p.Description != description || p.Pattern != masterkey.PatternOf(value).String() {
			continue
		}
		part, err := dir.OpenKeyPart(p.KeyNum, password)
		if err == nil {
			part.Erase()
		}
		return p, err == nil
	}
	return workstation.KeyPartInfo{}, false
}

// readKeyPartValue returns the value of a key part from the environment or a file, or else asks for
// it.
func readKeyPartValue(s *signing.Session) ([]byte, error) {
	text, err := s.Secret("key part value", envKeyPartValue, flagKeyPartValue)
	if err == nil && text == "" {
		text, err = s.AskPassword("Enter the key part value:", "set "+envKeyPartValue+", or give --"+flagKeyPartValue+" FILE")
	}
	if err != nil {
		return nil, err
	}
	value, err := workstation.ParseKeyPart(text)
	if err != nil {
		return nil, s.UsageErrorf("%v", err)
	}
	return value, nil
}

// addCardKeyPart creates a key part on a smart card, or uses an existing one, and writes its file.
func addCardKeyPart(s *signing.Session, uri card.URI) error {
	if !s.Bool("random") {
		return s.UsageErrorf("--%s needs --random: a smart card creates the value itself", signing.FlagCard)
	}
	uri, err := s.ResolveObject(uri, "description", promptDescription, workstation.CheckDescription)
	if err != nil {
		return err
	}
	token, err := s.OpenCard(uri)
	if err != nil {
		return err
	}
	if len(token.Suites()) == 0 {
		return fmt.Errorf("%w: %v supports neither RSA-OAEP nor ECDH with AES key wrap for keys that leave it", card.ErrCannotSeal, token.ID())
	}
	if !s.Bool(signing.FlagExisting) {
		if err := token.NewPart(uri.Object); err != nil {
			return signing.WithExistingHint(err)
		}
	}
	pattern, err := cardPartPattern(token, uri.Object)
	if err != nil {
		return err
	}
	info, err := s.Dir.AddCardKeyPart(uri.Object, uri.String(), pattern)
	if err != nil {
		return fmt.Errorf("the key part is on smart card %v, but its file was not written: run the command again with --%s: %w", token.ID(), signing.FlagExisting, err)
	}
	return s.PrintResult(info, func(w io.Writer) {
		command.PrintLine(w, "OK\n"+messageKeyPartCreated)
		showKeyParts(w, info)
		if pattern.IsZero() {
			command.PrintLine(w, "The smart card cannot compute the verification pattern of the key part. The crypto units show the pattern when the key part is loaded.")
		}
	})
}
