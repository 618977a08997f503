package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"slices"
	"sync"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
)

// View is the state at one log index. Close it soon: while it is open, the store keeps deleted data
// on the disk. Views share the records that they return: do not change them.
type View struct {
	snap         *lazySnapshot
	cache        *recordCache
	newKeys      *newKeyLedger
	changes      *newKeyLedger
	journal      *journal
	keyIDs       *keyIDFilter
	control      *controlState
	appliedIndex uint64
	visibleIndex uint64
	openViews    *sync.WaitGroup
}

// Clone returns another view of the same state, which is closed by itself.
func (v *View) Clone() *View {
	v.openViews.Add(1)
	v.snap.acquire()
	return new(*v)
}

// Close closes the view. Call it once.
func (v *View) Close() error {
	defer v.openViews.Done()
	return v.snap.release()
}

// lazySnapshot is the snapshot of Pebble that the open views of one index share. Most views find
// all their records in the recordCache, and a snapshot costs as much as a wrap. So it is made only
// when a view needs it, or before the store changes.
type lazySnapshot struct {
	db *pebble.DB

	mu    sync.Mutex
	views int
	snap  *pebble.Snapshot // nil: db still has the state of the views
}

func (l *lazySnapshot) acquire() *lazySnapshot {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.views++
	return l
}

// keep makes the snapshot, and keeps it until end is called. Meanwhile the store can change, and
// readers need not wait for that.
func (l *lazySnapshot) keep() (end func()) {
	l.acquire().get()
	return func() { _ = l.release() } // closing a snapshot fails only if it is closed already
}

func (l *lazySnapshot) get() *pebble.Snapshot {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.snap == nil {
		l.snap = l.db.NewSnapshot()
	}
	return l.snap
}

func (l *lazySnapshot) release() (err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.views--; l.views == 0 && l.snap != nil {
		err, l.snap = l.snap.Close(), nil
	}
	return err
}

// Index returns the index of the last command that the view shows.
func (v *View) Index() uint64 { return v.appliedIndex }

// VisibleIndex returns what Store.VisibleIndex was when the view was opened.
func (v *View) VisibleIndex() uint64 { return v.visibleIndex }

// Cluster returns the record of the cluster. Its ID is zero before Bootstrap.
func (v *View) Cluster() Cluster { return v.control.cluster }

// KeyCounts returns the number of blobs in the current epoch.
func (v *View) KeyCounts() Counts { return v.control.cluster.KeyCounts }

// CurrentEpoch returns the number of the current epoch, or 0 if there is no master key yet.
func (v *View) CurrentEpoch() uint64 { return v.control.cluster.Epochs.Current }

// Units returns all units, by number.
func (v *View) Units() []Unit { return slices.Clone(v.control.units) }

// Unit returns one unit, and whether it exists.
func (v *View) Unit(number uint32) (Unit, bool) {
	u := v.control.unit(number)
	if u == nil {
		return Unit{}, false
	}
	return *u, true
}

// Rotation returns the open init, rotation or recovery, or else the last one. It returns false if
// there was none.
func (v *View) Rotation() (Rotation, bool) {
	if v.control.rotation == nil {
		return Rotation{}, false
	}
	return *v.control.rotation, true
}

// Evidence returns the decoded evidence for the order of Rotation, or nil if there was none. Nobody
// has checked its signatures. To check them, use Receipt and then Receipt.Evidence.
func (v *View) Evidence() *order.DecodedEvidence { return v.control.evidence }

// Rotations returns all inits, rotations and recoveries, the oldest first.
func (v *View) Rotations() ([]Rotation, error) {
	return getRecords[Rotation](v.snap.get(), dbKey(prefixRotation))
}

// MasterKeySince returns when the master key first became the current one, or 0 if there is none.
// A state that was converted from format 0 does not know that. Then isExact is false, and since is
// the time of its first order. Only for a generated key does it stop before the oldest rotation.
func (v *View) MasterKeySince() (since Time, isExact bool, err error) {
	pattern := v.control.cluster.Pattern
	if pattern.IsZero() {
		return 0, false, nil
	}
	err = v.EachRotation(func(r Rotation) bool {
		if r.NewPattern != pattern || r.CutoverAt == 0 || r.Params.Kind == order.Recover.String() {
			return true
		}
		since = r.CutoverAt
		return r.Params.Generator == 0 // key parts can bring an earlier key back
	})
	if err != nil || since != 0 {
		return since, err == nil, err
	}
	orders, err := getRecords[OrderRecord](v.snap.get(), dbKey(prefixOrder))
	for _, o := range orders {
		since = min(cmp.Or(since, o.At), o.At)
	}
	return since, false, err
}

// Order returns the accepted order with that digest, or ErrNotFound.
func (v *View) Order(digest Digest) (r OrderRecord, err error) {
	return r, getRecord(v.snap.get(), dbKey(prefixOrder, digest[:]), &r)
}

