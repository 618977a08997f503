package ceremony

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/internal/retry"
)

const (
	registerTimeout  = 30 * time.Second       // how long to wait until the crypto units of new nodes have registered
	unitTimeout      = time.Minute            // how long to wait until crypto units and members have applied an order
	lateUnitTimeout  = 10 * time.Second       // the same for an order that a crypto unit can also apply later, if its node is down
	unitPollInterval = 200 * time.Millisecond // time between two calls
)

// poll calls check until it returns "" for missing. After limit it returns what is still missing as
// an error. Temporary errors of check, such as a change of the leader, do not end the wait.
func poll(ctx context.Context, limit time.Duration, check func() (missing string, err error)) error {
	deadline := time.Now().Add(limit)
	for {
		missing, err := check()
		switch {
		case ctx.Err() != nil:
			return fmt.Errorf("%w: run the command again to continue", command.ErrInterrupted)
		case err != nil && !isTemporary(err):
			return err
		case err == nil && missing == "":
			return nil
		case time.Now().After(deadline):
			if err == nil {
				err = errors.New(missing)
			}
			return err
		}
		retry.Sleep(ctx, unitPollInterval)
	}
}

// WaitForUnits waits until check finds every crypto unit that an order must name. It reads Cluster
// again before each new check.
func (c *Ceremony) WaitForUnits(ctx context.Context, check func(context.Context) (missing string, err error)) error {
	reported := false
	return poll(ctx, registerTimeout, func() (string, error) {
		missing, err := check(ctx)
		if missing == "" {
			return "", err
		}
		if !reported {
			reported = true
			c.Infof("Waiting: %s", missing)
		}
		return missing, c.ReadCluster(ctx)
	})
}

// CheckEveryMember returns a message about the first crypto unit that an order would leave out,
// because it does not respond or has not registered.
func (c *Ceremony) CheckEveryMember(ctx context.Context) (missing string, err error) {
	for _, u := range c.Cluster.Units {
		if !u.Alive {
			ifLost := "remove it with `tumbler cluster leave --number"
			if u.Enrolled {
				ifLost = "replace it with `tumbler node replace"
			}
			return fmt.Sprintf("crypto unit %d does not respond: start its node, or %s %d`", u.Number, ifLost, u.Number), nil
		}
	}
	return c.CheckRegistered(ctx, nil)
}

// CheckRegistered returns a message about the first member whose crypto unit has not registered. It
// looks at the chosen members, or at all if none are chosen.
func (c *Ceremony) CheckRegistered(ctx context.Context, chosen []uint32) (missing string, err error) {
	members, err := c.Admin.Members(ctx)
	if err != nil {
		return "", err
	}
	for _, m := range members.Members {
		isChosen := len(chosen) == 0 || slices.Contains(chosen, m.Number)
		if isChosen && !slices.ContainsFunc(c.Cluster.Units, func(u client.OrderUnit) bool { return u.Number == m.Number }) {
			return fmt.Sprintf("the crypto unit of node %d has not registered: check the log of the node, or remove it with `tumbler cluster leave --number %d`", m.Number, m.Number), nil
		}
	}
	return "", nil
}

// WaitForStatements waits until every crypto unit has made a statement about the order in progress.
// The error names the crypto units that have not, followed by problem. An error of check also ends
// the wait. check may be nil.
func (c *Ceremony) WaitForStatements(ctx context.Context, active *ActiveOrder, kind order.StatementKind, problem string, check func() error) error {
	began, reported := time.Now(), ""
	return poll(ctx, unitTimeout, func() (string, error) {
		if err := active.Refresh(ctx, c.Admin, active.Evidence.Digest); err != nil {
			return "", err
		}
		units := active.Order().Targets()
		if kind == order.Loaded {
			units = active.Order().Loaders()
		}
		late := command.JoinNumbers(slices.DeleteFunc(units, func(n uint32) bool { return active.Evidence.LatestStatement(kind, n) != nil }))
		if late == "" {
			return "", nil
		}
		if check != nil {
			if err := check(); err != nil {
				return "", err
			}
		}
		if time.Since(began) > waitMessageDelay && late != reported {
			reported = late
			c.Infof("Waiting for crypto unit %s....", late)
		}
		return fmt.Sprintf("crypto unit %s %s", late, problem), nil
	})
}

