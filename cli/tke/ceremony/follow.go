package ceremony

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
	"tumbler/internal/retry"
)

const (
	watchPollTimeout        = 10 * time.Second       // how long a node may wait for a change of the status before it answers
	retryInterval           = 500 * time.Millisecond // time between two calls while no node answers
	watchUnreachableTimeout = 5 * time.Minute        // how long a command tries to reach a node before it gives up
	waitMessageDelay        = 5 * time.Second        // how long a command waits before it prints what it waits for
)

// Messages of Trusted Key Entry about a rotation.
const (
	MessageStarted   = "Master key rotation started."
	messageRewrapped = "KMS CRK rewrap successful, waiting on cryptounit-mk-setimm"
	messageComplete  = "Master key rotation successful."
)

// FollowToEnd shows an order until it ends, and prints its outcome. With --detach it returns at
// once.
func (c *Ceremony) FollowToEnd(ctx context.Context, digest string) error {
	if c.Bool(flagDetach) {
		return c.PrintDetached(digest)
	}
	status, err := c.Follow(ctx, digest)
	if err != nil {
		return err
	}
	return c.PrintOutcome(status)
}

// PrintDetached prints the result of a command with --detach.
func (c *Ceremony) PrintDetached(digest string) error {
	return c.PrintOK(map[string]string{"digest": digest}, "To see the progress, run `tumbler tke rotation watch`.")
}

// Follow shows an order until it ends, is blocked, or waits for an administrator, and returns its
// last status.
func (c *Ceremony) Follow(ctx context.Context, digest string) (client.RotationStatus, error) {
	return c.follow(ctx, digest, func(d *display, s client.RotationStatus) bool {
		d.show(s)
		return client.Finished(s.State) || s.State == client.StateBlocked || waitsForActivation(s)
	})
}

// waitsForActivation reports whether only the activation is left, and an administrator must sign
// it.
func waitsForActivation(s client.RotationStatus) bool {
	return s.Hold && s.State == client.StateRewrapped
}

// WaitForOrder shows an order until a condition is true. It returns an error if the order is
// cancelled before.
func (c *Ceremony) WaitForOrder(ctx context.Context, digest string, until func(client.RotationStatus) bool) (client.RotationStatus, error) {
	isCancelled := func(s client.RotationStatus) bool {
		return s.State == client.StateCancelling || s.State == client.StateCancelled
	}
	began, reported := time.Now(), ""
	status, err := c.follow(ctx, digest, func(d *display, s client.RotationStatus) bool {
		if isCancelled(s) || until(s) {
			return true
		}
		d.show(s)
		if time.Since(began) > waitMessageDelay && s.WaitingFor != reported {
			reported = s.WaitingFor
			d.Infof("Waiting for %s", reported)
		}
		return false
	})
	if err == nil && isCancelled(status) {
		err = fmt.Errorf("order %d was cancelled by another command", status.Order.Number)
	}
	return status, err
}

// follow calls done with each new status of an order, until done returns true.
func (c *Ceremony) follow(ctx context.Context, digest string, done func(*display, client.RotationStatus) bool) (client.RotationStatus, error) {
	d := &display{Progress: c.NewProgress(), command: c.Context.Command.Name}
	defer d.Stop()
	defer c.Busy("Waiting for the cluster")()
	w := watcher{admin: c.Admin, digest: digest, progress: d.Progress}
	for began := time.Now(); ; {
		status, err := w.next(ctx)
		if ctx.Err() != nil {
			return status, fmt.Errorf("%w: the order continues without this command. To see it again, run `tumbler tke rotation watch`; to cancel it before its activation, run `tumbler tke rotation cancel`", command.ErrInterrupted)
		}
		if err != nil {
			return status, fmt.Errorf("the order continues, but this command cannot follow it: %w", err)
		}
		if done(d, status) {
			return status, nil
		}
		if status.State == client.StateRewrapping && time.Since(began) > time.Second {
			retry.Sleep(ctx, rewrapStatusInterval)
		}
	}
}

// rewrapStatusInterval is the shortest time between two statuses of a long rewrap. Its status is
// large, and changes more often than anybody can read.
const rewrapStatusInterval = 250 * time.Millisecond

// watcher reads the status of one order again and again, from whichever node answers.
type watcher struct {
	admin            *client.Client
	digest           string
	progress         *command.Progress
	version          *uint64   // version of the last status; nil if the next call must return at once, without waiting for a change
	unreachableSince time.Time // when the last node stopped answering; zero while a node answers
}

// next returns the status when it changes. It waits while no node can answer, such as during an
// election.
func (w *watcher) next(ctx context.Context) (client.RotationStatus, error) {
	for {
		status, err := w.fetch(ctx)
		if err == nil {
			if !w.unreachableSince.IsZero() {
				w.unreachableSince = time.Time{}
				w.progress.Infof("The cluster is responding again.")
			}
			w.version = &status.Version
			return status, nil
		}
		if ctx.Err() != nil || !isTemporary(err) {
			return status, err
		}
		if w.unreachableSince.IsZero() {
			w.unreachableSince = time.Now()
			w.progress.Infof("The cluster does not respond (%v). Waiting....", err)
		}
		if time.Since(w.unreachableSince) > watchUnreachableTimeout {
			return status, err
		}
		w.version = nil
		retry.Sleep(ctx, retryInterval)
	}
}

