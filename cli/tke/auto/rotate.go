package auto

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
)

// RotateCommand returns `tke auto-mk-rotate`.
func RotateCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "auto-mk-rotate",
		Usage: "Replace the master key with a new one that a recovery unit generates",
		Description: "The signature threshold sets how many administrators must sign. The cluster does the work, and this command shows it. If you end the command with\n" +
			"Ctrl-C, the rotation continues. Run it again to follow the same rotation: it then signs nothing, and fails if a flag does not match\n" +
			"that rotation.\n\n" +
			"Examples:\n   tumbler tke auto-mk-rotate\n   tumbler tke auto-mk-rotate --policy online --keynum 1,2\n" +
			"   tumbler tke auto-mk-rotate --hold\n   tumbler tke auto-mk-rotate --dry-run\n" +
			"   tumbler tke auto-mk-rotate --after-break-in --policy online",
		Flags: ceremony.OrderFlags(
			ceremony.PolicyFlag(),
			ceremony.RetireFlag(),
			ceremony.BreakInFlag(),
			command.BoolFlag("hold", "wait for approval ('tumbler tke rotation activate') before the new master key becomes the current one"),
			command.BoolFlag("dry-run", "only check whether a rotation would succeed: decrypt every key, and change nothing"),
			ceremony.DetachFlag(),
			ceremony.FingerprintsFlag(),
			ceremony.ConfirmFingerprintsFlag(),
		),
		Action: ceremony.Action(s, rotate),
	}
}

