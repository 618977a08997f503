package cluster

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
)

// This file decides which nodes may send Raft messages and calls to this one. See "Who is a member"
// in the package documentation.

const (
	methodMembership = "membership"
	methodRelay      = "relay-membership"

	// membershipTTL is how long a node relies on its memberships after a comparison with more than
	// half of the voters.
	membershipTTL = 10 * time.Second

	// startupGrace is how long after its start a node needs the answers of all voters, if those
	// that answer have just started too. Later, the answers of more than half are enough. So if a
	// whole cluster starts at once, a node whose log is an older copy has time to learn that from
	// the others.
	startupGrace = 5 * time.Second

	backgroundTimeout  = 2 * time.Second        // for answers, if no message waits for the comparison
	messageTimeout     = 500 * time.Millisecond // for answers, if a message waits
	minCompareInterval = 50 * time.Millisecond  // between two comparisons that are caused by messages
)

var (
	errMembersUnconfirmed = errors.New("this node cannot confirm who the members are: check that more than half of the voters run, " +
		"and that this node can reach them")
	errMissedChanges = errors.New("this node was down for too many changes of the membership, and cannot verify the current members: remove it, " +
		"and let it join again")
)

// atomicTime is the time of an event. It is safe for concurrent use.
type atomicTime struct{ at atomic.Pointer[time.Time] }

func (t *atomicTime) set(at time.Time) { t.at.Store(&at) }

// within reports whether the event was less than d ago. It checks two clocks: the monotonic clock
// stops while a machine is suspended, and the wall clock can jump.
func (t *atomicTime) within(d time.Duration) bool {
	at := t.at.Load()
	return at != nil && time.Since(*at) < d && time.Now().Round(0).Sub(at.Round(0)).Abs() < d
}

// authorize returns nil if this node accepts Raft messages and calls from a node. The connection
// has proven the id of the sender. If this node does not know the sender as a member, or cannot be
// sure that its memberships are the newest, it first compares them with the other members. Then it
// checks again, because the sender may have been removed.
func (c *Cluster) authorize(sender raft.ServerID) error {
	if c.checkMember(sender) != nil {
		c.compareMemberships()
	}
	return c.checkMember(sender)
}

// checkMember returns nil if the sender is a member, and this node has confirmed that its
// memberships are the newest.
func (c *Cluster) checkMember(sender raft.ServerID) error {
	if !c.isMember(sender) {
		return notMemberError(sender)
	}
	return c.checkMembersConfirmed()
}

func notMemberError(id raft.ServerID) error {
	return fmt.Errorf("%w: %s is not a member of this cluster", ErrNotAuthorized, nodeName(id))
}

func hasNumber(id raft.ServerID, number uint32) bool {
	named, err := parseMemberID(id)
	return err == nil && named == number
}

// isMember reports whether there is a member with that id, as far as this node knows.
func (c *Cluster) isMember(id raft.ServerID) bool {
	for member := range c.eachMember {
		if member == id {
			return true
		}
	}
	return false
}

// ensureMembersConfirmed compares memberships if the last comparison is too old. It returns an
// error if this node still cannot confirm who the members are.
func (c *Cluster) ensureMembersConfirmed() error {
	if !c.membersConfirmedAt.within(membershipTTL) {
		c.compareMemberships()
	}
	return c.checkMembersConfirmed()
}

// checkMembersConfirmed returns nil if this node has compared its memberships with more than half
// of the voters during the last membershipTTL.
func (c *Cluster) checkMembersConfirmed() error {
	if !c.membersConfirmedAt.within(membershipTTL) {
		return fmt.Errorf("%w (%w)", errMembersUnconfirmed, errNotLeader) // with errNotLeader, callLeader continues to look for the leader
	}
	return nil
}

// memberAddresses returns the addresses of the members by id.
func (c *Cluster) memberAddresses() map[raft.ServerID]string { return maps.Collect(c.eachMember) }

