package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/fsm"
)

const (
	// peerInterval is how often a node asks every other member for its report, and how long it waits for the answers.
	peerInterval = time.Second
	// firstTimeInterval is how often a node asks the other members while a call waits for the cluster's time.
	firstTimeInterval = 50 * time.Millisecond
	// missedUntilDown is how many times in a row a member must not answer before the leader reports that it is down: about 10 seconds.
	missedUntilDown = 10
	// oldReportLifetime is how long the last report of a slow member counts. Otherwise one late answer would hide that its disk is full, or that it is not ready.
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

	sampledAt time.Time // when the node made the report, with a monotonic clock reading
	old       bool      // the node has not answered the last call in time, so this is an earlier report
}

// peerMonitor collects the reports of all members, and adjusts the cluster's time with them. Every node asks all others itself. So a compromised leader cannot
// make the others accept an expired order with a wrong time.
type peerMonitor struct {
	number         uint32
	cluster        *cluster.Cluster
	store          *fsm.Store
	disk           *diskMonitor
	clock          *clusterClock
	unit           *cryptounit.Unit
	notReadyReason func() string           // Node.notReadyReason
	selfCheck      func() client.SelfCheck // Node.ownSelfCheck

	selfChecks sync.Map // the last client.SelfCheck of each other member, by number. It stays when the member goes down

	asking sync.Mutex // locked while askAll asks the members

	mu      sync.Mutex
	reports []peerReport   // see storeReports
	missed  map[uint32]int // for each other member: how many times in a row run got no report
}

// run checks the disk and asks the other members in each interval, until ctx ends.
func (p *peerMonitor) run(ctx context.Context) {
	ticker := time.NewTicker(peerInterval)
	defer ticker.Stop()
	for {
		p.disk.check()
		p.askAll(ctx)
		members := p.cluster.Members()
		answers, voters := voterReports(members, p.allReports())
		p.countMissed(memberNumbers(members), len(answers) > voters/2)
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
	}
}

// askAll asks all other members for their reports, and adjusts the cluster's time. It does nothing if another call is already doing that, or if the node
// belongs to no cluster.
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
	p.clock.adjust(voterReports(members, p.allReports()))
}

// storeReports replaces the reports with those in answers. A member whose call ran out of time keeps its last report for oldReportLifetime.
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

// isDown reports whether a member has not answered missedUntilDown times in a row. It returns wasDown if the member has missed fewer calls, or is no member.
func (p *peerMonitor) isDown(number uint32, wasDown bool) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	missed, isMember := p.missed[number]
	if !isMember || missed > 0 && missed < missedUntilDown {
		return wasDown
	}
	return missed > 0
}

// voterReports returns the new reports of members with a vote, and the number of all members with a vote. A node that is joining has no vote yet. Its report does
// not count, because it may never answer again.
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
	report := p.ownReport()
	report.NotReady, report.KeyParts = p.notReadyReason(), keyParts(p.unit)
	report.SelfCheck = p.selfCheck()
	return json.Marshal(report)
}

// ownSelfCheck describes this node's certificate, its scheduled backups, its next start, and the
// keys that need attention. It reads no file.
func (n *Node) ownSelfCheck() client.SelfCheck {
	check := client.SelfCheck{Certificate: n.certificateReport(), Backups: n.backupReport(), ErasesKeys: new(ErasesKeys())}
	check.Cleanup, check.KeysSetAside = n.cleanupReport(), int(n.keysSetAside.Load())
	check.StartProblem, check.OutOfSync = n.startCheck.problem(), int(n.stuckKeys.Load())
	if view, err := n.store.View(); err == nil {
		defer view.Close()
		check.Undecryptable, _ = n.countDamagedBlobs(view)
	}
	return check
}

// lastSelfCheck returns the last thing that a member has said about its certificate and backups since this node started.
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

