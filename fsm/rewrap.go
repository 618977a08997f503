package fsm

import (
	"bytes"
	"errors"
	"slices"

	"tumbler/cryptounit/order"
)

// AssignPartitions is the leader's plan for the rewrap. All of it is accepted, or nothing.
type AssignPartitions struct {
	Order       Digest       `cbor:"1,keyasint"`
	Assignments []Assignment `cbor:"2,keyasint"`
	Unreachable []uint32     `cbor:"3,keyasint,omitempty"` // all units that the leader cannot reach now
	At          Time         `cbor:"4,keyasint"`
}

// Assignment changes one partition.
type Assignment struct {
	Partition uint32 `cbor:"1,keyasint"`
	Lease     uint64 `cbor:"2,keyasint"`           // the partition's current lease; the state rejects another one with ErrStaleLease
	Owner     uint32 `cbor:"3,keyasint"`           // the new owner, with the next lease; 0: no change
	Verifier  uint32 `cbor:"4,keyasint"`           // the unit that should verify the partition; 0: no change. Other units may verify it too
	Reset     bool   `cbor:"5,keyasint,omitempty"` // start the partition over
}

func (c *AssignPartitions) apply(t *tx) error {
	r, err := t.rewrappingRotation(c.Order)
	if err != nil {
		return err
	}
	units := slices.Clone(c.Unreachable)
	for _, a := range c.Assignments {
		if int(a.Partition) >= len(r.Rewrap.Partitions) {
			return ErrPartitionUnknown.with("%d", a.Partition)
		}
		if p := r.Rewrap.Partitions[a.Partition]; p.Lease != a.Lease {
			return ErrStaleLease.with("partition %d has lease %d, not %d", p.Index, p.Lease, a.Lease)
		}
		units = append(units, a.Owner, a.Verifier)
	}
	for _, n := range units {
		if n != 0 && !slices.Contains(r.Params.Units, n) {
			return ErrUnitUnknown.with("%d", n)
		}
	}
	r = t.mutableRotation()
	for _, a := range c.Assignments {
		p := &r.Rewrap.Partitions[a.Partition]
		if a.Reset {
			if err := t.resetPartition(p, c.At); err != nil {
				return err
			}
		}
		if a.Owner != 0 {
			p.Owner, p.Lease = a.Owner, p.Lease+1
		}
		if a.Verifier != 0 {
			p.Verifier = a.Verifier
		}
	}
	r.Unreachable = c.Unreachable
	t.notifyWatchers()
	t.advance(c.At)
	return nil
}

// rewrappingRotation returns the rotation with that order. It returns an error if its state does
// not accept rewrapped blobs now.
func (t *tx) rewrappingRotation(digest Digest) (*Rotation, error) {
	r := t.control.rotation
	switch {
	case r == nil || r.Order != digest:
		return nil, ErrOrderUnknown.with("%v is not the open order", digest)
	case r.State == StateCancelling || r.State == StateCancelled:
		return nil, ErrRotationCancelled
	case r.State != StateRewrapping && r.State != StateVerifying && r.State != StateBlocked:
		return nil, ErrNotRewrapping.with("order %d is in state %v", r.Number, r.State)
	}
	return r, nil
}

// resetPartition starts a partition over in a new pass. It deletes the rewrapped blobs, and the
// statements of units that verified them.
func (t *tx) resetPartition(p *Partition, at Time) error {
	r := t.mutableRotation()
	t.removeRange(blobKey(r.Rewrap.Epoch, p.From), blobKey(r.Rewrap.Epoch, p.End))
	r.Rewrapped, _ = r.Rewrapped.Minus(p.Rewrapped)
	if p.VerifiedBy != 0 {
		r.Verified, _ = r.Verified.Minus(p.Rewrapped)
	}
	p.Pass, p.Cursor, p.Rewrapped, p.Writers, p.VerifiedBy, p.Verifier = p.Pass+1, p.From, Counts{}, nil, 0, 0
	verifies := func(s *order.Statement) bool { return s.Kind == order.Verified && s.Verification.Partition == p.Index }
	evidence := t.mutableControl().evidence
	evidence.Statements = slices.DeleteFunc(slices.Clone(evidence.Statements), verifies)
	if r.State == StateVerifying {
		t.setState(StateRewrapping, at)
	}
	if r.State == StateBlocked && r.ResumeState == StateVerifying {
		r.ResumeState = StateRewrapping
	}
	return scanPrefix(t.from, dbKey(prefixStatement, r.Order[:]), func(key, value []byte) (bool, error) {
		signed, err := order.DecodeSignedStatement(value)
		if err != nil {
			return false, err
		}
		s, err := signed.Decode()
		if err == nil && verifies(s) {
			t.remove(bytes.Clone(key))
		}
		return true, err
	})
}

