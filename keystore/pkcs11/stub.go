//go:build !cgo

package pkcs11

import (
	"errors"
	"fmt"

	"tumbler/keystore"
)

var errNoModules = errors.New("this node's program cannot load PKCS #11 modules: " +
	"install the package tumbler-cards, or run the program tumbler-cards of `make install` or `make cards`")

func open(_, _, _ string) (keystore.Keystore, error) {
	return nil, fmt.Errorf("%w: %w", keystore.ErrConfiguration, errNoModules)
}

func (SealingKey) encrypt([]byte) ([]byte, error) { return nil, errNoModules }
func (SealingKey) decrypt([]byte) ([]byte, error) { return nil, errNoModules }
