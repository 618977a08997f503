package main

import (
	"encoding/json"
	"errors"
	"math/rand/v2"
	"os"
	"slices"

	"tumbler/cryptounit/order"
)

// seedResult is what happened in the run of one seed.
type seedResult struct {
	trace     []Event // random events that took place
	eventHash uint64
	counts
}

// hasCompromisedHosts reports whether attackers control the hosts in the cluster of a seed. This is
// so for every fifth seed without sites.
func hasCompromisedHosts(seed uint64) bool { return seed%5 == 0 && !hasSites(seed) }

// newClusterForSeed returns the cluster of a seed before its first event.
func newClusterForSeed(seed uint64) (*testCluster, error) {
	rng := rand.New(rand.NewPCG(seed, 0x7462))
	shape := []clusterShape{{2, 1, 1}, {2, 1, 2}, {2, 1, 3}, {1, 2, 2}, {2, 2, 2}, {3, 2, 1}}[rng.IntN(6)]
	faultRate := []float64{0.03, 0.1, 0.1, 0.2}[rng.IntN(4)]
	image, err := imageOf(shape, hasProposals(seed))
	if err != nil {
		return nil, err
	}
	c, err := image.newCluster(seed)
	if err != nil {
		return nil, err
	}
	c.rng, c.faultRate, c.swapsUnit = rng, faultRate, true
	if hasCompromisedHosts(seed) {
		c.faultRate = 0.02
		c.compromised, err = newCompromisedHosts(c)
	}
	if hasSites(seed) {
		err = c.beginSites()
	}
	return c, err
}

// runSeed runs random events in the cluster of a seed.
func runSeed(seed uint64, storm bool) (seedResult, error) {
	c, err := newClusterForSeed(seed)
	if err != nil {
		return seedResult{}, err
	}
	events := 50 + c.rng.IntN(130)
	if storm {
		events *= 3
		if c.compromised == nil {
			c.faultRate *= 3
		}
	}
	return c.runRandomEvents(events)
}

// runRandomEvents runs the given number of random events. It gives up earlier if too many of the
// chosen events are not possible.
func (c *testCluster) runRandomEvents(events int) (seedResult, error) {
	tries := 0
	return c.runEvents(func() (Event, bool) {
		tries++
		e := c.randomEvent()
		for c.recorder != nil && !isInModel(e) {
			e = c.randomEvent()
		}
		return e, len(c.trace) < events && tries < 40*events
	})
}

// replay runs the events of a trace in the cluster of a seed. It skips events that are not
// possible.
func replay(seed uint64, trace []Event) (seedResult, error) {
	c, err := newClusterForSeed(seed)
	if err != nil {
		return seedResult{}, err
	}
	return c.runEvents(func() (e Event, more bool) {
		if len(trace) == 0 {
			return e, false
		}
		e, trace = trace[0], trace[1:]
		return e, true
	})
}

// runEvents runs the events that next returns, until next returns false. Then it stops all faults,
// and waits until every order has ended. It returns a *Violation if a check fails.
func (c *testCluster) runEvents(next func() (Event, bool)) (r seedResult, err error) {
	defer c.close()
	defer func() { r = c.result() }()
	c.leader = 1
	for {
		e, more := next()
		if !more && c.compromised != nil {
			return r, nil // compromised hosts can block an order forever
		}
		if !more {
			return r, c.runFaultFree()
		}
		happened, err := c.runEvent(e)
		if happened {
			c.trace = append(c.trace, e)
		}
		if err != nil {
			return r, err
		}
	}
}

// result returns what has happened in the cluster so far.
func (c *testCluster) result() seedResult {
	r := seedResult{c.trace, c.eventHash, c.counts}
	r.Entries, r.ManagedKeys = len(c.log), len(c.managedKeys.keys)
	view, err := c.reference.View()
	if err != nil {
		return r
	}
	defer view.Close()
	r.Proposals = c.countProposals(view)
	rotations, _ := view.Rotations()
	for _, rotation := range rotations {
		if rotation.CutoverAt != 0 && rotation.Params.Kind == order.Rotate.String() {
			r.Rotations++
			if rotation.Params.Generator == 0 {
				r.ByKeyParts++
			}
		}
		if rotation.Cancel != [32]byte{} {
			r.Cancelled++
		}
	}
	return r
}

// failure is a list of events after which a check fails. It is written to a file as JSON.
type failure struct {
	Seed uint64 `json:"seed"`
	Violation
	Trace []Event `json:"trace"`
}

// shrink removes events that the failure does not need. It tries to remove first each half of the
// trace, and then ever smaller parts. (This is the algorithm ddmin of Zeller and Hildebrandt.)
func shrink(f failure) failure {
	for parts := 2; len(f.Trace) > 1; {
		size := (len(f.Trace) + parts - 1) / parts
		smaller := false
		for from := 0; from < len(f.Trace) && !smaller; from += size {
			rest := slices.Concat(f.Trace[:from], f.Trace[min(from+size, len(f.Trace)):])
			_, err := replay(f.Seed, rest)
			if v, ok := errors.AsType[*Violation](err); ok && v.Rule == f.Rule {
				f.Trace, f.Violation, smaller = rest, *v, true
			}
		}
		switch {
		case smaller:
			parts = max(parts-1, 2)
		case size == 1:
			return f
		default:
			parts = min(2*parts, len(f.Trace))
		}
	}
	return f
}

// save writes the failure to a file.
func (f failure) save(path string) error {
	text, err := json.MarshalIndent(f, "", "\t")
	if err != nil {
		return err
	}
	return os.WriteFile(path, append(text, '\n'), 0o600)
}

// readFailure reads a file that save wrote.
func readFailure(path string) (f failure, err error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return f, err
	}
	return f, json.Unmarshal(text, &f)
}
