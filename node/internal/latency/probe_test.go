package latency

import (
	"testing"
	"time"
)

func TestTheProbeRunsOnlyDuringARotation(t *testing.T) {
	now := time.Now()
	m := NewMeter(func() time.Time { return now })
	m.Measure()() // a client that has not waited
	for _, looks := range []int{0, 3} {
		left := looks
		if err := m.ProbeProcessors(t.Context(), func() bool { left--; return left >= 0 }); err != nil {
			t.Fatal(err)
		}
		if longest := m.Longest(); longest > 0 != (looks > 0) {
			t.Errorf("in a rotation that lasts for %d looks, the probe measures %v", looks, longest)
		}
	}
}
