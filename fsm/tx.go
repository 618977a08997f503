package fsm

import (
	"maps"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/hashicorp/raft"
)

// tx applies one command. It reads the state that all earlier entries left, and collects the
// changes. If the command is rejected, tx is dropped together with the changes.
type tx struct {
	store   *Store
	from    reader    // the state before this command: the store, with the changes that are still in the batch
	entry   *raft.Log // log entry of the command; nil in ApplyRestoration
	index   uint64    // log index of the command
	result  Result
	control *controlState // shared with readers until copyControl copies it

	controlCopied, controlUnshared  bool
	clusterChanged, rotationChanged bool
	unitsChanged                    []uint32
	ops                             map[byte][]func(*pebble.Batch) error // the changes, by the first byte of their keys, see addOp
	err                             error                                // an error of put or of the cutover, which stops the node

	enteredRings       []string // see noteEntry
	sweptRegistrations int      // see removeRegistrations

	lookup        keyLookup
	checkedCaller string // the last caller whose API key checkCaller found
	bringsNewTags bool   // see noteNewTag
	keysInRecords uint64 // see countKeysInRecord

	objectCounts map[ID]ObjectCounts // those that the command has changed, see countObject
	counts       map[string]int      // see addCount
	ringChanges  []ringChange        // see keyRingStates
}

// apply checks what every command needs, and applies the command.
func (t *tx) apply(command Command) error {
	cluster := &t.control.cluster
	if _, first := command.(*Bootstrap); !first && cluster.ID == (ID{}) {
		return ErrNotBootstrapped
	}
	if err := checkFeatureLevel(command, cluster.FeatureLevel); err != nil {
		return err
	}
	if err := t.admitChange(command); err != nil {
		return err
	}
	if tagged, ok := command.(taggedCommand); ok {
		if err := t.checkTagVersion(*tagged.tagVersion()); err != nil {
			return err
		}
	}
	if err := command.apply(t); err != nil {
		return err
	}
	return t.checkMaxKeys()
}

// mutableControl returns the control records, which the caller can change. write stores only
// records that mutableCluster, mutableUnit or mutableRotation returned.
func (t *tx) mutableControl() *controlState {
	if !t.controlUnshared {
		t.copyControl().unshare()
		t.controlUnshared = true
	}
	return t.control
}

// copyControl makes t.control a shallow copy, once. Units, rotation and evidence stay shared.
func (t *tx) copyControl() *controlState {
	if !t.controlCopied {
		t.control, t.controlCopied = new(*t.control), true
	}
	return t.control
}

func (t *tx) mutableCluster() *Cluster {
	t.clusterChanged = true
	return &t.copyControl().cluster
}

// mutableUnit returns nil if there is no such unit.
func (t *tx) mutableUnit(number uint32) *Unit {
	u := t.mutableControl().unit(number)
	if u != nil && !slices.Contains(t.unitsChanged, number) {
		t.unitsChanged = append(t.unitsChanged, number)
	}
	return u
}

func (t *tx) mutableRotation() *Rotation {
	t.rotationChanged = true
	return t.mutableControl().rotation
}

func (t *tx) put(key []byte, record any) {
	value, err := encMode.Marshal(record)
	if err != nil && t.err == nil {
		t.err = err
	}
	t.putBytes(key, value)
	t.noteNewTag(key)
}

// addOp adds a change of key, or of a range that begins with key. Changes of one kind of records
// stay together and in order. Pebble adds many keys faster if neighbors follow each other.
func (t *tx) addOp(key []byte, op func(*pebble.Batch) error) {
	if t.ops == nil {
		t.ops = map[byte][]func(*pebble.Batch) error{}
	}
	t.store.records.noteChange(key, t.index)
	if isCounted(key[0]) {
		t.store.records.noteChange(key[:1], t.index)
	}
	t.ops[key[0]] = append(t.ops[key[0]], op)
}

func (t *tx) putBytes(key, value []byte) {
	t.addOp(key, func(b *pebble.Batch) error {
		if key[0] == prefixKey {
			t.store.keyIDs.add(key[1:])
		}
		return b.Set(key, value, nil)
	})
}

func (t *tx) remove(key []byte) {
	if slices.Contains(secretPrefixes, key[0]) {
		t.requestCleanup()
	}
	t.removeWithoutCleanup(key)
}

func (t *tx) removeWithoutCleanup(key []byte) {
	t.addOp(key, func(b *pebble.Batch) error { return b.Delete(key, nil) })
}

// removeRange removes all keys from lower up to but not including upper, in one operation. They
// must be records of one kind.
func (t *tx) removeRange(lower, upper []byte) {
	if slices.Contains(secretPrefixes, lower[0]) {
		t.requestCleanup()
	}
	t.store.records.noteRangeChange(lower[0], t.index)
	t.addOp(lower, func(b *pebble.Batch) error { return b.DeleteRange(lower, upper, nil) })
}

func (t *tx) removePrefix(prefix []byte) { t.removeRange(prefix, prefixEnd(prefix)) }

// exists reports whether the store has the key.
func (t *tx) exists(key []byte) (bool, error) {
	iter, err := t.lookup.iterator(t.from)
	if err != nil {
		return false, err
	}
	return iter.SeekPrefixGE(key), iter.Error()
}

// hasAnyKey is like View.HasAnyKey.
func (t *tx) hasAnyKey(ids ...ID) (bool, error) {
	t.store.keyIDs.isWanted.Store(true)
	if t.store.keyIDs.rulesOut(ids) {
		return false, nil
	}
	iter, err := t.lookup.iterator(t.from)
	if err != nil {
		return false, err
	}
	return seekAnyKey(iter, ids), iter.Error()
}

func (t *tx) close() error { return t.lookup.close() }

// keyLookup has an iterator that finds out whether keys exist. For a missing key it is faster than
// Get, which does not use the Bloom filters of the lowest level. The commands of one Pebble batch
// share it, since opening it costs as much as a search.
type keyLookup struct{ iter *pebble.Iterator }

// iterator returns the iterator, with all that the batch has now. Pass the same batch until
// close.
func (l *keyLookup) iterator(from reader) (_ *pebble.Iterator, err error) {
	options := &pebble.IterOptions{UseL6Filters: true}
	if l.iter == nil {
		l.iter, err = from.NewIter(options)
	} else {
		l.iter.SetOptions(options) // this also shows it the newest changes of the batch
	}
	return l.iter, err
}

func (l *keyLookup) close() (err error) {
	if l.iter != nil {
		err, l.iter = l.iter.Close(), nil
	}
	return err
}

// notifyWatchers makes Store.Watch report a change at this log entry.
func (t *tx) notifyWatchers() { t.mutableCluster().Version = t.index }

// write adds all changes to b.
func (t *tx) write(b *pebble.Batch) error {
	if err := t.putCounts(); err != nil {
		return err
	}
	if t.rotationChanged {
		t.put(dbKey(prefixRotation, u64(t.control.rotation.Number)), t.control.rotation)
	}
	for _, number := range t.unitsChanged {
		if u := t.control.unit(number); u != nil {
			t.put(dbKey(prefixUnit, u32(number)), u)
		}
	}
	if t.clusterChanged && t.entry == nil { // otherwise Store.commit writes it, once for many commands
		t.put(keyCluster, &t.control.cluster)
	}
	if t.err != nil {
		return t.err
	}
	for _, prefix := range slices.Sorted(maps.Keys(t.ops)) {
		for _, op := range t.ops[prefix] {
			if err := op(b); err != nil {
				return err
			}
		}
	}
	return nil
}
