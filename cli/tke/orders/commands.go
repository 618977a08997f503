// Package orders has `tke order`, for administrators who sign on
// different workstations. It also has `tke standing-order`.
package orders

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/sitetakeover"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/tke/units"
	"tumbler/cryptounit/order"
	"tumbler/durable"
	"tumbler/failpoint"
)

// Command returns `tke order`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "order",
		Usage: "List and sign the orders that other administrators have proposed",
		Subcommands: []*urfave.Command{
			listCommand(s),
			{
				Name:      "sign",
				Usage:     "Show what an order or approval does, and sign it",
				ArgsUsage: "[ID|FILE]",
				Description: "ID is that of a proposal (`tumbler tke order list`). Leave it out if only one is open. The command prints all that you sign, and checks the crypto\n" +
					"units and administrators against those that this workstation knows. The last signature starts the order.\n\n" +
					"FILE is what a command with --order wrote, and needs no network. The signature is added to FILE. Take it to other workstations until it has enough.\n\n" +
					"The signatures of a restore order (`tumbler cluster backup restore --order`) are written to FILE" + ceremony.SignedSuffix + ". Copy this file next to the order\nfile that `tumbler cluster backup restore` wrote.\n\n" +
					"Examples:\n   tumbler tke order sign\n   tumbler tke order sign 5f0c6f1be2a84d0c9f3a\n   tumbler tke order sign rotate.order --keynum 2 --yes",
				Flags: slices.Concat([]urfave.Flag{command.YesFlag("sign it"), ceremony.FingerprintsFlag(), units.DestroyMasterKeyFlag(), sitetakeover.OthersAreOffFlag(),
					command.BoolFlag("detach", "after the last signature, do not wait until the cluster has carried out the proposal")}, ceremony.PurposeFlags(),
					signing.SignFlags()),
				Action: ceremony.Action(s, sign),
			},
			{
				Name:      "submit",
				Usage:     "Submit an order or approval that has all its signatures",
				ArgsUsage: "FILE",
				Description: "You can submit the same file again: what was done is not done twice. An order that has expired, or that is older than another order, is rejected:\n" +
					"create a new one, and have it signed.\n\n" +
					"Example:\n   tumbler tke order submit rotate.order",
				Flags:  slices.Concat([]urfave.Flag{units.DestroyMasterKeyFlag()}, command.OutputFlags(), command.ConnectionFlags(), command.WorkstationFlags()),
				Action: ceremony.Action(s, submit),
			},
			withdrawCommand(s),
		},
	}
}

func sign(ctx context.Context, c *ceremony.Ceremony) error {
	path := c.Args[0]
	if isProposalID(path) {
		return signProposal(ctx, c)
	}
	if err := c.OpenDir(); err != nil {
		return err
	}
	r, err := signrequest.Read(path)
	if err != nil {
		return err
	}
	if known, _ := c.Dir.CheckIdentities(r.Incarnation(), r.NamedUnits()); len(known) < len(r.NamedUnits()) && c.Streams.Env(command.EnvAddress) != "" {
		limited, cancel := context.WithTimeout(ctx, 5*time.Second)
		_ = c.Open(limited) // a quorum may have changed the crypto units. Without a network, the user compares them
		cancel()
	}
	practice, err := showAndSign(c, r, path, func() {})
	if err != nil {
		return err
	}
	der, err := r.Encode()
	if err != nil {
		return err
	}
	missing, err := r.MissingSignatures()
	if err != nil {
		return err
	}
	if r.IsRestore() { // `tumbler cluster backup restore` reads the signed order from a second file
		path = strings.TrimSuffix(path, ceremony.SignedSuffix) + ceremony.SignedSuffix
	}
	if err := durable.Replace(path, der); err != nil {
		return err
	}
	if r.IsRestore() {
		if err := c.Dir.RememberRestored(r.Order, practice); err != nil {
			return err
		}
	}
	return c.PrintResult(ceremony.SignedFile{File: path, Order: r.Digest(), Missing: missing}, func(w io.Writer) {
		command.PrintLine(w, "OK")
		r.ShowSaved(w, path, missing)
	})
}

