package reads

import (
	"bytes"
	"os"
	"os/exec"
	"testing"
	"time"
)

// tests/readsim has the tests of the rules.

func FuzzMessages(f *testing.F) {
	for _, seed := range [][]byte{encode(request{forLease, 1, 2, 3}), encode(answer{1, 2, shortLease}), encode(question{1, longLease}), encode(vote{1, time.Second})} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		for _, again := range [][]byte{reencode[request](b), reencode[answer](b), reencode[question](b), reencode[vote](b)} {
			if again != nil && !bytes.Equal(again, b) {
				t.Errorf("%x is decoded, and then encoded as %x", b, again)
			}
		}
	})
}

func reencode[M message](b []byte) []byte {
	if m, err := decode[M](b); err == nil {
		return encode(m)
	}
	return nil
}

// TestTheClockCountsSleep runs itself in a time namespace, in which the machine seems to have slept
// for ten years.
func TestTheClockCountsSleep(t *testing.T) {
	const variable, slept = "TUMBLER_TEST_HAS_SLEPT", 10 * 365 * 24 * time.Hour
	if os.Getenv(variable) != "" {
		if BootTime() < slept {
			t.Errorf("the clock shows %v", BootTime())
		}
		return
	}
	unshare := []string{"--time", "--boottime", "315360000", "--fork"}
	if out, err := exec.Command("unshare", append(unshare, "true")...).CombinedOutput(); err != nil {
		t.Skipf("this process cannot make a time namespace: %v: %s", err, out)
	}
	test := exec.Command("unshare", append(unshare, os.Args[0], "-test.run=^TestTheClockCountsSleep$")...)
	test.Env = append(os.Environ(), variable+"=1")
	if out, err := test.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

func TestALeaderRemembersFewProcessesOfANode(t *testing.T) {
	var l leader
	l.inTerm(1, 0, func() {
		for number := range uint64(2 * maxProcesses) {
			if granted := l.note(process{"a", number}, request{Purpose: forLease}, 0, 0, false) != noLease; granted != (number < maxProcesses) {
				t.Errorf("process %d gets a lease: %v", number, granted)
			}
		}
		if l.note(process{"b", 0}, request{Purpose: forLease}, 0, 0, false) == noLease ||
			l.note(process{"a", 99}, request{Purpose: forLease}, WaitTime+1, 0, false) == noLease {
			t.Error("another node, or the same one later, gets no lease")
		}
	})
}
