package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/installation"
	"tumbler/internal/retry"
	"tumbler/node/internal/clock"
)

const (
	// peerInterval is how often a node asks every other member for its report, and how long it
	// waits for the answers.
	peerInterval = time.Second
	// firstTimeInterval is how often a node asks the other members while a call waits for the
	// cluster's time.
	firstTimeInterval = 50 * time.Millisecond
	// missedUntilDown is how many times in a row a member must not answer before the leader reports
	// that it is down: about 10 seconds.
	missedUntilDown = 10
	// oldReportLifetime is how long the last report of a slow member counts. Otherwise one late
	// answer would hide that its disk is full, or that it is not ready.
	oldReportLifetime = 5 * time.Second
)

var errTimeUnknown = errors.New("this node does not know the cluster's time yet: more than half of the members with a vote must answer it first")

// peerReport is what a node tells the other members about itself.
type peerReport struct {
	Number uint32    `json:"number"`
	Free   uint64    `json:"free"`  // disk space that is left for data_dir, in bytes
	Low    bool      `json:"low"`   // less is left than disk.min_free_mib
	Clock  time.Time `json:"clock"` // what the clock of its machine shows
	Time   time.Time `json:"time"`  // the cluster's time, or the zero time if this node does not know it

	Version      string `json:"version,omitempty"`       // its release
	FeatureLevel uint32 `json:"feature_level,omitempty"` // the highest one that the release supports

	Applied  uint64 `json:"applied,omitempty"`   // index of the last log entry that it has applied
	NotReady string `json:"not_ready,omitempty"` // why the node does not do its work now; "" if it does

	KeyParts []client.KeyPart `json:"key_parts,omitempty"` // what the crypto unit has of a new master key that it waits for

	SelfCheck client.SelfCheck `json:"self_check"`

	Installation installation.Installation `json:"installation,omitzero"`

	Site siteReport `json:"site,omitzero"`

	sampledAt time.Time // when the node made the report, with a monotonic clock reading
	old       bool      // the node has not answered the last call in time, so this is an earlier report
}

// siteReport is zero for a node without a site.
type siteReport struct {
	Name          string `json:"name"`
	TimingProblem string `json:"timing_problem,omitempty"`
}

func (n *Node) ownSiteReport() siteReport {
	if n.config.Site == "" {
		return siteReport{}
	}
	return siteReport{n.config.Site, n.timingProblem()}
}

func (r peerReport) times() clock.Report {
	return clock.Report{Clock: r.Clock, Time: r.Time, SampledAt: r.sampledAt}
}

// peerMonitor collects the reports of all members, and adjusts the cluster's time with them. Every
// node asks all others itself. So a compromised leader cannot make the others accept an expired
// order with a wrong time.
type peerMonitor struct {
	number         uint32
	cluster        *cluster.Cluster
	store          *fsm.Store
	disk           *diskMonitor
	clock          *clock.Clock
	unit           *cryptounit.Unit
	notReadyReason func() string           // Node.notReadyReason
	selfCheck      func() client.SelfCheck // Node.ownSelfCheck
	siteReport     func() siteReport       // Node.ownSiteReport

	selfChecks sync.Map // the last client.SelfCheck of each other member, by number. It stays when the member goes down

	installation  installation.Installation // of this node
	installations sync.Map                  // those of the other members, kept like selfChecks

	asking sync.Mutex // locked while askAll asks the members

	mu      sync.Mutex
	reports []peerReport   // see storeReports
	missed  map[uint32]int // for each other member: how many times in a row run got no report
}

// run checks the disk and asks the other members in each interval, until ctx ends.
func (p *peerMonitor) run(ctx context.Context) {
	for {
		next := time.After(peerInterval)
		p.disk.check()
		p.askAll(ctx)
		members := p.cluster.Members()
		answers, voters := voterReports(members, p.allReports())
		p.countMissed(memberNumbers(members), len(answers) > voters/2)
		select {
		case <-ctx.Done():
			return
		case <-next:
		}
	}
}

