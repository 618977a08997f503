package rewrap

import (
	"slices"
	"sync"
	"time"

	"tumbler/fsm"
)

// stallPenalty is how many leases long a unit counts as stalled. That ends earlier if the unit
// makes progress.
const stallPenalty = 4

// Planner remembers when units made progress, and what verifiers reported. Each leader starts with
// a new one: that only delays the replacement of a stalled unit by the time of one lease. Its
// methods are safe for concurrent use.
type Planner struct {
	lease time.Duration

	mu        sync.Mutex
	order     fsm.Digest // the order to which the other fields belong
	seen      []lastSeen // previous state of each partition, by index
	writers   stallDetector
	verifiers stallDetector
	failures  []VerifyFailure
}

// lastSeen is what the Planner saw of a partition in the previous call of Next.
type lastSeen struct {
	partition  fsm.Partition
	hadSuspect bool
	extended   bool // the units got another lease after a suspect blob was repaired, which happens once
}

// NewPlanner returns a Planner. A unit that makes no progress for the time lease loses its
// partitions.
func NewPlanner(lease time.Duration) *Planner { return &Planner{lease: lease} }

// AddFailure adds a failure for the next plan. It ignores failures that it knows already, and
// failures of another order.
func (p *Planner) AddFailure(f VerifyFailure) {
	p.mu.Lock()
	defer p.mu.Unlock()
	known := slices.ContainsFunc(p.failures, func(g VerifyFailure) bool {
		g.Detail = f.Detail
		return f == g
	})
	if f.Order == p.order && !known {
		p.failures = append(p.failures, f)
	}
}

// Next returns the command that the leader should propose now, or nil. The leader calls it after
// every change of the rotation, and several times in each lease so that it notices progress.
func (p *Planner) Next(r fsm.Rotation, live []LiveUnit, now time.Time) *fsm.AssignPartitions {
	if !acceptsBatches(r.State) {
		return nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	live = slices.DeleteFunc(slices.Clone(live), func(u LiveUnit) bool { return !slices.Contains(r.Params.Units, u.Number) })
	unreachable := slices.DeleteFunc(slices.Clone(r.Params.Units), func(n uint32) bool {
		return slices.ContainsFunc(live, func(u LiveUnit) bool { return u.Number == n })
	})
	if p.order != r.Order || len(p.seen) != len(r.Rewrap.Partitions) {
		p.order, p.seen, p.failures = r.Order, make([]lastSeen, len(r.Rewrap.Partitions)), nil
		p.writers, p.verifiers = newStallDetector(p.lease), newStallDetector(p.lease)
	}
	for _, n := range unreachable {
		p.writers.forget(n)
		p.verifiers.forget(n)
	}
	p.observe(r, now)
	changes := Plan(PlanInput{
		Rotation: r, Live: live, StalledWriters: p.writers.stalled(now), StalledVerifiers: p.verifiers.stalled(now), Failures: p.failures,
	})
	if len(changes) == 0 && slices.Equal(unreachable, r.Unreachable) {
		return nil
	}
	return &fsm.AssignPartitions{Order: r.Order, Assignments: changes, Unreachable: unreachable, At: fsm.TimeOf(now)}
}

// observe compares the partitions with their previous state, and notes which units made progress
// and which stalled. A unit does not stall while it waits for a suspect blob or while the rotation
// is paused. A unit gets more time if a limit makes it slow.
func (p *Planner) observe(r fsm.Rotation, now time.Time) {
	p.writers.lease, p.verifiers.lease = p.lease+throttleExtraTime(r), p.lease
	if len(r.Rewrap.Partitions) > 0 {
		p.verifiers.lease += adaptiveExtraTime(r.Rewrap.Partitions[0].End - r.Rewrap.Partitions[0].From)
	}
	for i, current := range r.Rewrap.Partitions {
		s := &p.seen[i]
		previous, suspect := s.partition, hasSuspectBlob(r, current)
		reassigned := current.Lease != previous.Lease || current.Pass != previous.Pass
		if reassigned {
			p.writers.resetTimer(current.Owner, now)
		} else if current.Cursor != previous.Cursor {
			p.writers.madeProgress(current.Owner, now)
		}
		if reassigned || current.Verifier != previous.Verifier || current.Written() != previous.Written() {
			p.verifiers.resetTimer(current.Verifier, now)
		}
		if current.VerifiedBy != previous.VerifiedBy && current.VerifiedBy != 0 {
			p.verifiers.madeProgress(current.VerifiedBy, now)
		}
		if reassigned || current.Cursor != previous.Cursor {
			s.extended = false
		}
		if s.hadSuspect && !suspect && !s.extended {
			p.writers.resetTimer(current.Owner, now)
			p.verifiers.resetTimer(current.Verifier, now)
			s.extended = true
		}
		s.partition, s.hadSuspect = current, suspect
	}
	for _, s := range p.seen {
		switch q := s.partition; {
		case s.hadSuspect || q.VerifiedBy != 0:
		case q.Written():
			p.verifiers.check(q.Verifier, now)
		case r.CurrentThrottle().Paused:
			p.writers.resetTimer(q.Owner, now)
		default:
			p.writers.check(q.Owner, now)
		}
	}
	p.failures = slices.DeleteFunc(p.failures, func(f VerifyFailure) bool {
		return int(f.Partition) >= len(p.seen) || f.Pass < p.seen[f.Partition].partition.Pass
	})
}

// stallDetector finds the units that make no progress with one kind of work: to rewrap, or to
// verify. A unit that stalled counts as stalled for a while. Otherwise it would have the least
// work, and would get all its partitions back.
type stallDetector struct {
	lease      time.Duration
	progressAt map[uint32]time.Time // by unit: when its lease began
	stalledAt  map[uint32]time.Time // by unit: since when it counts as stalled
}

func newStallDetector(lease time.Duration) stallDetector {
	return stallDetector{lease: lease, progressAt: map[uint32]time.Time{}, stalledAt: map[uint32]time.Time{}}
}

// resetTimer starts a new lease of the unit.
func (w *stallDetector) resetTimer(unit uint32, now time.Time) { w.progressAt[unit] = now }

// madeProgress starts a new lease of the unit, which no longer counts as stalled.
func (w *stallDetector) madeProgress(unit uint32, now time.Time) {
	w.progressAt[unit] = now
	delete(w.stalledAt, unit)
}

func (w *stallDetector) forget(unit uint32) {
	delete(w.progressAt, unit)
	delete(w.stalledAt, unit)
}

// check notes that the unit has stalled, if it made no progress during its lease. The unit must
// have work.
func (w *stallDetector) check(unit uint32, now time.Time) {
	since, known := w.progressAt[unit]
	if !known {
		w.progressAt[unit] = now
	}
	if _, late := w.stalledAt[unit]; known && !late && now.Sub(since) >= w.lease {
		w.stalledAt[unit] = now
	}
}

// stalled returns the units that count as stalled.
func (w *stallDetector) stalled(now time.Time) map[uint32]bool {
	stalled := map[uint32]bool{}
	for unit, at := range w.stalledAt {
		if now.Sub(at) >= stallPenalty*w.lease {
			w.madeProgress(unit, now)
			continue
		}
		stalled[unit] = true
	}
	return stalled
}
