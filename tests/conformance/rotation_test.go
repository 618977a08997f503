package conformance_test

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"tumbler/api/client"
)

// allChecksRun reports whether the flag -run selects every check of a pass. If it does not, perhaps
// no check is running when the leader is killed.
func allChecksRun() bool { return strings.Count(flag.Lookup("test.run").Value.String(), "/") < 2 }

// watchRotation fails a check unless the crypto units work with two master keys when it begins and
// when it ends.
func (s *suite) watchRotation(e *env) (end func() string) {
	progress := func() string {
		status := must(s.admin.Rotation(e.ctx))
		if !slices.Contains([]string{client.StateRewrapping, client.StateVerifying, client.StateRewrapped}, status.State) {
			e.Fatalf("the rotation should be under way, but is in state %s", status.State)
		}
		return fmt.Sprintf("%s, %d of %d", status.State, status.Keys.Rewrapped, status.Keys.Total)
	}
	kills := s.kills.Load()
	progress()
	return func() string {
		if s.kills.Load() > kills {
			return progress() + ", LEADER KILLED"
		}
		return progress()
	}
}

// killLeader kills the leader while checks run, and starts it again when another node leads.
func (s *suite) killLeader(t *testing.T) {
	c := s.cluster
	c.TransferLeadership(firstLeader)
	c.Kill(firstLeader)
	s.kills.Add(1)
	if s.running.Load() == 0 && allChecksRun() {
		t.Error("no check was running when the leader was killed")
	}
	if c.Leader() == calledNode {
		c.TransferLeadership(spareLeader)
	}
	c.Start(firstLeader)
}

// completeRotation lets the rotation go on at full speed, and approves its cutover. Meanwhile the
// checks of the Go client run again, until the rotation is complete and each has run.
func (s *suite) completeRotation(t *testing.T) {
	c := s.cluster
	c.MustRun("tke", "rotation", "throttle", "off")
	c.WaitRotationState(client.StateRewrapped)

	checks := slices.DeleteFunc(goClientChecks(t), func(one check) bool { return one.alone })
	rand.Shuffle(len(checks), func(i, j int) { checks[i], checks[j] = checks[j], checks[i] })
	var next, across atomic.Int64
	var done atomic.Bool
	var group sync.WaitGroup
	stop := func() { done.Store(true); group.Wait() }
	defer stop()
	beforeCutover := func(e *env) bool { return must(s.admin.Rotation(e.ctx)).State == client.StateRewrapped }
	for range concurrentChecks {
		group.Go(func() {
			for (!done.Load() || int(next.Load()) < len(checks)) && !t.Failed() && allChecksRun() {
				one := checks[int(next.Add(1))%len(checks)]
				s.run(t, "cutover/"+one.name, func(e *env) {
					before := beforeCutover(e)
					one.run(e)
					if before && !beforeCutover(e) {
						across.Add(1)
					}
				})
			}
		})
	}
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitRotationState(client.StateComplete)
	stop()
	if across.Load() == 0 && allChecksRun() {
		t.Error("no check began before the cutover and ended after it")
	}
	fmt.Printf("%d checks of the Go client ran again around the cutover; %d of them began before it and ended after it\n", next.Load(), across.Load())
}
