package sealing

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"tumbler/durable"
)

// ErrPINRejected means that a node does not log in to its token until an operator allows it.
var ErrPINRejected = errors.New("the token has rejected the PIN")

// PINGuard is the path of a file that exists after a token has rejected the PIN. A token locks
// itself after a few wrong PINs, and a supervisor starts a node again and again. The file is empty,
// because even the hash of a mistyped PIN would give away the right one.
type PINGuard string

// Check returns ErrPINRejected if the file exists.
func (g PINGuard) Check() error {
	switch _, err := os.Lstat(string(g)); {
	case err == nil:
		return fmt.Errorf("%w, and more attempts could lock it: correct sealing.pkcs11.pin_file, and then delete %s", ErrPINRejected, g)
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return nil
}

// Allow is like Check, but also returns an error if Record could not create the file.
func (g PINGuard) Allow() error {
	if err := g.Check(); err != nil {
		return err
	}
	trial := string(g) + ".tmp"
	defer func() { _ = os.Remove(trial) }() // an empty file that stays does no harm
	err := os.MkdirAll(filepath.Dir(trial), 0o700)
	if err == nil {
		err = os.WriteFile(trial, nil, 0o600)
	}
	if err != nil {
		return fmt.Errorf("the PIN was not tried, because the node could not note a wrong one in data_dir: %w", err)
	}
	return nil
}

// Record creates the file.
func (g PINGuard) Record() error {
	if err := durable.Replace(string(g), nil); err != nil {
		return fmt.Errorf("%w, and the node cannot note that: correct sealing.pkcs11.pin_file before the next start: %w", ErrPINRejected, err)
	}
	return nil
}
