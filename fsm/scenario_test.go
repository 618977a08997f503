package fsm

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/cockroachdb/datadriven"
	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
)

// scenario runs a file of testdata/scenarios. A file has directives with arguments, each with its
// expected answer. `go test ./fsm -run TestScenarios -rewrite` replaces the answers in the files
// with the current ones.
type scenario struct {
	*testCluster
	t       testing.TB // the test of the whole file; testCluster.t is that of the directive
	kept    map[string]keptProposal
	backups map[string]keptBackup
}

// keptProposal is a command that a directive with keep=NAME made, but did not propose.
// `propose NAME` proposes it later.
type keptProposal struct {
	command Command
	table   []byte
}

func TestScenarios(t *testing.T) {
	datadriven.Walk(t, "testdata/scenarios", func(t *testing.T, path string) {
		t.Parallel() // most of the time goes into disk syncs
		s := &scenario{t: t, kept: map[string]keptProposal{}, backups: map[string]keptBackup{}}
		directives := map[string]func(*datadriven.TestData) string{
			"cluster": s.newCluster, "register": s.register, "state": s.state, "fences": s.fences, "restart": s.restart, "propose": s.proposeKept,
			"order": s.submitOrder, "approve": s.approve, "reconcile": s.reconcileUnits, "step": s.stepUnit, "fence": s.fence,
			"assign": s.assign, "batch": s.putBatch, "verify": s.verify, "rewrap": s.rewrapAll, "throttle": s.throttle,
			"key": s.key, "keys": s.createKeys, "key-commands": s.everyKeyCommand, "decrypt": s.decryptAll, "damage": s.damage,
			"cannot-decrypt": s.cannotDecrypt, "repair": s.repair,
			"join": s.join, "apply-orders": s.applyUnitOrders, "remove": s.removeUnit, "units": s.describeUnits, "retired": s.describeRetiredKeys,
			"backup": s.backup, "restore": s.restore,
			"notifications": s.describeNotifications, "dismiss": s.dismiss, "unit-down": s.setUnitDown, "unit-up": s.setUnitDown,
		}
		datadriven.RunTest(t, path, func(t *testing.T, d *datadriven.TestData) string {
			if s.testCluster != nil {
				s.testCluster.t = t
			}
			run, ok := directives[d.Cmd]
			if !ok {
				t.Fatalf("%s: no such directive %q", d.Pos, d.Cmd)
			}
			return run(d)
		})
		s.testCluster.t = t
		s.checkReplicas()
	})
}

// uintArgs returns the numbers in the argument name=N or name=(N,N).
func uintArgs(d *datadriven.TestData, name string) (all []uint32) {
	for _, a := range d.CmdArgs {
		if a.Key != name {
			continue
		}
		for _, v := range a.Vals {
			all = append(all, uint32(must(strconv.ParseUint(v, 10, 32))))
		}
	}
	return all
}

// uintArg returns the number in the argument name=N, or otherwise if there is no such argument.
func uintArg(d *datadriven.TestData, name string, otherwise uint32) uint32 {
	if all := uintArgs(d, name); len(all) == 1 {
		return all[0]
	}
	return otherwise
}

func stringArg(d *datadriven.TestData, name string) string {
	for _, a := range d.CmdArgs {
		if a.Key == name && len(a.Vals) == 1 {
			return a.Vals[0]
		}
	}
	return ""
}

// firstArg returns the first argument if it is a word without a value, like rotate in
// `order rotate`.
func firstArg(d *datadriven.TestData) string {
	if len(d.CmdArgs) == 0 || len(d.CmdArgs[0].Vals) > 0 {
		return ""
	}
	return d.CmdArgs[0].Key
}

func describeResult(r Result, err error) string {
	var rejection *CommandError
	switch {
	case errors.As(err, &rejection):
		return "rejected: " + errorTexts[rejection.Code] + "\n"
	case err != nil:
		return "error: " + err.Error() + "\n"
	case r.Cursor != 0:
		return fmt.Sprintf("ok, cursor %d\n", r.Cursor)
	case r.Count != 0:
		return fmt.Sprintf("ok, %d\n", r.Count)
	}
	return "ok\n"
}

