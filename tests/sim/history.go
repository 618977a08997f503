package main

import (
	"bytes"
	"maps"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// history records what happened in a cluster. The invariants compare the cluster with it. No code
// outside the simulation reads it.
type history struct {
	views           map[uint64]*fsm.View         // by index: the newest views of the reference replica
	digests         map[uint64][32]byte          // by index: digests of these views
	requests        map[fsm.RequestID]bool       // requests in the log
	blobs           map[uint64]map[uint64][]byte // by epoch and number: blobs of each epoch that was the current one
	undecryptable   map[uint64]bool              // by number: blobs that the creating node made undecryptable
	quarantined     map[uint64]bool              // by number
	postponedChecks []func() error               // checks that need a master key that no running unit had

	submittedGeneration map[order.Identity]uint64 // highest generation in a statement that left the unit's node
	committedGeneration map[order.Identity]uint64 // highest generation in a statement in the log
	signed              map[unitStep]bool         // steps for which a unit signed a statement
	committed           map[unitStep]bool         // those whose statement is in the log. They have no pattern

	orders    map[order.Digest]*order.Order      // orders that the administrators signed for this cluster
	cancelled map[order.Digest]bool              // orders that the administrators cancelled
	patterns  map[order.Digest]masterkey.Pattern // by order: pattern of the new master key
	keyParts  map[order.Digest]*receivedParts    // by order: only orders whose master key comes in parts
	completed order.Digest                       // last rotation that is complete
	writers   map[partitionPass]map[uint32]bool  // units that rewrapped a part of the partition
	verifiers map[partitionPass]map[uint32]bool  // units that verified the partition
	lastBlob  map[order.Digest]uint64            // by order: last blob to rewrap, as the verifiers signed it

	proposals proposalHistory
}

// unitStep is a step of a unit under an order.
type unitStep struct {
	order   order.Digest
	kind    order.StatementKind
	pattern masterkey.Pattern
	unit    uint32
}

// partitionPass is one pass of a partition under an order.
type partitionPass struct {
	order     order.Digest
	partition uint32
	pass      uint32
}

func newHistory() *history {
	return &history{
		views: map[uint64]*fsm.View{}, digests: map[uint64][32]byte{}, requests: map[fsm.RequestID]bool{}, blobs: map[uint64]map[uint64][]byte{},
		undecryptable: map[uint64]bool{}, quarantined: map[uint64]bool{},
		submittedGeneration: map[order.Identity]uint64{}, committedGeneration: map[order.Identity]uint64{}, signed: map[unitStep]bool{}, committed: map[unitStep]bool{},
		orders: map[order.Digest]*order.Order{}, cancelled: map[order.Digest]bool{}, patterns: map[order.Digest]masterkey.Pattern{}, keyParts: map[order.Digest]*receivedParts{},
		writers: map[partitionPass]map[uint32]bool{}, verifiers: map[partitionPass]map[uint32]bool{}, lastBlob: map[order.Digest]uint64{},
		proposals: newProposalHistory(),
	}
}

// clone returns a copy for another cluster that continues from here. The copy lacks what is about
// ended orders.
func (h *history) clone() *history {
	c := newHistory()
	for epoch, blobs := range h.blobs {
		c.blobs[epoch] = maps.Clone(blobs)
	}
	maps.Copy(c.submittedGeneration, h.submittedGeneration)
	maps.Copy(c.committedGeneration, h.committedGeneration)
	return c
}

// maxViews is the number of views that are kept. A replica that is further behind is not compared.
const maxViews = 48

func (h *history) addView(index uint64, view *fsm.View) {
	h.views[index] = view
	if old := h.views[index-maxViews]; old != nil {
		old.Close()
		delete(h.views, index-maxViews)
	}
}

// digest returns the digest of the reference replica at an index. known is false if its view is not
// kept any more.
func (h *history) digest(index uint64) (sum [32]byte, known bool, err error) {
	if sum, known = h.digests[index]; known || h.views[index] == nil {
		return sum, known, nil
	}
	sum, err = h.views[index].Digest()
	h.digests[index] = sum
	return sum, err == nil, err
}

// close closes and forgets all views.
func (h *history) close() {
	for _, v := range h.views {
		v.Close()
	}
	clear(h.views)
	clear(h.digests)
}

// recordSubmission records the statement in a command that a node proposes, if it has one.
func (h *history) recordSubmission(data []byte) {
	command, _, err := fsm.Decode(data)
	if err != nil {
		return
	}
	if signed, s := statementIn(command); s != nil {
		h.recordSigned(s)
		h.submittedGeneration[signed.Identity] = max(h.submittedGeneration[signed.Identity], s.Generation)
	}
}

// recordSigned records a statement that a unit signed.
func (h *history) recordSigned(s *order.Statement) {
	h.signed[unitStep{s.Order, s.Kind, s.Pattern, s.Unit}] = true
}

// statementIn returns the statement of a unit in a command, or nil if the command has none.
func statementIn(command fsm.Command) (*order.SignedStatement, *order.Statement) {
	var der []byte
	switch command := command.(type) {
	case *fsm.SubmitStatement:
		der = command.Statement
	case *fsm.RegisterUnit:
		der = command.Report
	case *fsm.DiscardForgedStatement:
		der = command.Report
	default:
		return nil, nil
	}
	signed, err := order.DecodeSignedStatement(der)
	if err != nil {
		return nil, nil
	}
	s, err := signed.Decode()
	if err != nil {
		return nil, nil
	}
	return signed, s
}

// recordOrder records an order that the administrators signed.
func (h *history) recordOrder(digest order.Digest, o *order.Order) {
	h.orders[digest] = o
	if o.Kind == order.Cancel {
		h.cancelled[o.Subject.Order] = true
	}
	if o.Kind.StaysOpen() && o.Generator == 0 {
		h.keyParts[digest] = &receivedParts{count: o.Parts, values: map[uint32][][]byte{}}
	}
}

// recordEntry records an accepted log entry. It ignores forged statements. from is the node that
// proposed the entry, or nil.
func (h *history) recordEntry(e *entry, from *node) {
	switch command := e.command.(type) {
	case *fsm.SubmitStatement, *fsm.RegisterUnit, *fsm.DiscardForgedStatement:
		signed, s := statementIn(command)
		if s == nil {
			return
		}
		if _, err := signed.Verify(signed.Identity); err != nil {
			return
		}
		h.committedGeneration[signed.Identity] = max(h.committedGeneration[signed.Identity], s.Generation)
		h.committed[unitStep{order: s.Order, kind: s.Kind, unit: s.Unit}] = true
		if v := s.Verification; v != nil {
			addUnit(h.verifiers, partitionPass{s.Order, v.Partition, v.Pass}, s.Unit)
			h.lastBlob[s.Order] = v.LastBlob
		}
	case *fsm.PutBatch:
		if from != nil {
			addUnit(h.writers, partitionPass{command.Order, command.Partition, command.Pass}, from.number)
		}
	case *fsm.AssignPartitions:
		for _, a := range command.Assignments {
			if a.Reset {
				h.resetVerification(command.Order, a.Partition)
			}
		}
	case *fsm.SubmitOrder:
		signed, err := order.DecodeSignedOrder(command.Order)
		if err != nil {
			return
		}
		if o, err := signed.Decode(); err == nil && o.Kind == order.Quarantine {
			for _, b := range o.Subject.Blobs {
				h.quarantined[b.Number] = true
				if partition, ok := partitionOf(b.Number, h.lastBlob[o.Subject.Order]); ok {
					h.resetVerification(o.Subject.Order, partition)
				}
			}
		}
	case *fsm.CreateKey, *fsm.AddKeyVersion:
		if bytes.HasSuffix(newMaterial(command).Blobs[0].Blob, undecryptableSuffix) {
			h.undecryptable[e.result.BlobNumber] = true
		}
	}
}

func addUnit(units map[partitionPass]map[uint32]bool, pass partitionPass, unit uint32) {
	if units[pass] == nil {
		units[pass] = map[uint32]bool{}
	}
	units[pass][unit] = true
}

// resetVerification forgets the verifiers of a partition, which must be verified again.
func (h *history) resetVerification(digest order.Digest, partition uint32) {
	maps.DeleteFunc(h.verifiers, func(p partitionPass, _ map[uint32]bool) bool { return p.order == digest && p.partition == partition })
}

// partitionOf returns the partition of a blob in a rotation that rewraps the blobs 1 to last. ok is
// false if the blob is not among them.
func partitionOf(blob, last uint64) (partition uint32, ok bool) {
	for p := range order.PartitionCount(last) {
		if from, to, _ := order.PartitionRange(last, p); from <= blob && blob <= to {
			return p, true
		}
	}
	return 0, false
}
