package signing

import (
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/url"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// FlagPublicKey is the name of the flag that takes a line of `tke sigkey-public`.
const FlagPublicKey = "public-key"

const publicKeyPrefix = "tumbler-admin-1:"

func publicKeyCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "sigkey-public",
		Usage: "Print your name and public key as one line, to become an administrator",
		Description: "The line is no secret. Send it to the person who runs `tumbler tke auto-init` or `tumbler tke cryptounit-admin-add`. " +
			"The command tries your password first. If the workstation has no current signature key, this key becomes the current one.\n\n" +
			"Example:\n   tumbler tke sigkey-public",
		Flags: slices.Concat([]urfave.Flag{command.StringFlag("keynum", "`KEYNUM` or name of the key, if the workstation has several"), passwordFileFlag()},
			command.OutputFlags(), command.WorkstationFlags()),
		Action: Action(s, printPublicKey),
	}
}

func printPublicKey(s *Session) error {
	store, err := s.KeyStore()
	if err != nil {
		return err
	}
	keyNum, err := chooseOneKey(s, store)
	if err != nil {
		return err
	}
	key, err := s.OpenKey(keyNum, 0) // this checks the name and the public key in the file
	if err != nil {
		return err
	}
	selected, err := store.Selected()
	if err == nil && len(selected) == 0 {
		err = store.Select([]int{keyNum})
	}
	if err != nil {
		return err
	}
	info := key.Info()
	line := formatPublicKey(info.Administrator())
	return s.PrintResult(map[string]string{"line": line, "subject_key_identifier": info.SubjectKeyIdentifier}, func(w io.Writer) {
		command.PrintLine(w, "Those who sign must see this identifier beside your name:\n    %s\nSend this line:\n%s", info.SubjectKeyIdentifier, line)
	})
}

// chooseOneKey returns the key of --keynum, or else the only key of the workstation.
func chooseOneKey(s *Session, store SignatureKeyStore) (int, error) {
	if s.Has("keynum") {
		keyNums, err := s.ParseKeyNums(s.String("keynum", ""))
		if err != nil {
			return 0, err
		}
		if len(keyNums) > 1 {
			return 0, s.UsageErrorf("--keynum names more than one signature key")
		}
		return keyNums[0], nil
	}
	switch keys, err := store.List(); {
	case err != nil:
		return 0, err
	case len(keys) == 0:
		return 0, fmt.Errorf("%s has no signature key: create one with `tumbler tke sigkey-add`", s.Dir.Path())
	case len(keys) > 1:
		return 0, s.UsageErrorf("this workstation has %d signature keys: choose one with --keynum", len(keys))
	default:
		return keys[0].KeyNum, nil
	}
}

// formatPublicKey returns a line that needs no quotes in a shell.
func formatPublicKey(a order.Administrator) string {
	return publicKeyPrefix + url.QueryEscape(a.Name) + ":" + base64.RawURLEncoding.EncodeToString(a.Key)
}

// ParsePublicKey reads a line of `tke sigkey-public`. The line needs no checksum, because a key
// with a wrong character is not on the curve.
func ParsePublicKey(line string) (workstation.SigKeyInfo, error) {
	line = strings.Join(strings.Fields(line), "") // a mail program may have broken the line
	escaped, encoded, _ := strings.Cut(strings.TrimPrefix(line, publicKeyPrefix), ":")
	name, nameErr := url.QueryUnescape(escaped)
	der, derErr := base64.RawURLEncoding.DecodeString(encoded)
	key, keyErr := order.Administrator{Key: der}.PublicKey()
	if errors.Join(nameErr, derErr, keyErr) == nil {
		if info, err := workstation.NewSigKeyInfo(name, key); err == nil && formatPublicKey(info.Administrator()) == line {
			return info, nil
		}
	}
	return workstation.SigKeyInfo{}, errors.New("it is not a whole line of `tumbler tke sigkey-public`: copy all of it, from " + publicKeyPrefix + " on")
}
