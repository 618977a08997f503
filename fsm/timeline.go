package fsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
)

// A termMark records the first command of a Raft term, or a restore. Its key has the index after
// the command before it. Machines that start from a snapshot of their disks begin a new term. So
// the marks show for ever where two histories have parted, while the stored results show it only
// for recent commands.
type termMark struct {
	Incarnation uint32 `cbor:"1,keyasint"`
	Term        uint64 `cbor:"2,keyasint"` // 0: a restore
	ID          []byte `cbor:"3,keyasint"` // id of the request, or digest of the order
}

var keyTerms = dbKey(prefixMeta, []byte("term"))

func termKey(index uint64) []byte { return append(bytes.Clone(keyTerms), u64(index)...) }

// markTerm adds a mark if a command is the first of its term. s.applied must still be the index of
// the command before it.
func (s *Store) markTerm(b *pebble.Batch, term uint64, request RequestID) error {
	if cluster := &s.control.cluster; cluster.FeatureLevel >= IncrementLevel && (term != s.term.Term || s.term.ID == nil) {
		s.term = termMark{cluster.Incarnation, term, bytes.Clone(request[:])}
		value, err := encMode.Marshal(s.term)
		return cmp.Or(err, b.Set(termKey(s.applied+1), value, nil))
	}
	return nil
}

// lastRecord decodes the last record whose key is a prefix and an index up to until. It returns
// that index, or 0 if there is none.
func lastRecord(from reader, prefix []byte, until uint64, record any) (uint64, error) {
	iter, err := from.NewIter(&pebble.IterOptions{LowerBound: prefix, UpperBound: prefixEnd(append(bytes.Clone(prefix), u64(until)...))})
	if err != nil {
		return 0, err
	}
	defer iter.Close()
	if !iter.Last() || len(iter.Key()) != len(prefix)+8 {
		return 0, iter.Error()
	}
	return blobNumber(iter.Key()), decodeRecord(prefix, iter.Value(), record)
}

func termAt(from reader, index uint64) (mark termMark, err error) {
	_, err = lastRecord(from, keyTerms, index, &mark)
	return mark, err
}

// Position identifies a state among those of all histories.
type Position struct {
	Index   uint64
	Term    []byte // identifies the term of that entry; nil: it is from before IncrementLevel
	Request []byte // the last one up to that entry; nil: it is forgotten
}

// PositionAt returns the position that the history of the view had at an index.
func (v *View) PositionAt(index uint64) (Position, error) {
	var result resultRecord
	mark, err := termAt(v.snap.get(), index)
	_, resultErr := lastRecord(v.snap.get(), dbKey(prefixResult), index, &result)
	return Position{index, mark.ID, result.Request}, errors.Join(err, resultErr)
}

// CheckPassed returns ErrOtherHistory unless the history of the view has passed a position.
func (v *View) CheckPassed(p Position) error {
	if p.Index > v.Index() {
		return fmt.Errorf("%w: the backup reaches entry %d, and the cluster only %d", ErrOtherHistory, p.Index, v.Index())
	}
	own, err := v.PositionAt(p.Index)
	if err == nil && (!bytes.Equal(own.Term, p.Term) || own.Request != nil && p.Request != nil && !bytes.Equal(own.Request, p.Request)) {
		return fmt.Errorf("%w: they differ at entry %d or before", ErrOtherHistory, p.Index)
	}
	return err
}

// IncarnationAt returns the incarnation that the history of the view had or will have at an index,
// or 0 if that is from before IncrementLevel.
func (v *View) IncarnationAt(index uint64) (uint32, error) {
	mark, err := termAt(v.snap.get(), index)
	return mark.Incarnation, err
}
