package sitetakeover

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/internal/operation/takeover"
	"tumbler/internal/retry"
)

const (
	// stallTimeout is how long the command waits while no node makes progress.
	stallTimeout = 5 * time.Minute
	// silenceTimeout is how long it waits for a node that starts again.
	silenceTimeout = time.Minute
)

// result is the output of a takeover.
type result struct {
	client.TakeoverResult
	Site  string   `json:"site"`
	Nodes []uint32 `json:"nodes"`
}

// Submit has the site of a signed takeover carry it out, and prints the result.
func Submit(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest) error {
	if err := errors.Join(c.OpenDir(), c.Connect()); err != nil {
		return err
	}
	nodes, err := findSite(ctx, c, r.Order.Takeover.Site, r.Order.Subject.Units)
	if err != nil {
		return err
	}
	return nodes.submit(ctx, c, r.SignedOrder, r.Order)
}

func (s site) submit(ctx context.Context, c *ceremony.Ceremony, signed *order.SignedOrder, o *order.Order) error {
	der, err := signed.Encode()
	if err := errors.Join(err, s.checkHas(o.Subject.Units)); err != nil {
		return err
	}
	if err := s.send(ctx, c, signed, o, client.TakeoverRequest{Order: der, DryRun: true}); err != nil {
		return err
	}
	var done *client.TakeoverResult
	if err = s.send(ctx, c, signed, o, client.TakeoverRequest{Order: der}); err == nil {
		done, err = s.wait(ctx, c, signed, o)
	}
	if err != nil {
		return fmt.Errorf("%w\nThe takeover is not finished. To continue, run `tumbler cluster takeover --site %s`: see docs/operate/takeover.md", err, o.Takeover.Site)
	}
	practice, err := c.Dir.IsPractice(workstation.Incarnation{Instance: o.Instance, Number: o.Incarnation})
	if err == nil {
		err = s.remember(c, o, practice)
	}
	if err != nil {
		command.PrintWarning(c.Streams.Err, "the site has taken over, but this workstation could not store that: %v", err)
	}
	r := result{*done, o.Takeover.Site, ceremony.NumbersOf(o.Subject.Units)}
	return c.PrintResult(r, func(w io.Writer) { r.show(w, o, practice) })
}

// remember tells the workstation of the new cluster. The order may come from a node, so it counts
// only if crypto units that the workstation knows sign that they have taken over.
func (s site) remember(c *ceremony.Ceremony, o *order.Order, practice bool) error {
	known, err := c.Dir.Identities(workstation.Incarnation{Instance: o.Instance, Number: o.Incarnation})
	if err != nil || len(known) == 0 {
		return err
	}
	for _, u := range o.Subject.Units {
		report, err := order.VerifyReport(s[u.Number].Report, u.Number, u.Identity)
		if err != nil || known[u.Number] != u.Identity || report.Incarnation != o.Subject.Incarnation {
			return fmt.Errorf("it does not know crypto unit %d, or that unit does not confirm the takeover", u.Number)
		}
	}
	return c.Dir.RememberRestored(o, practice)
}

// hasAccepted reports whether the node is carrying out an order.
func (n node) hasAccepted(signed *order.SignedOrder) bool {
	accepted, _, err := takeover.Decode(n.Accepted)
	return err == nil && accepted.Digest() == signed.Digest()
}

// send sends a request to each node that does not have the order yet.
func (s site) send(ctx context.Context, c *ceremony.Ceremony, signed *order.SignedOrder, o *order.Order, request client.TakeoverRequest) error {
	for _, u := range o.Subject.Units {
		if n := s[u.Number]; !n.hasAccepted(signed) && !n.hasDone(signed) {
			if _, err := c.Admin.At(n.address).TakeOver(ctx, request); err != nil {
				return err
			}
		}
	}
	return nil
}

// wait returns when all nodes are members of the new cluster.
func (s site) wait(ctx context.Context, c *ceremony.Ceremony, signed *order.SignedOrder, o *order.Order) (*client.TakeoverResult, error) {
	progress := c.NewProgress()
	defer progress.Stop()
	shown, changed, allAnswered := "", time.Now(), time.Now()
	for retry.Sleep(ctx, pollInterval) {
		var silence error
		state, detail := "", ""
		for _, u := range o.Subject.Units {
			n := ask(ctx, c, s[u.Number].address)
			switch s[u.Number] = n; {
			case n.err != nil:
				silence = fmt.Errorf("node %d has not started again, so read its log: %w", u.Number, n.err)
			case n.hasAccepted(signed) && n.Problem != "":
				return nil, fmt.Errorf("node %d: %s", u.Number, n.Problem)
			case !n.hasDone(signed):
				state, detail = "Restoring the newest state at the site", fmt.Sprintf("node %d: %s", u.Number, n.Progress)
			case state == "" && (n.Progress != "" || n.Accepted != nil):
				state, detail = "Starting the new cluster", fmt.Sprintf("node %d: %s", u.Number, n.Progress)
			}
		}
		if silence != nil && time.Since(allAnswered) > silenceTimeout {
			return nil, silence
		} else if silence != nil {
			continue
		}
		switch allAnswered = time.Now(); {
		case state == "":
			return s[o.Subject.Units[0].Number].Done, nil
		case detail != shown:
			shown, changed = detail, time.Now()
			progress.ShowState(state)
		case time.Since(changed) > stallTimeout:
			return nil, errors.New(detail)
		}
	}
	return nil, command.ErrInterrupted
}

func (r result) show(w io.Writer, o *order.Order, practice bool) {
	command.PrintLine(w, "OK\nSite %s has taken over, as incarnation %d with the nodes %s.", r.Site, r.Incarnation, command.JoinNumbers(r.Nodes))
	command.PrintLine(w, "It has %s, and all changes up to log entry %s, from node %d.", command.Plural(r.Keys, "key"), command.FormatCount(r.Index), r.FromNode)
	for _, warning := range r.Warnings {
		command.PrintWarning(w, "%s", warning)
	}
	showList(w, "Taken from the later entries of the logs:", r.Taken)
	showList(w, "These commands may have been committed, and were not applied. Repeat those that you need:", r.Ignored)
	showList(w, "NOT TAKEN, so rescue the directories of step 3 before you delete them:", r.NotTaken)
	unit := o.Subject.Units[0]
	command.PrintLine(w, "1. Check your newest keys, and take a backup (`tumbler cluster backup save --unit N FILE`).\n"+
		"2. Add nodes (`tumbler node add`). Then set the site policy and the standing order again.\n"+
		"3. Delete before-takeover-* in the data_dir of each node: it has master keys and deleted keys.\n"+
		"4. If an old node returns, it stops and says how to rescue its keys.\n"+
		"5. On workstations without a network, run:\n"+
		"    tumbler cluster backup accept %s --incarnation %d --unit %d \\\n      --instance %v \\\n      %v",
		ceremony.PurposeFlag(practice), r.Incarnation, unit.Number, o.Instance, unit.Identity)
}

func showList(w io.Writer, title string, lines []string) {
	if len(lines) > 0 {
		command.PrintLine(w, "%s", title)
	}
	for _, line := range lines {
		command.PrintLine(w, "  %s", line)
	}
}
