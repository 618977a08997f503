//go:build linux

package main

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
)

// The faults of a site. The last two cut the link between two sites and mend it, under the policy
// of that name.
const (
	destroy       = "destroy"
	cutOff        = "cut"
	linkRequired  = "required"
	linkPreferred = "preferred"
)

// scenario is one fault of one site.
type scenario struct {
	Fault     string        `json:"fault"`
	Site      string        `json:"site"`
	State     string        `json:"rotation_state"`
	RoundTrip time.Duration `json:"round_trip_ns"`
}

func (s scenario) String() string {
	return fmt.Sprintf("-site-faults %s -at %s -states %s -round-trips %v", s.Fault, s.Site, s.State, s.RoundTrip)
}

var usualRoundTrips = []time.Duration{2 * time.Millisecond, 30 * time.Millisecond, 80 * time.Millisecond}

// sitePlan has the flags about sites.
type sitePlan struct {
	count              int
	faults, at, states []string
	roundTrips         []time.Duration
	repairsQuietly     bool

	parts       []string // of the benchmark
	keys, calls int
	pause       time.Duration
}

func (p *sitePlan) defineFlags() {
	p.at, p.states, p.roundTrips = []string{"a", "b", "c"}, rotationStates, usualRoundTrips
	flag.IntVar(&p.count, "sites", 0, "give the nodes 3 sites (2+2+1), or 2 (3+2)")
	listFlag(&p.faults, "site-faults", "inject these faults in place of random ones. Three sites skip the last two", destroy, cutOff, linkRequired, linkPreferred)
	listFlag(&p.at, "at", "inject -site-faults only at these sites. Of two sites, only a fails", p.at...)
	listFlag(&p.states, "states", "inject -site-faults only in these states of a rotation. All but none and rewrapped need failpoints", p.states...)
	flag.Func("round-trips", "round trips between sites, each at most 1s (default 2ms,30ms,80ms)", func(list string) error {
		p.roundTrips = nil
		for text := range strings.SplitSeq(list, ",") {
			d, err := time.ParseDuration(text)
			if err != nil || d <= 0 || d > time.Second {
				return fmt.Errorf("%q is not a time above 0 and up to 1s", text)
			}
			p.roundTrips = append(p.roundTrips, d)
		}
		return nil
	})
	flag.BoolVar(&p.repairsQuietly, "quiet-repair", false, "save time: pause the clients while a lost site gets new nodes, and while the leader returns")
	listFlag(&p.parts, "bench", "inject no faults, but measure", "calls", "rotation", "loss")
	flag.IntVar(&p.keys, "keys", 100_000, "number of keys for -bench rotation and loss")
	flag.IntVar(&p.calls, "calls", 30, "number of calls for each figure of -bench calls")
	flag.DurationVar(&p.pause, "pause", time.Minute, "idle time before the first wrap of -bench calls, at the longest round trip")
}

// listFlag defines a flag that takes some of choices, with commas between them.
func listFlag(list *[]string, name, usage string, choices ...string) {
	flag.Func(name, usage+": "+strings.Join(choices, ","), func(text string) error {
		*list = strings.Split(text, ",")
		if slices.ContainsFunc(*list, func(s string) bool { return !slices.Contains(choices, s) }) {
			return fmt.Errorf("choose from %s", strings.Join(choices, ","))
		}
		return nil
	})
}

// clusterOptions checks the flags, and returns the cluster that they need.
func (p *sitePlan) clusterOptions() (o clusterOptions, err error) {
	o.sites = map[int]layout{2: twoSites, 3: threeSites}[p.count]
	switch {
	case p.faults == nil && p.parts == nil:
		if p.count != 0 && p.count != 3 {
			err = errors.New("random faults need -sites 0 or 3")
		}
	case o.sites == "", p.faults != nil && p.parts != nil:
		err = errors.New("give -sites 2 or 3, and either -site-faults or -bench")
	case p.keys < 1 || p.calls < 1:
		err = errors.New("-keys and -calls must be at least 1")
	case p.parts != nil:
		o.mode = benchmark
	case len(p.scenarios()) == 0:
		err = fmt.Errorf("the flags select no fault that %d sites can have: see -help", p.count)
	default:
		o.mode = siteFaults
	}
	return o, err
}

// scenarios returns each combination of the flags that the layout can have.
func (p *sitePlan) scenarios() (all []scenario) {
	for _, roundTrip := range p.roundTrips {
		for _, fault := range p.faults {
			states := p.states
			if fault == linkRequired || fault == linkPreferred {
				if p.count != 2 {
					continue
				}
				states = []string{client.StateNone}
			}
			for _, state := range states {
				for _, site := range p.at {
					if p.count == 3 || site == mainSite {
						all = append(all, scenario{fault, site, state, roundTrip})
					}
				}
			}
		}
	}
	return all
}
