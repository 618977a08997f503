package overload

import (
	"os"
	"runtime"
)

var processors = runtime.GOMAXPROCS(0)

// Processors returns how many processors this process may use, whatever AddSpareThreads has done.
func Processors() int { return processors }

// spareThreads is about as many as a rotation and the store keep busy.
const spareThreads = 4

// AddSpareThreads lets Go run more goroutines at the same time than there are processors, unless
// $GOMAXPROCS is set. Go has no priorities: while long work takes all its threads, nobody reads the
// next request for 10 ms or more. With a thread to spare the kernel decides, and it prefers the one
// that has slept.
func AddSpareThreads() {
	if os.Getenv("GOMAXPROCS") == "" {
		runtime.GOMAXPROCS(processors + spareThreads)
	}
}
