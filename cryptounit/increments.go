package cryptounit

import (
	"crypto/hmac"
	"crypto/sha256"
	"errors"

	"tumbler/cryptounit/masterkey"
)

// IncrementTag returns the tag for the increment of a backup that has this SHA-256. The unit must
// have the master key as its current one. A host thus cannot extend the backups of earlier ones.
func (u *Unit) IncrementTag(p masterkey.Pattern, sum [sha256.Size]byte) ([]byte, error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	if u.content.currentKey == nil || u.content.Registers.CurrentPattern != p {
		return nil, errorf(ErrPatternUnknown, "%v", p)
	}
	return u.content.currentKey.incrementTag(sum)
}

func (s *secret) incrementTag(sum [sha256.Size]byte) (tag []byte, err error) {
	tag = make([]byte, 0, sha256.Size) // before inSecret: see blobMemory
	inSecret(func() {
		var key *secret
		if key, err = s.subkey(purposeIncrement); err == nil {
			mac := hmac.New(sha256.New, key.bytes)
			mac.Write(sum[:])
			tag = mac.Sum(tag)
		}
	})
	return tag, err
}

// CheckIncrements is like CheckSealedFile for the tags of increments. The master key can be any
// that Restore accepts.
func CheckIncrements(sealer Sealer, sealedFile []byte, p masterkey.Pattern, use func(isValid func(sum [sha256.Size]byte, tag []byte) (bool, error)) error) (err error) {
	source := stateFile{path: "the one to restore", sealer: sealer}
	c, err := source.decode(sealedFile)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, (&Unit{content: c}).Close()) }()
	for _, key := range []*secret{c.masterKey(p), c.newKey, c.setAsideKey} {
		if key != nil && key.hasPattern(p) {
			return use(func(sum [sha256.Size]byte, tag []byte) (bool, error) {
				wanted, err := key.incrementTag(sum)
				return err == nil && hmac.Equal(wanted, tag), err
			})
		}
	}
	return errorf(ErrNoRetiredKey, "%v", p)
}