// askAll asks all other members for their reports, and adjusts the cluster's time. It does nothing
// if another call is already doing that, or if the node belongs to no cluster.
func (p *peerMonitor) askAll(ctx context.Context) {
	if !p.asking.TryLock() {
		return
	}
	defer p.asking.Unlock()
	members := p.cluster.Members()
	if len(members) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, peerInterval)
	defer cancel()
	others := slices.DeleteFunc(memberNumbers(members), func(number uint32) bool { return number == p.number })
	p.storeReports(callAll(ctx, p.cluster, others, callPeerReport, nil))
	p.adjustClock(members, p.allReports())
}

// adjustClock sets the cluster's time from the new reports of members with a vote.
func (p *peerMonitor) adjustClock(members []cluster.Member, reports []peerReport) {
	answers, voters := voterReports(members, reports)
	times := make([]clock.Report, len(answers))
	for i, r := range answers {
		times[i] = r.times()
	}
	p.clock.Adjust(times, voters)
}

// storeReports replaces the reports with those in answers. A member whose call ran out of time
// keeps its last report for oldReportLifetime.
func (p *peerMonitor) storeReports(answers []answer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	var reports []peerReport
	for _, a := range answers {
		var r peerReport
		if a.err == nil && json.Unmarshal(a.body, &r) == nil && r.Number == a.node {
			r.sampledAt = a.answeredAt
			reports = append(reports, r)
			p.selfChecks.Store(r.Number, r.SelfCheck)
			p.installations.Store(r.Number, r.Installation)
		}
		last := slices.IndexFunc(p.reports, func(r peerReport) bool { return r.Number == a.node })
		if errors.Is(a.err, context.DeadlineExceeded) && last >= 0 && time.Since(p.reports[last].sampledAt) < oldReportLifetime {
			r = p.reports[last]
			r.old, r.Version, r.FeatureLevel = true, "", 0 // the node may be starting with another release
			reports = append(reports, r)
		}
	}
	p.reports = reports
}

// countMissed notes which members have not answered the last call of askAll.
func (p *peerMonitor) countMissed(members []uint32, hasMajority bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	missed := map[uint32]int{}
	for _, number := range members {
		switch {
		case number == p.number || slices.ContainsFunc(p.reports, func(r peerReport) bool { return r.Number == number && !r.old }):
			missed[number] = 0
		case !hasMajority: // then even nodes that run do not answer each other
			missed[number] = 1 // makes isDown keep its previous answer
		default:
			missed[number] = p.missed[number] + 1
		}
	}
	p.missed = missed
}

// isDown reports whether a member has not answered missedUntilDown times in a row. It returns
// wasDown if the member has missed fewer calls, or is no member.
func (p *peerMonitor) isDown(number uint32, wasDown bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	missed, isMember := p.missed[number]
	if !isMember || missed > 0 && missed < missedUntilDown {
		return wasDown
	}
	return missed > 0
}

// voterReports returns the new reports of members with a vote, and the number of all members with a
// vote. A node that is joining has no vote yet. Its report does not count, because it may never
// answer again.
func voterReports(members []cluster.Member, reports []peerReport) ([]peerReport, int) {
	votes := map[uint32]bool{}
	for _, m := range members {
		if m.Voter {
			votes[m.Number] = true
		}
	}
	return slices.DeleteFunc(reports, func(r peerReport) bool { return !votes[r.Number] || r.old }), len(votes)
}

// handleReport answers callPeerReport.
func (p *peerMonitor) handleReport(context.Context) ([]byte, error) {
	delayReport()
	report := p.ownReport()
	report.NotReady, report.KeyParts = p.notReadyReason(), keyParts(p.unit)
	report.SelfCheck, report.Installation, report.Site = p.selfCheck(), p.installation, p.siteReport()
	return json.Marshal(report)
}

