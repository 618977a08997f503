package core

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
)

// Whoever has seen the ciphertext of an import can send it again. So each key ring has its own
// wrapping key, and a ciphertext opens only in that key ring. Every rotation retires these keys.

// maxRetiredWrappingKeys is how many retired keys a key ring keeps. An import tries each of them.
const maxRetiredWrappingKeys = 3

var errNoWrappingKey = ErrUnavailable.WithDetail("the wrapping key was replaced during the call")

// wrappingKeys returns the records of the keys that open imports into a key ring, the newest first.
// The key ring "" has the key that all share below fsm.AuthorityLevel.
func (c *call) wrappingKeys(ring string) (keys []fsm.Key, err error) {
	i, err := c.instance()
	if err != nil {
		return nil, err
	}
	ids := []fsm.ID{i.WrappingKey}
	if ring != "" {
		r, err := c.keyRing(ring)
		if err != nil {
			return nil, err
		}
		ids = r.WrappingKeys
	}
	lockout, err := c.view.StoredLockout()
	for _, id := range slices.Backward(ids) {
		key, failed := c.view.Key(id)
		switch v := key.CurrentVersion(); {
		case IsNotFound(failed):
		case failed != nil:
			return nil, failed
		case lockout.Index != 0 && lockout.Exposes(v):
		case v.Retired == 0 || c.now().Sub(v.Retired.Time()).Abs() < fsm.WrappingKeyGrace:
			keys = append(keys, key)
		}
	}
	return keys, err
}

// importsEverywhere reports whether the caller may import into every key ring. It can then use the
// keys of all teams, and gains nothing from their ciphertexts.
func (c *call) importsEverywhere() bool { return c.isAllowed(ActionImport, ScopeInstance.satisfiedBy) }

// checkMayOpenImports returns ErrForbidden unless the caller may import into a key ring. With a
// role for one key, it could otherwise give that key the material of another one.
func (c *call) checkMayOpenImports(ring string) error {
	if !c.isAllowed(ActionImport, coversKeyRing(ring)) {
		return ErrForbidden.WithDetail("encrypted material needs the role Writer for the whole key ring %q, and this API key has %s", ring, FormatGrants(c.apiKey.Grants))
	}
	return nil
}

// CheckExportableImport refuses a team's import of an exportable key while all teams share one
// wrapping key. The ciphertext may be that of another team.
func (k KeyCall) CheckExportableImport(spec transitkey.Spec) error {
	c := k.call
	if spec.Exportable && !c.hasAuthorityLevel() && !c.importsEverywhere() {
		return UpgradeNotFinal("a role for a key ring can import an exportable key")
	}
	return nil
}

// WithWrappingKeys calls open with each key that opens imports into a key ring, until it returns
// something else than transitkey.ErrOtherWrappingKey.
func (k KeyCall) WithWrappingKeys(ring string, open func(cryptounit.KeyBlob) error) error {
	c := k.call
	rings := []string{ring}
	if !c.hasAuthorityLevel() || c.importsEverywhere() {
		rings = append(rings, "")
	}
	if err := c.checkMayOpenImports(ring); err != nil {
		return err
	}
	return TranslateError(c.retryWithFreshView(func() error {
		var keys []fsm.Key
		for _, ring := range rings {
			more, err := c.wrappingKeys(ring)
			if keys = append(keys, more...); err != nil {
				return err
			}
		}
		unusable := ErrInvalidField.WithCause(transitkey.ErrOtherWrappingKey)
		for _, key := range keys {
			if err := c.withTransportKey(key.ID, unusable, open); !errors.Is(err, transitkey.ErrOtherWrappingKey) {
				return err
			}
		}
		return ErrInvalidField.WithDetail("the ciphertext was not made for the current wrapping_key of the key ring %q, or with another hash_function: "+
			"get that key with `vault read -namespace=%[1]s transit/wrapping_key`", ring)
	}))
}