// showAndSign shows a request, checks it, asks, and signs. warn prints what the cluster adds.
func showAndSign(c *ceremony.Ceremony, r *signrequest.SigningRequest, name string, warn func()) (practice bool, err error) {
	signers, err := r.Signers()
	if err != nil {
		return false, fmt.Errorf("%s: %w: do not sign it, and get it again from the person who sent it", name, err)
	}
	needed, err := r.RequiredSignatures()
	if err != nil {
		return false, err
	}
	if warn(); !c.JSON || !c.Bool(command.FlagYes) { // a script that answers with --yes and reads JSON does not need the text
		r.Show(c.HumanOutput()) // after the node's words, so that those cannot push it off the screen
		signrequest.ShowSigners(c.HumanOutput(), signers, needed)
	}
	if err := r.CheckExpiry(failpoint.Now()); err != nil {
		return false, err
	}
	if err := c.CheckRequestUnits(r); err != nil {
		return false, err
	}
	if r.IsRestore() {
		if practice, err = c.AskPractice(); err != nil {
			return false, err
		}
	}
	if r.IsTakeover() {
		if err := sitetakeover.ConfirmOthersAreOff(c, r.Order); err != nil {
			return false, err
		}
	}
	if err := c.Confirm("%s", r.Question(practice)); err != nil {
		return false, err
	}
	signed, err := c.SignMissing(r)
	if signed > 0 && r.IsSetup() {
		err = c.RememberSetup(r)
	}
	if signed == 0 && err == nil {
		c.Infof("%s already has these signatures: nothing was signed.", name)
	}
	return practice, err
}

