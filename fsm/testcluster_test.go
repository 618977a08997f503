package fsm

import (
	"bytes"
	"crypto/ed25519"
	"crypto/sha256"
	"errors"
	mathrand "math/rand/v2"
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
)

// testCluster has real crypto units, and two replicas of the state that must give the same result
// for each entry. There is no Raft: propose applies a command at once.
type testCluster struct {
	t              testing.TB
	store, other   *Store // the replicas
	log            []*raft.Log
	index          uint64 // index of the last entry
	clock          Time
	units          []*cryptounit.Unit // units[n-1] is unit n
	dirs           []string           // directory of each unit
	removedUnits   []uint32           // units that orders do not name any more
	joinedUnits    []uint32           // units that have registered, but are not enrolled yet
	damaged        bool               // the replicas differ on purpose
	restored       bool               // the state was restored from a backup
	policy         order.Policy
	administrators *cryptounittest.Administrators
	cluster        order.ID
	instance       order.ID
	orderNumber    uint64 // number of the last order
}

// newTestCluster returns a cluster without a master key. The recovery units have the highest
// numbers.
func newTestCluster(t testing.TB, operational, recovery int) *testCluster {
	t.Helper()
	w := &testCluster{
		t: t, store: openStore(t, t.TempDir()), other: openStore(t, t.TempDir()), policy: order.Online, cluster: order.ID{1}, instance: order.ID{2},
		clock: TimeOf(time.Now()), administrators: cryptounittest.NewAdministrators(1, cryptounittest.Keys(1)...),
	}
	w.administrators.List[0].Name = "alice"
	w.mustPropose(&Bootstrap{Cluster: w.cluster, Instance: w.instance, Incarnation: 1, FeatureLevel: FeatureLevel})
	for i := range operational + recovery {
		role := order.Operational
		if i >= operational {
			role = order.Recovery
		}
		w.dirs = append(w.dirs, t.TempDir())
		u := openUnit(t, w.dirs[i], uint32(i+1), role)
		if err := u.SetAdministrators(w.administrators.Administrators, w.administrators.SignFor(u.Status().Identity)); err != nil {
			t.Fatal(err)
		}
		w.units = append(w.units, u)
	}
	w.registerAll()
	return w
}

// newInitializedCluster returns a cluster of two operational units and one recovery unit, with a
// master key and some keys.
func newInitializedCluster(t testing.TB, keys int) *testCluster {
	t.Helper()
	w := newTestCluster(t, 2, 1)
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateComplete)
	for i := range keys {
		w.createKey(byte(i + 1))
	}
	w.registerAll()
	return w
}

// newRewrappingCluster returns the cluster of newInitializedCluster at the start of a rewrap.
func newRewrappingCluster(t testing.TB, keys int) *testCluster {
	t.Helper()
	w := newInitializedCluster(t, keys)
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	return w
}

// openStore opens a store. Config.MinIngestSize is random, so that the store ingests all tables,
// some or none: the state must not depend on that.
func openStore(t testing.TB, dir string) *Store {
	t.Helper()
	store, err := Open(Config{Dir: dir, CacheSize: 1 << 20, MinIngestSize: []int{1, 1200, MaxTableSize}[mathrand.IntN(3)]})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { store.Close() })
	return store
}

