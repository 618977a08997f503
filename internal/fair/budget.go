// Package fair shares the processors of a node among scans: lists, counts, searches, and other
// calls that read many records. It has three rules.
//
//  1. A scan works only during a turn, and there are half as many turns as processors. The other
//     half is left to short calls such as wrap, which never wait here.
//  2. The teams get turns one after the other, and so do the callers of a team. So more calls, API
//     keys or tokens do not get a team more turns.
//  3. While other teams make short calls, a team with more scans than there are turns rests 95%
//     of the time. Rule 1 alone does not protect short calls from the garbage collection
//     that scans cause, or on a machine that the node shares.
//
// A server puts a Call into the context of each request, and starts it if the request is a scan.
// Code that reads many records calls Yield. If it can end its page early, it also asks IsLate.
package fair

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	turnLength = time.Millisecond // after which Yield passes the turn on
	// maxTurnLength is when a scan loses a turn that it has not passed on. It may be waiting for a
	// disk or a lock, and must not stop the other scans.
	maxTurnLength = 20 * time.Millisecond

	// Under rule 3, a team owes debtFactor times the time for which it has used all turns. Its debt
	// falls as time passes, and the team rests while it is above freeDebt.
	debtFactor = 20
	freeDebt   = 200 * time.Millisecond
	maxDebt    = 500 * time.Millisecond
	// patience is the age from which a scan rests no more, so that resting does not make it fail.
	// The PKCS #11 module waits 5 seconds for an answer.
	patience = 3 * time.Second
	// A scan is late when its waits add up to lateAfter, which leaves it time to answer within
	// patience. It first gets leastTurns turns, so that its page is worth a call.
	lateAfter  = time.Second
	leastTurns = 5
	// quietAfter is how long rule 3 applies after a short call.
	quietAfter = time.Second

	maxCallerScans = 128              // that run or wait. A team can have twice as many
	maxStartDelay  = 15 * time.Second // how long a scan waits for its first turn
)

// A Team is a group of callers with one share. The zero Team has those whose roles are for the
// whole instance.
type Team struct {
	KeyRing string
	Other   string // what else the callers have in common, such as the id of a vault
}

// A Budget has the turns of one node. Its methods are safe for concurrent use.
type Budget struct {
	turns int
	// maxBegun is how many scans of a caller can have begun, and so hold memory. A team can have
	// twice as many.
	maxBegun int

	mu       sync.Mutex
	running  []*Call // have a turn
	waiting  []*Call // in the order in which they asked for one
	accounts map[owner]*account
	swept    time.Time     // when unused accounts were last deleted
	given    uint64        // number of turns so far
	waited   time.Duration // sum of all waits that have ended
	timer    *time.Timer   // calls dispatch when a rest or a turn ends
	short    [2]shortCall  // the last one, and the last one of another party
}

// owner is a caller of a team, or with caller "" the whole team.
type owner struct {
	team   Team
	caller string
}

// account is what an owner uses.
type account struct {
	scans, begun int
	lastTurn     uint64    // Budget.given at its last turn
	paidAt       time.Time // when a team has no debt any more
}

type shortCall struct {
	by owner // see party
	at time.Time
}

// party returns whose short calls do not make a caller's scans rest: those of its team. The callers
// of the zero Team need not belong together, so each is its own party.
func party(team Team, caller string) owner {
	if team == (Team{}) {
		return owner{caller: caller}
	}
	return owner{team: team}
}

// NewBudget returns the budget of a node with this many processors.
func NewBudget(processors int) *Budget {
	return &Budget{turns: max(1, processors/2), maxBegun: max(4, processors), accounts: map[owner]*account{}}
}

// Waits returns how many scans wait for a turn now, and how long all scans have waited so far.
func (b *Budget) Waits() (waiting int, total time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.waiting), b.waited
}

// NoteShortCall records that a caller has made a call that is no scan.
func (b *Budget) NoteShortCall(team Team, caller string) {
	call := shortCall{party(team, caller), time.Now()}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.short[0].by != call.by {
		b.short[1] = b.short[0]
	}
	b.short[0] = call
}

// The methods below need b.mu.