// eachMember yields the ids and addresses of the members. It can yield a member twice: then the
// second address is the newer one. The members are those in Raft's configuration, or those in the
// newest membership if that is newer. While Raft's configuration is not committed, it may still be
// dropped, so the members in the newest membership count too.
func (c *Cluster) eachMember(yield func(id raft.ServerID, address string) bool) {
	for id, address := range c.membersFromWelcome() {
		if !yield(id, address) {
			return
		}
	}
	newest, configured := c.memberships.newest(), c.configurationIndex()
	r := c.atomicRaft.Load()
	if newest.Index > configured || r == nil || r.CommitIndex() < configured {
		for id, address := range newest.Voters {
			if !yield(id, address) {
				return
			}
		}
	}
	if newest.Index <= configured {
		for _, s := range c.servers() {
			if !yield(s.ID, string(s.Address)) {
				return
			}
		}
	}
}

// electorate returns the current voters, of which a majority must agree. While Raft's configuration
// is not committed, it may still be dropped, so the voters of the newest membership count instead.
func (c *Cluster) electorate() map[raft.ServerID]string {
	newest, configured, r := c.memberships.newest(), c.configurationIndex(), c.atomicRaft.Load()
	if newest.Index > configured || newest.Index > 0 && (r == nil || r.CommitIndex() < configured) {
		return newest.Voters
	}
	voters := map[raft.ServerID]string{}
	for _, s := range c.servers() {
		if s.Suffrage == raft.Voter {
			voters[s.ID] = string(s.Address)
		}
	}
	return voters
}

// membershipRequest has the memberships (signed lists of voters) that the receiver may not have.
// The answer has those that the sender may not have. If the sender cannot reach the receiver,
// another member forwards the request.
type membershipRequest struct {
	ID          raft.ServerID `json:"id"`                    // id of the sender
	Nonce       string        `json:"nonce"`                 // random
	Newest      uint64        `json:"newest"`                // index of the sender's newest proven membership
	Memberships []membership  `json:"memberships,omitempty"` // which the receiver may not have, or not have signed
	Mark        logMark       `json:"mark"`                  // the newest mark of the sender's log
}

// membershipAnswer is the answer to a current or removed member.
type membershipAnswer struct {
	Member      bool         `json:"member"`                // whether the sender of the request is a member
	Newest      uint64       `json:"newest"`                // index of the newest proven membership that the receiver knows
	JustStarted bool         `json:"started"`               // the receiver started less than startupGrace ago
	Memberships []membership `json:"memberships,omitempty"` // which the sender may not have
	Mark        logMark      `json:"mark"`                  // the newest mark of the sender's log that the receiver has seen
}

// signedAnswer proves which member has answered, even if another one forwards the answer.
type signedAnswer struct {
	Answer    json.RawMessage `json:"answer"` // a membershipAnswer
	Signature signature       `json:"signature"`
}

func answerSigningInput(asker raft.ServerID, nonce string, answer []byte) []byte {
	return fmt.Appendf(nil, "tumbler membership answer %s %s %s", asker, nonce, answer)
}

// relayRequest asks a member to forward a membershipRequest.
type relayRequest struct {
	To      raft.ServerID   `json:"to"`
	Request json.RawMessage `json:"request"`
}

// handleMembership accepts memberships from any node, because they are signed. It answers only
// current and removed members. Removed members learn from the answer that they were removed.
func (c *Cluster) handleMembership(_ context.Context, caller Peer, body []byte) ([]byte, error) {
	if !c.isMember(caller.ID) { // one request at a time, because decoded JSON can take thirty times its size in memory
		c.nonMemberCompareMu.Lock()
		defer c.nonMemberCompareMu.Unlock()
	}
	var request membershipRequest
	if err := json.Unmarshal(body, &request); err != nil {
		return nil, fmt.Errorf("decoding a membership request: %w", err)
	}
	if err := c.memberships.merge(request.Memberships); err != nil {
		return nil, err
	}
	isMember := c.isMember(request.ID)
	if caller.ID != request.ID && !c.isMember(caller.ID) { // members may forward requests
		return nil, notMemberError(caller.ID)
	}
	if !isMember && !c.memberships.hadVoter(request.ID) {
		return nil, notMemberError(request.ID)
	}
	answer := membershipAnswer{
		Member: isMember, Newest: c.memberships.newestProven(), JustStarted: c.justStarted(),
		Memberships: c.memberships.missingAt(request.Newest, request.Memberships),
	}
	if isMember {
		answer.Mark = c.marks.recordSeen(request.ID, request.Mark)
	}
	encoded, err := json.Marshal(answer)
	if err != nil {
		return nil, err
	}
	return json.Marshal(signedAnswer{encoded, c.memberships.signer.sign(answerSigningInput(request.ID, request.Nonce, encoded))})
}

