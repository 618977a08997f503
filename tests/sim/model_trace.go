package main

import (
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/model"
)

// traceRecorder records a run as a trace for the model of a rotation (tests/model): the log entries
// that belong to a rotation, the steps of the crypto units, and the crashes and starts of nodes. It
// stops at the first event that the model does not have, such as an undecryptable blob or a lost
// disk. All methods with the prefix record do nothing if the recorder is nil or has stopped.
type traceRecorder struct {
	cluster      *testCluster
	trace        model.Trace
	stopped      bool
	indexes      []uint64                  // indexes of the recorded log entries
	blobs        []uint64                  // numbers of all blobs, ascending
	keyNumbers   map[masterkey.Pattern]int // the model's numbers of master keys
	orderNumbers map[order.Digest]int      // the model's numbers of orders
	submittedBy  map[fsm.RequestID]int     // by request: index of the unit's step that led to it
	units        []cryptounit.Status       // status of each unit after its last recorded step
	crashes      []model.Step              // last crash of each node
}

// newTraceRecorder returns nil if the model cannot describe the cluster.
func newTraceRecorder(c *testCluster) *traceRecorder {
	if c.compromised != nil {
		return nil
	}
	view, err := c.reference.View()
	if err != nil {
		return nil
	}
	defer view.Close()
	r := &traceRecorder{
		cluster: c, keyNumbers: map[masterkey.Pattern]int{}, orderNumbers: map[order.Digest]int{}, submittedBy: map[fsm.RequestID]int{},
		crashes: make([]model.Step, len(c.nodes)),
	}
	for _, k := range c.clientKeys.keys {
		for _, v := range k.versions {
			r.blobs = append(r.blobs, v.blob)
		}
	}
	slices.Sort(r.blobs)
	last := r.blobs[len(r.blobs)-1]
	if order.PartitionCount(last) > 2 {
		return nil
	}
	if from, _, ok := order.PartitionRange(last, 1); ok {
		r.trace.SecondPartition = r.blobNumber(from)
	}
	r.trace.Blobs = len(r.blobs)
	r.keyNumber(view.Cluster().Pattern)
	for _, n := range c.nodes {
		r.units = append(r.units, n.unit.Status())
	}
	r.trace.Units = make([][]model.Step, len(c.nodes))
	return r
}

// isInModel reports whether the model has an event. Other events would stop the recorder.
func isInModel(e Event) bool {
	switch e.Kind {
	case "start-worker": // no removed units, and no undecryptable blobs
		return (e.Role != administering || e.Arg%16 != 5) && (e.Role != calling || e.Arg/16%16 != 7)
	case "apply", "resume-worker", "lose-message", "repeat-proposal", "lose-answer", "crash", "crash-at-write", "start", "isolate", "reconnect", "elect", "advance-clock",
		"flush", "snapshot", "install-snapshot":
		return true
	}
	return false
}

// keyNumber returns the model's number of a master key, or 0 for an empty register.
func (r *traceRecorder) keyNumber(p masterkey.Pattern) int {
	if p == (masterkey.Pattern{}) {
		return 0
	}
	if r.keyNumbers[p] == 0 {
		r.keyNumbers[p] = len(r.keyNumbers) + 1
	}
	return r.keyNumbers[p]
}

// blobNumber returns the model's number of the first blob whose real number is at least number.
func (r *traceRecorder) blobNumber(number uint64) int {
	i, _ := slices.BinarySearch(r.blobs, number)
	return i + 1
}

// entriesUpTo returns how many recorded entries have at most the given index.
func (r *traceRecorder) entriesUpTo(index uint64) int {
	n, _ := slices.BinarySearch(r.indexes, index+1)
	return n
}

// modelKinds has for each statement the unit's step that leads to it, and the statement's own kind
// in the model.
var modelKinds = map[order.StatementKind][2]model.Kind{
	order.Ready: {model.Accept, model.Ready}, order.Generated: {model.Generate, model.Generated}, order.Loaded: {model.Load, model.Loaded},
	order.Committed: {model.Commit, model.Committed}, order.Verified: {model.Check, model.Verified},
	order.Activated: {model.Activate, model.Activated}, order.Cleared: {model.Clear, model.Cleared},
}