func rotate(ctx context.Context, c *ceremony.Ceremony) error {
	policy, retire, err := c.PolicyAndRetirement()
	if err != nil {
		return err
	}
	if c.Bool("dry-run") {
		if err := c.CheckExclusive("dry-run", ceremony.FlagOrder, "detach"); err != nil {
			return err
		}
		return dryRun(ctx, c, policy, retire)
	}
	if err := c.ReadCluster(ctx); err != nil {
		return err
	}
	if c.Cluster.Open != nil {
		return followActiveRotation(ctx, c)
	}
	if err := c.CheckReady(); err != nil {
		return err
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	o, err := c.Draft(order.Rotate)
	if err != nil {
		return err
	}
	if o.Generator, err = ceremony.ChooseGenerator(c.Cluster); err != nil {
		return err
	}
	if err := c.CheckOrderUnits(&o); err != nil {
		return err
	}
	o.Policy, o.RetiredKey = policy, retire
	if err := c.CheckBreakIn(ctx); err != nil {
		return err
	}
	ceremony.WarnAboutPrograms(c.HumanOutput(), c.Cluster, policy, retire)
	c.WarnAboutLostKeys(ctx, &o)
	if c.Bool("hold") {
		o.Activate = order.NeedsApproval
	}
	digest, err := c.SignAndSubmit(ctx, o)
	if err != nil || digest == "" {
		return err
	}
	c.Infof(ceremony.MessageStarted)
	return c.FollowToEnd(ctx, digest)
}

// followActiveRotation shows a rotation that is in progress already.
func followActiveRotation(ctx context.Context, c *ceremony.Ceremony) error {
	open := c.Cluster.Open
	if open.Kind != order.Rotate.String() {
		return c.CheckNoActiveOrder()
	}
	_, o, err := c.DecodeActiveOrder()
	if err != nil {
		return err
	}
	if o.Parts > 0 && (open.Pattern == "" || open.State == client.StateLoading || open.State == client.StateCommitting) {
		return fmt.Errorf("order %d (rotate, %s) gets its master key from key parts: continue with `tumbler tke cryptounit-mk-load` and `cryptounit-mk-commit`, or cancel it with `tumbler tke cryptounit-mk-clrnew`", o.Number, open.State)
	}
	if err := c.CheckFlagsMatch(o); err != nil {
		return err
	}
	if open.State == client.StateCancelling {
		return fmt.Errorf("order %d is being cancelled, and nothing was signed: wait for that (`tumbler tke rotation watch`), and run the command again", o.Number)
	}
	command.PrintLine(c.HumanOutput(), "A rotation is already in progress (order %d, %s): nothing was signed.", open.Number, open.State)
	if c.Bool("detach") && open.State != client.StateBlocked && c.Bool("hold") == (o.Activate == order.NeedsApproval) {
		return c.PrintDetached(open.Digest)
	}
	if c.Bool("detach") {
		return fmt.Errorf("%w: order %d (%s) does not end without administrators: `tumbler tke rotation status` shows what it waits for", command.ErrIncomplete, o.Number, open.State)
	}
	status, err := c.Follow(ctx, open.Digest)
	if err != nil {
		return err
	}
	if status.State == client.StateRewrapped && !c.Bool("hold") {
		return fmt.Errorf("%w: the master key is not replaced yet, because order %d waits for approval. To finish it: `tumbler tke rotation activate`. To cancel it: `tumbler tke rotation cancel`",
			command.ErrIncomplete, o.Number)
	}
	if status.State == client.StateComplete && c.Bool("hold") {
		return fmt.Errorf("order %d did not wait as --hold asks, because an administrator had approved it: the new master key is the current one", o.Number)
	}
	return c.PrintOutcome(status)
}

func dryRun(ctx context.Context, c *ceremony.Ceremony, policy order.Policy, retire order.RetiredKeyPolicy) error {
	if err := c.Connect(); err != nil {
		return err
	}
	if err := c.CheckBreakIn(ctx); err != nil {
		return err
	}
	c.Infof("Decrypting every key....")
	result, err := c.Admin.DryRun(ctx)
	if err != nil {
		return err
	}
	cluster, err := c.Admin.OrderContext(ctx)
	if err != nil {
		return err
	}
	if _, err := ceremony.ChooseGenerator(cluster); err != nil { // the cluster does not check this, since it can also rotate with key parts
		result.Ready, result.Problems = false, append(result.Problems, client.Error{Code: client.CodeConflict, Message: err.Error()})
	}
	ceremony.WarnAboutPrograms(c.HumanOutput(), cluster, policy, retire)
	c.Cluster = cluster
	c.WarnAboutReplacedKey(ctx, retire)
	shown := c.PrintResult(result, func(w io.Writer) { showDryRun(w, result) })
	if !result.Ready {
		return errors.New("a rotation would not succeed now: nothing was changed")
	}
	return shown
}

func showDryRun(w io.Writer, result client.DryRun) {
	command.PrintLine(w, "Decrypted %s of %s.", command.FormatCount(result.Decrypted), command.Plural(result.Keys.Total(), "key"))
	if len(result.Undecryptable) > 0 {
		ceremony.ShowUndecryptable(w, result.Undecryptable)
	}
	command.PrintFields(w, "System internal", command.FormatCount(result.Keys.SystemInternal), "KMS", command.FormatCount(result.Keys.KMS), "EP11", command.FormatCount(result.Keys.EP11),
		"Estimated time", describeEstimate(result))
	if len(result.NotEnrolled) > 0 {
		command.PrintLine(w, "Crypto unit %s has joined the cluster, but is not part of the instance, and a rotation does not include it. To add it, run `tumbler tke enroll`.", command.JoinNumbers(result.NotEnrolled))
	}
	for _, problem := range result.Problems {
		command.PrintLine(w, "Problem: %s", problem.Error())
	}
	if result.Ready {
		command.PrintLine(w, "OK\nA rotation would succeed.")
	}
}

// describeEstimate returns how long a rotation would take, and how that was estimated.
func describeEstimate(result client.DryRun) string {
	e := result.Estimate
	if e == nil {
		return "unknown, because there are no keys to measure"
	}
	duration := max(time.Duration(e.Seconds*float64(time.Second)).Round(time.Second), time.Second)
	if e.Basis == client.EstimateRotation {
		return fmt.Sprintf("about %s, at the %s keys/s of order %d, and longer if clients are busy", duration, command.FormatCount(uint64(e.KeysPerSecond)), e.Order)
	}
	return fmt.Sprintf("at least %s: one crypto unit decrypted every key in %.1fs, and writing takes longer", duration, result.Seconds)
}