// PutBatch adds one rewrapped batch of a partition: the blobs with the numbers From to To-1. The
// blobs are in a table (BuildTable) in the Extensions of the log entry. Pass and Lease must be
// those of the partition, and From must be its cursor. To submit a batch again is no error.
type PutBatch struct {
	Order     Digest `cbor:"1,keyasint"`
	Partition uint32 `cbor:"2,keyasint"`
	Pass      uint32 `cbor:"3,keyasint"`
	Lease     uint64 `cbor:"4,keyasint"`
	From      uint64 `cbor:"5,keyasint"`
	To        uint64 `cbor:"6,keyasint"`
	Table     Digest `cbor:"7,keyasint"`  // SHA-256 of the table; zero if the range has no blobs, and so no table
	Size      uint32 `cbor:"8,keyasint"`  // size of the table in bytes
	Count     uint32 `cbor:"9,keyasint"`  // number of blobs in the table
	Counts    Counts `cbor:"10,keyasint"` // number of blobs in the table, by class
	At        Time   `cbor:"11,keyasint,omitempty"`
}

func (c *PutBatch) apply(t *tx) error {
	r, err := t.rewrappingRotation(c.Order)
	if err != nil {
		return err
	}
	if int(c.Partition) >= len(r.Rewrap.Partitions) {
		return ErrPartitionUnknown.with("%d", c.Partition)
	}
	p := r.Rewrap.Partitions[c.Partition]
	t.result.Cursor = p.Cursor
	switch {
	case c.Pass != p.Pass:
		return ErrStalePass.with("partition %d is in pass %d, not %d", p.Index, p.Pass, c.Pass)
	case c.Lease != p.Lease:
		return ErrStaleLease.with("partition %d has lease %d, not %d", p.Index, p.Lease, c.Lease)
	case c.To <= p.Cursor && c.From >= p.From && c.To > c.From:
		return nil // a repeated batch: the partition already has these blobs
	case c.From != p.Cursor || c.To <= c.From || c.To > p.End:
		return ErrCursor.with("blobs %d to %d, the cursor of partition %d is at %d", c.From, c.To-1, p.Index, p.Cursor)
	}
	keep := func(key, blob []byte) { t.putBytes(bytes.Clone(key), bytes.Clone(blob)) }
	if len(t.entry.Extensions) >= t.store.config.MinIngestSize {
		keep = func([]byte, []byte) {} // Store.ingest adds the whole table later
	}
	if err := checkTable(c, r.Rewrap.Epoch, t.entry.Extensions, func() Digest { return t.store.tableDigest(t.entry) }, keep); err != nil {
		return err
	}
	r = t.mutableRotation()
	next := &r.Rewrap.Partitions[c.Partition]
	next.Cursor, next.Rewrapped, r.Rewrapped, t.result.Cursor = c.To, p.Rewrapped.Plus(c.Counts), r.Rewrapped.Plus(c.Counts), c.To
	if !slices.Contains(p.Writers, p.Owner) {
		next.Writers = append(slices.Clone(p.Writers), p.Owner)
	}
	if next.Written() {
		t.notifyWatchers()
	}
	t.advance(c.At)
	return nil
}

// RepairBlob writes the same copy of a blob to all replicas, since at least one replica has a
// damaged copy. Some unit could decrypt the new copy. The blob is no longer suspect.
type RepairBlob struct {
	Key     ID     `cbor:"1,keyasint"`
	Version uint32 `cbor:"2,keyasint"`
	Epoch   uint64 `cbor:"3,keyasint"` // the current one, or the next for a key that was created during the rewrap
	Number  uint64 `cbor:"4,keyasint"`
	Blob    []byte `cbor:"5,keyasint"`
	At      Time   `cbor:"6,keyasint,omitempty"`
}

