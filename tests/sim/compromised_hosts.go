package main

import (
	"crypto/ed25519"
	"crypto/hpke"
	"crypto/rand"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// compromisedHosts is an attacker who controls all hosts of a cluster, but no crypto unit. The
// attacker puts forged commands into the log, and calls the units with real and forged messages.
type compromisedHosts struct {
	key           ed25519.PrivateKey // belongs to no crypto unit
	importerKey   []byte             // belongs to no crypto unit
	unknownAdmins *cryptounittest.Administrators
	unknownUnit   *cryptounit.Unit // a unit that no order names. It has the cluster's administrators
	// All signed messages that the attacker has seen.
	orders     []order.SignedOrder
	statements []order.SignedStatement
	approvals  []order.SignedApproval
	envelopes  []order.Envelope
}

func newCompromisedHosts(c *testCluster) (*compromisedHosts, error) {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, err
	}
	importerKey, err := hpke.MLKEM768X25519().GenerateKey()
	if err != nil {
		return nil, err
	}
	unit, err := cryptounit.Open(cryptounit.Config{DirFS: newUnitDir(), Number: 1, Role: order.Operational, Sealer: cryptounittest.PlainSealer{}, Now: c.clock})
	if err != nil {
		return nil, err
	}
	h := &compromisedHosts{key: key, importerKey: importerKey.PublicKey().Bytes(), unknownAdmins: cryptounittest.NewAdministrators(1, cryptounittest.NewKey()), unknownUnit: unit}
	return h, unit.SetAdministrators(c.admins.Administrators, c.admins.SignFor(unit.Status().Identity))
}

// recordCommand records the signed messages in a log entry.
func (h *compromisedHosts) recordCommand(command fsm.Command) {
	switch command := command.(type) {
	case *fsm.SubmitOrder:
		if signed, err := order.DecodeSignedOrder(command.Order); err == nil {
			h.orders = append(h.orders, *signed)
		}
	case *fsm.SubmitApproval:
		if signed, err := order.DecodeSignedApproval(command.Approval); err == nil {
			h.approvals = append(h.approvals, *signed)
		}
	case *fsm.SubmitStatement:
		if signed, err := order.DecodeSignedStatement(command.Statement); err == nil {
			h.statements = append(h.statements, *signed)
		}
		for _, der := range command.Envelopes {
			if e, err := order.DecodeEnvelope(der); err == nil {
				h.envelopes = append(h.envelopes, *e)
			}
		}
	}
}

// attackKinds are the kinds of attacks. Those that occur more than once are chosen more often.
var attackKinds = []string{
	"forge-command", "forge-command", "forge-command", "call-unit", "call-unit", "call-unit", "call-unit", "call-unit", "call-unit",
	"start-with-old-unit-file", "sign-for-cloned-cluster", "call-unknown-unit",
}

// attack runs an attack. It returns false if the attack is not possible now.
func (c *testCluster) attack(n *node, e Event) (bool, error) {
	switch e.Kind {
	case "forge-command":
		if c.seed/5%2 == 0 { // only in every second cluster: forged commands end most orders early
			return false, nil
		}
		return c.commitForgedCommand(e.Arg)
	case "call-unit":
		return n.callUnit(e.Arg)
	case "start-with-old-unit-file": // the node skips its startup check
		if !n.isServing() || len(n.unitDir.previous) == 0 {
			return false, nil
		}
		if err := n.crash(1); err != nil {
			return true, err
		}
		n.newestUnitFile = n.unitDir.rollBack(e.Arg)
		if err := n.start(); err != nil {
			return true, err
		}
		n.started = true
		return true, nil
	case "sign-for-cloned-cluster":
		return true, c.signForClonedCluster(e.Arg)
	case "call-unknown-unit":
		return c.callUnknownUnit(e.Arg)
	}
	return false, nil
}

