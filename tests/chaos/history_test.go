//go:build linux

package main

import (
	"testing"

	"github.com/anishathalye/porcupine"
)

// TestLostAndRevivedKeysAreFound checks that findViolations finds clusters that lose a key, restore
// a deleted key, or answer from an old state.
func TestLostAndRevivedKeysAreFound(t *testing.T) {
	type op = porcupine.Operation
	for name, test := range map[string]struct {
		calls []op
		right bool
	}{
		"a key's life": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: use, Output: succeeded, Call: 3, Return: 4},
			{Input: remove, Output: succeeded, Call: 5, Return: 8}, {Input: use, Output: keyIsDeleted, Call: 6, Return: 7}, {Input: list, Output: keyNotFound, Call: 9, Return: 10},
		}, true},
		"a create that was not answered shows up": {[]op{
			{Input: create, Output: outcomeUnknown, Call: 1, Return: neverReturned}, {Input: list, Output: keyNotFound, Call: 3, Return: 4}, {Input: list, Output: succeeded, Call: 5, Return: 6},
		}, true},
		"a delete that was not answered happens late": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: remove, Output: outcomeUnknown, Call: 3, Return: neverReturned},
			{Input: use, Output: succeeded, Call: 5, Return: 6}, {Input: use, Output: keyIsDeleted, Call: 7, Return: 8},
		}, true},
		"a disabled key is listed and deleted": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: disable, Output: outcomeUnknown, Call: 3, Return: neverReturned},
			{Input: use, Output: keyIsDisabled, Call: 4, Return: 5}, {Input: list, Output: succeeded, Call: 6, Return: 7}, {Input: remove, Output: succeeded, Call: 8, Return: 9},
		}, true},
		"a disabled key wraps": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: disable, Output: succeeded, Call: 3, Return: 4}, {Input: use, Output: succeeded, Call: 5, Return: 6},
		}, false},
		"a key is disabled by nobody": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: use, Output: keyIsDisabled, Call: 3, Return: 4},
		}, false},
		"a key is lost": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: use, Output: keyNotFound, Call: 3, Return: 4},
		}, false},
		"a key is missing in a list": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: list, Output: keyNotFound, Call: 3, Return: 4},
		}, false},
		"a deleted key comes back": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: remove, Output: succeeded, Call: 3, Return: 4}, {Input: use, Output: succeeded, Call: 5, Return: 6},
		}, false},
		"a read is of the past": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: remove, Output: outcomeUnknown, Call: 3, Return: neverReturned},
			{Input: use, Output: keyIsDeleted, Call: 5, Return: 6}, {Input: use, Output: succeeded, Call: 7, Return: 8},
		}, false},
		"a key is gone that nobody deleted": {[]op{
			{Input: create, Output: succeeded, Call: 1, Return: 2}, {Input: use, Output: keyIsDeleted, Call: 3, Return: 4},
		}, false},
	} {
		if got := porcupine.CheckOperations(linearizabilityModel, test.calls); got != test.right {
			t.Errorf("%s: CheckOperations returns %v", name, got)
		}
	}
}

func TestATakeoverMayLoseOnlyWhatWasNotAcknowledged(t *testing.T) {
	for answer, violations := range map[observation]int{succeeded: 1, outcomeUnknown: 0} {
		h := newHistory()
		h.record(1, "a", h.now(), create, succeeded)
		h.record(1, "a", h.now(), disable, answer)
		h.record(1, "a", h.now(), use, keyIsDisabled)
		h.keepAcknowledged()
		h.record(1, "a", h.now(), use, succeeded)
		if wrong := h.findViolations(); len(wrong) != violations {
			t.Errorf("disable, %v: findViolations returns %v", answer, wrong)
		}
	}
}

// TestAHistoryIsCompacted checks that findViolations keeps the state of each key, and the calls
// with an unknown outcome.
func TestAHistoryIsCompacted(t *testing.T) {
	h := newHistory()
	h.record(1, "a", h.now(), create, succeeded)
	h.record(1, "b", h.now(), create, succeeded)
	h.record(1, "b", h.now(), remove, succeeded)
	h.record(1, "c", h.now(), create, outcomeUnknown)
	for range 2 {
		if wrong := h.findViolations(); len(wrong) > 0 {
			t.Fatal(wrong)
		}
	}
	h.record(2, "c", h.now(), use, succeeded)
	if wrong := h.findViolations(); len(wrong) > 0 {
		t.Fatal(wrong)
	}
	for range 64 { // history keeps only one of these calls. The checker could not visit the states of 64
		h.record(2, "c", h.now(), remove, outcomeUnknown)
		h.record(3, "c", h.now(), use, succeeded)
	}
	if wrong := h.findViolations(); len(wrong) > 0 {
		t.Fatal(wrong)
	}
	h.record(2, "a", h.now(), use, keyNotFound)
	h.record(2, "b", h.now(), use, succeeded)
	if wrong := h.findViolations(); len(wrong) != 2 {
		t.Errorf("findViolations finds %d keys, not 2: %v", len(wrong), wrong)
	}
}
