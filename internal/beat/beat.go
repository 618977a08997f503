// Package beat lets periodic work happen at common moments. To wake a sleeping process costs more
// than most of that work. So the frequent loops of a node wait for a multiple of their interval on
// the machine's clock, and the node wakes once for all of them. If the clocks agree, the calls of
// other nodes arrive at the same moments too.
//
// Intervals should be multiples of 200 ms, at which an idle node wakes for heartbeats anyway. A
// clock that is wrong or jumps does no harm: no wait is longer than its interval.
package beat

import "time"

// Until returns the time until the next multiple of interval: more than 0, and at most interval.
func Until(interval time.Duration) time.Duration {
	now := time.Now()
	return now.Truncate(interval).Add(interval).Sub(now)
}

// After is like time.After for the next multiple of interval. If the work of a loop can take the
// whole interval, call After before that work. Otherwise the loop would skip every second turn.
func After(interval time.Duration) <-chan time.Time { return time.After(Until(interval)) }