func openUnit(t testing.TB, dir string, number uint32, role order.Role) *cryptounit.Unit {
	t.Helper()
	u, err := cryptounit.Open(cryptounit.Config{Dir: dir, Number: number, Role: role, Sealer: cryptounittest.PlainSealer{}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { u.Close() })
	return u
}

func (w *testCluster) restartUnit(n uint32) {
	w.t.Helper()
	role := w.units[n-1].Status().Role
	if err := w.units[n-1].Close(); err != nil {
		w.t.Fatal(err)
	}
	w.units[n-1] = openUnit(w.t, w.dirs[n-1], n, role)
}

func (w *testCluster) registerCommand(unit uint32) *RegisterUnit {
	return registerCommand(w.units[unit-1])
}

func registerCommand(u *cryptounit.Unit) *RegisterUnit {
	status, report := u.Status(), must(u.Report())
	return &RegisterUnit{Number: status.Number, Identity: status.Identity, Role: status.Role, Report: must(report.Encode())}
}

// registerAll submits a new report of each unit.
func (w *testCluster) registerAll() {
	w.t.Helper()
	for i := range w.units {
		if n := uint32(i + 1); !slices.Contains(w.removedUnits, n) {
			w.mustPropose(w.registerCommand(n))
		}
	}
}

// propose applies a command on both replicas.
func (w *testCluster) propose(c Command, table []byte) (Result, error) {
	w.t.Helper()
	w.index++
	w.clock++
	entry := &raft.Log{Index: w.index, Term: 1, Type: raft.LogCommand, Data: must(Encode(c, NewRequestID(w.index-1))), Extensions: table}
	w.log = append(w.log, entry)
	first, second := w.store.Apply(entry), w.other.Apply(entry)
	if !reflect.DeepEqual(first, second) {
		w.t.Fatalf("%T: one replica answers %v, the other %v", c, first, second)
	}
	answer, ok := first.([]byte)
	if !ok {
		w.t.Fatalf("%T: %v", c, first)
	}
	return DecodeResult(answer)
}

func (w *testCluster) mustPropose(c Command) Result {
	w.t.Helper()
	r, err := w.propose(c, nil)
	if err != nil {
		w.t.Fatalf("%T: %v", c, err)
	}
	return r
}

// order returns a signed order that names all enrolled units. change, if not nil, completes the
// order before it is signed. An init and an enrollment also name units that are not enrolled yet.
func (w *testCluster) order(kind order.Kind, change func(*order.Order)) *SubmitOrder {
	w.t.Helper()
	w.orderNumber++
	v := w.view()
	defer v.Close()
	o := &order.Order{
		Kind: kind, Cluster: w.cluster, Incarnation: uint64(v.Cluster().Incarnation), Instance: w.instance, Number: w.orderNumber,
		CurrentPattern: v.Cluster().Pattern,
		Suite:          order.SuiteHPKE, Administrators: must(w.administrators.Digest()), Policy: w.policy, Commit: order.Automatic, Activate: order.Automatic,
		RetiredKey: order.Keep, NotAfter: time.Now().Add(time.Hour).UTC().Truncate(time.Second),
	}
	for i, u := range w.units {
		s := u.Status()
		if slices.Contains(w.removedUnits, uint32(i+1)) || slices.Contains(w.joinedUnits, s.Number) && kind != order.Enroll && kind != order.Init {
			continue
		}
		o.Units = append(o.Units, order.UnitRef{Number: s.Number, Role: s.Role, Identity: s.Identity})
		if kind.StaysOpen() && s.Role == order.Recovery && o.Generator == 0 {
			o.Generator = s.Number
		}
	}
	if change != nil {
		change(o)
	}
	signed := w.administrators.SignOrder(o)
	return &SubmitOrder{Order: must(signed.Encode()), At: w.clock}
}

// orderToReject returns an order that the state must reject. The next order gets the same number.
func (w *testCluster) orderToReject(kind order.Kind, change func(*order.Order)) *SubmitOrder {
	w.t.Helper()
	c := w.order(kind, change)
	w.orderNumber--
	return c
}

// cancelOrder returns an order that cancels the open one.
func (w *testCluster) cancelOrder() *SubmitOrder {
	w.t.Helper()
	r, _, _ := w.evidence()
	return w.order(order.Cancel, func(o *order.Order) { o.Subject = order.Subject{Order: r.Order, OrderNumber: r.Number} })
}

// signApproval returns a signed approval, DER.
func (w *testCluster) signApproval(a *order.Approval) []byte {
	signed := w.administrators.SignApproval(*a)
	return must(signed.Encode())
}

func (w *testCluster) approval(step order.Step, pattern Pattern, digest Digest) *SubmitApproval {
	w.t.Helper()
	a := &order.Approval{Step: step, Cluster: w.cluster, Incarnation: 1, Order: digest, Pattern: pattern}
	return &SubmitApproval{Order: digest, Approval: w.signApproval(a), At: w.clock}
}

func (w *testCluster) view() *View {
	w.t.Helper()
	v, err := w.store.View()
	if err != nil {
		w.t.Fatal(err)
	}
	return v
}

// evidence returns the open or last rotation, and the evidence of its order.
func (w *testCluster) evidence() (Rotation, *order.Evidence, *order.DecodedEvidence) {
	w.t.Helper()
	v := w.view()
	defer v.Close()
	r, _ := v.Rotation()
	evidence := must(must(v.Receipt(r.Order)).Evidence(r))
	return r, evidence, must(evidence.Decode())
}

func (w *testCluster) rotationState() RotationState {
	w.t.Helper()
	v := w.view()
	defer v.Close()
	r, _ := v.Rotation()
	return r.State
}

// takeStep lets a unit take its next step of the open order, as package reconcile does. It returns
// the command with the unit's statement, or false if the unit has nothing to do.
func (w *testCluster) takeStep(n uint32) (*SubmitStatement, order.StatementKind, bool) {
	w.t.Helper()
	r, evidence, decoded := w.evidence()
	if !slices.Contains(r.Params.Units, n) {
		return nil, 0, false
	}
	u := w.units[n-1]
	var s order.SignedStatement
	var envelopes []order.Envelope
	var err error
	isNext := func(step order.Step, kind order.StatementKind) bool {
		return decoded.LatestStatement(kind, n) == nil && order.Needs(step, n, decoded) == nil
	}
	kind := order.StatementKind(0)
	switch {
	case r.State == StatePreparing && isNext(order.StepPrepare, order.Ready):
		kind = order.Ready
		s, err = u.Accept(evidence.Order)
	case r.State == StateGenerating && isNext(order.StepGenerate, order.Generated):
		kind = order.Generated
		s, envelopes, err = u.Generate(evidence)
	case r.State == StateLoading && isNext(order.StepLoad, order.Loaded):
		kind = order.Loaded
		v := w.view()
		envelope := must(order.DecodeEnvelope(must(v.Envelope(r.Order, n))))
		v.Close()
		s, err = u.Load(evidence, *envelope)
	case r.State == StateCommitting && isNext(order.StepCommit, order.Committed):
		kind = order.Committed
		s, err = u.Commit(evidence)
	case (r.State == StateActivating || r.State == StateComplete) && isNext(order.StepActivate, order.Activated):
		kind = order.Activated
		s, err = u.Activate(evidence)
	case (r.State == StateCancelling || r.State == StateCancelled) && isNext(order.StepClearNew, order.Cleared):
		kind = order.Cleared
		s, err = u.ClearNew(evidence)
	default:
		return nil, 0, false
	}
	if err != nil {
		w.t.Fatalf("unit %d while the order is %v: %v", n, r.State, err)
	}
	return w.statement(s, envelopes), kind, true
}

func (w *testCluster) statement(s order.SignedStatement, envelopes []order.Envelope) *SubmitStatement {
	c := &SubmitStatement{Statement: must(s.Encode()), At: w.clock}
	for _, e := range envelopes {
		c.Envelopes = append(c.Envelopes, must(e.Encode()))
	}
	return c
}

// forgedStatement returns a statement in the name of a unit, with an invalid signature. The state
// does not check signatures. change, if not nil, changes the statement.
func (w *testCluster) forgedStatement(kind order.StatementKind, unit uint32, change func(*order.Statement)) *SubmitStatement {
	w.t.Helper()
	r, _, _ := w.evidence()
	v := w.view()
	u, _ := v.Unit(unit)
	v.Close()
	s := &order.Statement{Kind: kind, Cluster: w.cluster, Incarnation: 1, Order: r.Order, Unit: unit, Generation: u.Generation + 1}
	if kind == order.Loaded || kind == order.Committed || kind == order.Activated || kind == order.Generated {
		s.Pattern = Pattern{77}
	}
	if change != nil {
		change(s)
	}
	return w.statement(*must(order.SignStatement(s, u.Identity, func([]byte) []byte { return make([]byte, ed25519.SignatureSize) })), nil)
}

// reconcile lets all units except the idle ones take steps, until the rotation is in the state
// until, or no unit has a next step.
func (w *testCluster) reconcile(until RotationState, idle ...uint32) {
	w.t.Helper()
	for acted := true; acted; {
		acted = false
		for i := range w.units {
			n := uint32(i + 1)
			if w.rotationState() == until {
				return
			}
			if slices.Contains(idle, n) || slices.Contains(w.removedUnits, n) {
				continue
			}
			if c, _, ok := w.takeStep(n); ok {
				w.mustPropose(c)
				acted = true
			}
		}
	}
}

// advanceTo lets all units take steps, until the rotation is in that state.
func (w *testCluster) advanceTo(state RotationState) {
	w.t.Helper()
	w.reconcile(state)
	if now := w.rotationState(); now != state {
		w.t.Fatalf("the order is still %v, not %v", now, state)
	}
}

func (w *testCluster) createKey(id byte) ID {
	w.t.Helper()
	key := ID{id}
	w.mustPropose(&CreateKey{Key: key, Class: ClassKMS, State: KeyActive, Material: w.material(key), At: w.clock})
	return key
}

// material returns new material for a key, encrypted as the state requires it now.
func (w *testCluster) material(key ID) Material {
	w.t.Helper()
	v := w.view()
	defer v.Close()
	service := v.ServiceState()
	h := cryptounit.Header{Use: cryptounit.UseRoot, Class: order.KMS, Instance: w.instance, Key: key, Version: 1}
	m := Material{Order: service.Order}
	for i, b := range must(w.units[0].GenerateKey(h, 32, service.Patterns...)) {
		m.Blobs = append(m.Blobs, PatternBlob{Pattern: service.Patterns[i], Blob: b})
	}
	return m
}

// rewrap lets one unit rewrap all partitions, and another verify them.
func (w *testCluster) rewrap(owner, verifier uint32) {
	w.t.Helper()
	r, _, _ := w.evidence()
	for _, p := range r.Rewrap.Partitions {
		assignment := Assignment{Partition: p.Index, Lease: p.Lease, Owner: owner, Verifier: verifier}
		w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{assignment}, At: w.clock})
		w.rewrapPartition(owner, p.Index)
		w.mustPropose(w.verifyPartition(w.store, verifier, p.Index))
	}
}

