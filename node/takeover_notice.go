package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cryptounit/order"
	"tumbler/internal/operation/takeover"
	"tumbler/internal/retry"
	"tumbler/label"
)

// errTakenOver stops a node that a takeover has left behind.
var errTakenOver = errors.New("another site has taken over")

// A node offers the notice often for noticeUrgency after the takeover, and then rarely.
const (
	noticeInterval     = time.Second
	lateNoticeInterval = time.Minute
	noticeUrgency      = 7 * 24 * time.Hour
	noticeTimeout      = 2 * time.Second
)

// offerNotice begins to send the notice to each old node, until a member has that node's address.
// An answer does not end that: the machine may be started from a snapshot.
func (t *siteTakeover) offerNotice(ctx context.Context, done *takeover.Done) {
	_, o, decodeErr := takeover.Decode(done.Notice.Order)
	body, err := json.Marshal(done.Notice)
	if err := errors.Join(decodeErr, err); err != nil {
		t.log.Error("cannot tell the old nodes of the takeover: make sure that they stay off", "error", err)
		return
	}
	for i, u := range o.Units {
		if address := o.Takeover.Addresses[i]; address != "" && !slices.Contains(o.Subject.Units, u) {
			t.work.Go(func() { t.offerNoticeAt(ctx, u.Number, address, body, done.At) })
		}
	}
}

func (t *siteTakeover) offerNoticeAt(ctx context.Context, number uint32, address string, notice []byte, since time.Time) {
	for !slices.ContainsFunc(t.cluster.Members(), func(m cluster.Member) bool { return m.Address == address }) {
		limited, cancel := context.WithTimeout(ctx, noticeTimeout)
		_, err := t.cluster.CallAt(limited, number, address, callTakeoverNotice, notice)
		if cancel(); err == nil {
			t.log.Warn("a node of the old cluster was running, and stops now: rescue its keys (docs/operate/takeover.md)", "old_node", number)
		}
		interval := noticeInterval
		if wallClock().Sub(since) > noticeUrgency {
			interval = lateNoticeInterval
		}
		if !retry.Sleep(ctx, interval) {
			return
		}
	}
}

// handleNotice stops this node for good if a takeover has ended its cluster. It trusts only the
// signatures, and not the caller.
func (t *siteTakeover) handleNotice(_ context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var notice takeover.Notice
	if err := json.Unmarshal(body, &notice); err != nil {
		return nil, err
	}
	signed, o, err := takeover.Decode(notice.Order)
	if err != nil {
		return nil, err
	}
	view, err := t.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	unit := t.unit.Status()
	if !takeover.Ends(o, unit, view.Units()) {
		return nil, errors.New("the takeover is of another cluster or incarnation")
	}
	if _, err := notice.Verify(&unit.Administrators); err != nil {
		return nil, err
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	defer t.fail(t.endedError(o))
	if err := t.dir.SaveEnded(notice); err != nil {
		t.log.Error("cannot write the file that keeps this node from starting again: do not start it", "error", err)
	}
	_ = t.beginTakeoverCall("takeover.stop", signed, o).End(audit.Done, "") // the audit log reports its own failure
	return nil, nil
}

func (t *siteTakeover) checkNotEnded() error {
	notice, err := t.dir.Ended()
	if notice == nil {
		return err
	}
	_, o, err := takeover.Decode(notice.Order)
	if err != nil {
		return fmt.Errorf("%w: see docs/operate/takeover.md (%w)", errTakenOver, err)
	}
	return t.endedError(o)
}

func (t *siteTakeover) endedError(o *order.Order) error {
	source := "--config " + label.ShellQuote(cmp.Or(t.config.file, "node.yaml"))
	if plan := t.plan.Load(); plan != nil { // the node was left out after it had moved its files
		source = "--data-dir " + label.ShellQuote(filepath.Join(t.config.DataDir, takeover.KeptName(plan.Kept)))
	}
	return fmt.Errorf("%w: by order %d, site %s serves without this node, which never starts again. Nothing was erased. "+
		"To rescue the keys that only this node has, run `tumbler cluster backup save %s old.tumbler` here, "+
		"and `tumbler cluster backup take-keys old.tumbler` on a workstation. Then copy the audit log (audit/ in data_dir) elsewhere, "+
		"empty data_dir, and let the machine join as a new node (`tumbler node add`). See docs/operate/takeover.md",
		errTakenOver, o.Number, o.Takeover.Site, source)
}
