package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"slices"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// RegisterUnit adds a crypto unit, or updates its record. Each node proposes it for its own unit
// when the node starts, when its addresses change, and before an order is submitted: the order is
// checked against the last reports of all units. An enrolled unit cannot change its identity.
type RegisterUnit struct {
	Number     uint32   `cbor:"1,keyasint"`
	Identity   Identity `cbor:"2,keyasint"`
	Role       Role     `cbor:"3,keyasint"`
	Location   string   `cbor:"4,keyasint"`
	APIAddress string   `cbor:"5,keyasint"` // host:port
	Report     []byte   `cbor:"6,keyasint"` // order.SignedStatement of kind ReportOnly, DER

	Site string `cbor:"7,keyasint,omitempty"` // see Unit.Site; needs SiteLevel
}

func (c *RegisterUnit) levelOfContent() uint32 { return levelIf(c.Site != "", SiteLevel) }

func (c *RegisterUnit) apply(t *tx) error {
	s, err := decodeReport(c.Number, c.Identity, c.Report)
	if err := cmp.Or(err, checkSite(c.Site)); err != nil {
		return err
	}
	if s.Report.Role != c.Role {
		return ErrStatementMalformed.with("the report of crypto unit %d has another role than the command", c.Number)
	}
	known := t.control.unit(c.Number)
	switch {
	case known == nil:
		t.addUnit(Unit{Number: c.Number, Identity: c.Identity})
	case known.Identity != c.Identity && (known.IsEnrolled() || t.namedByOpenOrder(c.Number)):
		return ErrIdentityChanged.with("%d", c.Number)
	case known.Identity != c.Identity:
		*t.mutableUnit(c.Number) = Unit{Number: c.Number, Identity: c.Identity, Down: known.Down}
	case s.Generation < known.Generation:
		return ErrRolledBack.with("crypto unit %d is at generation %d, and was at %d", c.Number, s.Generation, known.Generation)
	}
	u := t.mutableUnit(c.Number)
	u.Role, u.Location, u.APIAddress, u.Report, u.Site = c.Role, c.Location, c.APIAddress, c.Report, c.Site
	t.setGeneration(c.Number, s.Generation, c.Report)
	// A unit applies orders in the order of their numbers. If it has applied the order that
	// destroys a retired key, or a later one, it no longer has that key.
	t.removeRetiredKeyHolder(func(k RetiredKey) bool { return k.DestroyOrder != 0 && s.Report.LastOrder >= k.DestroyOrder }, c.Number)
	t.unfenceIfKeyReported(c.Number, s.Report)
	t.notifyWatchers()
	return t.spendTokens(c.Number) // only a member can propose this command
}

// decodeReport decodes the report of a unit. It does not check the signature.
func decodeReport(number uint32, identity Identity, der []byte) (*order.Statement, error) {
	signed, err := order.DecodeSignedStatement(der)
	if err != nil {
		return nil, ErrStatementMalformed.with("%v", err)
	}
	s, err := signed.Decode()
	if err != nil || s.Kind != order.ReportOnly || s.Unit != number || signed.Identity != identity {
		return nil, ErrStatementMalformed.with("the report is not of crypto unit %d", number)
	}
	return s, nil
}

// namedByOpenOrder reports whether the unit takes part in the open order, which also names its
// identity.
func (t *tx) namedByOpenOrder(number uint32) bool {
	r := t.control.openRotation()
	return r != nil && slices.Contains(r.Params.Units, number)
}

func (t *tx) addUnit(u Unit) {
	c := t.mutableControl()
	at, _ := slices.BinarySearchFunc(c.units, u.Number, func(u Unit, number uint32) int { return cmp.Compare(u.Number, number) })
	c.units = slices.Insert(c.units, at, u)
}

// setGeneration stores the generation of a unit, and the statement or report that proves it.
func (t *tx) setGeneration(number uint32, generation uint64, proof []byte) {
	u := t.mutableUnit(number)
	if u.Generation != generation || len(u.GenerationProof) == 0 {
		u.GenerationProof = proof
	}
	if generation > u.Generation {
		u.ClearApproval = nil // an approval is valid for one generation only
	}
	u.Generation = generation
}

// unfenceIfKeyReported removes the fence of a unit that has the master key although the recovery
// that was to give it the key was cancelled. Nothing else would remove that fence: a recovery is
// only for units without the key, and no rotation starts while a unit is fenced.
func (t *tx) unfenceIfKeyReported(number uint32, r *order.Report) {
	rotation := t.control.rotation
	if rotation == nil || rotation.State != StateCancelled || !t.control.unit(number).IsFenced() {
		return
	}
	if t.control.evidence.LatestStatement(order.Cleared, number) == nil { // the unit has not confirmed the cancel yet
		return
	}
	if r.Registers.New == masterkey.NewRegisterEmpty && r.Registers.CurrentPattern == t.control.cluster.Pattern {
		t.mutableUnit(number).FencedBy = Digest{}
	}
}

// DiscardForgedStatement removes a statement that a unit never made, and with it the generation
// that the statement claims. The unit's own node proposes it if the signature of
// Unit.GenerationProof is invalid: a compromised node must have added it. Statements in the
// evidence stay, but no unit acts on a forged one.
type DiscardForgedStatement struct {
	Number      uint32   `cbor:"1,keyasint"`
	Identity    Identity `cbor:"2,keyasint"`
	ProofDigest Digest   `cbor:"3,keyasint"` // SHA-256 of the forged Unit.GenerationProof
	Report      []byte   `cbor:"4,keyasint"` // the unit's current report: order.SignedStatement, DER
}

