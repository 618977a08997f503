package orchestrator

import "testing"

// If the keys that an outage has left pending were urgent too, a deactivation would wait among
// them.
func TestOnlyAPendingRevocationIsUrgent(t *testing.T) {
	for key, want := range map[*Key]bool{{State: Active}: false, {State: Deactivated}: true, {State: Destroyed}: true} {
		if got := key.isBeingRevoked(Copy{Pending: true}); got != want {
			t.Errorf("a pending key in the state %v is urgent: %t", key.State, got)
		}
	}
}