// handleRelay forwards a membershipRequest to a member that the caller cannot reach.
func (c *Cluster) handleRelay(ctx context.Context, _ Peer, body []byte) ([]byte, error) {
	var relay relayRequest
	if err := json.Unmarshal(body, &relay); err != nil {
		return nil, fmt.Errorf("decoding a relay request: %w", err)
	}
	return c.calls.callMember(ctx, relay.To, methodMembership, relay.Request)
}

// compareMemberships compares memberships with the other members, unless the last comparison was
// less than minCompareInterval ago.
func (c *Cluster) compareMemberships() {
	c.compareMu.Lock()
	defer c.compareMu.Unlock()
	if time.Since(c.comparedAt) > minCompareInterval {
		c.compareMembershipsNow(messageTimeout)
	}
}

// compareMembershipsNow compares memberships with all other members. If too few voters answer
// within the timeout, it tries again to reach the others through those that have answered, because
// a follower may be able to reach only its leader. The caller holds compareMu.
func (c *Cluster) compareMembershipsNow(timeout time.Duration) {
	began, mark := time.Now(), c.marks.current().Number
	defer func() { c.comparedAt = time.Now() }()
	var unanswered []raft.ServerID
	for id := range c.memberAddresses() {
		if id != c.id {
			unanswered = append(unanswered, id)
		}
	}
	answered, allJustStarted := c.compareWithAll(unanswered, []raft.ServerID{c.id}, timeout)
	voters, all := c.countVoters(answered)
	if voters <= all/2 && len(answered) > 0 {
		unanswered = slices.DeleteFunc(unanswered, func(id raft.ServerID) bool { return slices.Contains(answered, id) })
		more, started := c.compareWithAll(unanswered, slices.Clone(answered), timeout)
		answered, allJustStarted = append(answered, more...), allJustStarted && started
		voters, all = c.countVoters(answered)
	}
	if voters <= all/2 || voters < all && allJustStarted && c.justStarted() {
		return
	}
	if err := c.marks.confirm(); err != nil {
		c.logger.Warn("cannot write the file that shows whether the Raft log is an old copy, so this node accepts no messages of other members. "+
			"It tries again: check the disk", "error", err)
		return
	}
	c.membersConfirmedAt.set(began)
	c.comparedMark = mark
}

// justStarted reports whether this node started less than startupGrace ago.
func (c *Cluster) justStarted() bool { return time.Since(c.openedAt) < startupGrace }

// countVoters returns how many of the nodes, together with this one, are voters, and the number of
// all voters.
func (c *Cluster) countVoters(others []raft.ServerID) (voters, all int) {
	electorate := c.electorate()
	for id := range electorate {
		if id == c.id || slices.Contains(others, id) {
			voters++
		}
	}
	return voters, len(electorate)
}

// compareWithAll compares memberships with several members at the same time. through are the nodes
// that may deliver the requests, in the order in which they are tried. compareWithAll returns the
// members with which this node now agrees, and whether all of them have just started.
func (c *Cluster) compareWithAll(ids, through []raft.ServerID, timeout time.Duration) (agreed []raft.ServerID, allJustStarted bool) {
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()
	type result struct {
		id      raft.ServerID
		started bool
		err     error
	}
	results := inParallel(ids, func(id raft.ServerID) result {
		theirs, err := c.compareWith(ctx, id, through)
		return result{id, theirs.JustStarted, err}
	})
	missedChanges := false
	allJustStarted = true
	for range ids {
		r := <-results
		missedChanges = missedChanges || errors.Is(r.err, errMissedChanges)
		if r.err == nil {
			agreed, allJustStarted = append(agreed, r.id), allJustStarted && r.started
		}
	}
	if missedChanges && !c.missedChanges {
		c.logger.Error("cannot find out who the members are", "error", errMissedChanges)
	}
	c.missedChanges = missedChanges
	return agreed, allJustStarted
}

