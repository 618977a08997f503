// Package signing has the signature keys of administrators: the commands that create, list and
// select them, and how a command opens the keys that it needs.
//
// A key is in a file that a password protects, on a smart card, or in a signing service.
// [SignatureKey] is an opened key of any kind, and [SignatureKeyStore] is where a command finds
// keys by KEYNUM.
package signing

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/card"
	"tumbler/cli/command"
	"tumbler/cli/signservice"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// EnvSigKeyPassword is the environment variable with the password of signature keys.
const EnvSigKeyPassword = "TUMBLER_SIGKEY_PASSWORD"

// sigKeyPasswords says where a command finds passwords of signature keys, and tokens of a signing
// service, without a prompt.
var sigKeyPasswords = command.PasswordSource{Env: EnvSigKeyPassword, Flag: "password-file"}

// Session is one run of a command that uses signature keys. It keeps the smart cards and the
// signing service open, so that the user types each PIN and token only once.
type Session struct {
	*command.Invocation
	Dir     *workstation.Dir // set by OpenDir
	service *serviceKeyStore // nil until a signing service is used
	cards   card.Sessions    // nil until a smart card is used
	answer  string           // the KEYNUMs that the user has typed
}

// Action returns the library's action for a command that uses the workstation directory, but no
// cluster.
func Action(s command.Streams, do func(*Session) error) urfave.ActionFunc {
	return command.Action(s, func(_ context.Context, i *command.Invocation) error {
		session := &Session{Invocation: i}
		if err := session.OpenDir(); err != nil {
			return err
		}
		return do(session)
	})
}

// OpenDir sets Dir.
func (s *Session) OpenDir() (err error) {
	s.Dir, err = s.WorkstationDir()
	return err
}

// SignatureKey is an opened signature key of an administrator.
type SignatureKey interface {
	order.Signer
	// Info describes the key, with the public key of the Signer.
	Info() workstation.SigKeyInfo
}

// KeyFlags returns the flags that select signature keys.
func KeyFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag("keynum", "`KEYNUM`s or names of the signature keys that sign, separated by commas. Default: the current keys (`tumbler tke sigkey-sel`)"),
		passwordFileFlag(),
	}
}

func passwordFileFlag() urfave.Flag {
	return command.StringFlag("password-file", "`FILE` with the passwords of the signature keys, one per line, in the order of --keynum, or without --keynum by KEYNUM "+
		"[$"+EnvSigKeyPassword+", $"+EnvSigKeyPassword+"_<KEYNUM>]")
}

// SignFlags returns a command's own flags, followed by the flags of all commands that sign with
// administrators' keys.
func SignFlags(own ...urfave.Flag) []urfave.Flag {
	return slices.Concat(own, KeyFlags(), command.OutputFlags(), command.ConnectionFlags(), command.WorkstationFlags())
}

// ChosenKeyNums returns the KEYNUMs of the keys that sign, and whether they were named for
// this command: by --keynum or as an answer. Otherwise they are the current keys.
func (s *Session) ChosenKeyNums() (keyNums []int, named bool, err error) {
	text := cmp.Or(s.String("keynum", ""), s.answer)
	if text == "" {
		store, err := s.KeyStore()
		if err != nil {
			return nil, false, err
		}
		if keyNums, err = store.Selected(); err != nil || len(keyNums) > 0 {
			return keyNums, false, err
		}
		if text, err = s.askForKeyNums(); err != nil {
			return nil, false, err
		}
		s.answer = text
	}
	keyNums, err = s.ParseKeyNums(text)
	return keyNums, true, err
}

// askForKeyNums asks which keys sign. The only key of a workstation needs no answer, but a script
// may give one.
func (s *Session) askForKeyNums() (text string, err error) {
	files, _ := s.Dir.SigKeys() // after an error the user chooses
	isOnly := s.service == nil && len(files) == 1
	if !isOnly || !s.IsInteractive() {
		text, err = s.Ask("keynum", "", "Enter the KEYNUM values of the signature keys to sign with, separated by spaces:")
	}
	if isOnly && text == "" {
		return fmt.Sprint(files[0].KeyNum), nil
	}
	return text, err
}