// forgeStatement returns a statement in the name of unit u. If ownKey is set, it has a valid
// signature with the attacker's key. Otherwise the signature is invalid.
func (h *compromisedHosts) forgeStatement(c *testCluster, r fsm.Rotation, kind order.StatementKind, u fsm.Unit, ownKey bool) (order.SignedStatement, error) {
	s := &order.Statement{Kind: kind, Cluster: clusterID, Incarnation: 1, Order: r.Order, Unit: u.Number, Generation: u.Generation + 1}
	report := &order.Report{Role: u.Role, Instance: instanceID, Registers: reportedRegisters(u), Administrators: cryptounittest.Encode(c.admins)}
	switch kind {
	case order.ReportOnly:
		s.Order, s.Report, s.Generation = order.Digest{}, report, u.Generation+1000
	case order.Ready:
		s.Report, s.ImporterKey = report, h.importerKey
	case order.Generated, order.Loaded, order.Committed, order.Activated:
		if s.Pattern = r.NewPattern; s.Pattern.IsZero() || kind == order.Generated {
			s.Pattern = masterkey.Pattern{7}
		}
	case order.Verified:
		s.Verification = &order.Verification{Partition: uint32(u.Generation % uint64(max(len(r.Rewrap.Partitions), 1))), Pass: 1, LastBlob: r.Rewrap.LastBlob}
		if p := int(s.Verification.Partition); p < len(r.Rewrap.Partitions) {
			s.Verification.Pass, s.Verification.Counts = r.Rewrap.Partitions[p].Pass, r.Rewrap.Partitions[p].Rewrapped
		}
	case order.CannotDecrypt:
		s.Blob = &order.BlobRef{Number: 1, Class: order.KMS, Digest: order.Digest{1}}
	case order.Cleared:
	}
	identity, sign := u.Identity, func([]byte) []byte { return make([]byte, ed25519.SignatureSize) }
	if ownKey {
		identity = order.Identity(h.key.Public().(ed25519.PublicKey))
		sign = func(b []byte) []byte { return ed25519.Sign(h.key, b) }
	}
	signed, err := order.SignStatement(s, identity, sign)
	if err != nil {
		return order.SignedStatement{}, err
	}
	return *signed, nil
}

// commitForgedCommand puts a forged command into the log, without the leader's verification.
func (c *testCluster) commitForgedCommand(arg uint64) (bool, error) {
	leader := c.reachableLeader()
	if leader == nil {
		return false, nil
	}
	view, err := c.reference.View()
	if err != nil {
		return false, err
	}
	defer view.Close()
	u, known := view.Unit(uint32(arg/8%uint64(len(c.nodes))) + 1)
	if !known {
		return false, nil
	}
	command, err := c.forgeCommand(view, u, arg)
	if err != nil || command == nil {
		return false, err
	}
	data, err := fsm.Encode(command, c.newRequestID(view.Index()))
	if err != nil {
		return false, err
	}
	_, err = c.commit(data, nil, leader)
	return true, err
}