// rewrapPartition lets the owner of a partition rewrap the rest of it.
func (w *testCluster) rewrapPartition(owner, index uint32) {
	w.t.Helper()
	batch, table, failed := w.rewrapBatch(w.store, owner, index, 0, 0)
	if len(failed) > 0 {
		w.t.Fatalf("unit %d cannot decrypt the blobs %v", owner, failed)
	}
	if _, err := w.propose(batch, table); err != nil {
		w.t.Fatal(err)
	}
}

// rewrapBatch lets a unit rewrap the blobs from to to-1 of a partition, which it reads from one
// replica. from 0 stands for the partition's cursor, and to 0 for its end. If the unit cannot
// decrypt some of the blobs, rewrapBatch returns only their numbers.
func (w *testCluster) rewrapBatch(replica *Store, owner, index uint32, from, to uint64) (*PutBatch, []byte, []uint64) {
	w.t.Helper()
	r, _, _ := w.evidence()
	p := r.Rewrap.Partitions[index]
	if from == 0 {
		from = p.Cursor
	}
	if to == 0 {
		to = p.End
	}
	u := w.units[owner-1]
	if err := u.BeginPartition(r.Order, p.Index, p.Pass); err != nil {
		w.t.Fatal(err)
	}
	v := must(replica.View())
	defer v.Close()
	var numbers []uint64
	var blobs [][]byte
	if err := v.Blobs(v.CurrentEpoch(), from, to, func(n uint64, b []byte) (bool, error) {
		numbers, blobs = append(numbers, n), append(blobs, bytes.Clone(b))
		return true, nil
	}); err != nil {
		w.t.Fatal(err)
	}
	out := must(u.Rewrap(r.Order, p.Index, p.Pass, blobs))
	if len(out.Failed) > 0 {
		var failed []uint64
		for _, i := range out.Failed {
			failed = append(failed, numbers[i])
		}
		return nil, nil, failed
	}
	var records []BlobRecord
	for i, b := range out.Blobs {
		records = append(records, BlobRecord{Number: numbers[i], Blob: b})
	}
	c := &PutBatch{
		Order: r.Order, Partition: p.Index, Pass: p.Pass, Lease: p.Lease, From: from, To: to, Count: uint32(len(records)), Counts: out.Counts, At: w.clock,
	}
	if len(records) == 0 {
		return c, nil, nil
	}
	table := must(BuildTable(r.Rewrap.Epoch, records))
	c.Table, c.Size = sha256.Sum256(table), uint32(len(table))
	return c, table, nil
}

