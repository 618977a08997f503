package format0

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2/sstable"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// A rotation decides which new keys the state accepts. So state must find the exact entries at
// which a rewrap starts, at which it has its cutover or is cancelled, and at which the order ends.
// It need not follow the steps before the rewrap: units speak only about orders that the cluster
// has accepted, and commit only when all of them have the new master key.

// Values of rotation.State. state uses only the first of the values for the steps before the
// rewrap, and for those during it.
const (
	statePreparing  = 1 // to 4
	stateRewrapping = 5 // also 6 (verifying), 7 (held) and 12 (blocked)
	stateActivating = 8
	stateComplete   = 9
	stateCancelling = 10
	stateCancelled  = 11
)

type rotation struct {
	Order  order.Digest `cbor:"1,keyasint"`
	Number uint64       `cbor:"2,keyasint"`
	State  uint8        `cbor:"3,keyasint"`
	Plan   struct {
		Kind   string   `cbor:"1,keyasint"`
		Policy string   `cbor:"2,keyasint"`
		Units  []uint32 `cbor:"4,keyasint"`
		Hold   bool     `cbor:"7,keyasint"` // the cutover still needs an approval
	} `cbor:"5,keyasint"`
	NewPattern masterkey.Pattern `cbor:"7,keyasint"`
	Rewrap     struct {
		LastBlob   uint64      `cbor:"1,keyasint"`
		Epoch      uint64      `cbor:"2,keyasint"`
		Partitions []partition `cbor:"4,keyasint"`
	} `cbor:"16,keyasint"`

	// quarantines has the orders for a quarantine in the log, by number. The log does not show
	// whether the cluster accepted them.
	quarantines map[uint64]order.Digest

	done []uint32 // units that have taken the step which the state waits for, or were fenced
}

type partition struct {
	From     uint64 `cbor:"2,keyasint"`
	End      uint64 `cbor:"3,keyasint"` // after its last blob
	Cursor   uint64 `cbor:"4,keyasint"`
	Pass     uint32 `cbor:"5,keyasint"`
	Lease    uint64 `cbor:"6,keyasint"`
	Verified uint32 `cbor:"9,keyasint"` // by this unit; 0: not yet
}

func (p *partition) reset() { p.Pass, p.Cursor, p.Verified = p.Pass+1, p.From, 0 }

func (r *rotation) isOpen() bool {
	return r.State != 0 && r.State != stateComplete && r.State != stateCancelled
}

func (r *rotation) isVerified() bool {
	return !slices.ContainsFunc(r.Rewrap.Partitions, func(p partition) bool { return p.Verified == 0 })
}

// isRewrapping reports whether the rotation with this order has partitions that are not verified.
func (r *rotation) isRewrapping(digest order.Digest) bool {
	return r.Order == digest && r.State == stateRewrapping && !r.isVerified()
}

// awaited returns the statement that the rotation needs from every unit, or 0.
func (r *rotation) awaited() order.StatementKind {
	return map[uint8]order.StatementKind{
		statePreparing: order.Committed, stateActivating: order.Activated, stateCancelling: order.Cleared,
	}[r.State]
}

func (s *state) loadRotation() {
	r := &s.rotation
	s.scan([]byte{prefixRotation}, func(_, value []byte) {
		*r = rotation{}
		s.decode(value, r)
	})
	switch r.State {
	case 2, 3, 4:
		r.State = statePreparing
	case 6, 7, 12:
		r.State = stateRewrapping
	}
	if r.Plan.Kind == order.Init.String() && r.isOpen() {
		s.initialize(r.NewPattern)
	}
	s.scan([]byte{prefixUnit}, func(_, value []byte) {
		var u unit
		s.decode(value, &u)
		s.generations[u.Identity] = u.Generation
		if u.FencedBy == r.Order {
			r.done = append(r.done, u.Number)
		}
	})
	s.scan(dbKey(prefixStatement, r.Order[:]), func(_, value []byte) {
		if stated, _ := decodeStatement(value); stated != nil && stated.Kind == r.awaited() {
			r.done = append(r.done, stated.Unit)
		}
	})
	s.scan(dbKey(prefixApproval, r.Order[:]), func(_, value []byte) { r.approve(value) })
}

