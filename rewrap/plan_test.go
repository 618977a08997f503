package rewrap

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"tumbler/fsm"
)

const lease = time.Minute

func fixedTime() time.Time { return time.Unix(1_000_000, 0) }

// simulation is a rotation with units that do their jobs, unless they are down or stalled. It has
// no keys.
type simulation struct {
	rotation fsm.Rotation
	units    []LiveUnit
	dead     map[uint32]bool
	stalled  map[uint32]bool // live, but without progress
	written  map[string]bool // by passName: passes that a unit has noted in its file
	planner  *Planner
	now      time.Time
}

func newSimulation(units []LiveUnit, partitions int) *simulation {
	s := &simulation{
		units: units, dead: map[uint32]bool{}, stalled: map[uint32]bool{}, written: map[string]bool{}, planner: NewPlanner(lease), now: fixedTime(),
	}
	s.rotation = fsm.Rotation{Order: fsm.Digest{1}, State: fsm.StateRewrapping}
	for _, u := range units {
		s.rotation.Params.Units = append(s.rotation.Params.Units, u.Number)
	}
	for i := range partitions {
		from := uint64(i)*10 + 1
		s.rotation.Rewrap.Partitions = append(s.rotation.Rewrap.Partitions, fsm.Partition{Index: uint32(i), From: from, End: from + 10, Cursor: from, Pass: 1})
	}
	return s
}

func (s *simulation) live() (live []LiveUnit) {
	for _, u := range s.units {
		if !s.dead[u.Number] {
			live = append(live, u)
		}
	}
	return live
}

// passName identifies one pass of a partition by one unit.
func passName(unit uint32, p *fsm.Partition) string { return fmt.Sprint(unit, p.Index, p.Pass) }

// apply changes the rotation as the replicated state does.
func (s *simulation) apply(t *rapid.T, c *fsm.AssignPartitions) {
	for _, a := range c.Assignments {
		p := &s.rotation.Rewrap.Partitions[a.Partition]
		if a.Lease != p.Lease {
			t.Fatalf("partition %d has lease %d, but the plan is for lease %d", p.Index, p.Lease, a.Lease)
		}
		if p.VerifiedBy != 0 {
			t.Fatalf("partition %d is verified, and changed: %+v", p.Index, a)
		}
		if a.Reset {
			if !p.Written() {
				t.Fatalf("partition %d is reset before it was rewrapped", p.Index)
			}
			p.Pass, p.Cursor, p.Writers, p.Verifier = p.Pass+1, p.From, nil, 0
		}
		if a.Owner != 0 {
			p.Owner, p.Lease = a.Owner, p.Lease+1
		}
		if a.Verifier != 0 {
			p.Verifier = a.Verifier
		}
	}
	s.rotation.Unreachable = c.Unreachable
}

// plan applies the next plan, and checks that each partition has an owner or a verifier that can
// work on it.
func (s *simulation) plan(t *rapid.T) {
	c := s.planner.Next(s.rotation, s.live(), s.now)
	if c != nil {
		s.apply(t, c)
	}
	live := map[uint32]bool{}
	operational := false
	for _, u := range s.live() {
		live[u.Number] = true
		operational = operational || u.Role == fsm.RoleOperational && !s.stalled[u.Number]
	}
	for _, p := range s.rotation.Rewrap.Partitions {
		if len(live) > 0 && !p.Written() && !live[p.Owner] {
			t.Fatalf("partition %d has the dead owner %d", p.Index, p.Owner)
		}
		may := slices.ContainsFunc(s.live(), func(u LiveUnit) bool {
			return !slices.Contains(p.Writers, u.Number) && !s.planner.knowsFailure(WrittenByVerifier, &p, u.Number)
		})
		if p.Written() && p.VerifiedBy == 0 && may && (!live[p.Verifier] || slices.Contains(p.Writers, p.Verifier)) {
			t.Fatalf("partition %d has the verifier %d; live units: %v, writers: %v", p.Index, p.Verifier, s.live(), p.Writers)
		}
		if p.Written() && p.VerifiedBy == 0 && !may && len(live) > 1 {
			t.Fatalf("every unit has rewrapped some of partition %d, and it is not reset", p.Index)
		}
	}
	if again := s.planner.Next(s.rotation, s.live(), s.now); again != nil {
		t.Fatalf("a second plan without a change returns %+v, after %+v", again, c)
	}
}

func (p *Planner) knowsFailure(kind VerifyFailureKind, q *fsm.Partition, unit uint32) bool {
	return slices.ContainsFunc(p.failures, func(f VerifyFailure) bool {
		return f.Kind == kind && f.Partition == q.Index && f.Pass == q.Pass && f.Unit == unit
	})
}

