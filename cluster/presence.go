package cluster

import (
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/quiet"
)

// presence remembers when each member last answered. It logs one line when a member or the leader
// goes, and one when it returns. Raft and memberlist say the same several times a second, so their
// lines about that are at debug level: see logging.go.
type presence struct {
	logger hclog.Logger

	mu      sync.Mutex
	members map[raft.ServerID]*sighting
	leader  uint32 // the last one that was logged; 0: none
}

// sighting is what this node has seen of one member.
type sighting struct {
	last     time.Time // when the member last answered, or when this node first tried to reach it
	answered bool      // it has answered since this node started
	faults   []string  // kinds of the errors that were logged since it last answered
}

// maxLoggedFaults limits the lines about one absence of a member, whose node may choose the text of
// its errors.
const maxLoggedFaults = 8

// update notes the result of one round of calls. addresses has the other members. failures has an
// error for each of them that does not answer.
func (p *presence) update(addresses map[raft.ServerID]string, failures map[raft.ServerID]error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	members := map[raft.ServerID]*sighting{}
	for id, address := range addresses {
		s := p.members[id]
		if s == nil {
			s = &sighting{last: time.Now()}
		}
		members[id] = s
		number, _ := parseMemberID(id) // the id of a member is valid
		err := failures[id]
		if err == nil {
			if len(s.faults) > 0 {
				p.logger.Info("a node answers again", "node", number, "after", time.Since(s.last).Round(time.Second).String())
			}
			*s = sighting{last: time.Now(), answered: true}
			continue
		}
		kind := quiet.Kind(err)
		if slices.Contains(s.faults, kind) || len(s.faults) == maxLoggedFaults {
			continue
		}
		s.faults = append(s.faults, kind)
		switch {
		case kind == quiet.NoAnswer:
			p.logger.Warn("a node does not answer: start it, or check its network", "node", number, "address", address, "error", err)
		case errors.Is(err, ErrLostLog):
			p.logger.Warn("a node runs without the log that it had as a member: `tumbler cluster status` says what to do", "node", number, "address", address)
		default:
			p.logger.Warn("cannot connect to a node", "node", number, "address", address, "error", err)
		}
	}
	p.members = members
}

// updateLeader logs a change of the leader. number is 0 if there is none.
func (p *presence) updateLeader(number uint32) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch number {
	case p.leader:
	case 0:
		p.logger.Warn("this node has lost its leader: it serves again when more than half of the members reach each other")
	default:
		p.logger.Info("the cluster has a leader", "leader", number)
	}
	p.leader = number
}

// lastAnswer returns when a member last answered. If it has not answered since this node started,
// it returns when this node first tried, and false.
func (p *presence) lastAnswer(id raft.ServerID) (at time.Time, answered bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if s := p.members[id]; s != nil {
		return s.last, s.answered
	}
	return time.Now(), false
}
