package cli

import (
	"strings"
	"testing"

	"tumbler/api/client"
)

func TestWatchSaysOnceWhatTheRotationWaitsFor(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	stalled := newRotationStatus(1, client.StateRewrapping, 310, 20)
	stalled.Stall = &client.Stall{Cause: client.StallDisk, WaitsFor: "space", Advice: "Make some"}
	f.serveRotation(statusQueue(stalled, newRotationStatus(2, client.StateRewrapping, 320, 20),
		newRotationStatus(3, client.StateComplete, 1000, 1000)), stalled)
	_, out, _ := f.run(t.Context(), "", "tke", "rotation", "watch")
	if strings.Count(out, "The rotation is waiting for space. Make some.\n") != 1 ||
		strings.Count(out, "The rotation continues.\n") != 1 || strings.Contains(out, "rewrapped 310") {
		t.Errorf("the output is:\n%s", out)
	}
}
