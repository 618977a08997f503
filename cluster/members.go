package cluster

import (
	"context"
	"errors"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// Member describes a member of the cluster. Alive and LostLog are only hints.
type Member struct {
	Number  uint32
	ID      string // see memberID
	Address string // for other nodes
	Voter   bool
	Leader  bool // as far as this node knows
	Alive   bool // its node answers, as far as this node knows
	LostLog bool // the node with this number has another log. Remove the member, and let the node join again

	// LastAnswer is when the member last answered this node. If it has not since this node started,
	// NeverAnswered is set, and LastAnswer is the first attempt.
	LastAnswer    time.Time
	NeverAnswered bool
}

// server is a member in Raft's newest configuration.
type server struct {
	raft.Server
	number uint32
}

// serverCache keeps the members of the last configuration, because every message and call needs
// them.
type serverCache struct {
	last atomic.Pointer[decodedServers]
}

type decodedServers struct {
	from    []raft.Server // from Raft
	servers []server      // sorted by number
}

// decode returns the members in a configuration, sorted by number.
func (c *serverCache) decode(from []raft.Server) []server {
	if last := c.last.Load(); last != nil && len(last.from) == len(from) && len(from) > 0 && &last.from[0] == &from[0] {
		return last.servers
	}
	out := make([]server, 0, len(from))
	for _, s := range from {
		if number, err := parseMemberID(s.ID); err == nil {
			out = append(out, server{s, number})
		}
	}
	slices.SortFunc(out, func(a, b server) int { return int(a.number) - int(b.number) })
	c.last.Store(&decodedServers{from, out})
	return out
}

// servers returns the members in Raft's newest configuration, sorted by number. There are none
// before Bootstrap or Join. The caller must not change the slice.
func (c *Cluster) servers() []server {
	r := c.atomicRaft.Load()
	if r == nil {
		return nil
	}
	return c.cache.decode(r.GetConfiguration().Configuration().Servers)
}

func (c *Cluster) server(number uint32) (server, bool) {
	return c.findServer(func(s server) bool { return s.number == number })
}

func (c *Cluster) serverByID(id raft.ServerID) (server, bool) {
	return c.findServer(func(s server) bool { return s.ID == id })
}

func (c *Cluster) findServer(is func(server) bool) (server, bool) {
	servers := c.servers()
	if i := slices.IndexFunc(servers, is); i >= 0 {
		return servers[i], true
	}
	return server{}, false
}

// memberIDByNumber returns the id of the member with a number.
func (c *Cluster) memberIDByNumber(number uint32) (id raft.ServerID, ok bool) {
	members := c.memberAddresses()
	if s, known := c.server(number); known {
		if _, ok = members[s.ID]; ok {
			return s.ID, true
		}
	}
	for id := range members {
		if hasNumber(id, number) {
			return id, true
		}
	}
	return "", false
}

// addressesOf returns the addresses at which a member may answer: from the membership, from
// movedAddresses, and from gossip. The last two are needed after a move, because two members must
// reach each other before they can agree on a new address. They are only hints, since the node that
// answers must prove that it is the member.
func (c *Cluster) addressesOf(id raft.ServerID) (addresses []string) {
	if address, ok := c.memberAddresses()[id]; ok {
		addresses = append(addresses, address)
	}
	if moved, ok := c.movedAddresses.get(id); ok && !slices.Contains(addresses, moved) {
		addresses = append(addresses, moved)
	}
	if address, ok := c.gossip.alive()[id]; ok && !slices.Contains(addresses, address) {
		addresses = append(addresses, address)
	}
	return addresses
}

// addressBook has addresses by member id. Its methods are safe for concurrent use.
type addressBook struct {
	mu        sync.Mutex
	addresses map[raft.ServerID]string
}

func (p *addressBook) set(id raft.ServerID, address string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.addresses == nil {
		p.addresses = map[raft.ServerID]string{}
	}
	p.addresses[id] = address
}

func (p *addressBook) get(id raft.ServerID) (address string, known bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	address, known = p.addresses[id]
	return address, known
}

// RemovedMembers returns the numbers of previous voters that are no longer members, as far as this
// node knows.
func (c *Cluster) RemovedMembers() []uint32 {
	var numbers []uint32
	for _, m := range c.memberships.all() {
		for id := range m.Voters {
			number, err := parseMemberID(id)
			if _, member := c.server(number); err == nil && !member && !slices.Contains(numbers, number) {
				numbers = append(numbers, number)
			}
		}
	}
	slices.Sort(numbers)
	return numbers
}

// MembersInOtherCluster returns the numbers of members whose nodes now belong to another cluster,
// if this cluster has no leader. Then the cluster was probably restored from a backup, and this
// node still belongs to the old one.
func (c *Cluster) MembersInOtherCluster() []uint32 {
	seen := c.inOtherCluster.Load()
	if leader, _ := c.leaderTracker.get(); leader != 0 || seen == nil {
		return nil
	}
	return *seen
}

// Members returns the members of the cluster, sorted by number.
func (c *Cluster) Members() []Member {
	leader, _ := c.leaderTracker.get()
	alive, hellos := c.gossip.alive(), map[raft.ServerID]error{}
	if last := c.lastHellos.Load(); last != nil {
		hellos = *last
	}
	var out []Member
	for _, s := range c.servers() {
		_, isAlive := alive[s.ID]
		helloErr, called := hellos[s.ID]
		if called && leader == 0 { // without a majority, gossip takes long to notice that a member is gone
			isAlive = false
		}
		if helloErr != nil && c.calls.isSilent(s.ID) { // two calls in a row have failed, which is sooner than gossip
			isAlive = false
		}
		isAlive = isAlive || s.ID == c.id || called && helloErr == nil // without a majority, members answer but accept no gossip
		lastAnswer, answered := c.presence.lastAnswer(s.ID)
		out = append(out, Member{
			Number: s.number, ID: string(s.ID), Address: string(s.Address), Voter: s.Suffrage == raft.Voter, Leader: s.number == leader,
			Alive: isAlive, LostLog: !isAlive && errors.Is(helloErr, ErrLostLog), LastAnswer: lastAnswer, NeverAnswered: !answered,
		})
	}
	return out
}

// memberCheckInterval is how often a node looks for removed members, for members that it does not
// reach, and for members that have moved.
const memberCheckInterval = time.Second

// memberLoop closes the connections of removed members, compares memberships with the other
// members, and marks the log (see lost_log.go). While nothing changes, it compares only so often
// that the last comparison is never older than membershipTTL.
func (c *Cluster) memberLoop() {
	for changed := true; ; {
		next := time.After(memberCheckInterval)
		if err := c.signSnapshotMembership(); err != nil {
			c.fail(err)
			return
		}
		c.port.closeRaftConns(func(sender raft.ServerID) bool { return !c.isMember(sender) })
		c.compareMu.Lock()
		if changed || c.comparedMark != c.marks.current().Number || !c.membersConfirmedAt.within(membershipTTL/3) {
			timeout := backgroundTimeout
			if !c.membersConfirmedAt.within(membershipTTL) { // messages may be waiting
				timeout = messageTimeout
			}
			c.compareMembershipsNow(timeout)
		}
		c.compareMu.Unlock()
		select {
		case <-next:
			c.markLog()
			changed = false
		case <-c.memberships.changed:
			changed = true
		case <-c.ctx.Done():
			return
		}
	}
}

// signSnapshotMembership signs the configuration in the newest snapshot, if this node does not know
// it yet. If the entry with the configuration is not in the log, Raft does not pass it to applier.
func (c *Cluster) signSnapshotMembership() error {
	newest := c.snapshots.Newest()
	if newest.ConfigurationIndex <= c.memberships.newest().Index {
		return nil
	}
	return c.memberships.addCommitted(newest.ConfigurationIndex, newest.Configuration)
}

// markLog marks the log if it has changed.
func (c *Cluster) markLog() {
	members := c.memberAddresses()
	c.marks.removeNonMembers(func(id raft.ServerID) bool { _, member := members[id]; return member })
	if err := c.marks.refresh(c.log.ChangeCount()); err != nil {
		c.logger.Warn("cannot write the file that shows whether the Raft log is an old copy, so an old copy may not be noticed. "+
			"This node tries again: check the disk", "error", err)
	}
}

// reconnectLoop connects to members that gossip does not list as alive. On the leader it also
// corrects the addresses of members that have moved.
func (c *Cluster) reconnectLoop() {
	for {
		next := time.After(memberCheckInterval)
		c.joinMissingGossip()
		c.followMoves()
		select {
		case <-next:
		case <-c.ctx.Done():
			return
		}
	}
}

// joinMissingGossip exchanges gossip with all members that are not listed as alive. It records how
// their nodes answer, and which belong to another cluster. It also calls members that did not
// answer last time, and all members while there is no leader.
func (c *Cluster) joinMissingGossip() {
	ctx, cancel := context.WithTimeout(c.ctx, memberCheckInterval)
	defer cancel()
	alive := c.gossip.alive()
	var missing []raft.ServerID
	others := c.memberAddresses()
	delete(others, c.id)
	leader, _ := c.leaderTracker.get()
	previous := c.lastHellos.Load()
	for id := range others {
		if _, isAlive := alive[id]; !isAlive || leader == 0 || c.calls.isSilent(id) || previous != nil && (*previous)[id] != nil {
			missing = append(missing, id)
		}
	}
	type result struct {
		id        raft.ServerID
		err       error
		elsewhere bool
	}
	results := inParallel(missing, func(id raft.ServerID) result {
		_, err := c.calls.callMember(ctx, id, methodHello, c.encodeHello()) // the errors of memberlist do not wrap ErrLostLog
		if _, isAlive := alive[id]; err == nil && !isAlive {
			if err := c.gossip.exchangeWith(id); err != nil && c.ctx.Err() == nil {
				c.logger.Debug("cannot exchange gossip with a member", "id", id, "error", err)
			}
		}
		return result{id, err, errors.Is(err, ErrLostLog) && c.isInOtherCluster(ctx, id)}
	})
	hellos := map[raft.ServerID]error{}
	var elsewhere []uint32
	for range missing {
		r := <-results
		hellos[r.id] = r.err
		if number, err := parseMemberID(r.id); err == nil && r.elsewhere {
			elsewhere = append(elsewhere, number)
		}
		if r.err != nil && c.ctx.Err() == nil {
			c.logger.Debug("a member does not answer", "id", r.id, "error", r.err)
		}
	}
	slices.Sort(elsewhere)
	c.lastHellos.Store(&hellos)
	c.inOtherCluster.Store(&elsewhere)
	if c.ctx.Err() == nil && !c.shuttingDown.Load() {
		leader, _ = c.leaderTracker.get()
		c.presence.update(others, hellos)
		c.presence.updateLeader(leader)
	}
}

// isInOtherCluster reports whether the node with a member's number belongs to another cluster.
func (c *Cluster) isInOtherCluster(ctx context.Context, id raft.ServerID) bool {
	for _, address := range c.addressesOf(id) {
		hello, number, err := c.hello(ctx, address)
		if err == nil && hasNumber(id, number) && hello.Cluster != "" && hello.Cluster != c.clusterID() {
			return true
		}
	}
	return false
}

// followMoves corrects the addresses of members that have moved, if this node is the leader. Gossip
// has the new address of a member. The leader changes the address only if the member answers at the
// new address, and no longer at the old one.
func (c *Cluster) followMoves() {
	if c.raft.State() != raft.Leader {
		return
	}
	alive := c.gossip.alive()
	for _, s := range c.servers() {
		index, still, _ := c.configuredMember(s.number)
		if still.ID != s.ID {
			continue
		}
		address := alive[s.ID]
		if s.ID == c.id {
			address = c.Address()
		}
		if address == string(s.Address) || checkAddress(address) != nil {
			continue
		}
		if s.ID != c.id && (c.checkMemberAt(c.ctx, string(s.Address), s.ID) == nil || c.checkMemberAt(c.ctx, address, s.ID) != nil) {
			continue
		}
		index, err := c.freeAddress(c.ctx, raft.ServerAddress(address), s.ID, index)
		if err == nil {
			_, err = c.changeConfiguration(c.ctx, func() raft.IndexFuture { return c.setAddress(s, raft.ServerAddress(address), index) })
		}
		if err != nil {
			c.logger.Warn("cannot correct the address of a member that has moved, and will try again", "id", s.ID, "from", s.Address, "to", address, "error", err)
			continue
		}
		c.logger.Info("a member has moved", "id", s.ID, "from", s.Address, "to", address)
	}
}