// verifyPartition lets a unit verify a partition of one replica, and returns the command with the
// unit's statement.
func (w *testCluster) verifyPartition(replica *Store, verifier, index uint32) *SubmitStatement {
	w.t.Helper()
	r, _, _ := w.evidence()
	p := r.Rewrap.Partitions[index]
	check := must(w.units[verifier-1].NewVerifier(r.Order, r.Rewrap.LastBlob, p.Index, p.Pass))
	v := must(replica.View())
	defer v.Close()
	if err := v.Pairs(v.CurrentEpoch(), r.Rewrap.Epoch, p.From, p.End, func(_ uint64, current, next []byte) error {
		return check.Add(current, next)
	}); err != nil {
		w.t.Fatal(err)
	}
	return w.statement(must(check.Finish()), nil)
}

// reportSuspect lets units report that they cannot decrypt a blob, as if their replicas had a
// damaged copy.
func (w *testCluster) reportSuspect(n uint64, units ...uint32) (submitted []*SubmitStatement) {
	w.t.Helper()
	r, _, _ := w.evidence()
	for _, unit := range units {
		c := w.statement(must(w.units[unit-1].CannotDecrypt(r.Order, n, w.corruptedBlob(n))), nil)
		w.mustPropose(c)
		submitted = append(submitted, c)
	}
	return submitted
}