// initialize sets the first master key. That may happen too early, since nobody proposes a key
// before the cluster has a master key.
func (s *state) initialize(p masterkey.Pattern) {
	s.cluster.Pattern, s.cluster.Epochs.Current, s.cluster.Epochs.Last = p, 1, 1
}

// decodeStatement returns nil for a malformed statement, which the cluster has rejected too.
func decodeStatement(der []byte) (*order.Statement, order.Identity) {
	signed, err := order.DecodeSignedStatement(der)
	if err != nil {
		return nil, order.Identity{}
	}
	stated, _ := signed.Decode() // DecodeSignedStatement has decoded it once
	return stated, signed.Identity
}

// approve ends the hold of a rotation if der approves its activation.
func (r *rotation) approve(der []byte) {
	signed, err := order.DecodeSignedApproval(der)
	if err != nil {
		return
	}
	a, err := order.DecodeApproval(signed.Approval)
	if err == nil && a.Step == order.StepActivate && a.Order == r.Order && a.Pattern == r.NewPattern {
		r.Plan.Hold = false
	}
}

func (s *state) registerUnit(payload []byte) {
	var c struct {
		Report []byte `cbor:"6,keyasint"`
	}
	s.decode(payload, &c)
	if report, by := decodeStatement(c.Report); report != nil {
		s.generations[by] = max(s.generations[by], report.Generation)
	}
}

func (s *state) disownStatement(payload []byte) {
	var c struct {
		Report []byte `cbor:"4,keyasint"`
	}
	s.decode(payload, &c)
	if report, by := decodeStatement(c.Report); report != nil {
		s.generations[by] = report.Generation
	}
}

func (s *state) submitOrder(payload []byte) {
	var c struct {
		Order []byte `cbor:"1,keyasint"`
		At    int64  `cbor:"2,keyasint"`
	}
	s.decode(payload, &c)
	signed, o, err := decodeSignedOrder(c.Order)
	if err != nil || o.Cluster != s.cluster.ID || o.Incarnation != uint64(s.cluster.Incarnation) ||
		o.Number <= s.cluster.LastOrder || time.Unix(0, c.At).After(o.NotAfter) {
		return
	}
	s.takeOrder(signed.Digest(), o)
}

// takeOrder applies an order that has a free number.
func (s *state) takeOrder(digest order.Digest, o *order.Order) {
	r := &s.rotation
	isAboutOpen := o.Subject.Order == r.Order && (r.State == statePreparing || r.State == stateRewrapping)
	switch other, isTaken := r.quarantines[o.Number]; {
	case isTaken && other == digest:
	case isTaken && isAboutOpen: // the cluster has rejected one of the two, and a guess could drop keys
		s.fail(errLostTrack)
	case o.Kind == order.ChangeAdministrators:
		s.lastAdministration = o.Number
	case o.Kind == order.DestroyRetiredKey && !r.isOpen():
		for i, k := range s.cluster.Retired {
			if k.Pattern == o.Subject.Pattern {
				s.cluster.Retired[i].DestroyOrder = o.Number
			}
		}
	case o.Kind.StaysOpen():
		s.submitted[digest] = o
	case o.Kind == order.Cancel && isAboutOpen:
		r.State, r.done, s.cluster.Epochs.Next = stateCancelling, nil, 0
	case o.Kind == order.Quarantine && isAboutOpen && r.isRewrapping(o.Subject.Order):
		if r.quarantines == nil {
			r.quarantines = map[uint64]order.Digest{}
		}
		r.quarantines[o.Number] = digest
		for _, b := range o.Subject.Blobs {
			s.quarantine(b.Number)
		}
	}
}

