// Package pkcs11 keeps managed keys in a PKCS #11 token. Each version is an AES key that cannot be
// extracted, and the version in use has the key's name as its label. A key in a token can also seal
// a node. The package works only in a program that is built with cgo.
package pkcs11

import (
	"fmt"

	"tumbler/keystore"
)

// Open returns a keystore of type keystore.TypePKCS11. modules has the path of each library, by its
// name. Open does not load the library yet.
func Open(modules map[string]string, c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	path, ok := modules[c.Module]
	switch {
	case !ok:
		return nil, fmt.Errorf("%w: this node has no PKCS #11 module %.64q: add it to keystores.pkcs11_modules in its configuration", keystore.ErrConfiguration, c.Module)
	case c.Token == "" || len(c.Token) > 32:
		return nil, fmt.Errorf("%w: give the label of the token, which has 1 to 32 bytes", keystore.ErrConfiguration)
	case credentials.Secret == "":
		return nil, fmt.Errorf("%w: give the PIN of the token's user", keystore.ErrConfiguration)
	}
	return open(path, c.Token, credentials.Secret)
}