// blob returns a blob of the current epoch.
func (w *testCluster) blob(n uint64) []byte {
	w.t.Helper()
	v := w.view()
	defer v.Close()
	return must(v.Blob(v.CurrentEpoch(), n)).Blob
}

// corruptedBlob returns a blob of the current epoch with one changed bit.
func (w *testCluster) corruptedBlob(n uint64) []byte {
	w.t.Helper()
	blob := w.blob(n)
	blob[len(blob)-1] ^= 1
	return blob
}

// restartStore kills a replica, and starts it again with its files and the log.
func (w *testCluster) restartStore(store *Store) *Store {
	w.t.Helper()
	again := recoverStore(w.t, store, store.config.Dir, "", w.log)
	applyEntries(w.t, again, w.log)
	return again
}

// rejected is a command that the state must reject with the error want. If want is nil, the state
// must accept the command, which has no effect.
type rejected struct {
	name    string
	command Command
	want    error
}

// expectRejected proposes each command, and checks its error, and that the state stays the same.
func (w *testCluster) expectRejected(t *testing.T, all ...rejected) {
	t.Helper()
	w.t = t
	for _, r := range all {
		before := w.contentDigest()
		if _, err := w.propose(r.command, nil); !errors.Is(err, r.want) {
			t.Errorf("%s: the error is %v, not %v", r.name, err, r.want)
		}
		if w.contentDigest() != before {
			t.Errorf("%s: the command has changed the state", r.name)
		}
	}
}

// contentDigest returns a digest of everything that an accepted command can change, in the store
// and in memory.
func (w *testCluster) contentDigest() [32]byte {
	w.t.Helper()
	v := w.view()
	defer v.Close()
	digest := must(v.Digest())
	control := must(encMode.Marshal([]any{digest, v.control.cluster, v.control.units, v.control.rotation}))
	return sha256.Sum256(control)
}
