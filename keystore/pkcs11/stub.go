//go:build !cgo

package pkcs11

import (
	"fmt"

	"tumbler/keystore"
)

func open(_, _, _ string) (keystore.Keystore, error) {
	return nil, fmt.Errorf("%w: this node's program cannot load PKCS #11 modules: "+
		"install the package tumbler-cards, or run the program tumbler-cards of `make install` or `make cards`", keystore.ErrConfiguration)
}