// work lets a unit do a part of one job. It returns false if the unit has no job or cannot work.
func (s *simulation) work(unit uint32, batch uint64, corrupt bool) bool {
	if s.dead[unit] || s.stalled[unit] {
		return false
	}
	for i := range s.rotation.Rewrap.Partitions {
		p := &s.rotation.Rewrap.Partitions[i]
		switch {
		case !p.Written() && p.Owner == unit:
			s.written[passName(unit, p)] = true
			if batch == 0 {
				return true // the unit noted the partition, and proposed no batch
			}
			p.Cursor = min(p.Cursor+batch, p.End)
			if !slices.Contains(p.Writers, unit) {
				p.Writers = append(slices.Clone(p.Writers), unit)
			}
			return true
		case p.Written() && p.VerifiedBy == 0 && p.Verifier == unit:
			f := VerifyFailure{Order: s.rotation.Order, Partition: p.Index, Pass: p.Pass, Unit: unit}
			switch {
			case s.written[passName(unit, p)]:
				f.Kind = WrittenByVerifier
				s.planner.AddFailure(f)
			case corrupt:
				f.Kind = CorruptPartition
				s.planner.AddFailure(f)
			default:
				p.VerifiedBy = unit
			}
			return true
		}
	}
	return false
}

func (s *simulation) done() bool {
	return !slices.ContainsFunc(s.rotation.Rewrap.Partitions, func(p fsm.Partition) bool { return p.VerifiedBy == 0 })
}

// TestEveryPartitionEndsVerified: units and leaders fail and return at random. Once two units work
// again, every partition is rewrapped, and then verified by a unit that rewrapped none of it.
func TestEveryPartitionEndsVerified(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var units []LiveUnit
		for n := range rapid.IntRange(2, 6).Draw(t, "units") {
			role := fsm.RoleOperational
			if rapid.Bool().Draw(t, "recovery") {
				role = fsm.RoleRecovery
			}
			units = append(units, LiveUnit{uint32(n + 1), role})
		}
		s := newSimulation(units, rapid.IntRange(1, 12).Draw(t, "partitions"))
		unit := func() uint32 { return rapid.SampledFrom(units).Draw(t, "unit").Number }
		s.plan(t)
		for range rapid.IntRange(0, 60).Draw(t, "events") {
			switch rapid.IntRange(0, 9).Draw(t, "event") {
			case 0:
				s.dead[unit()] = true
			case 1:
				n := unit()
				delete(s.dead, n)
				delete(s.stalled, n)
			case 2:
				s.stalled[unit()] = true
			case 3:
				s.planner = NewPlanner(lease) // a new leader
			case 4:
				s.now = s.now.Add(time.Duration(rapid.IntRange(1, int(2*lease)).Draw(t, "time")))
			default:
				s.work(unit(), rapid.Uint64Range(0, 10).Draw(t, "batch"), rapid.IntRange(0, 9).Draw(t, "corrupt") == 0)
			}
			s.plan(t)
		}
		// At least two units work from now on.
		working := 0
		for _, u := range units {
			if working < 2 || rapid.Bool().Draw(t, "back") {
				delete(s.dead, u.Number)
				delete(s.stalled, u.Number)
				working++
			}
		}
		for round := 0; !s.done(); round++ {
			if round > 40*len(s.rotation.Rewrap.Partitions)+200 {
				t.Fatalf("the rewrap does not end: dead %v, stalled %v, %+v", s.dead, s.stalled, s.rotation.Rewrap.Partitions)
			}
			worked := false
			for _, u := range units {
				worked = s.work(u.Number, 10, false) || worked
			}
			if !worked {
				s.now = s.now.Add(lease)
			}
			s.plan(t)
		}
		for _, p := range s.rotation.Rewrap.Partitions {
			if slices.Contains(p.Writers, p.VerifiedBy) || s.written[passName(p.VerifiedBy, &p)] {
				t.Fatalf("partition %d was verified by unit %d, which rewrapped some of it; writers: %v", p.Index, p.VerifiedBy, p.Writers)
			}
		}
	})
}