func (w *watcher) fetch(ctx context.Context) (client.RotationStatus, error) {
	var status client.RotationStatus
	var err error
	if w.version != nil {
		status, err = w.admin.WaitRotation(ctx, *w.version, watchPollTimeout)
	} else {
		status, err = w.admin.Rotation(ctx)
	}
	if err != nil || status.Order != nil && status.Order.Digest == w.digest {
		return status, err
	}
	// There is a newer order, or this node has not applied ours yet.
	history, err := w.admin.RotationsWith(ctx, w.digest)
	if err != nil {
		return status, err
	}
	for _, r := range history.Rotations {
		if r.Order != nil && r.Order.Digest == w.digest {
			r.Version = status.Version
			return r, nil
		}
	}
	return status, &client.Error{Code: client.CodeNotReady, Message: "the node does not know order " + ShortDigest(w.digest) + " yet"}
}

// isTemporary reports whether the same call may succeed later.
func isTemporary(err error) bool {
	var unreachable *client.UnreachableError
	if errors.As(err, &unreachable) {
		return !errors.Is(err, client.ErrCertificateRejected)
	}
	for _, code := range []client.Code{client.CodeNotReady, client.CodeNoLeader, client.CodeTimeout, client.CodeUnitUnreachable, client.CodeOutcomeUnknown} {
		if client.HasCode(err, code) {
			return true
		}
	}
	return errors.Is(err, io.ErrUnexpectedEOF)
}

// display shows an order: a line for each state, and the progress of a rewrap.
type display struct {
	*command.Progress
	command   string // the name of the command that shows the order
	state     string
	throttle  string
	waitsFor  string // of the stall that was printed last
	rewrapped bool
	loaded    int // how many crypto units have the first master key
}

func (d *display) show(s client.RotationStatus) {
	defer d.showStall(s)
	if s.Order != nil && s.Order.Kind == order.Init.String() && s.Order.KeyParts == 0 {
		d.showInit(s)
		return
	}
	if !d.rewrapped && isRewrapped(s) {
		d.rewrapped = true
		d.Infof("%s", d.rewrappedMessage(s))
	}
	if text := DescribeThrottle(s.Throttle); text != d.throttle {
		if d.throttle != "" || s.Throttle != nil {
			d.Infof("%s", text)
		}
		d.throttle = text
	}
	if s.State != d.state {
		d.state = s.State
		if text := describeState(s); text != "" {
			d.Infof("%s", text)
		}
	}
	if s.Stall == nil && (s.State == client.StateRewrapping || s.State == client.StateVerifying) {
		d.Show(s.Keys.Percent, "rewrapped %s of %s, verified %s, %s keys/s", command.FormatCount(s.Keys.Rewrapped), command.Plural(s.Keys.Total, "key"),
			command.FormatCount(s.Keys.Verified), command.FormatCount(uint64(s.Keys.KeysPerSecond)))
	}
}

// showStall says when an order stalls, and when it continues.
func (d *display) showStall(s client.RotationStatus) {
	hasOwnMessage := []string{client.StallPaused, client.StallBlocked, client.StallKeyParts, client.StallActivation}
	before := d.waitsFor
	d.waitsFor = ""
	switch {
	case s.Stall == nil && before != "" && !client.Finished(s.State) && s.State != client.StateCancelling:
		d.Infof("The rotation continues.")
	case s.Stall != nil && !slices.Contains(hasOwnMessage, s.Stall.Cause):
		if d.waitsFor = s.Stall.WaitsFor; d.waitsFor != before {
			d.Infof("The rotation is waiting for %s. %s.", d.waitsFor, s.Stall.Advice)
		}
	}
}

func isRewrapped(s client.RotationStatus) bool {
	return s.Order != nil && s.Order.Kind == order.Rotate.String() &&
		(s.State == client.StateRewrapped || s.State == client.StateActivating || s.State == client.StateComplete)
}

// rewrappedMessage returns what is printed when all keys are rewrapped. Scripts for Trusted Key
// Entry wait for messageRewrapped in the output of auto-mk-rotate and cryptounit-mk-rotate. That
// message names the next command, which Tumbler needs only if the rotation waits for activation, so
// the function adds what the user must do.
func (d *display) rewrappedMessage(s client.RotationStatus) string {
	switch {
	case d.command != "auto-mk-rotate" && d.command != "cryptounit-mk-rotate":
		return "All keys are rewrapped and verified."
	case waitsForActivation(s):
		return messageRewrapped + ` (run "tumbler tke rotation activate")`
	}
	return messageRewrapped + " (automatic, nothing to run)"
}

