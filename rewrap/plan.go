package rewrap

import (
	"slices"

	"tumbler/fsm"
)

// LiveUnit is a unit of the rotation that the leader has contact with, and that is not fenced.
type LiveUnit struct {
	Number uint32
	Role   fsm.Role
}

// PlanInput has everything that Plan depends on.
type PlanInput struct {
	Rotation         fsm.Rotation
	Live             []LiveUnit
	StalledWriters   map[uint32]bool // units that rewrapped nothing for the time of a lease, although they had to
	StalledVerifiers map[uint32]bool // units that verified nothing for the time of a lease, although they had to
	Failures         []VerifyFailure // failures of an earlier pass do not count
}

// Plan returns the assignments that the rewrap needs to go on. If they are applied and nothing else
// changes, the next call returns none.
//
//   - A partition that is not rewrapped yet needs a live owner: an operational unit, or a recovery
//     unit if no operational unit is live. An owner that stalled is replaced.
//   - A partition needs a live verifier that rewrapped none of it. Plan replaces a verifier that
//     stalled, and prefers the unit with the least work.
//   - A partition is rewrapped again from its beginning if its rewrapped blobs are corrupt. The
//     same happens if several units are live, but all of them have rewrapped some of the partition.
//     It also happens if all units that could verify the partition have stalled, while at least two
//     others make progress.
//
// A partition with suspect blobs keeps its live owner and verifier. They wait until these blobs are
// repaired or quarantined.
func Plan(s PlanInput) []fsm.Assignment {
	if !acceptsBatches(s.Rotation.State) || len(s.Live) == 0 {
		return nil
	}
	p := &planState{PlanInput: s, jobs: map[uint32]int{}, writeJobs: map[uint32]int{}}
	for _, u := range s.Live {
		p.jobs[u.Number] = 0
	}
	partitions := s.Rotation.Rewrap.Partitions
	for _, q := range partitions {
		p.countJobs(q, 1)
	}
	var changes []fsm.Assignment
	for _, q := range partitions {
		if q.VerifiedBy != 0 {
			continue
		}
		a := fsm.Assignment{Partition: q.Index, Lease: q.Lease}
		p.countJobs(q, -1)
		if p.mustRestart(q) {
			a.Reset = true
			was := q.Writers
			q.Cursor, q.Pass, q.Writers, q.Verifier = q.From, q.Pass+1, nil, 0
			a.Owner = p.chooseOwner(was)
		} else if !q.Written() && !p.keepsOwner(q) {
			a.Owner = p.chooseOwner(nil)
		}
		if a.Owner != 0 {
			q.Owner = a.Owner
		}
		if !p.keepsVerifier(q) {
			a.Verifier = p.chooseVerifier(q)
		}
		if a.Verifier != 0 {
			q.Verifier = a.Verifier
		}
		p.countJobs(q, 1)
		if a.Reset || a.Owner != 0 || a.Verifier != 0 {
			changes = append(changes, a)
		}
	}
	return changes
}

// planState is the input of Plan, together with the number of jobs that each live unit has.
type planState struct {
	PlanInput
	jobs      map[uint32]int // by unit: number of partitions to rewrap or to verify
	writeJobs map[uint32]int // by unit: number of partitions to rewrap
}

func (p *planState) isLive(unit uint32) bool { _, ok := p.jobs[unit]; return ok }

// countJobs adds n to the jobs of the partition's owner and of its verifier.
func (p *planState) countJobs(q fsm.Partition, n int) {
	if p.isLive(q.Owner) && !q.Written() {
		p.jobs[q.Owner] += n
		p.writeJobs[q.Owner] += n
	}
	if p.isLive(q.Verifier) && q.VerifiedBy == 0 {
		p.jobs[q.Verifier] += n
	}
}

// hasSuspectBlob reports whether some unit could not decrypt a blob of the partition.
func hasSuspectBlob(r fsm.Rotation, q fsm.Partition) bool {
	return slices.ContainsFunc(r.SuspectBlobs, func(b fsm.SuspectBlob) bool { return b.Number >= q.From && b.Number < q.End })
}

// hasFailure reports whether a unit has reported a failure of this kind in the current pass of the
// partition. unit 0 stands for any unit.
func (p *planState) hasFailure(kind VerifyFailureKind, q fsm.Partition, unit uint32) bool {
	return slices.ContainsFunc(p.Failures, func(f VerifyFailure) bool {
		return f.Kind == kind && f.Order == p.Rotation.Order && f.Partition == q.Index && f.Pass == q.Pass && (unit == 0 || f.Unit == unit)
	})
}

// hasWritten reports whether the unit rewrapped some of the partition in its current pass. Then the
// unit must not verify the partition.
func (p *planState) hasWritten(q fsm.Partition, unit uint32) bool {
	return slices.Contains(q.Writers, unit) || p.hasFailure(WrittenByVerifier, q, unit)
}

