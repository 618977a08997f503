package cryptounit

import (
	"crypto/hpke"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// This file moves retired keys from one recovery unit to others, in an order of kind Recover. They
// travel in the envelope of the master key. The target keeps them in its open order, so a cancel or
// a restore erases them, and takes them over when it activates the master key.

// masterKey returns the current or retired master key with this pattern, or nil.
func (c *content) masterKey(p masterkey.Pattern) *secret {
	if c.currentKey != nil && c.Registers.CurrentPattern == p {
		return c.currentKey
	}
	if i := c.retiredIndex(p); i >= 0 {
		return c.retiredKeys[i]
	}
	return nil
}

// checkHasMasterKeys returns ErrNoRetiredKey unless the unit has all these master keys.
func (c *content) checkHasMasterKeys(patterns []masterkey.Pattern) error {
	for _, p := range patterns {
		if !c.hasMasterKey(p) {
			return errorf(ErrNoRetiredKey, "%v", p)
		}
	}
	return nil
}

// sealRetiredKeys encrypts the retired keys with these patterns to an importer key. It returns nil
// if there are none. info is that of the envelope. The caller runs in inSecret.
func (c *content) sealRetiredKeys(
	patterns []masterkey.Pattern, to hpke.PublicKey, info []byte,
) ([]byte, error) {
	if err := c.checkHasMasterKeys(patterns); err != nil || len(patterns) == 0 {
		return nil, err
	}
	values := make([]byte, len(patterns)*masterkey.Size)
	defer erase(values)
	for i, p := range patterns {
		copy(values[i*masterkey.Size:], c.masterKey(p).bytes)
	}
	return sealHPKE(to, order.RetiredInfo(info), values)
}

// loadRetiredKeys decrypts the retired keys in an envelope, and keeps them in the open order. They
// must be exactly those with these patterns. The caller runs in inSecret.
func (c *content) loadRetiredKeys(patterns []masterkey.Pattern, e *order.Envelope, info []byte) error {
	if len(patterns) == 0 && len(e.Retired) == 0 {
		return nil
	}
	values, err := c.decryptWithImporterKey(order.SuiteHPKE, e.Retired, order.RetiredInfo(info))
	if err != nil {
		return errorf(ErrInvalidEnvelope, "its retired keys cannot be decrypted: %v", err)
	}
	defer erase(values)
	if len(values) != len(patterns)*masterkey.Size {
		return errorf(ErrInvalidEnvelope, "it has %d bytes of retired keys, and the order gives this unit %d keys",
			len(values), len(patterns))
	}
	c.OpenOrder.Retired, c.OpenOrder.retiredKeys = patterns, nil
	for value := range slices.Chunk(values, masterkey.Size) {
		key, err := secretOf(value)
		if err != nil {
			return err
		}
		c.OpenOrder.retiredKeys = append(c.OpenOrder.retiredKeys, key)
	}
	if !c.OpenOrder.hasNamedRetiredKeys() {
		return errorf(ErrInvalidEnvelope, "it has other retired keys than the order names")
	}
	return nil
}

// hasNamedRetiredKeys reports whether the retired keys in the open order have the listed patterns.
func (o *openOrder) hasNamedRetiredKeys() bool {
	return slices.EqualFunc(o.retiredKeys, o.Retired, func(key *secret, p masterkey.Pattern) bool {
		return key != nil && key.hasPattern(p)
	})
}

// takeOverRetiredKeys makes the keys in the open order the unit's newest retired keys. A key that
// the unit had before gets its place in the order's list too: a standing order erases the oldest
// keys, and the unit must agree with the replicated state about which those are.
func (u *Unit) takeOverRetiredKeys(c *content) {
	for i, p := range c.OpenOrder.Retired {
		c.dropRetiredKey(p)
		c.Retired = append(c.Retired, retiredKeyInfo{p, u.now().Unix()})
		c.retiredKeys = append(c.retiredKeys, c.OpenOrder.retiredKeys[i])
	}
	c.OpenOrder.Retired, c.OpenOrder.retiredKeys = nil, nil
}
