package latency

import (
	"os"
	"strconv"
	"time"

	"golang.org/x/sys/unix"
)

// rotationSlice is how long a thread runs during a rotation before the kernel turns to another one
// that waits. With the default of some milliseconds, a request waits that long for each busy
// thread. Outside a rotation the additional switches would only cost time.
const rotationSlice = 300 * time.Microsecond

// setTimeSlice asks the kernel for this time slice for all threads of the process, and for its
// default if slice is 0. New threads inherit it. Linux before 6.12 ignores the request.
//
// setTimeSlice ignores errors, since a rotation then only has to slow down more for clients.
func setTimeSlice(slice time.Duration) {
	threads, _ := os.ReadDir("/proc/self/task")
	for _, thread := range threads {
		id, err := strconv.Atoi(thread.Name())
		if err != nil {
			continue
		}
		// The other attributes stay, such as the nice value that an operator has chosen.
		if attr, err := unix.SchedGetAttr(id, 0); err == nil && attr.Policy == unix.SCHED_NORMAL {
			attr.Runtime = uint64(slice)
			_ = unix.SchedSetAttr(id, attr, 0)
		}
	}
}