// These results have types of their own, by which package fieldalias recognizes them.
type (
	changedAdministrators struct {
		Digest string `json:"digest"`
	}
	destroyedKey struct {
		Pattern string `json:"pattern"`
	}
	zeroizedUnits struct {
		Units []ZeroizedUnit `json:"units"`
	}
)

// FinishAdministrators stores the administrators that an order set, and waits until the crypto
// units have them.
func (c *Ceremony) FinishAdministrators(ctx context.Context, o *order.Order, digest, message string) error {
	if err := c.saveAdministrators(o); err != nil {
		return err
	}
	if err := c.WaitForAdministrators(ctx, o.Units, o.Subject.Administrators); err != nil {
		return err
	}
	return c.PrintOK(changedAdministrators{digest}, message)
}

// WaitForAdministrators waits until crypto units have a list of administrators (DER). It does not
// wait for those whose nodes are down, and names them in the error.
func (c *Ceremony) WaitForAdministrators(ctx context.Context, refs []order.UnitRef, list []byte) error {
	var late []uint32
	err := poll(ctx, lateUnitTimeout, func() (missing string, err error) {
		units, err := c.ReadUnits(ctx, refs)
		if err != nil {
			return "", err
		}
		late = late[:0]
		for _, u := range units {
			if u.Err == nil && bytes.Equal(u.Report.Administrators, list) {
				continue
			}
			late = append(late, u.Number)
			if !errors.Is(u.Err, ErrNoReport) { // its node is running, so wait for it
				missing = fmt.Sprintf("crypto unit %d still has the previous administrators", u.Number)
			}
		}
		return missing, nil
	})
	if len(late) == 0 || ctx.Err() != nil {
		return err
	}
	return lateError(late, "still has the previous administrators and thresholds", "tumbler tke cryptounit-compare")
}

// lateError returns the error for crypto units that have not applied an order. check is the command
// that shows when they have.
func lateError(late []uint32, state, check string) error {
	return fmt.Errorf("%w: the cluster has accepted the order, but crypto unit %s %s. It applies the order by itself when its node is running: sign nothing again, and check with `%s`",
		command.ErrIncomplete, command.JoinNumbers(late), state, check)
}

// UnitsChanged is the result of enroll and unenroll.
type UnitsChanged struct {
	Digest string   `json:"digest,omitempty"` // digest of the order; "" if no order was needed
	Units  []uint32 `json:"units"`
}

// FinishEnroll waits until the crypto units that an order enrolled have the instance's ID and
// administrators.
func (c *Ceremony) FinishEnroll(ctx context.Context, digest string, enrolled []order.UnitRef) error {
	numbers := NumbersOf(enrolled)
	c.Infof("Enrolling crypto unit %s....", command.JoinNumbers(numbers))
	err := poll(ctx, unitTimeout, func() (string, error) {
		units, err := c.ReadUnits(ctx, enrolled)
		if err != nil {
			return "", err
		}
		for _, u := range units {
			if u.Err != nil {
				return u.Err.Error(), nil
			}
			if u.Report.Instance != IncarnationOf(c.Cluster).Instance || !bytes.Equal(u.Report.Administrators, c.Cluster.Administrators) {
				return fmt.Sprintf("crypto unit %d is enrolled, but has not applied the order yet: check the log of its node", u.Number), nil
			}
		}
		return "", nil
	})
	if err != nil {
		return err
	}
	format := "Crypto unit %s was enrolled."
	if len(numbers) > 1 {
		format = "Crypto units %s were enrolled."
	}
	return c.PrintOK(UnitsChanged{digest, numbers}, fmt.Sprintf(format, command.JoinNumbers(numbers)),
		"Next: `tumbler tke auto-recover` gives the master key to crypto units that do not have it.")
}