func (s *state) quarantine(number uint64) {
	blob, _ := s.bytes(blobKey(s.cluster.Epochs.Current, number))
	s.putBytes(quarantineKey(number), blob)
	for i, p := range s.rotation.Rewrap.Partitions {
		if p.From <= number && number < p.Cursor {
			s.rotation.Rewrap.Partitions[i].reset()
		}
	}
}

// open makes an order the open one, when the first unit speaks about it.
func (s *state) open(digest order.Digest, o *order.Order) {
	r := &s.rotation
	if r.isOpen() && r.Rewrap.Epoch != 0 {
		s.fail(errLostTrack)
	}
	*r = rotation{Order: digest, Number: o.Number, State: statePreparing}
	r.Plan.Kind, r.Plan.Policy, r.Plan.Units = o.Kind.String(), o.Policy.String(), o.Participants()
	r.Plan.Hold = o.Activate == order.NeedsApproval
	s.cluster.LastOrder = o.Number
}

func (s *state) submitStatement(payload []byte) {
	var c struct {
		Statement []byte `cbor:"1,keyasint"`
	}
	s.decode(payload, &c)
	if stated, by := decodeStatement(c.Statement); stated != nil && stated.Generation > s.generations[by] {
		s.takeStatement(stated, by)
	}
}

// takeStatement applies a statement that is newer than the last one of its unit.
func (s *state) takeStatement(stated *order.Statement, by order.Identity) {
	r := &s.rotation
	if o := s.submitted[stated.Order]; o != nil && o.Number > r.Number {
		s.open(stated.Order, o)
	}
	switch v := stated.Verification; {
	case stated.Order != r.Order || !slices.Contains(r.Plan.Units, stated.Unit):
		return
	case r.Plan.Kind == order.Init.String() && stated.Kind == order.Committed:
		s.initialize(stated.Pattern)
	case r.Plan.Kind != order.Rotate.String():
		return
	case stated.Kind == r.awaited():
		if r.done = append(r.done, stated.Unit); stated.Kind == order.Committed {
			r.NewPattern = stated.Pattern
		}
	case stated.Kind == order.Activated && r.State != stateComplete, stated.Kind == order.Cleared && r.State == stateRewrapping,
		v != nil && v.LastBlob != r.Rewrap.LastBlob:
		s.fail(errLostTrack)
	case v != nil && r.isRewrapping(r.Order) && int(v.Partition) < len(r.Rewrap.Partitions):
		p := &r.Rewrap.Partitions[v.Partition]
		if v.Pass != p.Pass || p.Cursor != p.End {
			return
		}
		p.Verified = stated.Unit
	default:
		return
	}
	s.generations[by] = stated.Generation
	s.advance()
}

func (s *state) submitApproval(payload []byte) {
	var c struct {
		Approval []byte `cbor:"2,keyasint"`
	}
	if s.decode(payload, &c) && s.rotation.State == stateRewrapping {
		s.rotation.approve(c.Approval)
		s.advance()
	}
}

func (s *state) fenceUnit(payload []byte) {
	var c struct {
		Order order.Digest `cbor:"1,keyasint"`
		Unit  uint32       `cbor:"2,keyasint"`
	}
	r := &s.rotation
	if s.decode(payload, &c) && c.Order == r.Order && (r.State == stateActivating || r.State == stateCancelling) {
		r.done = append(r.done, c.Unit)
		s.advance()
	}
}

