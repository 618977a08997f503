package main

import (
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/binary"
	"errors"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// receivedParts records the key parts that custodians sent to units under an order.
type receivedParts struct {
	count        uint32              // number of parts of the master key
	values       map[uint32][][]byte // by part number, from 1
	hasWrongPart bool                // a unit loaded or rejected a wrong part, so the order must be cancelled
	err          error               // *Violation: a unit's reply to a custodian was wrong
}

// canMake reports whether one value for each part number gives the master key with a pattern.
func (r *receivedParts) canMake(p masterkey.Pattern) bool {
	keys := [][]byte{make([]byte, masterkey.Size)}
	for number := range r.count {
		var next [][]byte
		for _, key := range keys {
			for _, value := range r.values[number+1] {
				sum := make([]byte, masterkey.Size)
				subtle.XORBytes(sum, key, value)
				next = append(next, sum)
			}
		}
		keys = next
	}
	for _, key := range keys {
		if masterkey.PatternOf(key) == p {
			return true
		}
	}
	return false
}

// partValue returns the value of a key part. variant is 0 for the correct value. Each other variant
// is a wrong value.
func (c *testCluster) partValue(digest order.Digest, number uint32, variant uint64) []byte {
	b := binary.BigEndian.AppendUint64(digest[:], c.seed)
	sum := sha256.Sum256(binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint32(b, number), variant))
	return sum[:]
}

// deliverParts lets custodians send one or all parts to a unit that has not loaded the master key.
// arg chooses the unit and the parts. In a few cases a custodian sends a wrong value, or that of
// another part.
func (n *node) deliverParts(view *fsm.View, arg uint64) error {
	c, evidence := n.cluster, view.Evidence()
	count := c.history.keyParts[evidence.Digest].count
	units := evidence.Order.Loaders()
	for i := range units {
		unit := units[(uint64(i)+arg)%uint64(len(units))]
		m := c.nodes[unit-1]
		if evidence.LatestStatement(order.Loaded, unit) != nil || !m.isReachable() || !m.isServing() || m.workers[reporting] != nil {
			continue
		}
		first, sent := uint32(arg/4%uint64(count)), count
		if arg%2 == 0 {
			sent = 1
		}
		for j := range sent {
			number := (first+j)%count + 1
			value, wrong := c.partValue(evidence.Digest, number, 0), false
			switch arg / 16 % 16 {
			case 1:
				value, wrong = c.partValue(evidence.Digest, number, arg), true
			case 2:
				value, wrong = c.partValue(evidence.Digest, 1, 0), number != 1
			}
			if err := n.deliverPart(m, evidence, number, value, wrong); err != nil {
				return err
			}
		}
		return nil
	}
	return nil
}

// deliverPart encrypts a key part for the unit of node m, and waits until that node has answered or
// crashed.
func (n *node) deliverPart(m *node, evidence *order.DecodedEvidence, number uint32, value []byte, wrong bool) error {
	if m.process == nil || m.workers[reporting] != nil {
		return nil
	}
	c := n.cluster
	envelope := cryptounittest.SealPart(evidence, m.number, number, value, c.admins.Keys[int(number)%len(c.admins.Keys)])
	parts := c.history.keyParts[evidence.Digest]
	parts.values[number] = append(parts.values[number], value)
	process := m.process
	m.startWorker(reporting, func() {
		reply, _, err := process.submitter.LoadPart(context.Background(), envelope)
		switch {
		case err == nil && reply != nil:
			statement, err := reply.Verify(m.identity)
			if err != nil || statement.Part != number || statement.Pattern != masterkey.PatternOf(value) {
				parts.err = errors.Join(err, violated("a unit confirms the key part that it loaded", "unit %d replied to part %d: %+v", m.number, number, statement))
			}
			parts.hasWrongPart = parts.hasWrongPart || wrong
		case errors.Is(err, cryptounit.ErrPartsMismatch), errors.Is(err, cryptounit.ErrPartNumberTaken):
			parts.hasWrongPart = true // this part is wrong, or one that the unit loaded before
		}
	})
	c.yieldUntil(func() bool { return m.process != process || m.workers[reporting] == nil }, nil)
	return parts.err
}

// needsCustodians reports whether the order waits for key parts, or for the approval to commit
// them.
func (c *testCluster) needsCustodians(view *fsm.View, r fsm.Rotation) bool {
	return r.Params.Generator == 0 && r.State == fsm.StateLoading || r.Params.SignedCommit && r.State == fsm.StateCommitting && view.Evidence().LatestApproval(order.StepCommit) == nil
}

// hasWrongPart reports whether a unit received a wrong key part, and the order can still be
// cancelled.
func (c *testCluster) hasWrongPart(r fsm.Rotation) bool {
	parts := c.history.keyParts[r.Order]
	return parts != nil && parts.hasWrongPart && r.State < fsm.StateRewrapping
}
