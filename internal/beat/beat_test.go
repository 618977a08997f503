package beat

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestLoopsThatBeginAtAnyTimeWakeTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now() // a full second
		time.Sleep(130 * time.Millisecond)
		slow := After(time.Second)
		time.Sleep(700 * time.Millisecond)
		fast := After(200 * time.Millisecond)
		if a, b := (<-slow).Sub(start), (<-fast).Sub(start); a != time.Second || b != time.Second {
			t.Errorf("the loops wake after %v and %v, and not after a second", a, b)
		}
		if got := Until(time.Second); got != time.Second {
			t.Errorf("a loop that is done at once waits for %v, and not for its interval", got)
		}
	})
}
