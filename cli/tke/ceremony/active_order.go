package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// ActiveOrder is the order in progress with its evidence. Refresh has checked all signatures: those
// of crypto units with the identities in the order, and those of administrators with the list that
// the crypto units reported for this order.
type ActiveOrder struct {
	State          string // one of the states in client.RotationStatus
	Administrators *order.Administrators
	Evidence       *order.DecodedEvidence
}

// DecodeActiveOrder returns the order in progress, as its administrators signed it. It returns an
// error if the node's description of the order does not match the signed order.
func (c *Ceremony) DecodeActiveOrder() (*order.SignedOrder, *order.Order, error) {
	open := c.Cluster.Open
	if open == nil {
		return nil, nil, errors.New("no order is in progress: `tumbler tke rotation history` lists the earlier ones")
	}
	signed, err := order.DecodeSignedOrder(open.Order)
	if err != nil {
		return nil, nil, fmt.Errorf("decoding the order in progress: %w", err)
	}
	o, err := signed.Decode()
	if err != nil {
		return nil, nil, fmt.Errorf("decoding the order in progress: %w", err)
	}
	if signed.Digest().String() != open.Digest || o.Number != open.Number || o.Kind.String() != open.Kind {
		return nil, nil, errors.New("the node's description of the order in progress does not match the order: nothing was signed. Use another node (--address)")
	}
	return signed, o, nil
}

// ReadActiveOrder reads the order in progress with its evidence. It also checks the identities in
// the order, with CheckOrderUnits.
func (c *Ceremony) ReadActiveOrder(ctx context.Context) (*ActiveOrder, error) {
	signed, o, err := c.DecodeActiveOrder()
	if err != nil {
		return nil, err
	}
	if err := c.CheckOrderUnits(o); err != nil {
		return nil, err
	}
	active := &ActiveOrder{}
	return active, active.Refresh(ctx, c.Admin, signed.Digest())
}

// Refresh reads the evidence of an order, for the first time or again, and checks it.
func (active *ActiveOrder) Refresh(ctx context.Context, admin *client.Client, digest order.Digest) error {
	receipt, err := admin.Receipt(ctx, digest.String())
	if err != nil {
		return err
	}
	evidence, err := order.DecodeEvidence(receipt.Evidence)
	if err != nil {
		return fmt.Errorf("decoding the evidence of the order: %w", err)
	}
	if evidence.Order.Digest() != digest {
		return errors.New("the node sent the evidence of another order: nothing was signed. Use another node (--address)")
	}
	if active.Administrators, err = order.DecodeAdministrators(evidence.Administrators); err != nil {
		return fmt.Errorf("decoding the list of administrators who signed the order: %w", err)
	}
	if active.Evidence, err = evidence.Verify(active.Administrators); err != nil {
		return fmt.Errorf("the evidence of the order is not valid, and nothing was signed: %w", err)
	}
	active.State = receipt.State
	for _, u := range active.Order().Units {
		if ready := active.Evidence.LatestStatement(order.Ready, u.Number); ready != nil && !bytes.Equal(ready.Report.Administrators, evidence.Administrators) {
			return fmt.Errorf("crypto unit %d has other administrators or thresholds than those that signed the order: nothing was signed. Cancel the order with `tumbler tke cryptounit-mk-clrnew`", u.Number)
		}
	}
	return nil
}

// Order returns the order itself.
func (active *ActiveOrder) Order() *order.Order { return active.Evidence.Order }

// WaitsOnlyForSignatures reports whether the crypto units have done all that a step needs, so that
// only signatures of administrators can be missing.
func (active *ActiveOrder) WaitsOnlyForSignatures(step order.Step) bool {
	err := order.Needs(step, 0, active.Evidence)
	var missing *order.MissingEvidenceError
	return err == nil || errors.As(err, &missing) && missing.Statement == 0
}

// CheckUsesKeyParts returns an error if a crypto unit generates the master key of the order.
func (active *ActiveOrder) CheckUsesKeyParts() error {
	if o := active.Order(); o.Generator != 0 {
		return fmt.Errorf("order %d (%v, %s) is in progress, and crypto unit %d generates its master key: wait for it (`tumbler tke rotation watch`), or cancel it (`tumbler tke rotation cancel`)",
			o.Number, o.Kind, active.State, o.Generator)
	}
	return nil
}

// CheckLoaded returns an error if the order is being cancelled, or still waits for key parts.
func (active *ActiveOrder) CheckLoaded() error {
	if active.State == client.StateCancelling {
		return fmt.Errorf("order %d is being cancelled: when that is done, load the key parts again (`tumbler tke cryptounit-mk-load`)", active.Order().Number)
	}
	if active.WaitsOnlyForSignatures(order.StepCommit) {
		return nil
	}
	return fmt.Errorf("not every crypto unit has loaded the new master key of order %d (%s): %w. Load its key parts first (`tumbler tke cryptounit-mk-load`)",
		active.Order().Number, active.State, order.Needs(order.StepCommit, 0, active.Evidence))
}

// CommitApproved reports whether administrators have signed the commit, or do not need to sign it.
func (active *ActiveOrder) CommitApproved() bool {
	return active.Order().Commit == order.Automatic || active.Evidence.LatestApproval(order.StepCommit) != nil
}

