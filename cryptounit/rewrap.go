package cryptounit

import (
	"crypto/sha256"
	"crypto/subtle"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// BeginPartition records in the unit's file that this unit rewraps a partition in a pass. A
// partition is a range of blobs, and a pass is an attempt to rewrap it. In that pass, the unit may
// then rewrap the partition, and may not verify it.
func (u *Unit) BeginPartition(digest order.Digest, partition, pass uint32) error {
	return u.update(func(c *content) error {
		if err := c.checkRewrapOrder(digest); err != nil {
			return err
		}
		if partition >= order.MaxPartitions {
			return errorf(ErrPartitionNotAllowed, "there is no partition %d", partition)
		}
		n := partitionPass{partition, pass}
		if slices.Contains(c.OpenOrder.Rewrapped, n) {
			return errUnchanged
		}
		c.OpenOrder.Rewrapped = append(c.OpenOrder.Rewrapped, n)
		return nil
	})
}

// checkRewrapOrder returns an error unless the order is open and its master key is committed.
func (c *content) checkRewrapOrder(digest order.Digest) error {
	if c.openDigest() != digest {
		return errorf(ErrOrderNotOpen, "%v", digest)
	}
	if c.Registers.New != masterkey.NewRegisterFullCommitted {
		return masterkey.ErrUncommitted
	}
	return nil
}

// RewrapResult is the result of Unit.Rewrap.
type RewrapResult struct {
	Blobs  [][]byte     // the blobs under the new master key, in the same order, or nil for a blob that failed
	Failed []int        // indices of the blobs that the unit could not decrypt
	Counts order.Counts // number of blobs that did not fail
}

// Rewrap decrypts blobs with the current master key, and encrypts them under the new one.
// BeginPartition must have been called for the partition and the pass.
func (u *Unit) Rewrap(digest order.Digest, partition, pass uint32, blobs [][]byte) (result RewrapResult, err error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return result, u.stopped
	}
	c := u.content
	if err := c.checkRewrapOrder(digest); err != nil {
		return result, err
	}
	if !slices.Contains(c.OpenOrder.Rewrapped, partitionPass{partition, pass}) {
		return result, errorf(ErrPartitionNotAllowed, "the unit did not begin partition %d in pass %d", partition, pass)
	}
	if c.currentKey == nil {
		return result, masterkey.ErrCurrentEmpty
	}
	inSecret(func() { result, err = c.rewrapBlobs(blobs) })
	return result, err
}

// rewrapBlobs does the work of Rewrap. It does not check whether the unit may rewrap the blobs.
func (c *content) rewrapBlobs(blobs [][]byte) (RewrapResult, error) {
	from, err := c.currentKey.openers()
	if err != nil {
		return RewrapResult{}, err
	}
	to, err := c.newKey.sealers()
	if err != nil {
		return RewrapResult{}, err
	}
	oldPattern, newPattern := c.Registers.CurrentPattern.Short(), c.Registers.NewPattern.Short()
	size := 0
	for _, blob := range blobs {
		size += len(blob)
	}
	arena := make([]byte, 0, size)
	material := make([]byte, 0, MaxMaterial)
	defer func() { erase(material[:cap(material)]) }()
	result := RewrapResult{Blobs: make([][]byte, len(blobs))}
	for i, blob := range blobs {
		n, err := headerLength(blob)
		if err != nil || blobPattern(blob) != oldPattern || order.ID(blob[4:patternOffset]) != c.Instance {
			result.Failed = append(result.Failed, i)
			continue
		}
		p := blobPurpose(Use(blob[1]))
		opened, err := from.of(p).open(material[:0], blob[n:], blob[:n])
		if err != nil {
			result.Failed = append(result.Failed, i)
			continue
		}
		start := len(arena)
		arena = append(arena, blob[:n]...)
		copy(arena[start+patternOffset:], newPattern[:])
		if arena, err = to.of(p).seal(arena, opened, arena[start:]); err != nil {
			return RewrapResult{}, err
		}
		result.Blobs[i] = arena[start:len(arena):len(arena)]
		result.Counts = result.Counts.Add(order.Class(blob[2]), 1)
	}
	return result, nil
}

// perPurpose has a value for each subkey of a master key that encrypts blobs.
type perPurpose[T any] struct{ blob, kek T }

// of returns the value for a purpose.
func (p *perPurpose[T]) of(purpose purpose) T {
	if purpose == purposeKEK {
		return p.kek
	}
	return p.blob
}

// openers returns the ciphers that decrypt a batch of blobs under a master key.
func (s *secret) openers() (perPurpose[*batchOpener], error) {
	blob, kek, err := s.blobCiphers()
	if err != nil {
		return perPurpose[*batchOpener]{}, err
	}
	return perPurpose[*batchOpener]{blob.newOpener(), kek.newOpener()}, nil
}

// sealers returns the ciphers that encrypt a batch of blobs under a master key.
func (s *secret) sealers() (sealers perPurpose[*batchSealer], err error) {
	blob, kek, err := s.blobCiphers()
	if err != nil {
		return sealers, err
	}
	if sealers.blob, err = blob.newSealer(); err != nil {
		return sealers, err
	}
	sealers.kek, err = kek.newSealer()
	return sealers, err
}

func (s *secret) blobCiphers() (blob, kek *xaes, err error) {
	if blob, err = s.subkeyCipher(purposeBlob); err != nil {
		return nil, nil, err
	}
	kek, err = s.subkeyCipher(purposeKEK)
	return blob, kek, err
}