// ownReport returns this node's report, without NotReady, KeyParts and SelfCheck.
func (p *peerMonitor) ownReport() peerReport {
	disk := p.disk.status()
	return peerReport{Number: p.number, Free: disk.Free, Low: disk.Low, Clock: wallClock(), Time: p.clock.reliableNow(), Applied: p.store.AppliedIndex(),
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

// clockOf compares the clock of a member's machine with the cluster's time. It returns nil if one of them is not known.
func (p *peerMonitor) clockOf(number uint32) *client.Clock {
	r, known := p.lastReport(number)
	now := p.clock.Now()
	if !known || now.IsZero() {
		return nil
	}
	ahead := reading{r.Clock, r.sampledAt}.now().Sub(now)
	return &client.Clock{AheadSeconds: ahead.Round(time.Millisecond).Seconds(), Wrong: ahead.Abs() > clockTolerance}
}

// waitForTime returns nil when this node knows the cluster's time, and an error if ctx ends before.
func (p *peerMonitor) waitForTime(ctx context.Context) error {
	for p.clock.reliableNow().IsZero() {
		if p.askAll(ctx); !p.clock.reliableNow().IsZero() {
			break
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w: %w", errTimeUnknown, ctx.Err())
		case <-time.After(firstTimeInterval):
		}
	}
	return nil
}

const (
	// clockTolerance is how far a clock may be from the cluster's time. If it is further away, the clock is wrong.
	clockTolerance = 5 * time.Second
	// clockSaveInterval is how often a node saves the cluster's time.
	clockSaveInterval = time.Minute
	// clockFileName is the file in data_dir whose modification time is the cluster's time when this node last saved it.
	clockFileName = "clock"
)

// clusterClock has the cluster's time. The node uses it for all decisions and records, because the clock of one machine may be wrong. With a wrong clock, a
// deleted key could be purged too early.
//
// The cluster's time is the time on which the clocks of more than half of the members with a vote agree. Until the next reports arrive, and while no such
// majority agrees, the cluster's time goes on with the monotonic clock of this process.
//
// Only one goroutine at a time may call adjust. All other methods are safe for concurrent use.
type clusterClock struct {
	log         hclog.Logger
	path        string
	reading     atomic.Pointer[reading] // nil: the cluster's time is not known yet
	machineTime atomic.Int64            // the time of this machine's clock at the reading, in nanoseconds since 1970

	lastSaved time.Time // the zero time if none was saved
	wrong     bool      // the log says that this machine's clock is wrong
}

// reading is what a clock showed at some moment.
type reading struct {
	time time.Time
	at   time.Time // with a monotonic clock reading
}

// now returns what the clock shows now.
func (r reading) now() time.Time { return r.time.Add(time.Since(r.at)) }

func newClusterClock(dataDir string, log hclog.Logger) *clusterClock {
	c := &clusterClock{log: log, path: filepath.Join(dataDir, clockFileName)}
	if info, err := os.Stat(c.path); err == nil {
		c.lastSaved = info.ModTime()
	}
	return c
}

// Now returns the cluster's time, or the zero time if this node does not know it yet. After replica.Read the node knows it.
func (c *clusterClock) Now() time.Time {
	if r := c.reading.Load(); r != nil {
		return r.now()
	}
	return time.Time{}
}

// reliableNow returns the cluster's time, or the zero time if this node does not know it. If the machine's clock has jumped since the last reports, the node
// does not know it either: the machine may have been suspended, and the monotonic clock does not run then.
func (c *clusterClock) reliableNow() time.Time {
	r := c.reading.Load()
	if r == nil || (wallClock().Sub(time.Unix(0, c.machineTime.Load()))-time.Since(r.at)).Abs() >= clockTolerance {
		return time.Time{}
	}
	return r.now()
}

// nowOrMachineTime returns the cluster's time, or this machine's time if the node does not know it. A node that belongs to no cluster yet needs that to check
// certificates.
func (c *clusterClock) nowOrMachineTime() time.Time {
	if now := c.Now(); !now.IsZero() {
		return now
	}
	return wallClock()
}

// adjust sets the cluster's time from the reports of members with a vote. members is the number of all members with a vote.
func (c *clusterClock) adjust(reports []peerReport, members int) {
	var clocks, kept []time.Time
	for _, r := range reports {
		clocks = append(clocks, reading{r.Clock, r.sampledAt}.now())
		if !r.Time.IsZero() {
			kept = append(kept, reading{r.Time, r.sampledAt}.now())
		}
	}
	before := c.reliableNow()
	next, agreed := majorityTime(clocks, members)
	if !agreed {
		next = before
	}
	if next.IsZero() {
		next = initialTime(clocks, kept, members, c.lastSaved)
	}
	if next.IsZero() {
		return
	}
	if step := next.Sub(before); !before.IsZero() && step.Abs() > clockTolerance {
		c.log.Warn("the cluster's time has changed, because the clocks of most nodes have changed", "by", step.Round(time.Second).String())
	}
	c.machineTime.Store(wallClock().UnixNano())
	c.reading.Store(&reading{next, time.Now()})
	c.reportWrongClock(wallClock().Sub(next))
	c.save(next)
}

// majorityTime returns the time that more than half of all members' clocks show, and false if there is none.
func majorityTime(clocks []time.Time, members int) (time.Time, bool) {
	if len(clocks) == 0 {
		return time.Time{}, false
	}
	middle, near := median(clocks), 0
	for _, t := range clocks {
		if t.Sub(middle).Abs() <= clockTolerance {
			near++
		}
	}
	return middle, near > members/2
}

// initialTime returns the cluster's time if this node does not know it, and no majority of the clocks agrees. kept has the cluster's time as other members know
// it. If no member knows it, because all nodes have just started, initialTime returns the median of the clocks. Then more than half of the members must have
// answered, and a clock that is behind last, the last saved time, does not count. initialTime returns the zero time if the cluster's time cannot be known yet.
func initialTime(clocks, kept []time.Time, members int, last time.Time) time.Time {
	switch {
	case len(kept) > 0:
		return median(kept)
	case len(clocks) <= members/2:
		return time.Time{}
	}
	if possible := slices.DeleteFunc(slices.Clone(clocks), last.Add(-clockTolerance).After); len(possible) > 0 {
		clocks = possible
	}
	return median(clocks)
}

// median returns the time in the middle. If there are two, it returns the earlier one: it is better to purge a deleted key too late than too early.
func median(times []time.Time) time.Time {
	sorted := slices.SortedFunc(slices.Values(times), time.Time.Compare)
	return sorted[(len(sorted)-1)/2]
}

// reportWrongClock logs when this machine's clock becomes wrong, and when it is right again.
func (c *clusterClock) reportWrongClock(ahead time.Duration) {
	limit := clockTolerance
	if c.wrong {
		limit /= 2 // so that a clock near the limit does not fill the log
	}
	wrong := ahead.Abs() > limit
	if wrong == c.wrong {
		return
	}
	c.wrong = wrong
	if wrong {
		c.log.Warn("the clock of this machine is wrong: set it. The node uses the time of the cluster", "ahead_of_cluster", ahead.Round(time.Second).String())
	} else {
		c.log.Info("the clock of this machine is right again")
	}
}

// save saves the cluster's time for initialTime at the next start.
func (c *clusterClock) save(now time.Time) {
	if now.Sub(c.lastSaved).Abs() < clockSaveInterval {
		return
	}
	c.lastSaved = now
	file, err := os.OpenFile(c.path, os.O_CREATE|os.O_RDONLY, 0o600)
	if err == nil {
		err = errors.Join(file.Close(), os.Chtimes(c.path, now, now))
	}
	if err != nil {
		c.log.Debug("cannot save the cluster's time", "file", c.path, "error", err)
	}
}