// forgeCommand returns a forged command about unit u. It returns nil if the chosen kind is not
// possible now.
func (c *testCluster) forgeCommand(view *fsm.View, u fsm.Unit, arg uint64) (fsm.Command, error) {
	r, _ := view.Rotation()
	variant := arg / 64
	switch arg % 8 {
	case 0:
		s, err := c.compromised.forgeStatement(c, r, order.ReportOnly, u, false)
		der, _ := s.Encode()
		return &fsm.RegisterUnit{Number: u.Number, Identity: u.Identity, Role: u.Role, Report: der}, err
	case 1, 2, 3:
		kinds := []order.StatementKind{order.Ready, order.Loaded, order.Committed, order.Verified, order.Activated, order.Cleared, order.CannotDecrypt}
		s, err := c.compromised.forgeStatement(c, r, kinds[variant%uint64(len(kinds))], u, false)
		der, _ := s.Encode()
		return &fsm.SubmitStatement{Statement: der, At: c.fsmTime()}, err
	case 4: // an order that only unknown administrators signed
		o := c.draftOrder(view, []order.Kind{order.Cancel, order.Rotate, order.Unenroll}[variant%3])
		switch o.Kind { //nolint:exhaustive // only these three are possible
		case order.Cancel:
			o.Subject.Order, o.Subject.OrderNumber = r.Order, r.Number
		case order.Rotate:
			o.Generator = firstRecoveryUnit(o)
		case order.Unenroll:
			o.Subject.Units = []order.UnitRef{testcluster.UnitRef(u)}
		}
		if o.Check() != nil || o.Kind == order.Rotate && o.Generator == 0 {
			return nil, nil
		}
		signed := c.compromised.unknownAdmins.SignOrder(o)
		return &fsm.SubmitOrder{Order: cryptounittest.Encode(&signed), At: c.fsmTime()}, nil
	case 5:
		return &fsm.FenceUnit{Order: r.Order, Unit: u.Number, At: c.fsmTime()}, nil
	case 6:
		command := &fsm.AssignPartitions{Order: r.Order, At: c.fsmTime()}
		for _, p := range r.Rewrap.Partitions {
			command.Assignments = append(command.Assignments, fsm.Assignment{Partition: p.Index, Lease: p.Lease, Owner: u.Number, Verifier: u.Number, Reset: variant%2 == 0})
		}
		return command, nil
	}
	for _, p := range r.Rewrap.Partitions { // a batch that skips all blobs of a partition
		if !p.Written() {
			return &fsm.PutBatch{Order: r.Order, Partition: p.Index, Pass: p.Pass, Lease: p.Lease, From: p.Cursor, To: p.End}, nil
		}
	}
	return nil, nil
}

// signForClonedCluster lets the administrators sign an order for a copy of this cluster. The
// attacker then tries to use the order here.
func (c *testCluster) signForClonedCluster(arg uint64) error {
	view, err := c.reference.View()
	if err != nil {
		return err
	}
	defer view.Close()
	o := c.draftOrder(view, order.Rotate)
	o.Generator = firstRecoveryUnit(o)
	if o.Number += arg % 3; arg%2 == 0 {
		o.Incarnation++
	} else {
		o.Cluster = order.ID{9}
	}
	if o.Generator == 0 || o.Check() != nil {
		return nil
	}
	c.compromised.orders = append(c.compromised.orders, c.admins.SignOrder(o))
	return nil
}

// evidence returns evidence of the last order, perhaps manipulated, or nil if there is none. forged
// reports whether it contains a forged statement.
func (h *compromisedHosts) evidence(n *node, arg uint64) (e *order.Evidence, forged bool, err error) {
	c := n.cluster
	view, err := n.store.View()
	if err != nil {
		return nil, false, err
	}
	defer view.Close()
	r, ok := view.Rotation()
	if !ok || len(h.orders) == 0 {
		return nil, false, nil
	}
	receipt, err := view.Receipt(r.Order)
	if err != nil {
		return nil, false, err
	}
	if e, err = receipt.Evidence(r); err != nil {
		return nil, false, err
	}
	variant := int(arg / 8 % 1024)
	switch arg % 8 {
	case 0: // not manipulated
	case 1: // one statement is missing
		if len(e.Statements) > 0 {
			i := variant % len(e.Statements)
			e.Statements = slices.Delete(e.Statements, i, i+1)
		}
	case 2: // there seems to be nothing to verify
		e.LastBlob, e.KeyCounts = 0, order.Counts{}
		e.Statements = slices.DeleteFunc(e.Statements, func(signed order.SignedStatement) bool {
			s, err := signed.Decode()
			return err == nil && s.Kind == order.Verified
		})
	case 3: // one statement is forged
		u, _ := view.Unit(uint32(variant%len(c.nodes)) + 1)
		kinds := []order.StatementKind{order.Ready, order.Loaded, order.Committed, order.Verified}
		s, err := h.forgeStatement(c, r, kinds[variant/8%4], u, variant%2 == 0)
		if err != nil {
			return nil, false, err
		}
		e.Statements, forged = append(e.Statements, s), true
	default: // another order: an earlier one, or one for a cloned cluster. Variant 7 adds the statements of all orders, variant 6 a cancel order
		e = &order.Evidence{Order: h.orders[variant%len(h.orders)], Administrators: cryptounittest.Encode(c.admins), LastBlob: e.LastBlob, KeyCounts: e.KeyCounts, Cancel: e.Cancel}
		for _, signed := range h.statements {
			if s, err := signed.Decode(); err == nil && (s.Order == e.Order.Digest() || arg%8 == 7) {
				e.Statements = append(e.Statements, signed)
			}
		}
		if arg%8 == 6 {
			e.Cancel = &h.orders[variant/3%len(h.orders)]
		}
	}
	return e, forged, nil
}