// recordSubmission records the step of a unit that led to a proposal.
func (r *traceRecorder) recordSubmission(n *node, data []byte) {
	if r == nil || r.stopped {
		return
	}
	command, request, err := fsm.Decode(data)
	if err != nil {
		return
	}
	s := model.Step{Unit: int(n.number) - 1, Earliest: r.entriesUpTo(r.cluster.running.appliedAtStart), Latest: len(r.trace.Log), Key: model.Any}
	switch command := command.(type) {
	case *fsm.SubmitStatement:
		_, statement := statementIn(command)
		if statement == nil || modelKinds[statement.Kind] == [2]model.Kind{} {
			return
		}
		s.Kind, s.Statement, s.Order = modelKinds[statement.Kind][0], modelKinds[statement.Kind][1], r.orderNumbers[statement.Order]
		s.Partition, s.Pass, s.Lease, s.From, s.To = model.Any, model.Any, model.Any, model.Any, model.Any
		if statement.Pattern != (masterkey.Pattern{}) {
			s.Key = r.keyNumber(statement.Pattern)
		}
		if v := statement.Verification; v != nil {
			s.Partition, s.Pass = int(v.Partition), int(v.Pass)
		}
	case *fsm.PutBatch:
		s.Kind, s.Statement, s.Order = model.Rewrap, model.Written, r.orderNumbers[command.Order]
		s.Partition, s.Pass, s.Lease = int(command.Partition), int(command.Pass), int(command.Lease)
		s.From, s.To = r.blobNumber(command.From), r.blobNumber(command.To)-1
	default:
		return
	}
	r.submittedBy[request] = len(r.trace.Units[s.Unit])
	r.addUnitStep(s, n.unit.Status())
}

// addUnitStep adds a step of a unit, which has the given status after it.
func (r *traceRecorder) addUnitStep(s model.Step, status cryptounit.Status) {
	r.units[s.Unit] = status
	registers := status.Registers
	s.Current, s.New, s.NewCommitted = r.keyNumber(registers.CurrentPattern), 0, 0
	if registers.New != masterkey.NewRegisterEmpty {
		s.New = r.keyNumber(registers.NewPattern)
	}
	if registers.New == masterkey.NewRegisterFullCommitted {
		s.NewCommitted = 1
	}
	r.trace.Units[s.Unit] = append(r.trace.Units[s.Unit], s)
}

// recordCrash records a crash of a node. recordStart adds it to the trace.
func (r *traceRecorder) recordCrash(n *node) {
	if r == nil || r.stopped {
		return
	}
	applied := n.store.AppliedIndex()
	for _, w := range n.workers {
		applied = min(applied, w.appliedAtStart)
	}
	r.crashes[n.number-1] = model.Step{Kind: model.Crash, Unit: int(n.number) - 1, Earliest: r.entriesUpTo(applied), Latest: len(r.trace.Log)}
}

// recordStart records a start of a node, and its crash before. If the unit took a step that it
// could not submit before the crash, recordStart adds that step too.
func (r *traceRecorder) recordStart(n *node) {
	if r == nil || r.stopped {
		return
	}
	old, status := r.units[n.number-1], n.unit.Status()
	if n.newestUnitFile != nil || status.Identity != old.Identity {
		r.stopped = true
		return
	}
	crash := r.crashes[n.number-1]
	if kind := r.unsubmittedStep(n, old, status); kind != 0 {
		r.addUnitStep(model.Step{Kind: kind, Unit: crash.Unit, Earliest: crash.Earliest, Latest: crash.Latest}, status)
	}
	crash.Earliest = crash.Latest
	r.addUnitStep(crash, status)
	now := len(r.trace.Log)
	r.addUnitStep(model.Step{Kind: model.Start, Unit: crash.Unit, Earliest: now, Latest: now}, status)
}

// unsubmittedStep returns the step that changed the status of a unit from old to status, or 0 if
// there was none.
func (r *traceRecorder) unsubmittedStep(n *node, old, status cryptounit.Status) model.Kind {
	before, after := old.Registers, status.Registers
	loaded := before.New == masterkey.NewRegisterEmpty && after.New != masterkey.NewRegisterEmpty
	cleared := before.New != masterkey.NewRegisterEmpty && after.New == masterkey.NewRegisterEmpty
	switch {
	case before.CurrentPattern != after.CurrentPattern:
		return model.Activate
	case loaded && int(n.number) == r.trace.Generator+1:
		return model.Generate
	case loaded:
		return model.Load
	case before.New == masterkey.NewRegisterFullUncommitted && after.New == masterkey.NewRegisterFullCommitted:
		return model.Commit
	case cleared || status.OpenOrder.IsZero() && (!old.OpenOrder.IsZero() || status.LastOrder != old.LastOrder):
		return model.Clear
	case status.OpenOrder != old.OpenOrder:
		return model.Accept
	}
	return 0
}