// CheckCommitted calls CheckLoaded, and also returns an error if administrators still have to sign
// the commit.
func (active *ActiveOrder) CheckCommitted() error {
	if err := active.CheckLoaded(); err != nil {
		return err
	}
	if !active.CommitApproved() {
		return fmt.Errorf("the new master key of order %d is not committed yet: run `tumbler tke cryptounit-mk-commit` first", active.Order().Number)
	}
	return nil
}

// ApproveActive is ApproveStep for the master key that every crypto unit reports.
func (c *Ceremony) ApproveActive(ctx context.Context, active *ActiveOrder, step order.Step) (submitted bool, err error) {
	pattern, err := active.Evidence.Pattern()
	if err != nil {
		return false, err
	}
	return c.ApproveStep(ctx, step, pattern)
}

// ReplacedKeyWarning is the warning about a new master key that the instance has had before.
const ReplacedKeyWarning = "these key parts make a master key that an earlier rotation has replaced. " +
	"Unless you want that key back, cancel the order (`tumbler tke cryptounit-mk-clrnew`), and load new key parts."

// WarnIfReplaced prints ReplacedKeyWarning if the node says that the instance has had the master
// key with this pattern before.
func (c *Ceremony) WarnIfReplaced(ctx context.Context, pattern masterkey.Pattern) {
	if c.wasReplaced(ctx, pattern) {
		command.PrintWarning(c.HumanOutput(), ReplacedKeyWarning)
	}
}

func (c *Ceremony) wasReplaced(ctx context.Context, pattern masterkey.Pattern) bool {
	history, _ := c.Admin.Rotations(ctx) // the ceremony goes on without the history
	return slices.ContainsFunc(history.Rotations, func(r client.RotationStatus) bool { return r.PatternBefore == pattern.String() })
}

// ShowPattern prints a verification pattern on two lines, below a heading.
func (c *Ceremony) ShowPattern(heading string, pattern masterkey.Pattern) {
	first, second := command.SplitPattern(pattern.String())
	c.Infof("%s\n%s\n%s", heading, first, second)
}

// CheckFlagsMatch returns an error if a flag asks for something that the order in progress does not
// do. A command calls it before it shows that order instead of signing another one: otherwise it
// would ignore the flag.
func (c *Ceremony) CheckFlagsMatch(o *order.Order) error {
	retire := o.RetiredKey
	if retire == order.AfterBreakIn {
		retire = order.Destroy
	}
	for _, f := range []struct{ flag, has string }{
		{"policy", o.Policy.String()},
		{flagBreakIn, strconv.FormatBool(o.RetiredKey == order.AfterBreakIn)},
		{"retired-key", retire.String()},
		{"hold", strconv.FormatBool(o.Activate == order.NeedsApproval)},
		{"suite", o.Suite.String()},
		{"source", strconv.Itoa(int(o.Generator))},
	} {
		if given := c.String(f.flag, ""); c.Has(f.flag) && given != f.has {
			return FlagMismatchError(o, f.flag, given, f.has)
		}
	}
	if path := c.String(FlagOrder, ""); path != "" {
		return fmt.Errorf("order %d (%v) is in progress, and no other order can be made: nothing was written to %s. "+flagMismatchHint, o.Number, o.Kind, path, FlagOrder)
	}
	return nil
}

const flagMismatchHint = "Wait for it (`tumbler tke rotation watch`), cancel it (`tumbler tke rotation cancel`), or run the command without --%s to follow it"

// FlagMismatchError returns the error for a flag that does not match the order in progress.
func FlagMismatchError(o *order.Order, flag, given, has string) error {
	return fmt.Errorf("order %d (%v) is in progress with --%s=%s, not --%s=%s: nothing was signed. "+flagMismatchHint, o.Number, o.Kind, flag, has, flag, given, flag)
}

// FinishedOrder looks for an earlier order that has already done what a command should do, so that
// the command can succeed without a new order. It returns the newest order for which wanted returns
// true, if that order made the current master key. Otherwise it returns nil, for instance if the
// order was cancelled, or its master key was replaced later.
func (c *Ceremony) FinishedOrder(ctx context.Context, wanted func(client.RotationOrder) bool) (*client.RotationStatus, error) {
	if c.Cluster.Open != nil || c.Cluster.CurrentPattern == "" {
		return nil, nil //nolint:nilnil // there is none, and no error
	}
	history, err := c.Admin.Rotations(ctx)
	if err != nil {
		return nil, err
	}
	for _, r := range history.Rotations { // the newest first
		if r.Order == nil || !wanted(*r.Order) {
			continue
		}
		if r.State == client.StateComplete && r.PatternAfter == c.Cluster.CurrentPattern {
			return &r, nil
		}
		break
	}
	return nil, nil //nolint:nilnil // there is none, and no error
}

// ReportFinished prints that an earlier order has already done what the command should do. what is
// a participle such as "cancelled".
func (c *Ceremony) ReportFinished(r *client.RotationStatus, what string) {
	c.Infof("Order %d (%s, %s) is already %s: nothing was signed.", r.Order.Number, r.Order.Kind, r.State, what)
}