// showInit shows how many crypto units have received the first master key, in the words of Trusted
// Key Entry.
func (d *display) showInit(s client.RotationStatus) {
	others, loaded := 0, 0
	for _, u := range s.Units {
		if u.Number == s.Order.Generator {
			continue
		}
		others++
		if s.State == client.StateCommitting || s.State == client.StateActivating || s.State == client.StateComplete || u.Statement != nil && u.Statement.Kind == order.Loaded.String() {
			loaded++
		}
	}
	for d.loaded < loaded {
		d.loaded++
		d.Infof("Transferring the master key value to %d of %d crypto units....", d.loaded, others)
	}
}

// describeState returns a message about what the cluster does in the state of an order, or "" if no
// message is printed for this state.
func describeState(s client.RotationStatus) string {
	switch s.State {
	case client.StatePreparing:
		return "Preparing the crypto units...."
	case client.StateGenerating:
		if s.Order != nil && s.Order.Kind == order.Recover.String() {
			return fmt.Sprintf("Encrypting the master key value in crypto unit %d....", s.Order.Source)
		}
		return "Generating a random master key value...."
	case client.StateLoading:
		if s.Order != nil && s.Order.KeyParts > 0 {
			return "Waiting for key parts...."
		}
		return "Transferring the master key value to the other crypto units...."
	case client.StateCommitting:
		return "Committing the new master key registers...."
	case client.StateRewrapping:
		return "Rewrapping key storage...."
	case client.StateVerifying:
		return "Verifying the rewrapped keys...."
	case client.StateActivating:
		return "Activating the master key...."
	case client.StateCancelling:
		return "Cancelling...."
	}
	return ""
}

// DescribeThrottle returns how fast a rotation may rewrap keys.
func DescribeThrottle(t *client.Throttle) string {
	switch {
	case t == nil || !t.Paused && t.KeysPerSecond == 0:
		return "Rewrapping is not limited."
	case !t.Paused:
		return fmt.Sprintf("Rewrapping is limited to %s keys/s by %s.", command.FormatCount(t.KeysPerSecond), t.By)
	case t.KeysPerSecond > 0:
		return fmt.Sprintf("Rewrapping is paused by %s. The limit of %s keys/s stays.", t.By, command.FormatCount(t.KeysPerSecond))
	}
	return fmt.Sprintf("Rewrapping is paused by %s.", t.By)
}

// PrintOutcome prints how an order ended. It returns an error if the order was cancelled or is
// blocked.
func (c *Ceremony) PrintOutcome(s client.RotationStatus) error {
	switch {
	case s.State == client.StateComplete:
		return c.PrintResult(s, func(w io.Writer) {
			defer command.PrintLine(w, "OK")
			if s.Order.Kind != order.Rotate.String() {
				command.PrintLine(w, "Order %d (%s) is complete.", s.Order.Number, s.Order.Kind)
				ShowFenced(w, s)
				return
			}
			command.PrintLine(w, messageComplete)
			ShowFenced(w, s)
			command.PrintLine(w, "%s rewrapped and verified in %.1f seconds; verification pattern %s", command.Plural(s.Keys.Total, "key"), s.Seconds, s.PatternAfter)
			showStepsAfterBreakIn(w, s)
		})
	case waitsForActivation(s):
		return c.PrintResult(s, func(w io.Writer) {
			command.PrintLine(w, "The rotation is waiting for approval. To finish it: `tumbler tke rotation activate`. To cancel it: `tumbler tke rotation cancel`.")
			command.PrintLine(w, "OK")
		})
	case s.State == client.StateBlocked:
		var list strings.Builder
		ShowUndecryptable(&list, s.SuspectBlobs)
		return fmt.Errorf("the rotation is blocked: no reachable crypto unit can decrypt %s. Start the crypto units that are down, "+
			"or exclude these keys with `tumbler tke rotation quarantine`, or cancel with `tumbler tke rotation cancel`\n%s", command.Plural(len(s.SuspectBlobs), "key"), list.String())
	}
	if s.Order.Kind != order.Rotate.String() {
		return fmt.Errorf("order %d (%s) was cancelled", s.Order.Number, s.Order.Kind)
	}
	return errors.New("the rotation was cancelled: the current master key stays, and no key was changed")
}

// ShowFenced prints a warning about crypto units that were fenced.
func ShowFenced(w io.Writer, s client.RotationStatus) {
	if len(s.Fenced) > 0 {
		command.PrintWarning(w, "crypto unit %s did not respond and was fenced. Start its node: it installs the current master key before it serves.", command.JoinNumbers(s.Fenced))
	}
}

// ShortDigest returns the beginning of a digest.
func ShortDigest(digest string) string { return digest[:min(16, len(digest))] + "..." }

// ShowUndecryptable prints a table of keys that crypto units cannot decrypt.
func ShowUndecryptable(w io.Writer, blobs []client.SuspectBlob) {
	t := command.NewTable("NUMBER", "KEY", "CRYPTO UNITS")
	for _, b := range blobs {
		t.AddRow(b.Number, command.DashIfEmpty(b.Key), command.JoinNumbers(b.Units))
	}
	t.Print(w)
	for _, b := range blobs {
		if b.Purpose != "" {
			command.PrintWrapped(w, "", command.Sprintf("Number %d is %s.", b.Number, b.Purpose))
		}
	}
}