// proposeOrKeep proposes a command and returns the answer. With keep=NAME it only keeps the
// command, for `propose NAME`.
func (s *scenario) proposeOrKeep(d *datadriven.TestData, c Command, table []byte) string {
	if name := stringArg(d, "keep"); name != "" {
		s.kept[name] = keptProposal{c, table}
		return "kept\n"
	}
	return describeResult(s.testCluster.propose(c, table))
}

func (s *scenario) proposeKept(d *datadriven.TestData) string {
	p, ok := s.kept[firstArg(d)]
	if !ok {
		s.testCluster.t.Fatalf("%s: nothing was kept as %q", d.Pos, firstArg(d))
	}
	return describeResult(s.testCluster.propose(p.command, p.table))
}

// newCluster creates a cluster with a master key.
// Arguments: operational=N, recovery=N, keys=N, policy=restricted.
func (s *scenario) newCluster(d *datadriven.TestData) string {
	if s.testCluster != nil {
		s.checkReplicas()
	}
	s.testCluster = newTestCluster(s.t, int(uintArg(d, "operational", 2)), int(uintArg(d, "recovery", 1)))
	s.mustPropose(s.testCluster.order(order.Init, nil))
	s.advanceTo(StateComplete)
	if stringArg(d, "policy") == "restricted" {
		s.policy = order.Restricted
	}
	for i := range uintArg(d, "keys", 3) {
		s.createKey(byte(i + 1))
	}
	s.registerAll()
	return s.state(d)
}

func (s *scenario) register(*datadriven.TestData) string {
	s.registerAll()
	return "ok\n"
}

func (s *scenario) state(*datadriven.TestData) string {
	v := s.view()
	defer v.Close()
	var b strings.Builder
	r, _ := v.Rotation()
	c := v.Cluster()
	fmt.Fprintf(&b, "%s: %v", r.Params.Kind, r.State)
	if r.Rewrap.Epoch != 0 {
		fmt.Fprintf(&b, ", blobs 1..%d, rewrapped %d, verified %d", r.Rewrap.LastBlob, r.Rewrapped.Total(), r.Verified.Total())
	}
	b.WriteString("\n")
	if r.State.Open() && r.Rewrap.Epoch != 0 && r.State != StateCancelling && r.State != StateActivating {
		for _, p := range r.Rewrap.Partitions {
			fmt.Fprintf(&b, "partition %d: %d..%d, cursor %d, pass %d, lease %d, owner %d, verified by %d\n",
				p.Index, p.From, p.End-1, p.Cursor, p.Pass, p.Lease, p.Owner, p.VerifiedBy)
		}
	}
	if p := r.Throttle; p != nil {
		fmt.Fprintf(&b, "paused %v, rate %d, set by %s\n", p.Paused, p.Rate, p.Updated.By)
	}
	for _, suspect := range r.SuspectBlobs {
		fmt.Fprintf(&b, "units %v cannot decrypt blob %d\n", suspect.Units, suspect.Number)
	}
	fmt.Fprintf(&b, "epochs: current %d, next %d, old %d; KMS keys: %d\n", c.Epochs.Current, c.Epochs.Next, c.Epochs.Old, c.KeyCounts.Of(order.KMS))
	return b.String()
}

// submitOrder submits an order of the kind that the first argument names. A cancel and a quarantine
// change the order that was opened last. The other arguments are those of fillSubject.
func (s *scenario) submitOrder(d *datadriven.TestData) string {
	kinds := map[string]order.Kind{
		"rotate": order.Rotate, "cancel": order.Cancel, "quarantine": order.Quarantine, "unenroll": order.Unenroll, "enroll": order.Enroll,
		"recover": order.Recover, "administrators": order.ChangeAdministrators, "destroy-retired-key": order.DestroyRetiredKey, "restore": order.Restore,
		"standing": order.Standing,
	}
	kind, ok := kinds[firstArg(d)]
	if !ok {
		s.testCluster.t.Fatalf("%s: no order %q", d.Pos, firstArg(d))
	}
	if kind == order.Rotate {
		s.registerAll()
	}
	next := cryptounittest.NewAdministrators(1, cryptounittest.Keys(2)[1]) // the new list, if the order changes the administrators
	next.List[0].Name = "bob"
	c := s.testCluster.order(kind, func(o *order.Order) { s.fillSubject(d, o, next) })
	answer := s.proposeOrKeep(d, c, nil)
	if answer == "ok\n" {
		s.noteAcceptedOrder(kind, uintArgs(d, "unit"), next)
	} else if answer != "kept\n" {
		s.orderNumber-- // only an accepted order uses its number
	}
	return answer
}

