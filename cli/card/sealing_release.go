//go:build cgo && !(plantedkeys && unsealed)

package card

import (
	"github.com/miekg/pkcs11"

	"tumbler/cryptounit/order"
)

// The leak test replaces this file by sealing_testbuild.go, to show that its search finds
// unencrypted keys.

// seal returns a key part that the card has encrypted for an importer key.
func (c *token) seal(part pkcs11.ObjectHandle, suite order.Suite, public []byte) ([]byte, error) {
	return c.wrap(part, suite, public)
}