// enter counts a scan for its team and its caller.
func (b *Budget) enter(c *Call, now time.Time) {
	if now.Sub(b.swept) > time.Second {
		maps.DeleteFunc(b.accounts, func(_ owner, a *account) bool { return a.scans == 0 && a.paidAt.Before(now) })
		b.swept = now
	}
	count := func(o owner) *account {
		if b.accounts[o] == nil {
			b.accounts[o] = new(account)
		}
		b.accounts[o].scans++
		return b.accounts[o]
	}
	c.ofTeam, c.ofCaller = count(owner{team: c.team}), count(owner{c.team, c.caller})
}

// leave gives back all that a scan has.
func (b *Budget) leave(c *Call, now time.Time) {
	if c.ofTeam == nil {
		return
	}
	b.endTurn(c, now)
	b.endWait(c, now)
	for _, a := range []*account{c.ofTeam, c.ofCaller} {
		if a.scans--; c.hasBegun {
			a.begun--
		}
	}
	c.ofTeam, c.ofCaller, c.hasBegun = nil, nil, false
	b.dispatch(now)
}

// endTurn takes the turn from a scan, if it has one, and adds to the debt of its team.
func (b *Budget) endTurn(c *Call, now time.Time) {
	i := slices.Index(b.running, c)
	if i < 0 {
		return
	}
	b.running = slices.Delete(b.running, i, i+1)
	if slices.ContainsFunc(b.short[:], func(s shortCall) bool { return s.by != party(c.team, c.caller) && now.Sub(s.at) < quietAfter }) {
		used := now.Sub(c.turnBegan)
		debt := max(0, c.ofTeam.paidAt.Sub(now)) + used*debtFactor/time.Duration(b.turns)
		c.ofTeam.paidAt = now.Add(min(debt, maxDebt))
	}
	c.turnBegan = time.Time{}
}

// endWait wakes a scan, if it waits.
func (b *Budget) endWait(c *Call, now time.Time) {
	if i := slices.Index(b.waiting, c); i >= 0 {
		b.waiting = slices.Delete(b.waiting, i, i+1)
		b.waited += now.Sub(c.waitBegan)
		close(c.woken)
		c.woken = nil
	}
}

// dispatch gives the free turns to scans that wait.
func (b *Budget) dispatch(now time.Time) {
	for len(b.waiting) > 0 {
		if len(b.running) == b.turns {
			oldest := b.running[0]
			if left := maxTurnLength - now.Sub(oldest.turnBegan); left > 0 {
				b.dispatchAfter(left)
				return
			}
			b.endTurn(oldest, now)
		}
		c, rest := b.next(now)
		if c == nil {
			b.dispatchAfter(rest)
			return
		}
		if c.needsPlace() {
			c.hasBegun = true
			c.ofTeam.begun++
			c.ofCaller.begun++
		}
		c.turns, c.waited = c.turns+1, c.waited+now.Sub(c.waitBegan)
		c.isLate.Store(c.waited >= lateAfter && c.turns > leastTurns)
		b.given++
		c.turnBegan, c.ofTeam.lastTurn, c.ofCaller.lastTurn = now, b.given, b.given
		b.running = append(b.running, c)
		b.endWait(c, now)
	}
}

// next returns the scan that gets the next turn. If none may have one now, it returns nil and the
// time after which to look again.
func (b *Budget) next(now time.Time) (next *Call, shortestRest time.Duration) {
	shortestRest = maxDebt
	for _, c := range b.waiting {
		if c.needsPlace() && (c.ofCaller.begun >= b.maxBegun || c.ofTeam.begun >= 2*b.maxBegun) {
			continue
		}
		if rest := b.restOf(c, now); rest > 0 {
			shortestRest = min(shortestRest, rest)
		} else if next == nil || cmp.Or(cmp.Compare(c.ofTeam.lastTurn, next.ofTeam.lastTurn), cmp.Compare(c.ofCaller.lastTurn, next.ofCaller.lastTurn)) < 0 {
			next = c
		}
	}
	return next, shortestRest
}

// restOf returns how long a scan must still rest under rule 3. It is not positive if the scan may
// work.
func (b *Budget) restOf(c *Call, now time.Time) time.Duration {
	if c.ofTeam.scans <= b.turns {
		return 0
	}
	return min(c.ofTeam.paidAt.Sub(now.Add(freeDebt)), patience-now.Sub(c.started))
}

func (b *Budget) dispatchAfter(d time.Duration) {
	if b.timer != nil {
		b.timer.Reset(d)
		return
	}
	b.timer = time.AfterFunc(d, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.dispatch(time.Now())
	})
}