func submit(ctx context.Context, c *ceremony.Ceremony) error {
	path := c.Args[0]
	r, err := signrequest.Read(path)
	if err != nil {
		return err
	}
	if err := r.CheckComplete(path); err != nil {
		return err
	}
	if r.IsTakeover() {
		return sitetakeover.Submit(ctx, c, r)
	}
	if r.IsRestore() && len(r.Later) == 0 {
		return errors.New("a restore order is not submitted: copy the signed file next to the order file that `tumbler cluster backup restore` wrote, and that command continues")
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	if r.Instance.String() != c.Cluster.Instance {
		return fmt.Errorf("%s is for instance %v, and this cluster serves instance %s: connect to the other cluster (--address)", path, r.Instance, c.Cluster.Instance)
	}
	if c.WarnAboutOtherOrders(r); len(r.Later) == 0 {
		return submitRequest(ctx, c, r)
	}
	p, err := c.Propose(ctx, r)
	if err != nil {
		return err
	}
	return c.FinishProposal(ctx, p)
}

func submitRequest(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	if _, err := c.Dir.CheckIdentities(ceremony.IncarnationOf(c.Cluster), r.NamedUnits()); err != nil {
		return err
	}
	switch {
	case r.IsSetup():
		return c.SubmitSetup(ctx, r)
	case r.Intake != nil:
		return c.SubmitIntake(ctx, r.Intake, ceremony.IntakeResult{})
	case r.Revocation != nil:
		return c.SubmitRevocation(ctx, r.SignedRevocation)
	case r.IsOrder():
		return submitOrder(ctx, c, r)
	case r.Order != nil:
		return submitApproval(ctx, c, r)
	}
	return submitUnitApprovals(ctx, c, r)
}

// submitOrder submits an order. It waits until the order is done, except for orders in several
// steps, such as a rotation.
func submitOrder(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	if err := c.CheckNoChangeOfNodes(r.Order); err != nil {
		return err
	}
	c.WarnAboutLostKeys(ctx, r.Order)
	answer, err := c.SubmitSigned(ctx, *r.SignedOrder)
	if err != nil {
		return staleOrderError(err, r.Order)
	}
	o := r.Order
	if (answer.State == client.StateCancelling || answer.State == client.StateCancelled) && slices.Contains([]order.Kind{order.Init, order.Rotate, order.Recover}, o.Kind) {
		return fmt.Errorf("order %d was submitted before, and then cancelled: create it again (%s), and have the new one signed", o.Number, signrequest.CommandFor(o))
	}
	switch o.Kind { //nolint:exhaustive // orders of the other kinds take several steps, or are done at once
	case order.Init:
		if err := c.Dir.SaveAdministrators(o.Instance, r.Administrators); err != nil { // the receipt of the order is checked with this list
			return err
		}
	case order.ChangeAdministrators:
		return c.FinishAdministrators(ctx, o, answer.Digest, "Administrators and thresholds have been set in the crypto units.")
	case order.Enroll:
		return c.FinishEnroll(ctx, answer.Digest, o.Subject.Units)
	case order.Unenroll:
		return c.FinishUnenroll(ctx, answer.Digest, ceremony.NumbersOf(o.Subject.Units))
	case order.DestroyRetiredKey:
		return c.FinishDestroyRetired(ctx, o.Subject.Pattern.String(), ceremony.NumbersOf(o.Units))
	case order.Standing:
		return finishStanding(ctx, c, answer.Digest, true)
	case order.EndStanding:
		return finishStanding(ctx, c, o.Subject.Order.String(), false)
	case order.GrantAPIKey:
		if err := checkAPIKeyExists(ctx, c, o); err != nil {
			return err
		}
		return c.PrintOK(answer, fmt.Sprintf("Order %d was accepted, and the API key was created.", answer.Number))
	}
	next := "To follow it, run `tumbler tke rotation watch`."
	if o.Parts > 0 {
		next = fmt.Sprintf("Next: the custodians load the %d key parts with `tumbler tke cryptounit-mk-load`.", o.Parts)
	} else if o.Activate == order.NeedsApproval {
		next += " When all keys are rewrapped, approve the new master key with `tumbler tke rotation activate`."
	}
	return c.PrintOK(answer, fmt.Sprintf("Order %d was accepted: %s.", answer.Number, signrequest.DescribeKind(o.Kind)), next)
}

// checkAPIKeyExists returns an error if the API key of an order was deleted. The cluster accepts an
// order that is submitted again, but does not create its API key again.
func checkAPIKeyExists(ctx context.Context, c *ceremony.Ceremony, o *order.Order) error {
	key, err := order.DecodeAPIKey(o.Subject.APIKey)
	if err != nil {
		return err
	}
	keys, err := c.Admin.FindAPIKeys(ctx, client.APIKeyQuery{Find: key.ID.String()})
	if err != nil {
		return fmt.Errorf("order %d was accepted, but the API keys could not be listed; run the command again to check that the API key exists: %w", o.Number, err)
	}
	if !slices.ContainsFunc(keys.APIKeys, func(k client.APIKey) bool { return k.ID == key.ID.String() }) {
		return fmt.Errorf("order %d created API key %v before, and it was deleted since: create another one with `tumbler tke apikey-add`", o.Number, key.ID)
	}
	return nil
}

// staleOrderError adds to an error what to do if the cluster has changed since the order was made.
func staleOrderError(err error, o *order.Order) error {
	var apiError *client.Error
	stale := []client.Code{"order_number", "order_cluster", "order_expired", "order_units", "administrators_mismatch", "quarantine_mismatch", client.CodePatternMismatch}
	if !errors.As(err, &apiError) || !slices.Contains(stale, apiError.Code) {
		return err
	}
	withHint := *apiError
	withHint.Hint = fmt.Sprintf("The cluster has changed since the order was made: create it again (%s), and have the new one signed.", signrequest.CommandFor(o))
	return &withHint
}

// submitApproval submits the approval of a step of the order in progress.
func submitApproval(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	digest, step := r.Digest().String(), r.Step()
	result := map[string]string{"digest": digest, "step": step.String()}
	if c.Cluster.Open == nil || c.Cluster.Open.Digest != digest {
		history, err := c.Admin.Rotations(ctx)
		if err != nil {
			return err
		}
		for _, o := range history.Rotations {
			if o.Order != nil && o.Order.Digest == digest && o.State == client.StateComplete {
				return c.PrintOK(result, fmt.Sprintf("Order %d is already complete: nothing was submitted.", r.Order.Number))
			}
		}
		return fmt.Errorf("order %d is no longer in progress, so no step of it can be approved: `tumbler tke rotation history` shows how it ended", r.Order.Number)
	}
	der, err := r.Approvals[0].Signed.Encode()
	if err != nil {
		return err
	}
	c.WarnAboutApproval(ctx, r.Order)
	if _, err := c.Admin.Approve(ctx, digest, der); err != nil {
		return err
	}
	next := "To follow it, run `tumbler tke rotation watch`."
	switch {
	case step == order.StepCommit && r.Order.Kind == order.Init:
		next = "Next: `tumbler tke cryptounit-mk-setimm` makes the master key the current one."
	case step == order.StepCommit:
		next = "Next: `tumbler tke cryptounit-mk-rotate` makes the new master key the current one as soon as all keys are rewrapped."
	}
	return c.PrintOK(result, fmt.Sprintf("The approval for order %d was accepted: %s.", r.Order.Number, signrequest.DescribeStep(step)), next)
}

// submitUnitApprovals submits approvals that name crypto units. It skips crypto units on which the
// change was made before. A crypto unit that was changed in another way since has another
// generation, and rejects the approval.
func submitUnitApprovals(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	refs := make([]order.UnitRef, len(r.Approvals))
	for n, a := range r.Approvals {
		refs[n] = order.UnitRef{Number: a.Unit, Identity: a.Approval.Unit}
	}
	all, err := c.ReadUnits(ctx, refs)
	if err != nil {
		return err
	}
	var remaining []signrequest.UnitApproval
	var erased ceremony.Units
	var done []ceremony.ZeroizedUnit
	for n, a := range r.Approvals {
		u := all[n]
		if now, ok := u.FindZeroized(); ok && r.Step() == order.StepZeroize {
			done = append(done, now)
			continue
		}
		if u.Err != nil {
			return fmt.Errorf("%w. The approval is for the crypto unit with fingerprint %v", u.Err, u.Identity)
		}
		if r.Step() == order.StepClearCurrent && !u.HasMasterKey() {
			continue
		}
		if u.Generation != a.Approval.Generation {
			return command.ReturnCodeErrorf(command.ReturnWrongCounter, 0, "crypto unit %d has changed since the approval was made (generation %d, not %d): create the approval again, and have the new one signed",
				u.Number, u.Generation, a.Approval.Generation)
		}
		remaining, erased = append(remaining, a), append(erased, u)
	}
	if len(remaining) == 0 {
		c.Infof("This was done before: nothing was submitted.")
	}
	if r.Step() == order.StepClearCurrent {
		if err := c.CheckMayClear(ctx, erased); err != nil {
			return err
		}
		return c.ClearCurrent(ctx, remaining)
	}
	toDestroy := units.MasterKeyToDestroy(c)
	if err := c.CheckMasterKeyStays(ctx, erased, toDestroy); err != nil {
		return err
	}
	c.WarnAboutKeysIn(ctx, erased.Numbers())
	requests := make([]client.ZeroizeRequest, len(remaining))
	for n, a := range remaining {
		requests[n].MasterKey = toDestroy
		if requests[n].Approval, err = a.Signed.Encode(); err != nil {
			return err
		}
	}
	return c.ZeroizeAll(ctx, erased, requests, done)
}