// mustRestart reports whether the partition must be rewrapped again from its beginning. A unit that
// counts as stalled may only be slow. So a partition restarts because of stalled units only if at
// least two other units make progress.
func (p *planState) mustRestart(q fsm.Partition) bool {
	if !q.Written() {
		return false
	}
	if p.hasFailure(CorruptPartition, q, 0) {
		return true
	}
	active, canVerify, activeCanVerify := 0, 0, 0
	for _, u := range p.Live {
		stalled, can := p.StalledVerifiers[u.Number], !p.hasWritten(q, u.Number)
		if !stalled {
			active++
		}
		if can {
			canVerify++
		}
		if can && !stalled {
			activeCanVerify++
		}
	}
	return len(p.Live) > 1 && canVerify == 0 || active > 1 && activeCanVerify == 0
}

// keepsOwner reports whether the partition can keep its owner: the owner is live, and it makes
// progress, waits for a suspect blob, or no better unit is live.
func (p *planState) keepsOwner(q fsm.Partition) bool {
	return p.isLive(q.Owner) && (hasSuspectBlob(p.Rotation, q) || !p.StalledWriters[q.Owner] || p.leastBusyWriter(nil) == 0)
}

// leastBusyWriter returns the unit with the fewest partitions to rewrap. It leaves out stalled
// units and the units in avoid. It returns a recovery unit only if no operational unit is left, and
// 0 if no unit is left at all.
func (p *planState) leastBusyWriter(avoid []uint32) uint32 {
	for _, role := range []fsm.Role{fsm.RoleOperational, fsm.RoleRecovery} {
		if n := p.leastBusy(p.writeWeight, func(u LiveUnit) bool {
			return u.Role == role && !p.StalledWriters[u.Number] && !slices.Contains(avoid, u.Number)
		}); n != 0 {
			return n
		}
	}
	return 0
}

// chooseOwner returns the next owner of a partition. It returns a stalled unit or one of avoid only
// if there is no other.
func (p *planState) chooseOwner(avoid []uint32) uint32 {
	if n := p.leastBusyWriter(avoid); n != 0 {
		return n
	}
	if n := p.leastBusyWriter(nil); n != 0 {
		return n
	}
	if n := p.leastBusy(p.writeWeight, func(u LiveUnit) bool { return u.Role == fsm.RoleOperational }); n != 0 {
		return n
	}
	return p.leastBusy(p.writeWeight, func(LiveUnit) bool { return true })
}

// keepsVerifier reports whether the partition can keep its verifier: the verifier is allowed to
// verify, and it makes progress, waits for a suspect blob, or cannot start yet.
func (p *planState) keepsVerifier(q fsm.Partition) bool {
	return p.mayVerify(q, q.Verifier) && (!q.Written() || hasSuspectBlob(p.Rotation, q) || !p.StalledVerifiers[q.Verifier])
}

// mayVerify reports whether the unit is live and allowed to verify the partition: it has rewrapped
// none of it, and will not do so as its owner.
func (p *planState) mayVerify(q fsm.Partition, unit uint32) bool {
	return p.isLive(unit) && !p.hasWritten(q, unit) && (q.Written() || unit != q.Owner)
}

// chooseVerifier returns another verifier than the current one, or 0 if there is none. It returns a
// stalled unit only if the current verifier is not allowed to verify.
func (p *planState) chooseVerifier(q fsm.Partition) uint32 {
	n := p.leastBusy(p.verifyWeight, func(u LiveUnit) bool {
		return u.Number != q.Verifier && p.mayVerify(q, u.Number) && !p.StalledVerifiers[u.Number]
	})
	if n == 0 && !p.mayVerify(q, q.Verifier) {
		n = p.leastBusy(p.verifyWeight, func(u LiveUnit) bool { return p.mayVerify(q, u.Number) })
	}
	return n
}

// writeWeight orders units by their partitions to rewrap, and then by all their jobs.
func (p *planState) writeWeight(u LiveUnit) [2]int {
	return [2]int{p.writeJobs[u.Number], p.jobs[u.Number]}
}

// verifyWeight orders units by all their jobs. Of two equal ones the recovery unit comes first,
// because it serves no clients.
func (p *planState) verifyWeight(u LiveUnit) [2]int {
	if u.Role == fsm.RoleRecovery {
		return [2]int{p.jobs[u.Number], 0}
	}
	return [2]int{p.jobs[u.Number], 1}
}

// leastBusy returns the live unit with the least weight among those for which fits returns true, or
// 0 if there is none. If several have the same weight, it returns the one with the lowest number.
func (p *planState) leastBusy(weigh func(LiveUnit) [2]int, fits func(LiveUnit) bool) uint32 {
	best, least := uint32(0), [2]int{}
	for _, u := range p.Live {
		if !fits(u) {
			continue
		}
		w := weigh(u)
		if c := slices.Compare(w[:], least[:]); best == 0 || c < 0 || c == 0 && u.Number < best {
			best, least = u.Number, w
		}
	}
	return best
}
