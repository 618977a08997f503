//go:build linux

package main

import (
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	"github.com/anishathalye/porcupine"
)

// keyCall is the kind of a call that concerns one key. observation is what the answer says about
// the state of the key. A call without an answer may take effect at any later time, or never.
type (
	keyCall     uint8
	observation uint8
)

const (
	create keyCall = iota
	remove
	disable
	use  // wrap, unwrap, rotate
	list // a list of keys, which has the key or not
)

const (
	outcomeUnknown observation = iota // no answer, or an answer that does not show the state of the key
	succeeded                         // the key exists. After remove: the key existed before the call
	keyIsDeleted                      // the call was rejected because the key is deleted
	keyIsDisabled                     // likewise, because it is disabled
	keyNotFound                       // the call was rejected because the key does not exist, or the key is not in the list
)

func (c keyCall) String() string { return [...]string{"create", "delete", "disable", "use", "list"}[c] }
func (s observation) String() string {
	return [...]string{"outcome unknown", "succeeded", "key is deleted", "key is disabled", "key not found"}[s]
}

// neverReturned is the end of a call whose outcome is unknown.
const neverReturned = math.MaxInt64

// keyState is the state of one key in linearizabilityModel. No call leads to an earlier state.
type keyState uint8

const (
	absent keyState = iota
	live
	disabled
	deleted
)

// transition reports whether the call c can have the result s if the key is in the state now. It
// returns the state of the key after the call.
func transition(now keyState, c keyCall, s observation) (bool, keyState) {
	exists := now == live || now == disabled
	switch {
	case c == create && s == succeeded:
		return now == absent, live
	case c == create: // unknown outcome
		return true, max(now, live)
	case c == remove && s == succeeded:
		return exists, deleted
	case c == disable && s == succeeded:
		return now == live, disabled
	case c == remove && s == outcomeUnknown && exists:
		return true, deleted
	case c == disable && s == outcomeUnknown && exists:
		return true, disabled
	case s == outcomeUnknown:
		return true, now
	case c == list:
		return exists == (s == succeeded), now
	case s == succeeded:
		return now == live, now
	case s == keyIsDeleted:
		return now == deleted, now
	case s == keyIsDisabled:
		return now == disabled, now
	}
	return now == absent, now
}

var linearizabilityModel = porcupine.Model{
	Init: func() any { return absent },
	Step: func(state, input, output any) (bool, any) {
		return transition(state.(keyState), input.(keyCall), output.(observation))
	},
	DescribeOperation: func(input, output any) string {
		return fmt.Sprintf("%v: %v", input, output)
	},
}

// history has the calls of all clients, by key. findViolations compares them with
// linearizabilityModel.
type history struct {
	began time.Time

	mu         sync.Mutex
	calls      map[string][]porcupine.Operation
	count      int
	unanswered int // calls with an unknown outcome
}

func newHistory() *history {
	return &history{began: time.Now(), calls: map[string][]porcupine.Operation{}}
}

func (h *history) now() int64 { return int64(time.Since(h.began)) }

// record adds a call that started at began and has returned now, unless it was rejected.
func (h *history) record(client int, key string, began int64, c keyCall, s observation) {
	if s == rejected {
		return
	}
	ended := h.now()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.count++
	if s == outcomeUnknown {
		h.unanswered++
		if c == use || c == list {
			return // a call that only reads has no effect without an answer
		}
		ended = neverReturned
		open := func(o porcupine.Operation) bool { return o.Return == neverReturned && o.Input == c }
		if i := slices.IndexFunc(h.calls[key], open); i >= 0 {
			// Several unanswered calls of one kind have the same possible effects as one, so keep
			// only the earliest.
			h.calls[key][i].Call = min(h.calls[key][i].Call, began)
			return
		}
	}
	h.calls[key] = append(h.calls[key], porcupine.Operation{ClientId: client, Input: c, Call: began, Output: s, Return: ended})
}

// size returns the number of calls, and how many of them have an unknown outcome.
func (h *history) size() (calls, open int) {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.count, h.unanswered
}

// findViolations returns the keys whose history is not linearizable. For each other key it keeps
// only the calls that have changed it, unless the outcome of a call is unknown. No client may make
// calls while findViolations runs.
func (h *history) findViolations() (wrong []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for key, calls := range h.calls {
		if !porcupine.CheckOperations(linearizabilityModel, calls) {
			wrong = append(wrong, fmt.Sprintf("%s: %s", key, formatCalls(calls)))
			continue
		}
		if slices.ContainsFunc(calls, func(o porcupine.Operation) bool { return o.Return == neverReturned }) {
			continue
		}
		h.calls[key] = slices.DeleteFunc(calls, func(o porcupine.Operation) bool {
			return o.Input == use || o.Input == list || o.Output != succeeded
		})
	}
	slices.Sort(wrong)
	return wrong
}

// keepAcknowledged removes the answers that may show a change which was never acknowledged. A site
// that is cut off gives such answers, and a takeover may lose that change (rule 127).
func (h *history) keepAcknowledged() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for key, calls := range h.calls {
		h.calls[key] = slices.DeleteFunc(calls, func(o porcupine.Operation) bool {
			return o.Input == list || o.Output == keyIsDeleted || o.Output == keyIsDisabled
		})
	}
}

// forget removes the history of keys that no client will use any more.
func (h *history) forget(names []string) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, name := range names {
		delete(h.calls, name)
	}
}

// formatCalls describes the last calls of a history.
func formatCalls(calls []porcupine.Operation) (text string) {
	calls = slices.Clone(calls)
	slices.SortFunc(calls, func(a, b porcupine.Operation) int { return int(min(max(a.Call-b.Call, -1), 1)) })
	for _, o := range calls[max(len(calls)-20, 0):] {
		until := "?"
		if o.Return != neverReturned {
			until = time.Duration(o.Return).Round(time.Millisecond).String()
		}
		text += fmt.Sprintf("\n  %v to %s, client %d: %v", time.Duration(o.Call).Round(time.Millisecond), until, o.ClientId, linearizabilityModel.DescribeOperation(o.Input, o.Output))
	}
	return text
}