// FinishUnenroll waits until the nodes of crypto units are no longer members, and forgets
// the identities: new crypto units may get the same numbers.
func (c *Ceremony) FinishUnenroll(ctx context.Context, digest string, removed []uint32) error {
	c.Infof("Removing crypto unit %s....", command.JoinNumbers(removed))
	err := poll(ctx, unitTimeout, func() (string, error) {
		members, err := c.Admin.Members(ctx)
		if err != nil {
			return "", err
		}
		for _, m := range members.Members {
			if slices.Contains(removed, m.Number) {
				return fmt.Sprintf("crypto unit %d was removed, but node %d is still a member: the leader removes it when most of the other nodes respond", m.Number, m.Number), nil
			}
		}
		return "", nil
	})
	if err != nil {
		return err
	}
	if err := c.Dir.ForgetIdentities(IncarnationOf(c.Cluster), removed); err != nil {
		return err
	}
	return c.PrintOK(UnitsChanged{digest, removed}, fmt.Sprintf("Crypto unit %s is no longer part of the instance, and its node has left the cluster.", command.JoinNumbers(removed)))
}

// FinishDestroyRetired waits up to lateUnitTimeout for the crypto units to erase a retired master
// key. It returns an error if some are late. holders are the numbers of the crypto units that may
// keep it.
func (c *Ceremony) FinishDestroyRetired(ctx context.Context, pattern string, holders []uint32) error {
	err := poll(ctx, lateUnitTimeout, func() (string, error) {
		status, err := c.Admin.Status(ctx)
		if err != nil {
			return "", err
		}
		holders = []uint32{}
		for _, k := range status.RetiredKeys {
			if k.Pattern == pattern {
				holders = k.Units
				if !slices.ContainsFunc(c.Cluster.Units, func(u client.OrderUnit) bool { return u.Alive && slices.Contains(holders, u.Number) }) {
					return "", ErrNoReport // their nodes are down, so waiting would not help
				}
				return fmt.Sprintf("crypto unit %s still keeps the retired master key", command.JoinNumbers(holders)), nil
			}
		}
		return "", nil
	})
	switch {
	case err == nil:
		return c.PrintOK(destroyedKey{pattern}, "No crypto unit keeps the retired master key any more.")
	case len(holders) == 0 || ctx.Err() != nil:
		return err
	}
	return lateError(holders, "may still keep the retired master key", "tumbler tke retired-key list")
}

// Zeroize clears everything in a crypto unit, and checks the report of the new crypto unit that it
// has become.
func (c *Ceremony) Zeroize(ctx context.Context, unit order.UnitRef, request client.ZeroizeRequest) (ZeroizedUnit, error) {
	c.Infof("Zeroizing crypto unit %d....", unit.Number)
	answer, err := c.Admin.Zeroize(ctx, unit.Number, request)
	if err != nil {
		return ZeroizedUnit{}, err
	}
	return decodeZeroizedUnit(unit, answer.Report)
}

// PrintZeroized prints crypto units that were zeroized.
func (c *Ceremony) PrintZeroized(done []ZeroizedUnit) error {
	return c.PrintResult(zeroizedUnits{done}, func(w io.Writer) {
		var enrolled []string
		for _, u := range done {
			command.PrintLine(w, "OK\nCrypto unit %d was zeroized. It is now a new crypto unit in imprint mode, with this fingerprint:\n%s", u.Number, u.Identity)
			if slices.ContainsFunc(c.Cluster.Units, func(unit client.OrderUnit) bool { return unit.Number == u.Number && unit.Enrolled }) {
				enrolled = append(enrolled, fmt.Sprint(u.Number))
			}
		}
		if len(enrolled) > 0 {
			command.PrintLine(w, "Next: `tumbler tke unenroll --units %s` removes the previous crypto unit from the instance.", strings.Join(enrolled, ","))
			if s := c.Cluster.StandingOrder; s != nil && s.InForce && c.Cluster.TakesProposals {
				command.PrintLine(w, "To keep the standing order, run `tumbler node remove %s` or `tumbler node replace %[1]s` instead.", enrolled[0])
			}
		}
	})
}