// WrappingKey returns the RSA key for which programs encrypt the transit keys that they import into
// the caller's key ring, as a SubjectPublicKeyInfo. The first call after a rotation of the master
// key makes a new one, which takes seconds.
func (s *Service) WrappingKey(ctx context.Context, caller Caller) (der []byte, err error) {
	c, err := s.beginWithDetail(ctx, caller, ActionGetImportToken, "wrapping key")
	if err != nil {
		return nil, err
	}
	defer c.end()
	ring := ""
	if c.hasAuthorityLevel() {
		if ring = c.keyRingOfImports(); ring == "" {
			ring = DefaultKeyRing
		}
		if _, err := c.authorizedKeyRing(ring); err != nil {
			return nil, err
		}
	}
	read := func() (err error) {
		der, err = c.publicWrappingKey(ring)
		return err
	}
	if err := c.retryWithFreshView(read); err != nil || der != nil {
		return der, TranslateError(err)
	}
	if err = c.addWrappingKey(ring); err == nil {
		err = c.retryWithFreshView(read)
	}
	if err == nil && der == nil {
		err = errNoWrappingKey
	}
	return der, TranslateError(err)
}

// publicWrappingKey returns the public part of the key for new imports, or nil if there is none.
func (c *call) publicWrappingKey(ring string) (der []byte, err error) {
	keys, err := c.wrappingKeys(ring)
	if err != nil || len(keys) == 0 || keys[0].CurrentVersion().Retired != 0 {
		return nil, err
	}
	err = c.withTransportKey(keys[0].ID, nil, func(blob cryptounit.KeyBlob) (err error) {
		der, err = c.service.cfg.Unit.TransportPublicKey(blob)
		return err
	})
	return der, err
}

// addWrappingKey gives a key ring a wrapping key, unless another call is faster. It refreshes the
// view.
func (c *call) addWrappingKey(ring string) error {
	if c.view.ServiceState().MasterKeyRotationInProgress { // before the slow work
		return fsm.ErrMasterKeyRotationInProgress
	}
	if err := c.checkTransitLevel("keys can be imported here"); err != nil {
		return err
	}
	private, err := c.generateTransportKey()
	if err != nil {
		return err
	}
	defer private.Erase()
	id := NewID()
	_, err = c.updateInstance(id[:], func(u *fsm.UpdateInstance) error {
		if der, err := c.publicWrappingKey(ring); err != nil {
			return err
		} else if der != nil {
			return errUnchanged
		}
		err := c.nameWrappingKey(u, ring, id)
		if err == nil {
			u.WrappingKey, err = c.newOwnedKey(id, "wrapping-key", cryptounit.UseTransport, cryptounit.KeySpec{Hidden: private}, fsm.Change{At: u.At, By: u.By})
		}
		return err
	})
	if err != nil {
		return err
	}
	return c.refresh()
}

// nameWrappingKey adds a key to a key ring, and drops those that open nothing.
func (c *call) nameWrappingKey(u *fsm.UpdateInstance, ring string, id fsm.ID) error {
	if ring == "" {
		u.Settings.WrappingKey = id
		return nil
	}
	before, missing := c.keyRing(ring)
	retired, err := c.wrappingKeys(ring)
	if err = cmp.Or(missing, err); err != nil {
		return err
	}
	after := *before
	after.WrappingKeys = nil
	for _, key := range slices.Backward(retired[:min(len(retired), maxRetiredWrappingKeys)]) {
		after.WrappingKeys = append(after.WrappingKeys, key.ID)
	}
	after.WrappingKeys = append(after.WrappingKeys, id)
	return c.putKeyRing(u, after)
}

// withoutKeyRing returns a new list, which is nil if it is empty.
func withoutKeyRing(all []fsm.WrappingKey, ring string) (others []fsm.WrappingKey) {
	for _, w := range all {
		if w.KeyRing != ring {
			others = append(others, w)
		}
	}
	return others
}

// keyRingOfImports returns the key ring that the caller names, or else the only one into which it
// may import. Otherwise it returns "".
func (c *call) keyRingOfImports() (ring string) {
	if c.caller.KeyRing != "" {
		return c.caller.KeyRing
	}
	for _, g := range c.apiKey.Grants {
		switch {
		case !grantsAllow([]fsm.Grant{g}, ActionImport, ScopeKeyRing.satisfiedBy, c.now()):
		case g.KeyRing == "" || ring != "" && ring != g.KeyRing:
			return ""
		default:
			ring = g.KeyRing
		}
	}
	return ring
}