// recordEntry records a log entry. before is a view of the reference replica before the entry, and
// from is the node that proposed the entry.
func (r *traceRecorder) recordEntry(e *entry, request fsm.RequestID, from *node, before *fsm.View) error {
	if r == nil || r.stopped || e.repeated || errors.Is(e.rejection, fsm.ErrOutcomeUnknown) {
		return nil
	}
	after, err := r.cluster.reference.View()
	if err != nil {
		return err
	}
	defer after.Close()
	rotation, _ := after.Rotation()
	accepted := e.rejection == nil
	s := model.Step{State: int(rotation.State)}
	if accepted {
		s.Accepted = 1
	}
	var steps []model.Step
	switch command := e.command.(type) {
	case *fsm.SubmitStatement, *fsm.PutBatch:
		steps = r.statementSteps(e, s, request, from, before)
	case *fsm.SubmitOrder:
		if accepted && before.Cluster().LastOrder != after.Cluster().LastOrder {
			steps = r.orderSteps(command, s)
		}
	case *fsm.SubmitApproval:
		if s.Kind = model.Approve; accepted && before.Evidence().LatestApproval(order.StepActivate) == nil {
			steps = append(steps, s)
		}
	case *fsm.FenceUnit:
		s.Kind, s.Unit = model.Fence, int(command.Unit)-1
		if u, _ := before.Unit(command.Unit); accepted && !u.IsFenced() {
			steps = append(steps, s)
		}
	case *fsm.AssignPartitions:
		steps = r.assignmentSteps(command, s)
	case *fsm.CreateKey, *fsm.AddKeyVersion:
		steps = r.keySteps(newMaterial(command), s, e)
	case *fsm.RegisterUnit, *fsm.DigestState, *fsm.DeleteKey, *fsm.RestoreKey, *fsm.PurgeKey, *fsm.SweepPurged:
		return nil // these change nothing that the model has
	default:
		r.stopped = r.stopped || accepted
	}
	for i, s := range steps {
		if len(r.orderNumbers) == 0 || i < len(steps)-1 {
			s.State = model.Any
		}
		r.trace.Log, r.indexes = append(r.trace.Log, s), append(r.indexes, e.log.Index)
	}
	return nil
}

// statementSteps returns the step for an entry with a statement or a batch.
func (r *traceRecorder) statementSteps(e *entry, s model.Step, request fsm.RequestID, from *node, before *fsm.View) []model.Step {
	_, statement := statementIn(e.command)
	switch {
	case statement != nil && statement.Kind == order.CannotDecrypt:
		r.stopped = r.stopped || e.rejection == nil
		return nil
	case errors.Is(e.rejection, fsm.ErrStaleGeneration):
		return nil // the model has no generations
	case statement != nil && statement.Kind == order.Verified && slices.ContainsFunc(before.Evidence().Statements, statement.SameExceptGeneration):
		return nil // the state machine accepts a repeated statement, even if it has assigned the partition again
	}
	step, ok := r.submittedBy[request]
	if !ok {
		r.stopped = true
		return nil
	}
	s.Unit, s.StatementStep = int(from.number)-1, step
	s.Kind = r.trace.Units[s.Unit][step].Statement
	return []model.Step{s}
}

// orderSteps returns the step for an accepted order.
func (r *traceRecorder) orderSteps(command *fsm.SubmitOrder, s model.Step) []model.Step {
	signed, err := order.DecodeSignedOrder(command.Order)
	if err != nil {
		return nil
	}
	o, err := signed.Decode()
	if err != nil {
		return nil
	}
	generator := int(o.Generator) - 1
	switch {
	case o.Kind == order.Cancel:
		s.Kind = model.Cancel
	case o.Kind == order.Rotate && o.Generator != 0 && (len(r.orderNumbers) == 0 || generator == r.trace.Generator):
		r.trace.Generator = generator
		r.orderNumbers[signed.Digest()] = len(r.orderNumbers) + 1
		s.Kind = model.Order
		if o.Activate == order.NeedsApproval {
			s.Begins = 1
		}
	default:
		r.stopped = true
		return nil
	}
	return []model.Step{s}
}

// assignmentSteps returns a step for each partition that the leader assigns.
func (r *traceRecorder) assignmentSteps(command *fsm.AssignPartitions, s model.Step) (steps []model.Step) {
	if s.Accepted == 0 && len(command.Assignments) != 1 {
		return nil // the model cannot tell which of the assignments was rejected
	}
	s.Kind, s.Order = model.Assign, r.orderNumbers[command.Order]
	for _, a := range command.Assignments {
		s.Partition, s.Lease, s.From, s.To, s.Begins = int(a.Partition), int(a.Lease), int(a.Owner), int(a.Verifier), 0
		if a.Reset {
			s.Begins = 1
		}
		steps = append(steps, s)
	}
	return steps
}

// keySteps returns the step for a new version of a key.
func (r *traceRecorder) keySteps(m *fsm.Material, s model.Step, e *entry) []model.Step {
	if e.rejection != nil && !errors.Is(e.rejection, fsm.ErrMasterKeyChanged) {
		return nil
	}
	s.Kind, s.Order, s.Key = model.Create, r.orderNumbers[m.Order], r.keyNumber(m.Blobs[0].Pattern)
	if len(m.Blobs) == 2 {
		s.Next = r.keyNumber(m.Blobs[1].Pattern)
	}
	if e.rejection == nil {
		r.blobs = append(r.blobs, e.result.BlobNumber)
	}
	return []model.Step{s}
}