// compareWith compares memberships with one member, in both directions. A member that does not know
// this node yet gets all memberships.
func (c *Cluster) compareWith(ctx context.Context, id raft.ServerID, through []raft.ServerID) (theirs membershipAnswer, err error) {
	theirs, err = c.askMemberships(ctx, id, through, c.memberships.unproven())
	if errors.Is(err, ErrNotAuthorized) {
		theirs, err = c.askMemberships(ctx, id, through, c.memberships.all())
	} else if err == nil && theirs.Newest < c.memberships.newestProven() {
		theirs, err = c.askMemberships(ctx, id, through, c.memberships.after(theirs.Newest))
	}
	if err == nil && theirs.Newest > c.memberships.newestProven() {
		err = errMissedChanges
	}
	return theirs, err
}

// askMemberships sends one membershipRequest, and stores the memberships in the answer.
func (c *Cluster) askMemberships(ctx context.Context, id raft.ServerID, through []raft.ServerID, offered []membership) (theirs membershipAnswer, err error) {
	request := membershipRequest{ID: c.id, Nonce: rand.Text(), Newest: c.memberships.newestProven(), Memberships: offered, Mark: c.marks.ownMark()}
	body, err := json.Marshal(request)
	if err != nil {
		return theirs, err
	}
	answer, err := c.callVia(ctx, through, id, body)
	if err != nil {
		return theirs, err
	}
	var signed signedAnswer
	if err := json.Unmarshal(answer, &signed); err != nil {
		return theirs, err
	}
	if !signed.Signature.verify(id, answerSigningInput(c.id, request.Nonce, signed.Answer)) {
		return theirs, fmt.Errorf("%w: the answer is not signed by %s", ErrWrongPeer, nodeName(id))
	}
	if err := json.Unmarshal(signed.Answer, &theirs); err != nil {
		return theirs, err
	}
	if err := errors.Join(c.memberships.merge(theirs.Memberships), c.checkRollback(theirs.Mark)); err != nil {
		return theirs, err
	}
	if !theirs.Member {
		return theirs, notMemberError(c.id)
	}
	return theirs, nil
}

// callVia sends a membershipRequest to a member. It tries the nodes in through in order, until one
// of them can deliver the request. This node can be one of them.
func (c *Cluster) callVia(ctx context.Context, through []raft.ServerID, to raft.ServerID, body []byte) (answer []byte, err error) {
	relay, err := json.Marshal(relayRequest{to, body})
	if err != nil {
		return nil, err
	}
	for _, id := range through {
		if id == c.id {
			answer, err = c.calls.callMember(ctx, to, methodMembership, body)
		} else {
			answer, err = c.calls.callMember(ctx, id, methodRelay, relay)
		}
		if err == nil {
			break
		}
	}
	return answer, err
}

// RemovedBy returns the numbers of the current voters if more than half of them have signed a
// membership without this node. Otherwise it returns nil.
func (c *Cluster) RemovedBy() (numbers []uint32) {
	newest := c.memberships.newest()
	if _, votes := newest.Voters[c.id]; votes || !newest.isProven() || !c.memberships.hadVoter(c.id) {
		return nil
	}
	for id := range newest.Voters {
		if number, err := parseMemberID(id); err == nil {
			numbers = append(numbers, number)
		}
	}
	return numbers
}

// inParallel calls a function for all nodes at the same time. The channel gets one result for each,
// in any order.
func inParallel[Node, T any](nodes []Node, call func(Node) T) <-chan T {
	results := make(chan T, len(nodes))
	for _, node := range nodes {
		go func() { results <- call(node) }()
	}
	return results
}