// advance takes the next step of the rotation, if it has all that it needs.
func (s *state) advance() {
	r, epochs := &s.rotation, &s.cluster.Epochs
	allDone := !slices.ContainsFunc(r.Plan.Units, func(n uint32) bool { return !slices.Contains(r.done, n) })
	if r.State == statePreparing && allDone {
		epochs.Last++
		epochs.Next, r.State, r.done = epochs.Last, stateRewrapping, nil
		r.Rewrap.Epoch, r.Rewrap.LastBlob = epochs.Next, s.cluster.NextBlob-1
		for i := range order.PartitionCount(r.Rewrap.LastBlob) {
			from, to, _ := order.PartitionRange(r.Rewrap.LastBlob, i)
			r.Rewrap.Partitions = append(r.Rewrap.Partitions, partition{From: from, End: to + 1, Cursor: from, Pass: 1})
		}
	}
	switch {
	case r.State == stateRewrapping && r.isVerified() && !r.Plan.Hold:
		if o := s.submitted[r.Order]; o == nil || o.RetiredKey == order.Keep { // without the order, assume the default
			s.cluster.Retired = append(s.cluster.Retired, retiredKey{Pattern: s.cluster.Pattern})
		}
		r.State, s.cluster.Pattern, epochs.Current, epochs.Next = stateActivating, r.NewPattern, epochs.Next, 0
	case r.State == stateActivating && allDone:
		r.State = stateComplete
	case r.State == stateCancelling && allDone:
		r.State = stateCancelled
	}
}

func (s *state) assignPartitions(payload []byte) {
	var c struct {
		Order       order.Digest `cbor:"1,keyasint"`
		Assignments []struct {
			Partition uint32 `cbor:"1,keyasint"`
			Lease     uint64 `cbor:"2,keyasint"`
			Owner     uint32 `cbor:"3,keyasint"`
			Reset     bool   `cbor:"5,keyasint"`
		} `cbor:"2,keyasint"`
	}
	if !s.decode(payload, &c) || !s.rotation.isRewrapping(c.Order) {
		return
	}
	partitions := s.rotation.Rewrap.Partitions
	for _, a := range c.Assignments {
		if int(a.Partition) >= len(partitions) || partitions[a.Partition].Lease != a.Lease {
			return
		}
	}
	for _, a := range c.Assignments {
		if a.Reset {
			partitions[a.Partition].reset()
		}
		if a.Owner != 0 {
			partitions[a.Partition].Lease++
		}
	}
}

// putBatch stores the rewrapped blobs in the table of an entry.
func (s *state) putBatch(payload []byte, readTable func() ([]byte, error)) {
	var c struct {
		Order     order.Digest `cbor:"1,keyasint"`
		Partition uint32       `cbor:"2,keyasint"`
		Pass      uint32       `cbor:"3,keyasint"`
		Lease     uint64       `cbor:"4,keyasint"`
		From      uint64       `cbor:"5,keyasint"`
		To        uint64       `cbor:"6,keyasint"`
		Table     [32]byte     `cbor:"7,keyasint"`
		Count     uint32       `cbor:"9,keyasint"`
	}
	r := &s.rotation
	if !s.decode(payload, &c) || !r.isRewrapping(c.Order) || int(c.Partition) >= len(r.Rewrap.Partitions) {
		return
	}
	p := &r.Rewrap.Partitions[c.Partition]
	if c.Pass != p.Pass || c.Lease != p.Lease || c.From != p.Cursor || c.To <= c.From || c.To > p.End {
		return
	}
	if p.Cursor = c.To; c.Count == 0 {
		return
	}
	table, err := readTable()
	if err == nil && sha256.Sum256(table) != c.Table {
		err = errors.New("it has another digest than the command names")
	}
	if err == nil {
		err = s.putTable(table)
	}
	if err != nil {
		s.fail(fmt.Errorf("%w: its table: %w", errDamaged, err))
	}
}

func (s *state) putTable(table []byte) error {
	reader, err := sstable.NewMemReader(table, sstable.ReaderOptions{})
	if err != nil {
		return err
	}
	defer reader.Close()
	iter, err := reader.NewIter(sstable.NoTransforms, nil, nil, sstable.AssertNoBlobHandles)
	if err != nil {
		return err
	}
	defer iter.Close()
	for kv := iter.First(); kv != nil; kv = iter.Next() {
		blob, _, err := kv.Value(nil)
		if err != nil {
			return err
		}
		s.putBytes(blobKey(s.rotation.Rewrap.Epoch, s.number(kv.K.UserKey)), blob)
	}
	return iter.Error()
}
