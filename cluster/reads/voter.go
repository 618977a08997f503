package reads

import (
	"sync"
	"time"
)

// voter remembers when this node last confirmed a lease. Times are those of Config.Clock. A long
// lease counts as a short one that was confirmed longExtra later.
type voter struct {
	mu      sync.Mutex
	term    uint64        // the newest term that the node has confirmed
	current time.Duration // when it last confirmed a lease in that term; 0: never
	earlier time.Duration // when it last did in an earlier term, or else when the process started
}

// HandleQuestion answers a leader that asks for the term of this node.
func (p *Protocol) HandleQuestion(body []byte) ([]byte, error) {
	q, err := decode[question](body)
	if err != nil {
		return nil, err
	}
	return encode(p.answerQuestion(q)), nil
}

// answerQuestion reads the term with the lock held. Otherwise a new leader could ask between the
// reading of the old term and the note about its lease.
func (p *Protocol) answerQuestion(q question) vote {
	if q.Lease == longLease && !p.cfg.Sites.Exist() { // rule 15
		return vote{}
	}
	v, now := &p.voter, p.cfg.Clock()
	v.mu.Lock()
	defer v.mu.Unlock()
	term, _ := p.cfg.Raft.Term()
	if term != q.Term {
		return vote{Term: term}
	}
	if v.term < term {
		v.term, v.current, v.earlier = term, 0, max(v.earlier, v.current)
	}
	if q.Lease != noLease {
		v.current = max(v.current, now+q.Lease.scale(WaitTime)-WaitTime)
	}
	return vote{Term: term, Age: now - v.earlier}
}
