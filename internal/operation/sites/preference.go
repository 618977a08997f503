package sites

import (
	"time"

	"tumbler/fsm"
)

const (
	// readyTime is how long a voter must be ready before it gets the leadership (rule 123).
	readyTime = 5 * time.Second
	// handOverPause is the shortest time between two attempts of one node to hand over.
	handOverPause = 30 * time.Second
)

// LeadsBetter reports whether a leader should hand over from its own site to another. A leader
// without a site cannot tell which members are at a second one, so any site is better.
func LeadsBetter(policy fsm.SitePolicy, other, own string) bool {
	return other != "" && other != own && (other == policy.Leader || own == "" && policy.SecondSite != fsm.SecondSiteOff)
}

// Preference decides when a leader hands over to the preferred site. The zero value is ready for
// use, by one goroutine.
type Preference struct {
	readySince map[uint32]time.Time
	lastTry    time.Time
	lastChoice uint32
}

// Choose returns the node that should get the leadership now, or 0. Call it about once a second
// with the voters that would lead better, and are ready and up to date. There are none unless this
// node leads.
func (p *Preference) Choose(ready []uint32, now time.Time) (choice uint32) {
	readySince := map[uint32]time.Time{}
	for _, number := range ready {
		since, wasReady := p.readySince[number]
		if !wasReady {
			since = now
		}
		readySince[number] = since
		if now.Sub(since) >= readyTime && (choice == 0 || choice == p.lastChoice) { // the last one has not kept the leadership
			choice = number
		}
	}
	if p.readySince = readySince; choice == 0 || now.Sub(p.lastTry) < handOverPause {
		return 0
	}
	p.lastTry, p.lastChoice = now, choice
	return choice
}
