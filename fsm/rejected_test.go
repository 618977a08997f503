package fsm

import (
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

func TestRejectedKeyCommands(t *testing.T) {
	w := newInitializedCluster(t, 0)
	one := ID{1}
	w.mustPropose(&CreateKey{Key: one, Class: ClassKMS, Metadata: KeyMetadata{Aliases: []string{"mine"}}, State: KeyActive, Material: w.material(one)})
	deleted, purged := w.createKey(2), w.createKey(3)
	w.mustPropose(&DeleteKey{Key: deleted})
	w.mustPropose(&DeleteKey{Key: purged})
	w.mustPropose(&PurgeKey{Key: purged})
	apiKey := APIKeyRecord{ID: ID{5}, Grants: []Grant{{Role: "Manager"}}, Hash: [32]byte{5}}
	w.mustPropose(&CreateAPIKey{APIKey: apiKey})
	create := func(change func(*CreateKey)) *CreateKey {
		c := &CreateKey{Key: ID{9}, Class: ClassKMS, State: KeyActive, Material: w.material(ID{9})}
		change(c)
		return c
	}
	addVersion := func(change func(*Material)) *AddKeyVersion {
		c := &AddKeyVersion{Key: one, Material: w.material(one)}
		change(&c.Material)
		return c
	}
	w.mustPropose(create(func(c *CreateKey) { c.Key, c.APIKeyDigests = ID{8}, []Digest{apiKey.Digest()} }))
	another := apiKey
	another.ID = ID{77}
	w.mustPropose(&CreateAPIKey{APIKey: another})
	// Somebody may add an API key to the disk of a node. When that node then applies older commands
	// again, it must accept them.
	w.mustPropose(create(func(c *CreateKey) { c.Key, c.APIKeyDigests = ID{88}, []Digest{apiKey.Digest()} }))
	w.expectRejected(t,
		rejected{"create: the key exists", create(func(c *CreateKey) { c.Key = one }), ErrKeyExists},
		rejected{"create: the id of a purged key", create(func(c *CreateKey) { c.Key = purged }), ErrKeyExists},
		rejected{"create: unknown class", create(func(c *CreateKey) { c.Class = 4 }), ErrInvalid},
		rejected{"create: destroyed", create(func(c *CreateKey) { c.State = KeyDestroyed }), ErrKeyState},
		rejected{"create: unknown state", create(func(c *CreateKey) { c.State = 4 }), ErrKeyState},
		rejected{"create: the caller was deleted", create(func(c *CreateKey) { c.By = order.ID{7}.String() }), ErrCallerDeleted},
		rejected{"create: the proposer has an unknown API key", create(func(c *CreateKey) { c.APIKeyDigests = []Digest{apiKey.Digest(), {1}} }), ErrInvalid},
		rejected{"create: the proposer has no API keys", create(func(c *CreateKey) { c.APIKeyDigests = []Digest{} }), ErrInvalid},
		rejected{"create: the alias is taken", create(func(c *CreateKey) { c.Metadata.Aliases = []string{"free", "mine"} }), ErrAliasTaken},
		rejected{"version: no such key", &AddKeyVersion{Key: ID{99}, Material: w.material(ID{99})}, ErrKeyNotFound},
		rejected{"version: the key was purged", &AddKeyVersion{Key: purged, Material: w.material(purged)}, ErrKeyNotFound},
		rejected{"version: revision", &AddKeyVersion{Key: one, ExpectedRevision: 7, Material: w.material(one)}, ErrRevisionConflict},
		rejected{"version: the key is destroyed", &AddKeyVersion{Key: deleted, Material: w.material(deleted)}, ErrKeyState},
		rejected{"version: replaces an unknown one", &AddKeyVersion{Key: one, Replaces: 9, Material: w.material(one)}, ErrBlobUnknown},
		rejected{"version: replaces one that is not quarantined", &AddKeyVersion{Key: one, Replaces: 1, Material: w.material(one)}, ErrBlobUnknown},
		rejected{"material: no blob", addVersion(func(m *Material) { m.Blobs = nil }), ErrMasterKeyChanged},
		rejected{"material: two blobs", addVersion(func(m *Material) { m.Blobs = append(m.Blobs, m.Blobs[0]) }), ErrMasterKeyChanged},
		rejected{"material: another master key", addVersion(func(m *Material) { m.Blobs[0].Pattern[0] ^= 1 }), ErrMasterKeyChanged},
		rejected{"material: no order is open", addVersion(func(m *Material) { m.Order = Digest{1} }), ErrMasterKeyChanged},
		rejected{"material: empty", addVersion(func(m *Material) { m.Blobs[0].Blob = nil }), ErrInvalid},
		rejected{"material: too large", addVersion(func(m *Material) { m.Blobs[0].Blob = make([]byte, MaxBlobSize+1) }), ErrInvalid},
		rejected{"delete: no such key", &DeleteKey{Key: ID{99}}, ErrKeyNotFound},
		rejected{"delete: twice", &DeleteKey{Key: deleted}, ErrKeyState},
		rejected{"delete: revision", &DeleteKey{Key: one, ExpectedRevision: 7}, ErrRevisionConflict},
		rejected{"delete: the caller was deleted", &DeleteKey{Key: one, By: order.ID{7}.String()}, ErrCallerDeleted},
		rejected{"restore: not deleted", &RestoreKey{Key: one}, ErrKeyState},
		rejected{"restore: purged", &RestoreKey{Key: purged}, ErrKeyNotFound},
		rejected{"restore: revision", &RestoreKey{Key: deleted, ExpectedRevision: 7}, ErrRevisionConflict},
		rejected{"purge: not deleted", &PurgeKey{Key: one}, ErrKeyState},
		rejected{"purge: twice", &PurgeKey{Key: purged}, ErrKeyNotFound},
		rejected{"purge: revision", &PurgeKey{Key: deleted, ExpectedRevision: 7}, ErrRevisionConflict},
		rejected{"sweep: none", &SweepPurged{}, ErrInvalid},
		rejected{"sweep: too many", &SweepPurged{Limit: MaxSweep + 1}, ErrInvalid},
		rejected{"repair: no epoch", &RepairBlob{Key: one, Version: 1, Number: 1, Blob: []byte{1}}, ErrBlobUnknown},
		rejected{"repair: another epoch", &RepairBlob{Key: one, Version: 1, Epoch: 2, Number: 1, Blob: []byte{1}}, ErrBlobUnknown},
		rejected{"repair: no such key", &RepairBlob{Key: ID{99}, Version: 1, Epoch: 1, Number: 1, Blob: []byte{1}}, ErrKeyNotFound},
		rejected{"repair: the blob of another key", &RepairBlob{Key: one, Version: 1, Epoch: 1, Number: 2, Blob: []byte{1}}, ErrBlobUnknown},
		rejected{"repair: another version", &RepairBlob{Key: one, Version: 2, Epoch: 1, Number: 1, Blob: []byte{1}}, ErrBlobUnknown},
		rejected{"repair: empty", &RepairBlob{Key: one, Version: 1, Epoch: 1, Number: 1}, ErrInvalid},
		rejected{"repair: too large", &RepairBlob{Key: one, Version: 1, Epoch: 1, Number: 1, Blob: make([]byte, MaxBlobSize+1)}, ErrInvalid},
	)
	w.mustPropose(&SweepPurged{Limit: 1})
	w.expectRejected(t, rejected{"create: the id of a key that was removed", create(func(c *CreateKey) { c.Key = purged }), ErrKeyExists})
}

// TestRejectedOrders proposes invalid orders and other commands while no order is open.
func TestRejectedOrders(t *testing.T) {
	w := newTestCluster(t, 2, 1)
	w.mustPropose(w.order(order.Init, nil))
	w.advanceTo(StateComplete)
	w.createKey(1)
	w.expectRejected(t, rejected{"the reports are older than the init", w.orderToReject(order.Rotate, nil), ErrCurrentRegister})
	w.registerAll()
	w.restartUnit(1)
	older := w.registerCommand(1)
	r, _, _ := w.evidence()
	rotate := func(change func(*order.Order)) *SubmitOrder { return w.orderToReject(order.Rotate, change) }
	lowDisk := rotate(nil)
	lowDisk.LowDiskUnits = []uint32{2}
	wrongUnit, damaged := *older, *older
	wrongUnit.Number = 2
	damaged.Report = damaged.Report[:len(damaged.Report)-1]
	subject := func(units ...order.UnitRef) func(*order.Order) {
		return func(o *order.Order) { o.Subject.Units = units }
	}
	ref := func(n uint32) order.UnitRef {
		s := w.units[n-1].Status()
		return order.UnitRef{Number: n, Role: s.Role, Identity: s.Identity}
	}
	unknown := order.UnitRef{Number: 9, Role: order.Operational, Identity: order.Identity{9}}
	otherIdentity := ref(1)
	otherIdentity.Identity[0] ^= 1
	apiKey := must((&order.APIKey{ID: order.ID{1}, Hash: order.Digest{1}, Name: "forged"}).Encode())
	w.expectRejected(t,
		rejected{"not an order", &SubmitOrder{Order: []byte("no order")}, ErrOrderMalformed},
		rejected{"half an order", &SubmitOrder{Order: lowDisk.Order[:len(lowDisk.Order)/2]}, ErrOrderMalformed},
		rejected{"another cluster", rotate(func(o *order.Order) { o.Cluster[0] ^= 2 }), ErrOrderCluster},
		rejected{"another instance", rotate(func(o *order.Order) { o.Instance[0] ^= 1 }), ErrOrderCluster},
		rejected{"another incarnation", rotate(func(o *order.Order) { o.Incarnation++ }), ErrOrderCluster},
		rejected{"a number that was used", rotate(func(o *order.Order) { o.Number-- }), ErrOrderNumber},
		rejected{"expired", rotate(func(o *order.Order) { o.NotAfter = o.NotAfter.Add(-3 * time.Hour) }), ErrOrderExpired},
		rejected{"another master key", rotate(func(o *order.Order) { o.CurrentPattern[0] ^= 1 }), ErrOrderPattern},
		rejected{"a second init", w.orderToReject(order.Init, func(o *order.Order) { o.CurrentPattern = Pattern{} }), ErrOrderPattern},
		rejected{"a unit is missing", rotate(func(o *order.Order) { o.Units = o.Units[1:] }), ErrOrderUnits},
		rejected{"one unit", rotate(func(o *order.Order) { o.Units = o.Units[2:] }), ErrOrderTooFewUnits},
		rejected{"an unknown unit", rotate(func(o *order.Order) { o.Units = append(o.Units, unknown) }), ErrOrderUnits},
		rejected{"another identity", rotate(func(o *order.Order) { o.Units[0].Identity[0] ^= 1 }), ErrOrderUnits},
		rejected{"low disk space", lowDisk, ErrDiskSpace},
		rejected{"other administrators", rotate(func(o *order.Order) { o.Administrators[0] ^= 1 }), ErrAdministratorsMismatch},
		rejected{"grant-api-key: other administrators", w.orderToReject(order.GrantAPIKey, func(o *order.Order) {
			o.Administrators[0] ^= 1
			o.Subject.APIKey = apiKey
		}), ErrAdministratorsMismatch},
		rejected{"recover: the unit has a key", w.orderToReject(order.Recover, func(o *order.Order) {
			o.Subject.Units, o.Subject.Pattern = []order.UnitRef{ref(1)}, o.CurrentPattern
		}), ErrCurrentRegister},
		rejected{"recover: another master key", w.orderToReject(order.Recover, func(o *order.Order) {
			o.Subject.Units, o.Subject.Pattern = []order.UnitRef{ref(1)}, Pattern{9}
		}), ErrOrderPattern},
		rejected{"administrators: none", w.orderToReject(order.ChangeAdministrators, func(o *order.Order) {
			o.Subject.Administrators = must((&order.Administrators{}).Encode())
		}), ErrOrderMalformed},
		rejected{"restore", w.orderToReject(order.Restore, func(o *order.Order) {
			o.Subject = order.Subject{Backup: order.Digest{1}, Incarnation: 2, Units: []order.UnitRef{ref(1)}}
		}), ErrOrderKind},
		rejected{"destroy-retired-key: an unknown key", w.orderToReject(order.DestroyRetiredKey, func(o *order.Order) {
			o.Subject.Pattern = Pattern{9}
		}), ErrRetiredUnknown},
		rejected{"cancel: no such order", w.orderToReject(order.Cancel, func(o *order.Order) {
			o.Subject = order.Subject{Order: order.Digest{9}, OrderNumber: 1}
		}), ErrOrderUnknown},
		rejected{"cancel: the order is complete", w.orderToReject(order.Cancel, func(o *order.Order) {
			o.Subject = order.Subject{Order: r.Order, OrderNumber: r.Number}
		}), ErrTooLateToCancel},
		rejected{"enroll: twice", w.orderToReject(order.Enroll, subject(ref(1))), ErrUnitEnrolled},
		rejected{"enroll: unknown", w.orderToReject(order.Enroll, subject(unknown)), ErrUnitUnknown},
		rejected{"unenroll: unknown", w.orderToReject(order.Unenroll, subject(unknown)), ErrUnitUnknown},
		rejected{"unenroll: one of two is unknown", w.orderToReject(order.Unenroll, subject(ref(1), unknown)), ErrUnitUnknown},
		rejected{"unenroll: another identity", w.orderToReject(order.Unenroll, subject(otherIdentity)), ErrOrderUnits},
		rejected{"remove: enrolled", &RemoveUnit{Number: 1}, ErrUnitEnrolled},
		rejected{"remove: unknown", &RemoveUnit{Number: 9}, ErrUnitUnknown},
		rejected{"register: a damaged report", &damaged, ErrStatementMalformed},
		rejected{"register: the report of another unit", &wrongUnit, ErrStatementMalformed},
		rejected{"register: another identity", registerCommand(openUnit(t, t.TempDir(), 1, order.Operational)), ErrIdentityChanged},
		rejected{"statement: not a statement", &SubmitStatement{Statement: []byte{1}}, ErrStatementMalformed},
		rejected{"statement: a report", &SubmitStatement{Statement: older.Report}, ErrStatementMalformed},
		rejected{"approval: not an approval", &SubmitApproval{Order: r.Order, Approval: []byte{1}}, ErrApprovalMalformed},
		rejected{"assign: no such order", &AssignPartitions{Order: Digest{9}}, ErrOrderUnknown},
		rejected{"assign: an init", &AssignPartitions{Order: r.Order}, ErrNotRewrapping},
		rejected{"batch: no such order", &PutBatch{Order: Digest{9}}, ErrOrderUnknown},
		rejected{"fence: no such order", &FenceUnit{Order: Digest{9}, Unit: 1}, ErrOrderUnknown},
		rejected{"fence: no such unit", &FenceUnit{Order: r.Order, Unit: 9}, ErrUnitUnknown},
		rejected{"fence: the unit has confirmed", &FenceUnit{Order: r.Order, Unit: 1}, ErrFenceNotNeeded},
	)
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	w.expectRejected(t, rejected{"register: an older copy of the file", older, ErrRolledBack})
}

// TestRejectedRotationCommands proposes invalid orders and other commands while a rotation is open.
func TestRejectedRotationCommands(t *testing.T) {
	w := newInitializedCluster(t, 2)
	encryptedBefore := &CreateKey{Key: ID{9}, Class: ClassKMS, State: KeyActive, Material: w.material(ID{9})}
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateGenerating)
	r, _, evidence := w.evidence()
	digest := r.Order
	w.expectRejected(t,
		rejected{"generated: another unit", w.forgedStatement(order.Generated, 1, nil), ErrUnexpectedStatement},
		rejected{"generated: no envelopes", w.forgedStatement(order.Generated, 3, nil), ErrEnvelopes},
		rejected{"generated: the current key", w.forgedStatement(order.Generated, 3, func(s *order.Statement) {
			s.Pattern = evidence.Order.CurrentPattern
		}), ErrNewKeyIsCurrent},
		rejected{"ready: again, with another importer key", w.forgedStatement(order.Ready, 1, func(s *order.Statement) {
			s.ImporterKey = make([]byte, order.SuiteHPKE.ImporterKeySize())
			s.Report = &order.Report{Role: order.Operational, Registers: w.units[0].Status().Registers}
		}), ErrUnexpectedStatement},
		rejected{"approval: not required", w.approval(order.StepActivate, Pattern{1}, digest), ErrApprovalNotRequired},
		rejected{"fence: too early", &FenceUnit{Order: digest, Unit: 1}, ErrFenceNotNeeded},
	)
	w.advanceTo(StateLoading)
	w.expectRejected(t,
		rejected{"loaded: another key", w.forgedStatement(order.Loaded, 1, nil), ErrStatementConflict},
		rejected{"committed: too early", w.forgedStatement(order.Committed, 1, nil), ErrUnexpectedStatement},
	)
	w.advanceTo(StateRewrapping)
	r, _, _ = w.evidence()
	verification := func(unit uint32, change func(*order.Verification)) *SubmitStatement {
		return w.forgedStatement(order.Verified, unit, func(s *order.Statement) {
			s.Verification = &order.Verification{Pass: 1, LastBlob: 2, Counts: Counts{0, 2, 0}}
			change(s.Verification)
		})
	}
	suspect := func(n uint64) *SubmitStatement {
		return w.forgedStatement(order.CannotDecrypt, 2, func(s *order.Statement) {
			s.Blob = &order.BlobRef{Number: n, Class: order.KMS, Digest: order.Digest{1}}
		})
	}
	withEnvelopes := suspect(1)
	withEnvelopes.Envelopes = [][]byte{{1}}
	assign := func(a Assignment) *AssignPartitions {
		return &AssignPartitions{Order: digest, Assignments: []Assignment{{Owner: 1}, a}}
	}
	cancel := func(change func(*order.Order)) *SubmitOrder {
		return w.orderToReject(order.Cancel, func(o *order.Order) {
			o.Subject = order.Subject{Order: digest, OrderNumber: r.Number}
			change(o)
		})
	}
	unchanged := func(*order.Order) {}
	w.expectRejected(t,
		rejected{"another order", w.orderToReject(order.Rotate, nil), ErrOrderOpen},
		rejected{"enroll", w.orderToReject(order.Enroll, func(o *order.Order) { o.Subject.Units = o.Units[:1] }), ErrOrderOpen},
		rejected{"unenroll", w.orderToReject(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[:1] }), ErrOrderOpen},
		rejected{"remove", &RemoveUnit{Number: 1}, ErrOrderOpen},
		rejected{"quarantine: the rotation is not blocked", w.orderToReject(order.Quarantine, func(o *order.Order) {
			o.Subject = order.Subject{Order: digest, OrderNumber: r.Number, Blobs: []order.BlobRef{{Number: 1, Class: order.KMS, Digest: order.Digest{1}}}}
		}), ErrQuarantineMismatch},
		rejected{"cancel: other administrators", cancel(func(o *order.Order) { o.Administrators[0] ^= 1 }), ErrAdministratorsMismatch},
		rejected{"cancel: another number", cancel(func(o *order.Order) { o.Subject.OrderNumber++ }), ErrOrderUnknown},
		rejected{"sweep", &SweepPurged{Limit: 1}, ErrSweepLater},
		rejected{"create: encrypted before the rewrap began", encryptedBefore, ErrMasterKeyChanged},
		rejected{"statement: another order", w.forgedStatement(order.Committed, 1, func(s *order.Statement) { s.Order[0] ^= 1 }), ErrStatementOrder},
		rejected{"statement: the identity of another unit", w.forgedStatement(order.Cleared, 1, func(s *order.Statement) { s.Unit = 2 }), ErrStatementUnit},
		rejected{"statement: no such unit", w.forgedStatement(order.Cleared, 9, nil), ErrStatementUnit},
		rejected{"statement: an old generation", w.forgedStatement(order.Cleared, 1, func(s *order.Statement) { s.Generation-- }), ErrStaleGeneration},
		rejected{"cleared: the order is not cancelled", w.forgedStatement(order.Cleared, 1, nil), ErrUnexpectedStatement},
		rejected{"activated: too early", w.forgedStatement(order.Activated, 1, func(s *order.Statement) { s.Pattern = r.NewPattern }), ErrUnexpectedStatement},
		rejected{"verified: another range", verification(2, func(v *order.Verification) { v.LastBlob = 3 }), ErrPartitionUnknown},
		rejected{"verified: no such partition", verification(2, func(v *order.Verification) { v.Partition = 1 }), ErrPartitionUnknown},
		rejected{"verified: another pass", verification(2, func(v *order.Verification) { v.Pass = 2 }), ErrStalePass},
		rejected{"verified: not written", verification(2, func(*order.Verification) {}), ErrUnexpectedStatement},
		rejected{"cannot decrypt: no such blob", suspect(3), ErrBlobUnknown},
		rejected{"cannot decrypt: with envelopes", withEnvelopes, ErrEnvelopes},
		rejected{"approval: not required", w.approval(order.StepActivate, r.NewPattern, digest), ErrApprovalNotRequired},
		rejected{"approval: another order", w.approval(order.StepActivate, r.NewPattern, Digest{9}), ErrOrderUnknown},
		rejected{"assign: no such partition", assign(Assignment{Partition: 1}), ErrPartitionUnknown},
		rejected{"assign: another lease", assign(Assignment{Lease: 1}), ErrStaleLease},
		rejected{"assign: no such owner", assign(Assignment{Owner: 9}), ErrUnitUnknown},
		rejected{"assign: no such verifier", assign(Assignment{Verifier: 9}), ErrUnitUnknown},
		rejected{"assign: an unknown unit is unreachable", &AssignPartitions{Order: digest, Unreachable: []uint32{9}}, ErrUnitUnknown},
		rejected{"repair: a rewrapped blob", &RepairBlob{Key: ID{1}, Version: 1, Epoch: 2, Number: 1, Blob: []byte{1}}, ErrBlobUnknown},
		rejected{"batch: no such partition", &PutBatch{Order: digest, Partition: 1, Pass: 1, From: 1, To: 3}, ErrPartitionUnknown},
		rejected{"batch: another pass", &PutBatch{Order: digest, Pass: 2, From: 1, To: 3}, ErrStalePass},
		rejected{"batch: another lease", &PutBatch{Order: digest, Pass: 1, Lease: 1, From: 1, To: 3}, ErrStaleLease},
		rejected{"batch: not at the cursor", &PutBatch{Order: digest, Pass: 1, From: 2, To: 3}, ErrCursor},
		rejected{"batch: empty", &PutBatch{Order: digest, Pass: 1, From: 1, To: 1}, ErrCursor},
		rejected{"batch: ends before it starts", &PutBatch{Order: digest, Pass: 1, From: 1, To: 0}, ErrCursor},
		rejected{"batch: too long", &PutBatch{Order: digest, Pass: 1, From: 1, To: 4}, ErrCursor},
	)
	w.mustPropose(&AssignPartitions{Order: digest, Assignments: []Assignment{{Owner: 1}}})
	w.rewrapPartition(1, 0)
	w.expectRejected(t,
		rejected{"verified: by its owner", verification(1, func(*order.Verification) {}), ErrStatementConflict},
		rejected{"verified: other counts", verification(2, func(v *order.Verification) { v.Counts[1] = 1 }), ErrStatementConflict},
	)
	w.mustPropose(w.verifyPartition(w.store, 2, 0))
	w.expectRejected(t,
		rejected{"cancel: too late", cancel(unchanged), ErrTooLateToCancel},
		rejected{"batch: too late", &PutBatch{Order: digest, Pass: 1, Lease: 1, From: 1, To: 3}, ErrNotRewrapping},
		rejected{"activated: another key", w.forgedStatement(order.Activated, 1, nil), ErrStatementConflict},
	)
	w.advanceTo(StateComplete)
	w.registerAll()
	submit := w.order(order.Rotate, nil)
	w.mustPropose(submit)
	w.advanceTo(StateRewrapping)
	r, _, _ = w.evidence()
	digest = r.Order
	w.mustPropose(w.cancelOrder())
	w.expectRejected(t,
		rejected{"cancel: twice", cancel(unchanged), ErrOrderNotOpen},
		rejected{"assign: cancelled", &AssignPartitions{Order: digest}, ErrRotationCancelled},
		rejected{"batch: cancelled", &PutBatch{Order: digest, Pass: 1, From: 1, To: 3}, ErrRotationCancelled},
		rejected{"committed: cancelled", w.forgedStatement(order.Committed, 1, nil), ErrRotationCancelled},
		rejected{"approval: cancelled", w.approval(order.StepActivate, r.NewPattern, digest), ErrOrderNotOpen},
		rejected{"the same order again has no effect", submit, nil},
	)
}