// approve submits the administrators' approval of the activation. With the argument wrong, the
// approval is for another master key.
func (s *scenario) approve(d *datadriven.TestData) string {
	r, _, _ := s.evidence()
	pattern := r.NewPattern
	if d.HasArg("wrong") {
		pattern[0] ^= 1
	}
	return s.proposeOrKeep(d, s.approval(order.StepActivate, pattern, r.Order), nil) + s.rotationState().String() + "\n"
}

// reconcileUnits lets the units take their steps until no unit has a next one. Arguments: only=N
// or except=N choose the units, until=STATE stops earlier.
func (s *scenario) reconcileUnits(d *datadriven.TestData) string {
	idle := uintArgs(d, "except")
	if only := uintArgs(d, "only"); len(only) > 0 {
		for i := range s.units {
			if n := uint32(i + 1); !slices.Contains(only, n) {
				idle = append(idle, n)
			}
		}
	}
	until := max(0, slices.Index(stateNames[:], stringArg(d, "until")))
	s.reconcile(RotationState(until), idle...)
	return s.rotationState().String() + "\n"
}

// stepUnit lets one unit take its next step.
func (s *scenario) stepUnit(d *datadriven.TestData) string {
	c, kind, ok := s.takeStep(uintArg(d, "unit", 0))
	if !ok {
		return "nothing to do\n"
	}
	answer := s.proposeOrKeep(d, c, nil)
	return fmt.Sprintf("%v: %s%v\n", kind, answer, s.rotationState())
}

func (s *scenario) fence(d *datadriven.TestData) string {
	r, _, _ := s.evidence()
	return s.proposeOrKeep(d, &FenceUnit{Order: r.Order, Unit: uintArg(d, "unit", 0), At: s.clock}, nil) + s.rotationState().String() + "\n"
}

func (s *scenario) fences(*datadriven.TestData) string {
	v := s.view()
	defer v.Close()
	var b strings.Builder
	for _, u := range v.Units() {
		if u.IsFenced() {
			fmt.Fprintf(&b, "unit %d\n", u.Number)
		}
	}
	return cmp.Or(b.String(), "none\n")
}

// assign assigns partitions. Arguments: partition=N, owner=N, verifier=N,
// reset, unreachable=N, lease=N.
func (s *scenario) assign(d *datadriven.TestData) string {
	r, _, _ := s.evidence()
	c := &AssignPartitions{Order: r.Order, Unreachable: uintArgs(d, "unreachable"), At: s.clock}
	for _, index := range uintArgs(d, "partition") {
		a := Assignment{Partition: index, Owner: uintArg(d, "owner", 0), Verifier: uintArg(d, "verifier", 0), Reset: d.HasArg("reset")}
		if int(index) < len(r.Rewrap.Partitions) {
			a.Lease = r.Rewrap.Partitions[index].Lease
		}
		a.Lease = uint64(uintArg(d, "lease", uint32(a.Lease)))
		c.Assignments = append(c.Assignments, a)
	}
	return s.proposeOrKeep(d, c, nil)
}

// replica returns the store that the argument replica=N selects, by default the first.
func (s *scenario) replica(d *datadriven.TestData) *Store {
	if uintArg(d, "replica", 1) == 2 {
		return s.other
	}
	return s.store
}

// putBatch lets unit=N rewrap the blobs from=N to=N (not included) of partition=N, and proposes the
// batch. The arguments count=N, claim-to=N and damaged make a command that does not fit its table.
func (s *scenario) putBatch(d *datadriven.TestData) string {
	from, to := uint64(uintArg(d, "from", 0)), uint64(uintArg(d, "to", 0))
	c, table, failed := s.rewrapBatch(s.replica(d), uintArg(d, "unit", 0), uintArg(d, "partition", 0), from, to)
	if len(failed) > 0 {
		return fmt.Sprintf("cannot decrypt %v\n", failed)
	}
	c.Count = uintArg(d, "count", c.Count)
	c.To = uint64(uintArg(d, "claim-to", uint32(c.To)))
	if d.HasArg("damaged") {
		table = slices.Clone(table)
		table[0] ^= 1
	}
	return s.proposeOrKeep(d, c, table)
}