func (c *RepairBlob) hasOldBlobs(now *Cluster) bool { return c.Epoch < now.Epochs.Current }

func (c *RepairBlob) apply(t *tx) error {
	epochs := t.control.cluster.Epochs
	if c.Epoch == 0 || c.Epoch != epochs.Current && c.Epoch != epochs.Next {
		return ErrBlobUnknown.with("epoch %d is neither the current nor the next one", c.Epoch)
	}
	var key Key
	if err := getRecord(t.from, dbKey(prefixKey, c.Key[:]), &key); errors.Is(err, ErrNotFound) {
		return ErrKeyNotFound
	} else if err != nil {
		return err
	}
	quarantined, err := t.isQuarantined(c.Number)
	r := t.control.openRotation()
	switch {
	case err != nil:
		return err
	case !slices.ContainsFunc(slices.Concat(key.Trimmed, key.Versions), func(v KeyVersion) bool { return v.Number == c.Version && v.BlobNumber == c.Number }):
		return ErrBlobUnknown.with("blob %d does not belong to that key version", c.Number)
	case len(c.Blob) == 0 || len(c.Blob) > MaxBlobSize:
		return ErrInvalid.with("the blob has %d bytes, not 1 to %d", len(c.Blob), MaxBlobSize)
	case c.Epoch == epochs.Next && c.Number <= r.Rewrap.LastBlob:
		return ErrBlobUnknown.with("blob %d of the next epoch is part of the rewrap: reset its partition instead", c.Number)
	case quarantined:
		return ErrBlobUnknown.with("blob %d is quarantined", c.Number)
	}
	t.putBytes(blobKey(c.Epoch, c.Number), c.Blob)
	if r != nil {
		t.clearSuspect(c.Number)
		t.resume(c.At)
		t.notifyWatchers()
	}
	return nil
}

func (t *tx) isQuarantined(blob uint64) (bool, error) {
	return t.exists(dbKey(prefixQuarantine, u64(blob)))
}

func (t *tx) clearSuspect(blob uint64) {
	r := t.mutableRotation()
	r.SuspectBlobs = slices.DeleteFunc(r.SuspectBlobs, func(b SuspectBlob) bool { return b.Number == blob })
}

// resume continues a blocked rotation that has no suspect blobs any more.
func (t *tx) resume(at Time) {
	r := t.mutableRotation()
	if r.State == StateBlocked && len(r.SuspectBlobs) == 0 {
		t.setState(r.ResumeState, at)
		r.ResumeState = StateNone
	}
	t.advance(at)
}

// quarantine applies an order that takes blobs out of the key store, because no unit can decrypt
// them.
func (t *tx) quarantine(o *order.Order, digest Digest, c *SubmitOrder) error {
	open, err := t.subjectRotation(o)
	if err != nil {
		return err
	}
	if err := t.checkQuarantine(open, o); err != nil {
		return err
	}
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	if err := t.relateOrder(open.Order, digest); err != nil {
		return err
	}
	if err := t.mutableControl().evidence.AddQuarantine(o); err != nil {
		return ErrOrderMalformed.with("%v", err)
	}
	for _, blob := range o.Subject.Blobs {
		if err := t.quarantineBlob(blob.Number, blob.Class, c.At); err != nil {
			return err
		}
	}
	t.resume(c.At)
	return nil
}