// Verifier compares the current and the rewrapped blobs of one partition. It is not safe for
// concurrent use.
type Verifier struct {
	unit                     *Unit
	instance                 order.ID
	statement                order.Statement                  // what Finish signs
	oldPattern, newPattern   [masterkey.ShortPatternSize]byte // verification patterns of the current and the new master key
	old, next                perPurpose[*batchOpener]         // decrypt with the current and the new master key
	oldMaterial, newMaterial []byte                           // buffers for the decrypted keys
	err                      error                            // first error of Add
}

// NewVerifier returns a verifier for a partition in a pass. last is the highest blob number of the
// rotation (see order.PartitionRange). A unit may not verify what it rewrapped itself.
func (u *Unit) NewVerifier(digest order.Digest, last uint64, partition, pass uint32) (*Verifier, error) {
	u.mu.RLock()
	defer u.mu.RUnlock()
	if u.stopped != nil {
		return nil, u.stopped
	}
	c := u.content
	if err := c.checkVerifiable(digest, partition, pass); err != nil {
		return nil, err
	}
	if c.currentKey == nil {
		return nil, errorf(ErrPartitionNotAllowed, "its current master key register is empty")
	}
	if _, _, ok := order.PartitionRange(last, partition); !ok {
		return nil, errorf(ErrPartitionNotAllowed, "there is no partition %d of the blobs 1 to %d", partition, last)
	}
	v := &Verifier{
		unit: u, oldPattern: c.Registers.CurrentPattern.Short(), newPattern: c.Registers.NewPattern.Short(), instance: c.Instance,
		statement: order.Statement{Kind: order.Verified, Order: digest, Verification: &order.Verification{Partition: partition, Pass: pass, LastBlob: last}},
	}
	var err error
	inSecret(func() {
		if v.old, err = c.currentKey.openers(); err == nil {
			v.next, err = c.newKey.openers()
		}
	})
	return v, err
}

// checkVerifiable returns an error unless the unit may verify the partition in this pass.
func (c *content) checkVerifiable(digest order.Digest, partition, pass uint32) error {
	if err := c.checkRewrapOrder(digest); err != nil {
		return err
	}
	if slices.Contains(c.OpenOrder.Rewrapped, partitionPass{partition, pass}) {
		return errorf(ErrPartitionNotAllowed, "the unit rewrapped partition %d in pass %d: another unit must verify it", partition, pass)
	}
	return nil
}

// Add decrypts a current blob and its rewrapped copy. It returns an error unless both have the same
// key, and the same header except for the pattern. After an error, Finish signs no statement.
func (v *Verifier) Add(current, next []byte) error {
	if v.err != nil {
		return v.err
	}
	inSecret(func() { v.err = v.compare(current, next) })
	return v.err
}

// compare does the work of Add, and counts the blob.
func (v *Verifier) compare(current, next []byte) error {
	n, err := headerLength(current)
	if err != nil {
		return err
	}
	m, err := headerLength(next)
	if err != nil {
		return err
	}
	if blobPattern(current) != v.oldPattern || blobPattern(next) != v.newPattern || order.ID(current[4:patternOffset]) != v.instance {
		return errorf(ErrInvalidBlob, "it names another master key or instance")
	}
	const after = patternOffset + masterkey.ShortPatternSize
	if string(current[1:patternOffset]) != string(next[1:patternOffset]) || string(current[after:n]) != string(next[after:m]) {
		return errorf(ErrContentMismatch, "the headers differ")
	}
	p := blobPurpose(Use(current[1]))
	oldMaterial, err := v.old.of(p).open(v.oldMaterial[:0], current[n:], current[:n])
	if err != nil {
		return errorf(ErrInvalidBlob, "the current blob was changed or damaged")
	}
	defer erase(oldMaterial)
	newMaterial, err := v.next.of(p).open(v.newMaterial[:0], next[m:], next[:m])
	if err != nil {
		return errorf(ErrInvalidBlob, "the rewrapped blob was changed or damaged")
	}
	defer erase(newMaterial)
	v.oldMaterial, v.newMaterial = oldMaterial, newMaterial
	if subtle.ConstantTimeCompare(oldMaterial, newMaterial) != 1 {
		return ErrContentMismatch
	}
	v.statement.Verification.Counts = v.statement.Verification.Counts.Add(order.Class(current[2]), 1)
	return nil
}

// Finish returns the signed statement Verified, with the number of blobs that were added.
func (v *Verifier) Finish() (order.SignedStatement, error) {
	return v.unit.updateAndSign(func(c *content) (*order.Statement, error) {
		if v.err != nil {
			return nil, v.err
		}
		return &v.statement, c.checkVerifiable(v.statement.Order, v.statement.Verification.Partition, v.statement.Verification.Pass)
	})
}

// CannotDecrypt returns a signed statement that this unit cannot decrypt a blob. The statement
// names the blob by its number and digest. If the unit can decrypt the blob, CannotDecrypt returns
// ErrCanDecrypt.
func (u *Unit) CannotDecrypt(digest order.Digest, number uint64, blob []byte) (order.SignedStatement, error) {
	if u.Check(blob) == nil {
		return order.SignedStatement{}, ErrCanDecrypt
	}
	ref := &order.BlobRef{Number: number, Class: order.KMS, Digest: sha256.Sum256(blob)}
	if h, err := ParseHeader(blob); err == nil {
		ref.Class = h.Class
	}
	return u.updateAndSign(func(c *content) (*order.Statement, error) {
		return &order.Statement{Kind: order.CannotDecrypt, Order: digest, Blob: ref}, c.checkRewrapOrder(digest)
	})
}