func TestWorkIsSpreadEvenly(t *testing.T) {
	units := []LiveUnit{{1, fsm.RoleOperational}, {2, fsm.RoleOperational}, {3, fsm.RoleOperational}, {4, fsm.RoleRecovery}, {5, fsm.RoleRecovery}}
	s := newSimulation(units, 64)
	writes, all := map[uint32]int{}, map[uint32]int{}
	for _, a := range s.planner.Next(s.rotation, units, s.now).Assignments {
		writes[a.Owner]++
		all[a.Owner]++
		all[a.Verifier]++
	}
	for n := uint32(1); n <= 5; n++ {
		if n <= 3 != (writes[n] >= 21) || all[n] < 24 || all[n] > 27 {
			t.Errorf("unit %d rewraps %d partitions, and has %d jobs", n, writes[n], all[n])
		}
	}
}

func TestRecoveryUnitsWriteOnlyWhereNoOperationalUnitLives(t *testing.T) {
	s := newSimulation([]LiveUnit{{1, fsm.RoleOperational}, {4, fsm.RoleRecovery}, {5, fsm.RoleRecovery}}, 4)
	owners := func(live ...LiveUnit) (owners []uint32) {
		c := s.planner.Next(s.rotation, live, s.now)
		for _, a := range c.Assignments {
			p := &s.rotation.Rewrap.Partitions[a.Partition]
			p.Owner, p.Verifier, p.Lease = a.Owner, a.Verifier, p.Lease+1
			owners = append(owners, a.Owner)
		}
		s.rotation.Unreachable = c.Unreachable
		return owners
	}
	if got := owners(s.units...); !slices.Equal(got, []uint32{1, 1, 1, 1}) {
		t.Errorf("owners are %v", got)
	}
	if got := owners(s.units[1:]...); !slices.Equal(got, []uint32{4, 5, 4, 5}) {
		t.Errorf("without the operational unit owners are %v", got)
	}
}

// TestOwnerOfASuspectBlobIsNotStalled: an owner that waits for a suspect blob does not count as
// stalled. When the blob is repaired, the owner gets another lease.
func TestOwnerOfASuspectBlobIsNotStalled(t *testing.T) {
	units := []LiveUnit{{1, fsm.RoleOperational}, {2, fsm.RoleOperational}, {3, fsm.RoleRecovery}}
	s := newSimulation(units, 1)
	next := func(after time.Duration) *fsm.AssignPartitions {
		s.now = s.now.Add(after)
		return s.planner.Next(s.rotation, units, s.now)
	}
	c := next(0)
	p := &s.rotation.Rewrap.Partitions[0]
	p.Owner, p.Verifier, p.Lease = c.Assignments[0].Owner, c.Assignments[0].Verifier, 1
	s.rotation.SuspectBlobs = []fsm.SuspectBlob{{Number: 5, Units: []uint32{p.Owner}}}
	for range 5 {
		if c := next(lease); c != nil {
			t.Fatalf("with a suspect blob the planner returns %+v", c)
		}
	}
	s.rotation.SuspectBlobs = nil
	if c := next(0); c != nil {
		t.Fatalf("after the repair of the blob the planner returns %+v", c)
	}
	if c := next(lease - 1); c != nil {
		t.Fatalf("less than a lease after the repair the planner returns %+v", c)
	}
	if c := next(1); c == nil || c.Assignments[0].Owner == p.Owner {
		t.Fatalf("a lease after the repair the planner returns %+v", c)
	}
}

func TestVerifyFailuresCountForTheirPassOnly(t *testing.T) {
	units := []LiveUnit{{1, fsm.RoleOperational}, {2, fsm.RoleOperational}, {3, fsm.RoleRecovery}}
	s := newSimulation(units, 1)
	p := &s.rotation.Rewrap.Partitions[0]
	p.Owner, p.Lease, p.Cursor, p.Writers, p.Verifier, p.Pass = 1, 1, p.End, []uint32{1}, 3, 2
	if c := s.planner.Next(s.rotation, units, s.now); c != nil {
		t.Fatalf("without a failure the planner returns %+v", c)
	}
	s.planner.AddFailure(VerifyFailure{Kind: CorruptPartition, Order: s.rotation.Order, Pass: 1, Unit: 3})
	s.planner.AddFailure(VerifyFailure{Kind: CorruptPartition, Order: fsm.Digest{9}, Pass: 2, Unit: 3})
	if c := s.planner.Next(s.rotation, units, s.now); c != nil {
		t.Fatalf("failures of an old pass and another order count: %+v", c)
	}
	s.planner.AddFailure(VerifyFailure{Kind: CorruptPartition, Order: s.rotation.Order, Pass: 2, Unit: 3})
	c := s.planner.Next(s.rotation, units, s.now)
	if c == nil || !c.Assignments[0].Reset || c.Assignments[0].Owner != 2 {
		t.Fatalf("after a failure of the current pass the planner returns %+v", c)
	}
}