// ClearCurrent clears the current master key registers that approvals name, and checks that the
// registers are empty afterwards.
func (c *Ceremony) ClearCurrent(ctx context.Context, approvals []signrequest.UnitApproval) error {
	cleared := []uint32{}
	for _, a := range approvals {
		if err := c.clearCurrent(ctx, a); err != nil {
			if len(cleared) > 0 {
				err = fmt.Errorf("the current master key register was cleared in crypto unit %s, but then: %w", command.JoinNumbers(cleared), err)
			}
			return err
		}
		cleared = append(cleared, a.Unit)
	}
	return c.PrintResult(map[string]any{"cleared": cleared}, func(w io.Writer) {
		command.PrintLine(w, "OK")
		if len(cleared) > 0 {
			command.PrintLine(w, "The current master key register has been cleared in crypto unit %s.", command.JoinNumbers(cleared))
		}
		command.PrintLine(w, "To load the master key again, run `tumbler tke auto-recover`.")
	})
}

func (c *Ceremony) clearCurrent(ctx context.Context, a signrequest.UnitApproval) error {
	der, err := a.Signed.Encode()
	if err != nil {
		return err
	}
	answer, err := c.Admin.ClearCurrent(ctx, a.Unit, der)
	if err != nil {
		return fmt.Errorf("crypto unit %d: %w", a.Unit, err)
	}
	now := VerifyUnit(answer.Unit, order.UnitRef{Number: a.Unit, Identity: a.Approval.Unit})
	if now.Err == nil && now.Report.Registers.Current != masterkey.CurrentRegisterEmpty {
		return fmt.Errorf("the current master key register of crypto unit %d should be empty now, and is not: check the log of its node", a.Unit)
	}
	return now.Err
}

// CancelOrder asks for confirmation, and has administrators sign the cancel of the order in
// progress. Without --detach it waits until every crypto unit has cleared its new master key
// register, or is fenced. Then it prints message.
func (c *Ceremony) CancelOrder(ctx context.Context, message string) error {
	if c.Cluster.Open == nil {
		last, err := c.Admin.Rotation(ctx)
		if err != nil {
			return err
		}
		if last.Order != nil && last.State == client.StateCancelled {
			c.ReportFinished(&last, "cancelled")
			return c.printCancelled(last, message)
		}
		if last.Order != nil && last.State == client.StateComplete {
			return fmt.Errorf("order %d (%s) is complete and can no longer be cancelled; to replace the current master key, run `tumbler tke auto-mk-rotate`", last.Order.Number, last.Order.Kind)
		}
	}
	signed, open, err := c.DecodeActiveOrder()
	if err != nil {
		return err
	}
	digest := signed.Digest().String()
	switch state := c.Cluster.Open.State; state {
	case client.StateActivating:
		return fmt.Errorf("order %d can no longer be cancelled: the new master key is already the current one", open.Number)
	case client.StateCancelling:
	default:
		if err := c.Confirm("Cancel order %d (%v, %s)? The new master key registers are cleared, and the current master key stays.", open.Number, open.Kind, state); err != nil {
			return err
		}
		cancel, err := c.Draft(order.Cancel)
		if err != nil {
			return err
		}
		cancel.Subject = order.Subject{Order: signed.Digest(), OrderNumber: open.Number}
		if submitted, err := c.SignAndSubmit(ctx, cancel); err != nil || submitted == "" {
			return err
		}
	}
	if c.Bool(flagDetach) {
		return c.PrintDetached(digest)
	}
	status, err := c.Follow(ctx, digest)
	if err != nil {
		return err
	}
	if status.State != client.StateCancelled {
		return fmt.Errorf("order %d is %s: it was not cancelled", open.Number, status.State)
	}
	return c.printCancelled(status, message)
}

func (c *Ceremony) printCancelled(status client.RotationStatus, message string) error {
	return c.PrintResult(status, func(w io.Writer) {
		command.PrintLine(w, "OK\n%s", message)
		ShowFenced(w, status)
	})
}
