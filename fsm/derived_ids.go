package fsm

import "context"

// IsDerivedID reports whether an id is a UUID of version 8. Tumbler derives such ids from values
// that callers know, so no caller may choose one.
func IsDerivedID(id ID) bool { return id[6]>>4 == 8 }

// KeysWithDerivedIDs calls f for each KMS key with such an id that is not purged. It visits the ids
// of all keys.
func (v *View) KeysWithDerivedIDs(ctx context.Context, f func(*Key)) error {
	return scanPrefix(v.snap.get(), dbKey(prefixKey), func(key, value []byte) (bool, error) {
		if !IsDerivedID(idAtEnd(key)) {
			return true, ctx.Err()
		}
		var k Key
		err := decodeRecord(key, value, &k)
		if err == nil && k.Class == ClassKMS && !k.Purged {
			f(&k)
		}
		return true, err
	})
}
