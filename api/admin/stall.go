package admin

import (
	"context"
	"slices"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

const (
	// idleLimit is how long an order may make no progress without a known cause.
	idleLimit = 30 * time.Second
	// slowestVerification is the time for one key while units give way to clients. The state shows
	// the progress of a verifier only at the end of a partition.
	slowestVerification = time.Millisecond
	// stallDelay is how long a cause lasts before its notification. A node restarts in less.
	stallDelay = 10 * time.Second
	// peopleDelay is stallDelay for key parts and signatures, which people need time to enter.
	peopleDelay = 45 * time.Second
)

// findStall decides whether an open order is stalled, and why. The result is zero if it is not.
// isIdle says that the order has made no progress for too long.
func findStall(r client.RotationStatus, members []client.Member, isIdle bool) fsm.Stall {
	lowDisk := lowOnDisk(members)
	var awaited, down []uint32
	for _, u := range r.Units {
		if u.AwaitedStatement != "" {
			awaited = append(awaited, u.Number)
		}
		if !u.Alive && r.Awaits(u) {
			down = append(down, u.Number)
		}
	}
	rewraps := r.State == client.StateRewrapping
	switch {
	case !slices.ContainsFunc(members, isLeader):
		return fsm.Stall{Cause: client.StallNoLeader}
	case r.State == client.StateBlocked:
		return fsm.Stall{Cause: client.StallBlocked}
	case down != nil:
		return fsm.Stall{Cause: client.StallUnitDown, Units: down}
	case rewraps && r.Throttle != nil && r.Throttle.Paused:
		return fsm.Stall{Cause: client.StallPaused, By: r.Throttle.By}
	// Verifiers go on while a disk is nearly full, but the leader does not replace one that fails.
	case lowDisk != nil && (rewraps || isIdle && r.State == client.StateVerifying):
		return fsm.Stall{Cause: client.StallDisk, Units: lowDisk}
	case r.State == client.StateLoading && r.Order.KeyParts > 0:
		return fsm.Stall{Cause: client.StallKeyParts}
	case r.State == client.StateCommitting && awaited == nil:
		return fsm.Stall{Cause: client.StallSignatures}
	case r.State == client.StateRewrapped:
		return fsm.Stall{Cause: client.StallActivation}
	case !isIdle:
		return fsm.Stall{}
	case rewraps || r.State == client.StateVerifying:
		awaited = unitsWithWork(r.Partitions.List)
	}
	return fsm.Stall{Cause: client.StallNoProgress, Units: awaited}
}

// unitsWithWork returns the units that should rewrap or verify a partition now.
func unitsWithWork(partitions []client.Partition) (units []uint32) {
	for _, p := range partitions {
		unit := p.Owner
		if p.Written {
			unit = p.Verifier
		}
		if unit != 0 && !p.Verified {
			units = append(units, unit)
		}
	}
	slices.Sort(units)
	return slices.Compact(units)
}

// describeStall adds the texts for people. It returns nil if the order goes on.
func describeStall(s fsm.Stall) *client.Stall {
	out := &client.Stall{Cause: s.Cause, Units: s.Units}
	units := joinNumbers(s.Units)
	switch s.Cause {
	case "":
		return nil
	case client.StallNoLeader:
		out.WaitsFor = "the cluster to have a leader"
		out.Advice = "Start the nodes that are down: more than half must run"
	case client.StallBlocked:
		out.WaitsFor = "a decision about keys that cannot be decrypted"
		out.Advice = "Start the nodes that are down, exclude the keys " +
			"(`tumbler tke rotation quarantine`), or cancel"
	case client.StallUnitDown:
		out.WaitsFor = "crypto unit " + units + " to answer"
		out.Advice = "Start node " + units + ", or check the network"
	case client.StallPaused:
		out.WaitsFor = s.By + ", who paused it"
		out.Advice = "Continue it with `tumbler tke rotation resume`"
	case client.StallDisk:
		out.WaitsFor = "free space on the disk of node " + units
		out.Advice = "Free up space in `data_dir`, and the rotation continues automatically"
	case client.StallKeyParts:
		out.WaitsFor = "the parts of the new master key"
		out.Advice = "Custodians load them with `tumbler tke app` or `tumbler tke cryptounit-mk-load`"
	case client.StallSignatures:
		out.WaitsFor = "administrators to approve the new master key"
		out.Advice = "`tumbler tke app` shows what they must sign"
	case client.StallActivation:
		out.WaitsFor = "an administrator to activate the new master key"
		out.Advice = "Run `tumbler tke rotation activate`"
	case client.StallSecondSite:
		out.WaitsFor = "the link to the second site"
		out.Advice = "It continues when the link is back. If that site is lost, cancel the rotation, " +
			"or run `tumbler cluster sites set --second-site off`"
	default:
		out.WaitsFor = "the leader to assign its work"
		out.Advice = "The cause is unknown: check that all nodes run, and read the leader's log"
		if units != "" {
			out.WaitsFor = "crypto unit " + units + " to make progress"
			out.Advice = "The cause is unknown: check the log, disk and network of node " + units
		}
	}
	return out
}

// stallText returns what follows the name of an order in a notification or a warning.
func stallText(s *client.Stall) string { return " is waiting for " + s.WaitsFor + ". " + s.Advice }

// stallWatch remembers what this node has seen of the open order. The state has no time of the last
// progress.
type stallWatch struct {
	mu        sync.Mutex
	report    fsm.ReportStall // the newest finding
	causeFrom time.Time       // since when the order has the cause in report
	idleFrom  time.Time       // since when it could have made progress, and has made none
}

// observeStall returns the report about the open order, and how long its cause has lasted.
func (s *Server) observeStall(v *fsm.View, status client.RotationStatus) (fsm.ReportStall, time.Duration) {
	r, _ := v.Rotation()
	members, now := s.backend.Cluster.Members(), s.now()
	progress := uint64(len(r.Steps)+len(v.Evidence().Statements)) + r.Rewrapped.Total()
	limit := idleLimit
	if p := r.Rewrap.Partitions; r.State == fsm.StateVerifying && len(p) > 0 {
		limit = max(limit, time.Duration(p[0].End-p[0].From)*slowestVerification)
	}

	w := &s.stalls
	w.mu.Lock()
	defer w.mu.Unlock()
	// The cluster's time is zero until this node knows it, and can be set back.
	isNew := w.report.Order != r.Order || w.idleFrom.IsZero() || w.idleFrom.Sub(now) > stallDelay
	stall := findStall(status, members, false)
	if stall.Cause != client.StallNoLeader && r.State == fsm.StateRewrapped && v.Sites().Down.Index != 0 {
		stall = fsm.Stall{Cause: client.StallSecondSite}
	}
	if isNew || stall.Cause != "" || progress != w.report.Progress {
		w.idleFrom = now
	} else if now.Sub(w.idleFrom) >= limit {
		stall = findStall(status, members, true)
	}
	if isNew || stall.Cause != w.report.Stall.Cause {
		w.causeFrom = now
	}
	w.report = fsm.ReportStall{Order: r.Order, Stall: stall, Progress: progress, At: fsm.TimeOf(now),
		Expected: stall.Cause == client.StallKeyParts || stall.Cause == client.StallSignatures}
	return w.report, now.Sub(w.causeFrom)
}

// CheckProgress checks whether the open order is stalled. On the leader it causes one notification
// for each stall. Every node calls it about once a second.
func (s *Server) CheckProgress(ctx context.Context, leads bool) error {
	var news *fsm.ReportStall
	err := s.viewLocal(func(v *fsm.View) error {
		if !v.ServiceState().Rotation.Open() {
			return nil
		}
		status, err := s.lastRotation(v)
		if err != nil || !leads || v.Cluster().FeatureLevel < fsm.RetirementLevel {
			return err
		}
		report, lasted := s.observeStall(v, status)
		if c := report.Stall.Cause; c == client.StallBlocked || c == client.StallActivation {
			report.Stall = fsm.Stall{} // the state has made a notification, but an earlier stall ends
		}
		last, err := v.LastStall(report.Order)
		if isStallNews(report, last, lasted) {
			news = &report
		}
		return err
	})
	if err == nil && news != nil {
		_, err = s.backend.Proposer.Propose(ctx, news)
	}
	return err
}

// isStallNews reports whether the state needs a report whose cause has lasted so long.
func isStallNews(report, last fsm.ReportStall, lasted time.Duration) bool {
	switch report.Stall.Cause {
	case last.Stall.Cause, client.StallNoLeader:
		return false
	case "": // only progress ends a stall: a leader that has just started may not know the cause yet
		return report.Progress != last.Progress
	}
	return lasted >= peopleDelay || lasted >= stallDelay && !report.Expected
}
