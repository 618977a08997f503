package rotation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func activate(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	finished, err := c.FinishedOrder(ctx, func(o client.RotationOrder) bool { return o.Kind == order.Rotate.String() })
	if err != nil {
		return err
	}
	if finished != nil {
		c.ReportFinished(finished, "activated")
		return c.PrintOutcome(*finished)
	}
	_, o, err := c.DecodeActiveOrder()
	if err != nil {
		return err
	}
	open := c.Cluster.Open
	if open.State == client.StateActivating { // the new master key is the current one already
		return c.FollowToEnd(ctx, open.Digest)
	}
	if o.Activate != order.NeedsApproval {
		return fmt.Errorf("order %d needs no approval: it activates the new master key automatically. To see it, run `tumbler tke rotation watch`", o.Number)
	}
	if o.Kind != order.Rotate {
		return fmt.Errorf("order %d (%v) does not replace a master key: finish it with `tumbler tke cryptounit-mk-setimm`", o.Number, o.Kind)
	}
	if open.State != client.StateRewrapped {
		return fmt.Errorf("order %d is %s, and can be activated when it is rewrapped: wait for that with `tumbler tke rotation watch`", o.Number, open.State)
	}
	var pattern masterkey.Pattern
	if err := pattern.UnmarshalText([]byte(open.Pattern)); err != nil {
		return fmt.Errorf("decoding the new master key's verification pattern: %w", err)
	}
	c.Infof("Order %d makes the master key %s the current one.", o.Number, pattern)
	if submitted, err := c.ApproveStep(ctx, order.StepActivate, pattern); err != nil || !submitted {
		return err
	}
	return c.FollowToEnd(ctx, open.Digest)
}

func cancel(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	return c.CancelOrder(ctx, "The rotation was cancelled: the current master key stays, and no key was changed.")
}

func quarantine(ctx context.Context, c *ceremony.Ceremony) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	s, err := c.Admin.Rotation(ctx)
	if err != nil {
		return err
	}
	if excluded, err := countQuarantined(ctx, c, s); err != nil {
		return err
	} else if excluded > 0 {
		c.Infof("Order %d (%s) already continues without %s: nothing was signed.", s.Order.Number, s.State, command.Plural(excluded, "key"))
		return c.FollowToEnd(ctx, s.Order.Digest)
	}
	signed, open, err := c.DecodeActiveOrder()
	if err != nil {
		return err
	}
	if s.State != client.StateBlocked || s.Order == nil || s.Order.Digest != c.Cluster.Open.Digest {
		return fmt.Errorf("order %d is %s, not blocked: there are no keys to exclude", open.Number, s.State)
	}
	blobs, err := blobsToQuarantine(s.SuspectBlobs)
	if err != nil {
		return err
	}
	if !c.JSON {
		ceremony.ShowUndecryptable(c.Streams.Out, s.SuspectBlobs)
	}
	if err := c.Confirm("Exclude these keys from the rotation? Programs that use them will get an error."); err != nil {
		return err
	}
	o, err := c.Draft(order.Quarantine)
	if err != nil {
		return err
	}
	o.Subject = order.Subject{Order: signed.Digest(), OrderNumber: open.Number, Blobs: blobs}
	if digest, err := c.SignAndSubmit(ctx, o); err != nil || digest == "" {
		return err
	}
	return c.FollowToEnd(ctx, s.Order.Digest)
}

// countQuarantined returns how many keys were excluded from a rotation that continues, or is
// complete, without them.
func countQuarantined(ctx context.Context, c *ceremony.Ceremony, s client.RotationStatus) (uint64, error) {
	if s.Order == nil || s.Order.Kind != order.Rotate.String() || s.State == client.StateBlocked || s.State == client.StateCancelled {
		return 0, nil
	}
	var digest order.Digest
	if err := digest.UnmarshalText([]byte(s.Order.Digest)); err != nil {
		return 0, fmt.Errorf("decoding the digest of order %d: %w", s.Order.Number, err)
	}
	var active ceremony.ActiveOrder
	if err := active.Refresh(ctx, c.Admin, digest); err != nil {
		return 0, err
	}
	return active.Evidence.Quarantined.Total(), nil
}

// blobsToQuarantine returns the blobs (stored keys) in the form that an order needs, sorted by
// number.
func blobsToQuarantine(suspects []client.SuspectBlob) ([]order.BlobRef, error) {
	if len(suspects) == 0 {
		return nil, errors.New("the node does not say which keys cannot be decrypted: use another node (--address)")
	}
	refs := make([]order.BlobRef, len(suspects))
	for n, b := range suspects {
		refs[n].Number = b.Number
		if err := refs[n].Digest.UnmarshalText([]byte(b.SHA256)); err != nil {
			return nil, fmt.Errorf("the node does not have the stored bytes of key %d: use another node (--address)", b.Number)
		}
		class := slices.IndexFunc(order.Classes(), func(c order.Class) bool { return c.String() == b.Class })
		if class < 0 {
			return nil, fmt.Errorf("key %d has the unknown class %q: use the same release of Tumbler as the nodes", b.Number, b.Class)
		}
		refs[n].Class = order.Classes()[class]
	}
	slices.SortFunc(refs, func(a, b order.BlobRef) int { return cmp.Compare(a.Number, b.Number) })
	return refs, nil
}

func throttle(ctx context.Context, i *command.Invocation) error {
	var rate uint64
	if text := i.Args[0]; text != "off" {
		var err error
		if rate, err = strconv.ParseUint(text, 10, 64); err != nil {
			return i.UsageErrorf("RATE must be a number of keys per second or the word off, not %s", text)
		}
	}
	return setThrottle(ctx, i, client.SetThrottleRequest{KeysPerSecond: &rate})
}

func setThrottle(ctx context.Context, i *command.Invocation, request client.SetThrottleRequest) error {
	if err := i.Connect(); err != nil {
		return err
	}
	s, err := i.Admin.SetThrottle(ctx, request)
	if err != nil && isAlreadyUnthrottled(ctx, i.Admin, request, err) {
		return i.PrintOK(client.Result{Unchanged: true}, "No keys are being rewrapped: nothing is paused or limited.")
	}
	if err != nil {
		return err
	}
	return i.PrintResult(s, func(w io.Writer) { command.PrintLine(w, "%s\nOK", ceremony.DescribeThrottle(s.Throttle)) })
}

// isAlreadyUnthrottled reports whether a request to end a pause or a limit failed because no
// rotation rewraps keys any more.
func isAlreadyUnthrottled(ctx context.Context, admin *client.Client, request client.SetThrottleRequest, err error) bool {
	lifts := (request.Paused == nil || !*request.Paused) && (request.KeysPerSecond == nil || *request.KeysPerSecond == 0)
	if !lifts || !client.HasCode(err, client.CodeConflict) && !client.HasCode(err, "not_rewrapping") {
		return false
	}
	s, err := admin.Rotation(ctx)
	return err == nil && s.Order != nil && (client.Finished(s.State) || s.State == client.StateRewrapped || s.State == client.StateActivating)
}
