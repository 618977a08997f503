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
		return fmt.Errorf("%w, or has left two logins without a clear answer, and more attempts could lock it: "+
			"check the token and sealing.pkcs11.pin_file, and then delete %s", ErrPINRejected, g)
	case !errors.Is(err, fs.ErrNotExist):
		return err
	}
	return nil
}

// tried returns the path of an empty file that exists from the beginning of a login until the token
// has accepted or rejected a PIN.
func (g PINGuard) tried() string { return filepath.Join(filepath.Dir(string(g)), "pin-tried") }

// Begin notes a login before it is tried, since a token may count a wrong PIN and never say so. One
// login without a clear answer is free: a crash can cause it. The second in a row counts as
// rejected. Call settle if the token has accepted the PIN, or cannot have seen it.
func (g PINGuard) Begin() (settle func(isAccepted bool) error, _ error) {
	if err := g.Check(); err != nil {
		return nil, err
	}
	dir, note := filepath.Dir(string(g)), g.tried()
	if _, err := os.Lstat(note); err == nil {
		note = string(g)
	}
	err := os.MkdirAll(dir, 0o700)
	if err == nil {
		err = durable.Replace(note, nil)
	}
	if err != nil {
		return nil, fmt.Errorf("the PIN was not tried, because the node could not note a wrong one in data_dir: %w", err)
	}
	return func(isAccepted bool) error {
		err := os.RemoveAll(note) // it is no error if somebody has deleted the file
		if err == nil && isAccepted {
			err = os.RemoveAll(g.tried())
		}
		return errors.Join(err, durable.SyncDir(dir))
	}, nil
}

// Record creates the file.
func (g PINGuard) Record() error {
	if err := durable.Replace(string(g), nil); err != nil {
		return fmt.Errorf("%w, and the node cannot note that: correct sealing.pkcs11.pin_file before the next start: %w", ErrPINRejected, err)
	}
	_ = os.Remove(g.tried()) // otherwise the next accepted login removes it
	return nil
}
