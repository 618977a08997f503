//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

// siteOutcome is a scenario that has passed.
type siteOutcome struct {
	scenario
	// Silence is the longest time without a successful unwrap at a node that serves on. For a
	// takeover it is the time from the start of that command to the first one.
	Silence float64 `json:"unwrap_silence_s"`
}

// runSiteFaults runs the scenarios of the flags on one cluster, and checks it after each.
func (r *run) runSiteFaults(ctx context.Context) error {
	if err := r.setSitePolicy(ctx, linkRequired); err != nil {
		return err
	}
	for _, s := range r.plan.scenarios() {
		r.out.Faults++
		if err := r.runScenario(ctx, s); err != nil {
			return err
		}
		end := r.beginRepair()
		err := r.waitForMainSite(ctx)
		if end(); err == nil {
			err = r.check(ctx)
		}
		if err != nil {
			return fmt.Errorf("after %v: %w", s, err)
		}
		r.updateOutcome()
		logf("site %s leads; %d keys, %d managed keys, %d KMIP objects, %d calls: nothing lost",
			mainSite, r.out.Keys, r.out.ManagedKeys, r.out.Objects, r.out.Calls)
	}
	return nil
}

// loseRandomSite destroys one of three sites, as a fault of a round.
func (r *run) loseRandomSite(ctx context.Context) error {
	r.rotator.inProgress.Lock() // the scenario has its own rotation
	defer r.rotator.inProgress.Unlock()
	if err := r.rotator.endStandingOrder(ctx); err != nil {
		return err
	}
	s := scenario{
		Fault: destroy, Site: r.sites.of(r.randomNodes(1)[0].Number),
		State: rotationStates[r.random.IntN(len(rotationStates))], RoundTrip: r.plan.roundTrips[r.random.IntN(len(r.plan.roundTrips))],
	}
	return errors.Join(r.runScenario(ctx, s), r.wan.spread(ctx, onePlace, 0))
}

// runScenario injects the fault of a site, and repairs the cluster.
func (r *run) runScenario(ctx context.Context, s scenario) error {
	inject := r.loseOneOfThree
	if s.Fault == linkRequired || s.Fault == linkPreferred {
		inject = r.cutLink
	} else if r.sites == twoSites {
		inject = r.loseLargerSite
	}
	var silence time.Duration
	canary, err := r.prepare(ctx, s)
	if err == nil {
		silence, err = inject(ctx, s, canary)
	}
	if err == nil && s.Fault != linkRequired { // which disables no key
		err = r.checkDisabled(ctx, canary.spare)
	}
	if err != nil {
		return fmt.Errorf("%v: %w", s, err)
	}
	r.out.SiteFaults = append(r.out.SiteFaults, siteOutcome{s, silence.Seconds()})
	logf("%v: no unwrap for %.2f s", s, silence.Seconds())
	return nil
}

// prepare sets the round trip and the state of the rotation, and waits until clients write in it.
func (r *run) prepare(ctx context.Context, s scenario) (c canary, err error) {
	if err := r.setRoundTrip(ctx, s.RoundTrip); err != nil {
		return c, err
	}
	if c, err = r.newCanary(ctx); err != nil {
		return c, err
	}
	if err := r.waitForWrites(ctx, 10+r.random.IntN(10)); err != nil {
		return c, err
	}
	if err := r.holdRotation(ctx, s.State); err != nil {
		return c, err
	}
	return c, r.waitForWrites(ctx, 1)
}

// waitForWrites waits for successful writes of the clients, each begun after the one before.
func (r *run) waitForWrites(ctx context.Context, count int) error {
	for range count {
		if !r.waitForWrite(ctx, time.Now()) {
			return fmt.Errorf("no write succeeded within %v", recoveryTimeout)
		}
	}
	return nil
}

// setRoundTrip moves the sites apart, and checks that packets take that long.
func (r *run) setRoundTrip(ctx context.Context, roundTrip time.Duration) error {
	if err := errors.Join(r.wan.spread(ctx, r.sites, roundTrip), r.cluster.waitHealthy(ctx, "/readyz")); err != nil {
		return err
	}
	measured, err := measureRoundTrip(ctx, r.cluster.at(mainSite)[0], r.cluster.at(secondSite)[0])
	if err != nil || measured < roundTrip {
		return errors.Join(err, fmt.Errorf("the round trip between the sites is %v, not %v", measured, roundTrip))
	}
	logf("%d sites, with a measured round trip of %v", r.plan.count, measured.Round(100*time.Microsecond))
	return nil
}

// setSitePolicy makes the main site lead. Only a cluster with two sites gets the policy second.
func (r *run) setSitePolicy(ctx context.Context, second string) error {
	args := []string{"cluster", "sites", "set", "--leader", mainSite}
	if r.sites == twoSites {
		args = append(args, "--second-site", second)
	}
	if err := r.runUntilSuccess(ctx, args...); err != nil {
		return err
	}
	return r.waitForMainSite(ctx)
}

func (r *run) waitForMainSite(ctx context.Context) error {
	return retry(ctx, "the leader did not return", func(ctx context.Context) error {
		if !slices.Contains(r.cluster.at(mainSite), r.cluster.leader(ctx)) {
			return fmt.Errorf("no node at site %s leads", mainSite)
		}
		return nil
	})
}

// survivors returns the nodes of the other sites. The first is operational.
func (r *run) survivors(s scenario) []*node { return r.cluster.except(r.cluster.at(s.Site)...) }

// hit cuts a site off, and kills its nodes if the scenario destroys it. No other site gets a last
// packet from them. They start again only with empty disks.
func (r *run) hit(s scenario) error {
	if r.wan.cut(s.Site); s.Fault != destroy {
		return nil
	}
	lost := r.cluster.at(s.Site)
	r.out.Kills += len(lost)
	return r.cluster.kill(lost...)
}

// loseOneOfThree checks that two sites go on without a person, and then brings the third back.
func (r *run) loseOneOfThree(ctx context.Context, s scenario, c canary) (time.Duration, error) {
	silence, err := r.failOver(ctx, s, c)
	if err == nil {
		err = r.waitForWrites(ctx, 10)
	}
	if err != nil {
		return 0, err
	}
	if s.Fault == cutOff {
		r.wan.mend()
		return silence, r.endRotation(ctx, s)
	}
	if err := r.endRotation(ctx, s); err != nil {
		return 0, err
	}
	r.wan.mend()
	defer r.beginRepair()()
	return silence, r.replaceNodes(ctx, r.cluster.at(s.Site)...)
}

// beginRepair pauses the clients until end is called, if the flags ask for that.
func (r *run) beginRepair() (end func()) {
	if !r.plan.repairsQuietly {
		return func() {}
	}
	r.workload.paused.Lock()
	return r.workload.paused.Unlock
}

// failOver hits one of three sites, and at once disables a key at another. The site must not wrap
// with that key afterwards. failOver returns the silence at the other sites.
func (r *run) failOver(ctx context.Context, s scenario, c canary) (time.Duration, error) {
	return c.watch(ctx, r.survivors(s), func() error {
		if err := r.hit(s); err != nil {
			return err
		}
		var both errgroup.Group
		both.Go(func() error { return r.releaseRotation(ctx, s) })
		both.Go(func() error {
			if err := c.disableSpare(ctx, r.survivors(s)[0]); err != nil {
				return err
			}
			return mustNotWrap(ctx, r.cluster.at(s.Site)[0], c.spare)
		})
		return both.Wait()
	})
}
