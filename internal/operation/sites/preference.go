package sites

import "time"

const (
	// readyTime is how long a voter must be ready before it gets the leadership (rule 123).
	readyTime = 5 * time.Second
	// handOverPause is the shortest time between two attempts of one node to hand over.
	handOverPause = 30 * time.Second
)

// Preference decides when a leader hands over to the preferred site. The zero value is ready for
// use, by one goroutine.
type Preference struct {
	readySince map[uint32]time.Time
	lastTry    time.Time
	lastChoice uint32
}

// Choose returns the node that should get the leadership now, or 0. Call it about once a second
// with the voters at the preferred site that are ready and up to date, the best one first. There
// are none unless this node leads at another site.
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