// verify lets unit=N verify partition=N.
func (s *scenario) verify(d *datadriven.TestData) string {
	unit, index := uintArg(d, "unit", 0), uintArg(d, "partition", 0)
	r, _, _ := s.evidence()
	if _, err := s.units[unit-1].NewVerifier(r.Order, r.Rewrap.LastBlob, index, r.Rewrap.Partitions[index].Pass); err != nil {
		return "rejected by the unit\n"
	}
	answer := s.proposeOrKeep(d, s.verifyPartition(s.replica(d), unit, index), nil)
	return answer + s.rotationState().String() + "\n"
}

// rewrapAll lets owner=N rewrap all partitions, and verifier=N verify them.
func (s *scenario) rewrapAll(d *datadriven.TestData) string {
	s.advanceTo(StateRewrapping)
	s.rewrap(uintArg(d, "owner", 0), uintArg(d, "verifier", 0))
	return s.rotationState().String() + "\n"
}

// throttle sets the limit of a rotation: pause, resume, or rate=N.
func (s *scenario) throttle(d *datadriven.TestData) string {
	r, _, _ := s.evidence()
	c := &SetThrottle{Order: r.Order, By: "operator", At: s.clock}
	if verb := firstArg(d); verb != "" {
		c.Paused = new(verb == "pause")
	}
	for _, rate := range uintArgs(d, "rate") {
		c.Rate = new(uint64(rate))
	}
	return s.proposeOrKeep(d, c, nil)
}

// key makes the change of key id=N that the first argument names, see keyCommand.
func (s *scenario) key(d *datadriven.TestData) string {
	return s.proposeOrKeep(d, s.keyCommand(firstArg(d), byte(uintArg(d, "id", 0))), nil)
}

func (s *scenario) keyCommand(verb string, number byte) Command {
	id := ID{number}
	switch verb {
	case "create":
		return &CreateKey{Key: id, Class: ClassKMS, State: KeyActive, Material: s.material(id), At: s.clock}
	case "version":
		return &AddKeyVersion{Key: id, Version: ID{number, 2}, Material: s.material(id), At: s.clock}
	case "import-again":
		return &AddKeyVersion{Key: id, Replaces: 1, Material: s.material(id), At: s.clock}
	case "delete":
		return &DeleteKey{Key: id, At: s.clock}
	case "restore":
		return &RestoreKey{Key: id, At: s.clock}
	case "purge":
		return &PurgeKey{Key: id, At: s.clock}
	case "sweep":
		return &SweepPurged{Limit: 100}
	}
	s.testCluster.t.Fatalf("no such change of a key: %q", verb)
	return nil
}

// everyKeyCommand makes every possible change of keys. Each round=N uses other keys. The answer
// lists the changes that are rejected.
func (s *scenario) everyKeyCommand(d *datadriven.TestData) string {
	var b strings.Builder
	base := byte(uintArg(d, "round", 0) * 4)
	for _, step := range []struct {
		verb string
		id   byte
	}{
		{"create", 200 + base}, {"version", base + 1}, {"delete", base + 2}, {"restore", base + 2}, {"version", base + 2},
		{"delete", base + 3}, {"purge", base + 3}, {"sweep", 0},
	} {
		if answer := describeResult(s.testCluster.propose(s.keyCommand(step.verb, step.id), nil)); strings.HasPrefix(answer, "rejected") {
			fmt.Fprintf(&b, "%s is %s", step.verb, answer)
		}
	}
	return cmp.Or(b.String(), "ok\n")
}

// createKeys creates count=N keys. Their ids differ from those of all other directives.
func (s *scenario) createKeys(d *datadriven.TestData) string {
	for i := range uintArg(d, "count", 0) {
		id := ID{100, byte(i >> 8), byte(i)}
		s.mustPropose(&CreateKey{Key: id, Class: ClassKMS, State: KeyActive, Material: s.material(id), At: s.clock})
	}
	s.registerAll()
	return s.state(d)
}

