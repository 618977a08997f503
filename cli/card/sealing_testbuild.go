//go:build cgo && plantedkeys && unsealed

package card

import (
	"crypto/rand"

	"github.com/miekg/pkcs11"

	"tumbler/cryptounit/importer"
	"tumbler/cryptounit/order"
)

// This build encrypts nothing, to show that the leak test finds unencrypted keys.

// seal has the card wrap the key part for a key of this process, decrypts it, and writes the value
// over the real result.
func (c *token) seal(part pkcs11.ObjectHandle, suite order.Suite, public []byte) ([]byte, error) {
	sealed, err := c.wrap(part, suite, public)
	if err != nil {
		return nil, err
	}
	seed := make([]byte, 32)
	_, _ = rand.Read(seed) // it never fails
	private, own, err := importer.ECDHFromSeed(seed)
	if err != nil {
		return nil, err
	}
	wrapped, err := c.sealECDH(part, own)
	if err != nil {
		return nil, err
	}
	value, err := importer.OpenECDH(private, wrapped)
	if err != nil {
		return nil, err
	}
	copy(sealed, value)
	return sealed, nil
}
