// Package clock keeps the cluster's time: the time that the clocks of most members show. One
// machine with a wrong clock cannot change it. The package makes no calls: the node collects the
// reports of the members, and passes them to Clock.Adjust.
package clock

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"
)

const (
	// Tolerance is how far a clock may be from the cluster's time. If it is further away, the clock
	// is wrong.
	Tolerance = 5 * time.Second
	// saveInterval is how often a node saves the cluster's time.
	saveInterval = time.Minute
	// fileName is the file in data_dir whose modification time is the cluster's time when this node
	// last saved it.
	fileName = "clock"
)

// Clock has the cluster's time. The node uses it for all decisions and records, because the clock
// of one machine may be wrong. With a wrong clock, a deleted key could be purged too early.
//
// The cluster's time is the time on which the clocks of more than half of the members with a vote
// agree. Until the next reports arrive, and while no such majority agrees, the cluster's time goes
// on with the monotonic clock of this process.
//
// Only one goroutine at a time may call Adjust. All other methods are safe for concurrent use.
type Clock struct {
	log         hclog.Logger
	path        string
	machine     func() time.Time        // see New
	reading     atomic.Pointer[reading] // nil: the cluster's time is not known yet
	machineTime atomic.Int64            // the time of this machine's clock at the reading, in nanoseconds since 1970

	lastSaved time.Time // the zero time if none was saved
	wrong     bool      // the log says that this machine's clock is wrong
}

// Report is what a member has said about the time.
type Report struct {
	Clock     time.Time // what the clock of its machine showed
	Time      time.Time // the cluster's time, or the zero time if the member did not know it
	SampledAt time.Time // when the member made the report, with a monotonic clock reading
}

// ClockNow returns what the clock of the member's machine shows now.
func (r Report) ClockNow() time.Time { return reading{r.Clock, r.SampledAt}.now() }

// reading is what a clock showed at some moment.
type reading struct {
	time time.Time
	at   time.Time // with a monotonic clock reading
}

// now returns what the clock shows now.
func (r reading) now() time.Time { return r.time.Add(time.Since(r.at)) }

// New returns a clock that does not know the cluster's time yet. It saves the time in dataDir.
// machine returns what this machine's clock shows, without a monotonic clock reading.
func New(dataDir string, machine func() time.Time, log hclog.Logger) *Clock {
	c := &Clock{log: log, machine: machine, path: filepath.Join(dataDir, fileName)}
	if info, err := os.Stat(c.path); err == nil {
		c.lastSaved = info.ModTime()
	}
	return c
}

// Now returns the cluster's time, or the zero time if this node does not know it yet.
func (c *Clock) Now() time.Time {
	if r := c.reading.Load(); r != nil {
		return r.now()
	}
	return time.Time{}
}

// ReliableNow returns the cluster's time, or the zero time if this node does not know it. If the
// machine's clock has jumped since the last reports, the node does not know it either: the machine
// may have been suspended, and the monotonic clock does not run then.
func (c *Clock) ReliableNow() time.Time {
	r := c.reading.Load()
	if r == nil || (c.machine().Sub(time.Unix(0, c.machineTime.Load()))-time.Since(r.at)).Abs() >= Tolerance {
		return time.Time{}
	}
	return r.now()
}

// NowOrMachineTime returns the cluster's time, or this machine's time if the node does not know it.
// A node that belongs to no cluster yet needs that to check certificates.
func (c *Clock) NowOrMachineTime() time.Time {
	if now := c.Now(); !now.IsZero() {
		return now
	}
	return c.machine()
}

// Adjust sets the cluster's time from the reports of members with a vote. members is the number of
// all members with a vote.
func (c *Clock) Adjust(reports []Report, members int) {
	var clocks, kept []time.Time
	for _, r := range reports {
		clocks = append(clocks, r.ClockNow())
		if !r.Time.IsZero() {
			kept = append(kept, reading{r.Time, r.SampledAt}.now())
		}
	}
	before := c.ReliableNow()
	next, agreed := majorityTime(clocks, members)
	if !agreed {
		next = before
	}
	if next.IsZero() {
		next = initialTime(clocks, kept, members, c.lastSaved)
	}
	if next.IsZero() {
		return
	}
	if step := next.Sub(before); !before.IsZero() && step.Abs() > Tolerance {
		c.log.Warn("the cluster's time has changed, because the clocks of most nodes have changed", "by", step.Round(time.Second).String())
	}
	c.machineTime.Store(c.machine().UnixNano())
	c.reading.Store(&reading{next, time.Now()})
	c.reportWrongClock(c.machine().Sub(next))
	c.save(next)
}

// majorityTime returns the time that more than half of all members' clocks show, and false if there
// is none.
func majorityTime(clocks []time.Time, members int) (time.Time, bool) {
	if len(clocks) == 0 {
		return time.Time{}, false
	}
	middle, near := median(clocks), 0
	for _, t := range clocks {
		if t.Sub(middle).Abs() <= Tolerance {
			near++
		}
	}
	return middle, near > members/2
}

// initialTime returns the cluster's time if this node does not know it, and no majority of the
// clocks agrees. kept has the cluster's time as other members know it. If no member knows it,
// because all nodes have just started, initialTime returns the median of the clocks. Then more than
// half of the members must have answered, and a clock that is behind last, the last saved time,
// does not count. initialTime returns the zero time if the cluster's time cannot be known yet.
func initialTime(clocks, kept []time.Time, members int, last time.Time) time.Time {
	switch {
	case len(kept) > 0:
		return median(kept)
	case len(clocks) <= members/2:
		return time.Time{}
	}
	if possible := slices.DeleteFunc(slices.Clone(clocks), last.Add(-Tolerance).After); len(possible) > 0 {
		clocks = possible
	}
	return median(clocks)
}

// median returns the time in the middle. If there are two, it returns the earlier one: it is better
// to purge a deleted key too late than too early.
func median(times []time.Time) time.Time {
	sorted := slices.SortedFunc(slices.Values(times), time.Time.Compare)
	return sorted[(len(sorted)-1)/2]
}

// reportWrongClock logs when this machine's clock becomes wrong, and when it is right again.
func (c *Clock) reportWrongClock(ahead time.Duration) {
	limit := Tolerance
	if c.wrong {
		limit /= 2 // so that a clock near the limit does not fill the log
	}
	wrong := ahead.Abs() > limit
	if wrong == c.wrong {
		return
	}
	c.wrong = wrong
	if wrong {
		c.log.Warn("the clock of this machine is wrong: set it. The node uses the time of the cluster", "ahead_of_cluster", ahead.Round(time.Second).String())
	} else {
		c.log.Info("the clock of this machine is right again")
	}
}

// save saves the cluster's time for initialTime at the next start.
func (c *Clock) save(now time.Time) {
	if now.Sub(c.lastSaved).Abs() < saveInterval {
		return
	}
	c.lastSaved = now
	file, err := os.OpenFile(c.path, os.O_CREATE|os.O_RDONLY, 0o600)
	if err == nil {
		err = errors.Join(file.Close(), os.Chtimes(c.path, now, now))
	}
	if err != nil {
		c.log.Debug("cannot save the cluster's time", "file", c.path, "error", err)
	}
}