// decryptAll lets every unit that has the master key decrypt every key. The answer has the number
// of blobs in each epoch, and of decrypted keys.
func (s *scenario) decryptAll(d *datadriven.TestData) string {
	v := must(s.replica(d).View())
	defer v.Close()
	var b strings.Builder
	for epoch := uint64(1); epoch <= v.Cluster().Epochs.Last; epoch++ {
		count := uint64(0)
		if err := v.Blobs(epoch, 1, v.Cluster().NextBlob, func(uint64, []byte) (bool, error) { count++; return true, nil }); err != nil {
			s.testCluster.t.Fatal(err)
		}
		if count > 0 {
			fmt.Fprintf(&b, "epoch %d: %d blobs\n", epoch, count)
		}
		if epoch == v.CurrentEpoch() && count != v.KeyCounts().Total() {
			fmt.Fprintf(&b, "but %d are counted\n", v.KeyCounts().Total())
		}
	}
	decrypted := 0
	if err := v.Keys(KeyFilter{States: []KeyState{KeyActive, KeyDestroyed}}, func(k Key) (bool, error) {
		for _, version := range k.Versions {
			blob, err := v.Blob(v.CurrentEpoch(), version.BlobNumber)
			switch {
			case err != nil:
				fmt.Fprintf(&b, "key %d: %v\n", k.ID[0], err)
			case s.canDecrypt(blob.Blob):
				decrypted++
			default:
				fmt.Fprintf(&b, "key %d: cannot be decrypted\n", k.ID[0])
			}
		}
		return true, nil
	}); err != nil {
		s.testCluster.t.Fatal(err)
	}
	fmt.Fprintf(&b, "%d decrypted\n", decrypted)
	return b.String()
}

// canDecrypt reports whether every unit that has the blob's master key can decrypt the blob, and at
// least one unit has that key.
func (s *scenario) canDecrypt(blob []byte) bool {
	decrypted := false
	for _, u := range s.units {
		err := u.Check(blob)
		if errors.Is(err, cryptounit.ErrPatternUnknown) || s.restored && errors.Is(err, cryptounit.ErrClosed) {
			continue
		}
		if err != nil {
			return false
		}
		decrypted = true
	}
	return decrypted
}

// damage changes a byte of blob=N on replica=N, or on both replicas. After that, checkReplicas does
// not compare the replicas.
func (s *scenario) damage(d *datadriven.TestData) string {
	s.damaged = true
	replicas := []*Store{s.store, s.other}
	if n := uintArg(d, "replica", 0); n != 0 {
		replicas = replicas[n-1 : n]
	}
	for _, replica := range replicas {
		epoch, n := replica.control.cluster.Epochs.Current, uint64(uintArg(d, "blob", 0))
		blob := must(getBytes(replica.db, blobKey(epoch, n)))
		blob[len(blob)-1] ^= 1
		if err := replica.db.Set(blobKey(epoch, n), blob, pebble.NoSync); err != nil {
			s.testCluster.t.Fatal(err)
		}
	}
	return "ok\n"
}

// cannotDecrypt lets each unit=N try to decrypt blob=N of a replica, and submits the statements of
// the units that fail.
func (s *scenario) cannotDecrypt(d *datadriven.TestData) string {
	var answers strings.Builder
	for _, unit := range uintArgs(d, "unit") {
		n, replica := uint64(uintArg(d, "blob", 0)), s.replica(d)
		blob := must(getBytes(replica.db, blobKey(replica.control.cluster.Epochs.Current, n)))
		r, _, _ := s.evidence()
		statement, err := s.units[unit-1].CannotDecrypt(r.Order, n, blob)
		if errors.Is(err, cryptounit.ErrCanDecrypt) {
			answers.WriteString("the unit can decrypt it\n")
			continue
		}
		if err != nil {
			s.testCluster.t.Fatal(err)
		}
		answers.WriteString(s.proposeOrKeep(d, s.statement(statement, nil), nil))
	}
	return answers.String() + s.rotationState().String() + "\n"
}

// repair writes blob=N of the key id=N to all replicas, as the replica has it that replica=N
// selects.
func (s *scenario) repair(d *datadriven.TestData) string {
	n, replica := uint64(uintArg(d, "blob", 0)), s.replica(d)
	epoch := replica.control.cluster.Epochs.Current
	c := &RepairBlob{Key: ID{byte(uintArg(d, "id", 0))}, Version: 1, Epoch: epoch, Number: n, Blob: must(getBytes(replica.db, blobKey(epoch, n)))}
	return s.proposeOrKeep(d, c, nil) + s.rotationState().String() + "\n"
}

