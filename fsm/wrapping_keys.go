package fsm

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit/order"
)

// WrappingKey names a system internal key for which programs encrypt the transit keys that they
// import into one key ring.
type WrappingKey struct {
	KeyRing string `cbor:"1,keyasint"`
	Key     ID     `cbor:"2,keyasint"`
}

// wrappingKeys returns those that the record of a key ring names.
func (r *VaultRecord) wrappingKeys() (keys []WrappingKey) {
	for _, id := range r.KeyRingSettings().WrappingKeys {
		keys = append(keys, WrappingKey{r.Name, id})
	}
	return keys
}

// WrappingKeyGrace is how long after the next cutover a wrapping key still opens imports.
const WrappingKeyGrace = time.Hour

// changeWrappingKeys creates the wrapping key that the settings newly name, and purges those that
// they no longer name.
func (c *UpdateInstance) changeWrappingKeys(t *tx, before, after *InstanceSettings) error {
	previous, next := before.WrappingKey, after.WrappingKey
	for _, w := range after.WrappingKeys {
		switch {
		case slices.Contains(before.WrappingKeys, w):
		case previous != next:
			return ErrInvalid.with("a command can add only one wrapping key")
		default:
			previous, next = ID{}, w.Key
		}
	}
	err := c.replaceKey(t, c.WrappingKey, previous, next)
	for _, w := range before.WrappingKeys {
		if err == nil && !slices.Contains(after.WrappingKeys, w) {
			err = t.purgeOwnedKey(w.Key, ClassSystem, Change{At: c.At, By: c.By})
		}
	}
	return err
}

// retireTransportKeys retires the wrapping keys at a cutover, and purges those that open nothing
// any more. If the order destroys the replaced master key, it purges all, and the import token's.
func (t *tx) retireTransportKeys(o *order.Order, at Time) (err error) {
	if t.control.cluster.FeatureLevel < AuthorityLevel {
		return nil
	}
	s, by, keeps := t.control.settings, Change{At: at, By: fmt.Sprint(byOrder, o.Number)}, o.RetiredKey == order.Keep
	if !keeps || s.ImportToken.Expires < at {
		err = t.purgeOwnedKey(s.ImportToken.Key, ClassSystem, by)
	}
	all := append([]WrappingKey{{Key: s.WrappingKey}}, s.WrappingKeys...)
	err = errors.Join(err, scanPrefix(t.from, ringKey(ringWrappingKeys, ""), func(entry, _ []byte) (bool, error) {
		r, err := recordOfEntry(t.from, entry)
		all = append(all, r.wrappingKeys()...)
		return true, err
	}))
	for _, w := range all {
		k, _ := t.key(w.Key, 0) // both branches read it again
		if retired := k.CurrentVersion().Retired; !keeps || retired != 0 && at-retired >= Time(WrappingKeyGrace) {
			err = errors.Join(err, t.purgeOwnedKey(w.Key, ClassSystem, by))
		} else if w.Key != (ID{}) {
			err = errors.Join(err, t.retireKey(w.Key, at))
		}
	}
	return err
}