// ownSelfCheck describes this node's certificate, its scheduled backups, its next start, and the
// keys that need attention. It reads no file.
func (n *Node) ownSelfCheck() client.SelfCheck {
	check := client.SelfCheck{Certificate: n.certificateReport(), Backups: n.backups.report(), ErasesKeys: new(ErasesKeys())}
	check.Cleanup, check.KeysSetAside = n.cleaner.report(), int(n.setAside.lacking.Load())
	check.SetAside = cmp.Or(n.setAside.report.Load(), &client.SetAside{})
	check.KeptByTakeover = loadText(&n.takeover.kept)
	check.Sealing, check.FIPS = n.resealer.report(), FIPS()
	check.SealingTokenEnds = n.sealingToken.dueEnd(time.Now())
	check.SealingTokenProblem = n.sealingToken.known().Problem
	check.StartProblem, check.OutOfSync = n.startProblem(), int(n.stuckKeys.Load())
	if view, err := n.store.View(); err == nil {
		defer view.Close()
		check.Undecryptable, _ = n.countDamagedBlobs(view)
		check.Setup = n.setupReport(view)
	}
	return check
}

// lastSelfCheck returns the last thing that a member has said about its certificate and backups
// since this node started.
func (n *Node) lastSelfCheck(number uint32) client.SelfCheck {
	if number == n.config.Number {
		return n.ownSelfCheck()
	}
	stored, _ := n.peers.selfChecks.Load(number)
	selfCheck, _ := stored.(client.SelfCheck)
	return selfCheck
}

// keyParts returns the key parts that a crypto unit keeps until it has all of them.
func keyParts(unit *cryptounit.Unit) (parts []client.KeyPart) {
	for _, p := range unit.Status().KeyParts {
		parts = append(parts, client.KeyPart(p))
	}
	return parts
}

// ownReport returns this node's report, without NotReady, KeyParts, SelfCheck and Site.
func (p *peerMonitor) ownReport() peerReport {
	disk := p.disk.status()
	return peerReport{Number: p.number, Free: disk.Free, Low: disk.Low, Clock: wallClock(), Time: p.clock.ReliableNow(), Applied: p.store.AppliedIndex(),
		Version: Version, FeatureLevel: supportedFeatureLevel(), sampledAt: time.Now()}
}

// allReports returns this node's report and the last ones of the other members.
func (p *peerMonitor) allReports() []peerReport {
	p.mu.Lock()
	defer p.mu.Unlock()
	return append([]peerReport{p.ownReport()}, p.reports...)
}

func (p *peerMonitor) lastReport(number uint32) (peerReport, bool) {
	for _, r := range p.allReports() {
		if r.Number == number {
			return r, true
		}
	}
	return peerReport{}, false
}

// anyDiskLow reports whether the disk of some member is nearly full.
func (p *peerMonitor) anyDiskLow() bool {
	return slices.ContainsFunc(p.allReports(), func(r peerReport) bool { return r.Low })
}

// clockOf compares the clock of a member's machine with the cluster's time. It returns nil if one
// of them is not known.
func (p *peerMonitor) clockOf(number uint32) *client.Clock {
	r, known := p.lastReport(number)
	now := p.clock.Now()
	if !known || now.IsZero() {
		return nil
	}
	ahead := r.times().ClockNow().Sub(now)
	return &client.Clock{AheadSeconds: ahead.Round(time.Millisecond).Seconds(), Wrong: ahead.Abs() > clock.Tolerance}
}

// waitForTime returns nil when this node knows the cluster's time, and an error if ctx ends before.
func (p *peerMonitor) waitForTime(ctx context.Context) error {
	for p.clock.ReliableNow().IsZero() {
		if p.askAll(ctx); !p.clock.ReliableNow().IsZero() {
			break
		}
		if !retry.Sleep(ctx, firstTimeInterval) {
			return fmt.Errorf("%w: %w", errTimeUnknown, ctx.Err())
		}
	}
	return nil
}

// startCommand returns the command that starts a member on its machine.
func (p *peerMonitor) startCommand(number uint32) string {
	stored, _ := p.installations.Load(number)
	its, _ := stored.(installation.Installation)
	return p.installation.Trust(its).StartCommand(number)
}