// NextUnitOrder returns an order that each unit applies on its own: one that enrolls units,
// replaces administrators, or destroys a retired key. It returns the first such order whose number
// is from or higher, and whether there is one.
func (v *View) NextUnitOrder(from uint64) (OrderRecord, bool, error) {
	iter, err := v.snap.get().NewIter(&pebble.IterOptions{LowerBound: dbKey(prefixUnitOrder, u64(from)), UpperBound: prefixEnd(dbKey(prefixUnitOrder))})
	if err != nil {
		return OrderRecord{}, false, err
	}
	defer iter.Close()
	if !iter.First() {
		return OrderRecord{}, false, iter.Error()
	}
	r, err := v.Order(Digest(iter.Value()))
	return r, err == nil, err
}

// Receipt returns the order with that digest and all its evidence, or ErrNotFound.
func (v *View) Receipt(digest Digest) (Receipt, error) { return readReceipt(v.snap.get(), digest) }

// Envelope returns the new master key of an order, encrypted for a unit (order.Envelope, DER). It
// returns ErrNotFound once the unit has loaded the key.
func (v *View) Envelope(digest Digest, unit uint32) ([]byte, error) {
	return getBytes(v.snap.get(), dbKey(prefixEnvelope, digest[:], u32(unit)))
}

// ServiceState says whether the state accepts new keys now, and how they must be encrypted.
type ServiceState struct {
	Bootstrapped bool
	Rotation     RotationState // state of the open order; StateNone: no order is open
	Policy       string        // policy of the open order
	// MasterKeyRotationInProgress reports whether the state rejects new keys and key versions: from
	// the start of the rewrap on, if the order has the policy restricted. With key parts that
	// begins only when an administrator approves the activation.
	MasterKeyRotationInProgress bool
	// Order and Patterns say what Material must have. Usually that is no order, and the pattern of
	// the current master key. During a rewrap it is the open order, and the patterns of the current
	// and the new master key. Before there is a master key, Patterns is empty.
	Order    Digest
	Patterns []Pattern
}

// ServiceState returns the current service state.
func (v *View) ServiceState() ServiceState { return v.control.serviceState() }

func (c *controlState) serviceState() ServiceState {
	s := ServiceState{Bootstrapped: c.cluster.ID != ID{}}
	if c.cluster.Pattern != (Pattern{}) {
		s.Patterns = []Pattern{c.cluster.Pattern}
	}
	r := c.openRotation()
	if r == nil {
		return s
	}
	s.Rotation, s.Policy = r.State, r.Params.Policy
	if c.cluster.Epochs.Next != 0 {
		s.Order, s.Patterns = r.Order, append(s.Patterns, r.NewPattern)
	}
	s.MasterKeyRotationInProgress = r.Rewrap.Epoch != 0 && r.Params.Policy == order.Restricted.String() &&
		!c.awaitsRotate(r)
	return s
}

// awaitsRotate reports whether a rotation from key parts still lacks the approval of its last step.
// That can take days, so the state rejects nothing meanwhile. Nodes of level 1 do reject.
func (c *controlState) awaitsRotate(r *Rotation) bool {
	return c.cluster.FeatureLevel >= RetirementLevel && r.Params.Generator == 0 &&
		c.evidence.LatestApproval(order.StepActivate) == nil
}

// HasAnyKey reports whether one of the ids has a record. For ids without one it is faster than Key,
// which does not use the Bloom filters of the lowest level.
func (v *View) HasAnyKey(ids ...ID) (bool, error) {
	if v.keyIDs.rulesOut(ids) {
		return false, nil
	}
	iter, err := v.snap.get().NewIter(&pebble.IterOptions{UseL6Filters: true})
	if err != nil {
		return false, err
	}
	return seekAnyKey(iter, ids), iter.Close()
}

// seekAnyKey reports whether a key has one of the ids, or iter has an error. It seeks them in
// ascending order: the ids of one request are neighbors, so only the first needs a search.
func seekAnyKey(iter *pebble.Iterator, ids []ID) bool {
	sorted := slices.SortedFunc(slices.Values(ids), func(a, b ID) int { return bytes.Compare(a[:], b[:]) })
	// The next seek would clear an error.
	return slices.ContainsFunc(sorted, func(id ID) bool { return iter.SeekPrefixGE(dbKey(prefixKey, id[:])) || iter.Error() != nil })
}

// Key returns a key, or ErrNotFound if it does not exist or was purged.
func (v *View) Key(id ID) (Key, error) {
	k, err := v.keyRecord(id)
	if err != nil {
		return Key{}, err
	}
	if k.Purged {
		return Key{}, ErrNotFound
	}
	return k, nil
}

// IsPurged reports whether a purged key had this id, so that no new key can have it.
func (v *View) IsPurged(id ID) (bool, error) {
	if k, err := v.keyRecord(id); !errors.Is(err, ErrNotFound) {
		return k.Purged, err
	}
	return false, nil
}

