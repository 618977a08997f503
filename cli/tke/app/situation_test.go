package app

import (
	"testing"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
)

// TestHeadlineAfterAnOrder checks the headline when no order is open any more, also if the overview
// was read a moment before the order ended.
func TestHeadlineAfterAnOrder(t *testing.T) {
	digest := order.Digest{1}
	for state, want := range map[string]string{
		client.StateActivating: "The crypto units are switching to the new master key", client.StateComplete: "All three crypto units have the new master key",
		client.StateCancelling: "Load a new master key", client.StateCancelled: "Load a new master key",
	} {
		a := &app{session: session{loaded: map[uint32]loadedPart{1: {custodian: "Alice"}}, loadedFor: digest}}
		a.situation.overview.Units = make([]client.OverviewUnit, 3)
		a.situation.overview.Rotation = &client.RotationStatus{State: state, Order: &client.RotationOrder{Digest: digest.String()}}
		a.situation.cancelled = map[string]bool{digest.String(): state == client.StateCancelling || state == client.StateCancelled}
		a.noteParts()
		if got, _ := a.startHeadline(nil); got != want {
			t.Errorf("%s: the headline is %q, want %q", state, got, want)
		}
	}
}
