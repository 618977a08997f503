//go:build failpoints

package failpoint

import (
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"
)

// mu guards the files in $TUMBLER_FAILPOINTS, which evaluate reads and rewrites.
var mu sync.Mutex

// Now returns the machine's time plus the duration in the file $TUMBLER_CLOCK, so that a test can
// change the clock of one process.
func Now() time.Time {
	text, err := os.ReadFile(os.Getenv("TUMBLER_CLOCK"))
	if err != nil {
		return time.Now()
	}
	by, err := time.ParseDuration(strings.TrimSpace(string(text)))
	if err != nil {
		panic(err) // the test wrote the file
	}
	return time.Now().Add(by)
}

// At marks the point NAME. If the file $TUMBLER_FAILPOINTS/NAME exists and is empty, At waits until
// the file is removed. If the file contains `kill N`, the process removes it and kills itself with
// SIGKILL at the N-th call from now.
func At(name string) {
	dir := os.Getenv("TUMBLER_FAILPOINTS")
	if dir == "" {
		return
	}
	path := filepath.Join(dir, name)
	for evaluate(path) {
		time.Sleep(5 * time.Millisecond)
	}
}

// Step calls do. There is a point before the call and, if do returns no error, one after it.
func Step(name string, do func() error) error {
	At("before-" + name)
	err := do()
	if err == nil {
		At("after-" + name)
	}
	return err
}

// evaluate does what the file of a point says. It reports whether At must wait, and does not return
// if the process must kill itself.
func evaluate(path string) bool {
	if _, err := os.Lstat(path); err != nil {
		return false
	}
	mu.Lock()
	defer mu.Unlock()
	text, err := os.ReadFile(path)
	if err != nil {
		return false
	}
	left, kills := strings.CutPrefix(string(text), "kill ")
	n, err := strconv.Atoi(left)
	switch {
	case !kills || err != nil:
		return true
	case n > 1:
		_ = os.WriteFile(path, []byte("kill "+strconv.Itoa(n-1)), 0o600) // if this fails, the kill comes one call later
		return false
	}
	if os.Remove(path) != nil { // so that the process can start again
		return false // the test has removed the point just now
	}
	self, err := os.FindProcess(os.Getpid())
	if err == nil {
		err = self.Kill()
	}
	if err != nil {
		panic(err)
	}
	select {} // until the signal arrives
}
