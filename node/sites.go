package node

import (
	"context"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/fsm"
	"tumbler/internal/operation/sites"
	"tumbler/internal/retry"
)

// electionsUntilLinkDown is how many election timeouts pass without a confirmation before the link
// between the sites is down.
const electionsUntilLinkDown = 4

// newConfirmer connects a sites.Confirmer to this node.
func (n *Node) newConfirmer() *sites.Confirmer {
	return &sites.Confirmer{
		Link: n.siteLink, Site: n.config.Site, Timeout: electionsUntilLinkDown * n.config.Timeouts.Election,
		Term: n.cluster.Term, Sync: n.cluster.Log().SyncCommitted, Propose: n.replica.Propose,
		Now: n.clock.NowOrMachineTime, Log: n.log.Named("sites"),
		Voters: func() (numbers []uint32) {
			for _, m := range n.cluster.Members() {
				if m.Voter {
					numbers = append(numbers, m.Number)
				}
			}
			return numbers
		},
		Ask: func(ctx context.Context, member uint32, index uint64) (string, error) {
			site, err := n.cluster.Call(ctx, member, callConfirm, encodeNumber(index))
			return string(site), err
		},
		HasMasterKey: func(p fsm.Pattern) bool {
			status := n.unit.Status()
			return status.Registers.CurrentPattern == p || status.HasCommitted(p)
		},
	}
}

// handleConfirm answers callConfirm.
func (n *Node) handleConfirm(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	index, err := decodeNumber(body, nil)
	if err != nil {
		return nil, err
	}
	site, err := n.confirmer.Answer(ctx, index)
	return []byte(site), err
}

// checkSite returns an error if this node must not start at a site.
func (n *Node) checkSite(site string) error {
	return n.siteLink.CheckSite(n.config.Number, n.unit.Status().Identity, site)
}

// checkSiteAgain stops a starting node if the current state forbids its site. The policy may have
// been set while the node was down.
func (n *Node) checkSiteAgain(ctx context.Context) error {
	if n.caughtUp.Load() {
		return nil
	}
	if err := n.replica.requireLeader(ctx); err != nil {
		return err
	}
	err := n.checkSite(n.config.Site)
	if err != nil {
		n.fail(err)
	}
	return err
}

// keepLease renews the read lease until ctx ends, if the configuration asks for that.
func (n *Node) keepLease(ctx context.Context) {
	if n.config.Reads == ReadsUnderKeptLease && n.config.Role == RoleOperational {
		n.cluster.Reads().KeepLease(ctx)
	}
}

// timingProblem says why leases or timeouts do not fit the round trip between the sites, or returns
// "".
func (n *Node) timingProblem() string {
	return sites.TimingProblem(n.siteLink.RoundTrip(), n.config.Timeouts.Heartbeat)
}

// siteWatcher follows the round trips between sites, and hands the leadership to the preferred one.
type siteWatcher struct {
	*replica
	site          string
	log           hclog.Logger
	timingProblem func() string

	preference sites.Preference
	applied    [3]uint64 // this node's index in the last rounds, oldest first. A member's report can be as old
}

// handOverTimeout limits one attempt to hand over the leadership.
const handOverTimeout = 10 * time.Second

func (w *siteWatcher) run(ctx context.Context) {
	for hadProblem := false; retry.Sleep(ctx, peerInterval); {
		var ready []uint32
		if w.withView(func(view *fsm.View) error {
			w.siteLink.SetRoundTrip(w.farthest(view))
			ready = w.readyToLead(view)
			return nil
		}) != nil {
			return
		}
		problem := w.timingProblem()
		if problem != "" && !hadProblem {
			w.log.Warn("the sites are too far apart for this configuration", "advice", problem)
		}
		hadProblem = problem != ""
		if number := w.preference.Choose(ready, time.Now()); number != 0 {
			w.handOver(ctx, number)
		}
	}
}

// farthest returns the round trip to the most distant voter, or 0 unless all voters have a site.
func (w *siteWatcher) farthest(view *fsm.View) (roundTrip time.Duration) {
	for _, m := range w.cluster.Members() {
		switch unit, _ := view.Unit(m.Number); {
		case !m.Voter:
		case unit.Site == "":
			return 0
		case unit.Site != w.site:
			roundTrip = max(roundTrip, w.cluster.RoundTrip(m.Number))
		}
	}
	return roundTrip
}

// readyToLead returns the argument for sites.Preference.Choose.
func (w *siteWatcher) readyToLead(view *fsm.View) (ready []uint32) {
	earlier, policy := w.applied[0], view.Sites().Policy
	w.applied = [3]uint64{w.applied[1], w.applied[2], view.Index()}
	if policy == (fsm.SitePolicy{}) || !w.isLeader() {
		return nil
	}
	for _, m := range w.cluster.Members() {
		unit, _ := view.Unit(m.Number)
		r, known := w.peers.lastReport(m.Number)
		isReady := known && !r.old && !r.Low && r.NotReady == "" && r.Applied >= earlier
		if m.Voter && !m.Leader && isReady && sites.LeadsBetter(policy, unit.Site, w.site) {
			ready = append(ready, m.Number)
		}
	}
	return ready
}

func (w *siteWatcher) handOver(ctx context.Context, number uint32) {
	w.log.Info("handing the leadership to the preferred site", "node", number)
	attempt, cancel := context.WithTimeout(ctx, handOverTimeout)
	defer cancel()
	if err := w.cluster.TransferLeadership(attempt, number); err != nil && ctx.Err() == nil {
		w.log.Warn("cannot hand the leadership to the preferred site, will try again", "node", number, "error", err)
	}
}