func (c *DiscardForgedStatement) apply(t *tx) error {
	s, err := decodeReport(c.Number, c.Identity, c.Report)
	if err != nil {
		return err
	}
	known := t.control.unit(c.Number)
	switch {
	case known == nil:
		return ErrUnitUnknown.with("%d", c.Number)
	case known.Identity != c.Identity:
		return ErrIdentityChanged.with("%d", c.Number)
	case sha256.Sum256(known.GenerationProof) != c.ProofDigest:
		return ErrStatementConflict.with("crypto unit %d has made another statement since", c.Number)
	}
	u := t.mutableUnit(c.Number)
	u.Report, u.GenerationProof = c.Report, nil
	t.setGeneration(c.Number, s.Generation, c.Report)
	t.notifyWatchers()
	return nil
}

// RemoveUnit removes the record of a unit that is not enrolled.
type RemoveUnit struct {
	Number uint32 `cbor:"1,keyasint"`
}

func (c *RemoveUnit) apply(t *tx) error {
	u := t.control.unit(c.Number)
	switch {
	case u == nil:
		return ErrUnitUnknown.with("%d", c.Number)
	case t.control.openRotation() != nil:
		return ErrOrderOpen
	case u.IsEnrolled():
		return ErrUnitEnrolled.with("crypto unit %d", c.Number)
	}
	control := t.mutableControl()
	control.units = slices.DeleteFunc(control.units, func(u Unit) bool { return u.Number == c.Number })
	t.remove(dbKey(prefixUnit, u32(c.Number)))
	t.notifyWatchers()
	return nil
}

// ClearCurrent makes a unit clear its current register. The unit's node gives it the approval once
// this entry is applied. From then on the state no longer counts the unit as one that has the
// master key. So two commands together cannot clear the last two copies. To submit an approval
// again is no error.
type ClearCurrent struct {
	// Approval is the order.SignedApproval (DER) of the step clear-current, for the unit's current
	// generation. The leader has checked the signatures.
	Approval []byte `cbor:"1,keyasint"`
}

func (c *ClearCurrent) levelOfContent() uint32 { return levelOfApproval(c.Approval) }

func (c *ClearCurrent) apply(t *tx) error {
	signed, err := order.DecodeSignedApproval(c.Approval)
	if err != nil {
		return ErrApprovalMalformed.with("%v", err)
	}
	a, err := order.DecodeApproval(signed.Approval)
	if err != nil || a.Step != order.StepClearCurrent {
		return ErrApprovalMalformed.with("not an approval of %v", order.StepClearCurrent)
	}
	at := slices.IndexFunc(t.control.units, func(u Unit) bool { return u.Identity == a.Unit })
	if at < 0 {
		return ErrUnitUnknown.with("%v", a.Unit)
	}
	u := &t.control.units[at]
	if bytes.Equal(u.ClearApproval, c.Approval) {
		return nil
	}
	if err := t.checkClearCurrent(u, a); err != nil {
		return err
	}
	t.mutableUnit(u.Number).ClearApproval = c.Approval
	t.notifyWatchers()
	return nil
}

// checkClearCurrent checks whether the unit may clear its current register now. It returns
// ErrLastMasterKeyCopy if no other unit has the master key, according to the last reports.
func (t *tx) checkClearCurrent(u *Unit, a *order.Approval) error {
	cluster := &t.control.cluster
	switch {
	case !u.IsEnrolled():
		return ErrUnitUnknown.with("crypto unit %d is not enrolled", u.Number)
	case a.Cluster != cluster.ID || a.Incarnation != uint64(cluster.Incarnation):
		return ErrOrderCluster.with("the approval is for cluster %v, incarnation %d", a.Cluster, a.Incarnation)
	case t.control.openRotation() != nil:
		return ErrOrderOpen.with("order %d is %v", t.control.rotation.Number, t.control.rotation.State)
	case cluster.Pattern == (Pattern{}):
		return ErrNoMasterKey
	case u.IsFenced():
		return ErrUnitFenced.with("crypto unit %d", u.Number)
	case a.Generation != u.Generation:
		return ErrStaleGeneration.with("the approval is for generation %d of crypto unit %d, which is at %d", a.Generation, u.Number, u.Generation)
	}
	report, err := t.lastReport(u.Number)
	if err != nil {
		return err
	}
	if report.Registers.Current == masterkey.CurrentRegisterEmpty {
		return ErrCurrentRegister.with("the register of crypto unit %d is empty already", u.Number)
	}
	others := slices.DeleteFunc(slices.Clone(t.control.units), func(other Unit) bool {
		return other.Number == u.Number || !other.IsEnrolled() || other.IsFenced()
	})
	holders, err := t.countMasterKeyHolders(others)
	if err == nil && holders == 0 {
		err = ErrLastMasterKeyCopy.with("crypto unit %d has the last copy", u.Number)
	}
	return err
}

// countMasterKeyHolders returns how many of the units have the master key, according to their last
// reports. It does not count a unit that is about to clear its current register.
func (t *tx) countMasterKeyHolders(units []Unit) (holders int, err error) {
	for _, u := range units {
		report, err := t.lastReport(u.Number)
		if err != nil {
			return 0, err
		}
		if report.Registers.CurrentPattern == t.control.cluster.Pattern && len(u.ClearApproval) == 0 {
			holders++
		}
	}
	return holders, nil
}
