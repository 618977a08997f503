package latency

import (
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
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

func TestTimeSlicesAreShortOnlyDuringARotation(t *testing.T) {
	attributes := func() unix.SchedAttr {
		attr, err := unix.SchedGetAttr(os.Getpid(), 0)
		if err != nil || attr.Runtime == 0 {
			t.Skipf("the kernel does not show time slices (error: %v)", err)
		}
		return *attr
	}
	before := attributes()
	var seen []unix.SchedAttr
	if err := NewMeter(time.Now).ProbeProcessors(t.Context(), func() bool { seen = append(seen, attributes()); return len(seen) < 2 }); err != nil {
		t.Fatal(err)
	}
	want := before
	want.Runtime = uint64(rotationSlice)
	if during, after := seen[1], attributes(); during != want || after != before {
		t.Errorf("the thread has %+v before a rotation, %+v during it, and %+v after it", before, during, after)
	}
}