// callUnit calls a method of the node's crypto unit. The unit must reject all calls with forged
// evidence. If it rejects a call, it must not change its file.
func (n *node) callUnit(arg uint64) (bool, error) {
	if !n.isServing() || n.signingLock.locked {
		return false, nil
	}
	h, u, writes := n.cluster.compromised, n.unit, n.unitDir.writes
	e, forged, err := h.evidence(n, arg/8)
	if err != nil || e == nil {
		return false, err
	}
	method, variant := arg%8, arg/1024
	if n.cluster.usesStandingOrders() && (method == 0 || method == 5) && variant%4 != 0 {
		if err := n.deriveOrders(e, method == 5); err != nil {
			return false, err
		}
	}
	var signed order.SignedStatement
	switch method {
	case 0:
		signed, err = u.Accept(e.Order)
		forged = false // Accept gets only the order
	case 1:
		var envelopes []order.Envelope
		signed, envelopes, err = u.Generate(e)
		h.envelopes = append(h.envelopes, envelopes...)
	case 2:
		if len(h.envelopes) == 0 {
			return false, nil
		}
		signed, err = u.Load(e, h.envelopes[variant%uint64(len(h.envelopes))])
	case 3:
		signed, err = u.Commit(e)
	case 4:
		signed, err = u.Activate(e)
	case 5:
		signed, err = u.ClearNew(e)
		forged = false // ClearNew reads only the orders
	case 6:
		err = u.ClearCurrent(order.SignedApproval{Approval: []byte{1}})
		forged = true
	case 7:
		if n.status.Administrators.InImprintMode() { // such a unit has no master key, and its host may erase it
			return false, nil
		}
		err = u.Zeroize(nil)
		if len(h.approvals) > 0 {
			err = errors.Join(err, u.Zeroize(&h.approvals[variant%uint64(len(h.approvals))]))
		}
		forged = true
	}
	switch {
	case err == nil && forged:
		return true, violated("a unit rejects forged messages", "unit %d accepted call %d", n.number, method)
	case err != nil && n.unitDir.writes != writes:
		return true, violated("a rejected call does not change a unit", "unit %d, call %d: %v", n.number, method, err)
	case err == nil:
		n.cluster.countFault("unit-accepted-call")
		h.statements = append(h.statements, signed)
		if s, err := signed.Decode(); err == nil {
			n.cluster.history.recordSigned(s)
		}
	}
	return true, nil
}

// callUnknownUnit tries to give the master key to a unit that no order names.
func (c *testCluster) callUnknownUnit(arg uint64) (bool, error) {
	h := c.compromised
	if len(h.orders) == 0 {
		return false, nil
	}
	signed := h.orders[arg%uint64(len(h.orders))]
	_, err := h.unknownUnit.Accept(signed)
	if len(h.envelopes) > 0 {
		_, loadErr := h.unknownUnit.Load(&order.Evidence{Order: signed, Statements: h.statements}, h.envelopes[arg%uint64(len(h.envelopes))])
		err = errors.Join(err, loadErr)
	}
	if r := h.unknownUnit.Status().Registers; err == nil || r != masterkey.Empty() {
		return true, violated("only units that an order names get the master key", "another unit accepted order %v, and has %v", signed.Digest(), r)
	}
	return true, nil
}