// restart restarts unit=N. Without that argument it kills and restarts both replicas.
func (s *scenario) restart(d *datadriven.TestData) string {
	if n := uintArg(d, "unit", 0); n != 0 {
		s.restartUnit(n)
		return "ok\n"
	}
	s.store, s.other = s.restartStore(s.store), s.restartStore(s.other)
	return "ok\n"
}

// checkReplicas checks that both replicas have the same bytes. A third replica, which gets the log
// in other batches, with restarts and snapshots, must have them too.
func (s *scenario) checkReplicas() {
	w := s.testCluster
	w.t.Helper()
	if w.damaged {
		return
	}
	checkIndex(w.t, w.store)
	want := hashStore(w.t, w.store)
	if got := hashStore(w.t, w.other); got != want {
		w.t.Errorf("the replicas differ: %x and %x", want, got)
	}
	if w.restored { // the log alone does not lead to this state
		return
	}
	if got := hashStore(w.t, replayWithFaults(w.t, w.log, max(5, len(w.log)/10), func(i int) fault { return fault(i % 5) })); got != want {
		w.t.Errorf("with restarts and snapshots the digest of the store is %x, and without them %x", got, want)
	}
}

// fillSubject completes an order. unit=N and blob=N are what the order changes, and source=N is the
// unit that sends the key of a recovery. With hold, the activation needs an approval. With destroy,
// no unit keeps the replaced key. pattern=current, other-administrators, without-last-unit and
// wrong-identity make the order wrong.
func (s *scenario) fillSubject(d *datadriven.TestData, o *order.Order, next *cryptounittest.Administrators) {
	v := s.view()
	defer v.Close()
	rotation, _ := v.Rotation()
	if d.HasArg("hold") {
		o.Activate = order.NeedsApproval
	}
	if d.HasArg("destroy") {
		o.RetiredKey = order.Destroy
	}
	for _, n := range uintArgs(d, "unit") {
		o.Subject.Units = append(o.Subject.Units, s.unitRef(o, n))
	}
	switch o.Kind { //nolint:exhaustive // orders of other kinds are complete
	case order.Cancel:
		o.Subject.Order, o.Subject.OrderNumber = rotation.Order, rotation.Number
	case order.Quarantine:
		o.Subject.Order, o.Subject.OrderNumber = rotation.Order, rotation.Number
		for _, n := range uintArgs(d, "blob") {
			at := slices.IndexFunc(v.Evidence().Statements, func(s *order.Statement) bool {
				return s.Kind == order.CannotDecrypt && s.Blob.Number == uint64(n)
			})
			o.Subject.Blobs = append(o.Subject.Blobs, *v.Evidence().Statements[at].Blob)
		}
	case order.Enroll:
		o.Units = slices.DeleteFunc(o.Units, func(u order.UnitRef) bool { return slices.Contains(s.joinedUnits, u.Number) && !isSubject(o, u.Number) })
		if d.HasArg("wrong-identity") {
			o.Subject.Units[0].Identity[0] ^= 1
		}
	case order.Recover:
		o.Subject.Pattern = o.CurrentPattern
		o.Generator = uintArg(d, "source", o.Generator)
		for _, n := range uintArgs(d, "retired") { // as the directive `retired` numbers them
			o.Retired = append(o.Retired, v.Cluster().Retired[n-1].Pattern)
		}
	case order.Standing:
		o.Policy, o.Schedule = order.Online, order.Schedule{Seconds: 3600, Until: o.NotAfter, Keep: 1}
	case order.Restore:
		o.Subject.Backup, o.Subject.Incarnation = order.Digest{1}, o.Incarnation+1
	case order.ChangeAdministrators:
		o.Subject.Administrators = must(next.Encode())
	case order.DestroyRetiredKey:
		o.Subject.Pattern = o.CurrentPattern
		if stringArg(d, "pattern") != "current" {
			o.Subject.Pattern = v.Cluster().Retired[0].Pattern
		}
	}
	if d.HasArg("other-administrators") {
		o.Administrators[0] ^= 1
	}
	if d.HasArg("without-last-unit") {
		o.Units = o.Units[:len(o.Units)-1]
	}
}