// KeyByAlias returns the key with that alias, or ErrNotFound. That can be a destroyed key, if no
// other key has taken its alias.
func (v *View) KeyByAlias(alias string) (Key, error) {
	id, err := getCached(v, dbKey(prefixAlias, []byte(alias)), asBytes)
	if err != nil {
		return Key{}, err
	}
	return v.Key(ID(id))
}

// Blob returns the blob with number n of an epoch. If the epoch does not have it, the error is
// ErrQuarantined or ErrNotFound.
func (v *View) Blob(epoch, n uint64) (BlobRecord, error) {
	blob, err := getBytes(v.snap.get(), blobKey(epoch, n))
	if errors.Is(err, ErrNotFound) {
		if _, notQuarantined := getBytes(v.snap.get(), dbKey(prefixQuarantine, u64(n))); notQuarantined == nil {
			return BlobRecord{}, ErrQuarantined
		}
	}
	return BlobRecord{Number: n, Blob: blob}, err
}

// CurrentBlob is like Blob for the current epoch, but it may return the blob from memory. To find
// damage on the disk, use Blob.
func (v *View) CurrentBlob(n uint64) ([]byte, error) {
	if blob, err := getCached(v, blobKey(v.CurrentEpoch(), n), asBytes); err == nil {
		return blob, nil
	}
	record, err := v.Blob(v.CurrentEpoch(), n)
	return record.Blob, err
}

// QuarantinedBlobs returns how many blobs are in quarantine.
func (v *View) QuarantinedBlobs() (count uint64, err error) {
	return v.countRecords(prefixQuarantine)
}

// isCounted reports whether countRecords works for a prefix.
func isCounted(prefix byte) bool { return prefix == prefixQuarantine || prefix == prefixRotation }

// countRecords returns the number of records with a prefix. The cache keeps it under the bare
// prefix until a command changes one of them.
func (v *View) countRecords(prefix byte) (uint64, error) {
	var count uint64
	scan := func(from reader, prefix []byte) ([]byte, error) {
		return nil, scanPrefix(from, prefix, func(_, _ []byte) (bool, error) { count++; return true, nil })
	}
	return getCachedWith(v, dbKey(prefix), scan, func(_, _ []byte) (uint64, error) { return count, nil })
}

// Blobs calls f for each blob of an epoch with a number of at least from and less than to, in
// order, until f returns false or an error. The bytes are valid until f returns.
func (v *View) Blobs(epoch, from, to uint64, f func(n uint64, blob []byte) (bool, error)) error {
	return scanRange(v.snap.get(), blobKey(epoch, from), blobKey(epoch, to), func(key, blob []byte) (bool, error) { return f(blobNumber(key), blob) })
}

// Pairs calls f for each number of at least from and less than to that has a blob in at least one
// of two epochs. f gets both blobs; nil: the epoch does not have it. The bytes are valid until f
// returns.
func (v *View) Pairs(current, next, from, to uint64, f func(n uint64, current, next []byte) error) error {
	for from < to {
		end := from + min(to-from, scanBatchSize)
		if err := v.scanPairs(current, next, from, end, f); err != nil {
			return err
		}
		from = end
	}
	return nil
}

// scanPairs does the work of Pairs with one iterator for each epoch.
func (v *View) scanPairs(current, next, from, to uint64, f func(n uint64, current, next []byte) error) error {
	a, err := v.snap.get().NewIter(&pebble.IterOptions{LowerBound: blobKey(current, from), UpperBound: blobKey(current, to)})
	if err != nil {
		return err
	}
	defer a.Close()
	b, err := v.snap.get().NewIter(&pebble.IterOptions{LowerBound: blobKey(next, from), UpperBound: blobKey(next, to)})
	if err != nil {
		return err
	}
	defer b.Close()
	for hasA, hasB := a.First(), b.First(); hasA || hasB; {
		isA, isB := hasA, hasB
		if hasA && hasB {
			m, n := blobNumber(a.Key()), blobNumber(b.Key())
			isA, isB = m <= n, n <= m
		}
		var n uint64
		var one, other []byte
		if isA {
			n, one = blobNumber(a.Key()), a.Value()
		}
		if isB {
			n, other = blobNumber(b.Key()), b.Value()
		}
		if err := f(n, one, other); err != nil {
			return err
		}
		if isA {
			hasA = a.Next()
		}
		if isB {
			hasB = b.Next()
		}
	}
	return errors.Join(a.Error(), b.Error())
}

// APIKeys returns all API keys.
func (v *View) APIKeys() ([]APIKeyRecord, error) {
	return getRecords[APIKeyRecord](v.snap.get(), dbKey(prefixAPIKey))
}

// APIKey returns an API key, or ErrNotFound.
func (v *View) APIKey(id ID) (APIKeyRecord, error) {
	return getCached(v, dbKey(prefixAPIKey, id[:]), asRecord[APIKeyRecord])
}

// Tokens returns all join tokens.
func (v *View) Tokens() ([]TokenRecord, error) {
	return getRecords[TokenRecord](v.snap.get(), dbKey(prefixToken))
}