// checkQuarantine returns ErrQuarantineMismatch unless the rotation is blocked, and every reachable
// unit has reported that it cannot decrypt the blobs. checkQuarantine does not read the blobs,
// because this replica may be the damaged one.
func (t *tx) checkQuarantine(open *Rotation, o *order.Order) error {
	if open.State != StateBlocked {
		return ErrQuarantineMismatch.with("the rotation is not blocked")
	}
	remaining := t.control.cluster.KeyCounts
	for _, blob := range o.Subject.Blobs {
		isSuspect := slices.ContainsFunc(open.SuspectBlobs, func(b SuspectBlob) bool { return b.Number == blob.Number && open.undecryptable(b) })
		isStated := slices.ContainsFunc(t.control.evidence.Statements, func(s *order.Statement) bool {
			return s.Kind == order.CannotDecrypt && *s.Blob == blob
		})
		if !isSuspect || !isStated {
			return ErrQuarantineMismatch.with("not every reachable crypto unit has reported that it cannot decrypt blob %d with the digest in the order",
				blob.Number)
		}
		var ok bool
		if remaining, ok = remaining.Minus(Counts{}.Add(blob.Class, 1)); !ok {
			return ErrQuarantineMismatch.with("blob %d is not of class %v", blob.Number, blob.Class)
		}
	}
	return nil
}

// quarantineBlob removes a blob from both epochs. If the blob was rewrapped already, its partition
// starts over.
func (t *tx) quarantineBlob(number uint64, class Class, at Time) error {
	r, cluster := t.mutableRotation(), t.mutableCluster()
	key := blobKey(cluster.Epochs.Current, number)
	blob, err := getBytes(t.from, key)
	if err != nil && !errors.Is(err, ErrNotFound) {
		return err
	}
	cluster.KeyCounts[class-1]--
	r.Rewrap.KeyCounts[class-1]--
	t.putBytes(dbKey(prefixQuarantine, u64(number)), blob) // empty if this replica has lost it
	t.remove(key)
	t.remove(blobKey(r.Rewrap.Epoch, number))
	t.clearSuspect(number)
	for i := range r.Rewrap.Partitions {
		if p := &r.Rewrap.Partitions[i]; number >= p.From && number < p.Cursor {
			return t.resetPartition(p, at)
		}
	}
	return nil
}

// Throttle is the limit that an operator has set for a rotation. Several copies of a Rotation share
// a Throttle: replace it, never change it.
type Throttle struct {
	Paused  bool   `cbor:"1,keyasint"`
	Rate    uint64 `cbor:"2,keyasint"` // keys per second, of all units together; 0: no limit
	Updated Change `cbor:"3,keyasint"`
}

// MaxThrottleRate is the maximum of Throttle.Rate.
const MaxThrottleRate = 1_000_000_000

// maxOperatorName is the maximum length of an operator's name in bytes.
const maxOperatorName = 256

// SetThrottle pauses, resumes or limits the rewrap of the open rotation. Fields that are nil do not
// change.
type SetThrottle struct {
	Order  Digest  `cbor:"1,keyasint"`
	Paused *bool   `cbor:"2,keyasint,omitempty"`
	Rate   *uint64 `cbor:"3,keyasint,omitempty"`
	By     string  `cbor:"4,keyasint"`
	At     Time    `cbor:"5,keyasint"`
}

func (c *SetThrottle) apply(t *tx) error {
	r := t.control.rotation
	switch {
	case r == nil || r.Order != c.Order:
		return ErrOrderUnknown.with("%v is not the open order", c.Order)
	case r.State == StateCancelling || r.State == StateCancelled:
		return ErrRotationCancelled
	case r.Params.Kind != order.Rotate.String():
		return ErrNotRewrapping.with("order %d is of kind %s", r.Number, r.Params.Kind)
	case r.State == StateRewrapped || r.State == StateActivating || r.State == StateComplete:
		return ErrNotRewrapping.with("order %d is in state %v", r.Number, r.State)
	case len(c.By) > maxOperatorName:
		return ErrInvalid.with("the operator's name has %d bytes, the maximum is %d", len(c.By), maxOperatorName)
	case c.Rate != nil && *c.Rate > MaxThrottleRate:
		return ErrInvalid.with("%d keys per second, the maximum is %d", *c.Rate, MaxThrottleRate)
	}
	throttle := r.CurrentThrottle()
	if c.Paused != nil {
		throttle.Paused = *c.Paused
	}
	if c.Rate != nil {
		throttle.Rate = *c.Rate
	}
	throttle.Updated = Change{At: c.At, By: c.By}
	t.mutableRotation().Throttle = &throttle
	t.notifyWatchers()
	return nil
}