// HasSignatureKeys reports whether the user has, or has named, a signature key.
func (s *Session) HasSignatureKeys() bool {
	files, err := s.Dir.SigKeys()
	return len(files) > 0 || err != nil || s.Has("keynum") || s.Streams.Env(signservice.EnvURL) != ""
}

// OpenQuorum opens as many of the chosen signature keys as are needed. Each key must be in the list
// of administrators, and counts once.
func (s *Session) OpenQuorum(list *order.Administrators, needed int) ([]SignatureKey, error) {
	store, err := s.KeyStore()
	if err != nil {
		return nil, err
	}
	chosen, named, err := s.ChosenKeyNums()
	if err != nil {
		return nil, err
	}
	var signers []signer
	for index, n := range chosen {
		if len(signers) == needed && !named { // do not read another key, because that could ask for its token
			break
		}
		info, err := store.KeyInfo(n, index)
		if err != nil {
			return nil, err
		}
		isAdministrator := slices.ContainsFunc(list.List, func(a order.Administrator) bool { return bytes.Equal(a.Key, info.PublicKey) })
		if !isAdministrator && named {
			return nil, command.ReturnCodeErrorf(command.ReturnUnauthorized, 0, "KEYNUM %d, %s, is not an administrator of the crypto units: choose other keys with --keynum", n, info)
		}
		isCopy := slices.ContainsFunc(signers, func(s signer) bool { return bytes.Equal(s.PublicKey, info.PublicKey) })
		if isAdministrator && !isCopy {
			signers = append(signers, signer{info, index})
		}
	}
	if len(signers) < needed {
		return nil, command.ReturnCodeErrorf(command.ReturnTooFewSignatures, 0, "signing needs %s, and the chosen keys belong to %d: choose more keys with --keynum or `tumbler tke sigkey-sel`",
			command.Plural(needed, "administrator"), len(signers))
	}
	return s.openSigners(store, signers[:needed])
}

// signer is a chosen signature key.
type signer struct {
	workstation.SigKeyInfo
	index int // position among the chosen keys, and of the line in a password file
}

// openSigners opens signature keys. A file takes about a second, so files whose passwords need no
// prompt are opened at the same time. A password that is typed is checked before the next prompt,
// while the person who typed it is still at the keyboard.
func (s *Session) openSigners(store SignatureKeyStore, signers []signer) (keys []SignatureKey, err error) {
	keys, passwords := make([]SignatureKey, len(signers)), map[int]string{}
	for n, k := range signers {
		if k.Card == "" && s.service == nil {
			if password, given, err := s.PresetPassword(sigKeyPasswords, k.KeyNum, k.index); err != nil {
				return nil, err
			} else if given {
				passwords[n] = password
			}
		}
	}
	done := s.Busy("Unlocking " + command.Plural(len(passwords), "signature key"))
	var group sync.WaitGroup
	failures := make([]error, len(signers))
	for n, password := range passwords {
		group.Go(func() { keys[n], failures[n] = s.Dir.OpenSigKey(signers[n].KeyNum, password) })
	}
	group.Wait()
	done()
	if err := cmp.Or(failures...); err != nil {
		return nil, err
	}
	for n, s := range signers {
		if keys[n] != nil {
			continue
		}
		if keys[n], err = store.Open(s.KeyNum, s.index, PasswordPrompt(s.SigKeyInfo)); err != nil {
			return nil, err
		}
	}
	return keys, nil
}

// OpenKey opens a signature key. index is its position among the keys that the command uses,
// from 0.
func (s *Session) OpenKey(keyNum, index int) (SignatureKey, error) {
	store, err := s.KeyStore()
	if err != nil {
		return nil, err
	}
	info, err := store.KeyInfo(keyNum, index)
	if err != nil {
		return nil, err
	}
	return store.Open(keyNum, index, PasswordPrompt(info))
}

// PasswordPrompt returns the question for a signature key's password.
func PasswordPrompt(info workstation.SigKeyInfo) string {
	return "Enter the password for the signature key identified by:\n" + info.String()
}

// RequireKeyFiles returns an error if a signing service is used, where keys cannot be created or
// deleted from here.
func (s *Session) RequireKeyFiles() error {
	if s.Streams.Env(signservice.EnvURL) == "" {
		return nil
	}
	return fmt.Errorf("signature keys are created and deleted in the signing service, and listed in %s: to use key files instead, unset %s", signservice.KeysFile, signservice.EnvURL)
}
