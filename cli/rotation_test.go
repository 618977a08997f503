package cli

import (
	"context"
	"encoding/json"
	"net/http"
	"os"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/creack/pty"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// newRotationStatus returns the status of a rotation of 1,000 keys.
func newRotationStatus(version uint64, state string, rewrapped, verified uint64) client.RotationStatus {
	s := client.RotationStatus{Version: version, State: state,
		Order:         &client.RotationOrder{Digest: strings.Repeat("ab", 32), Number: 2, Kind: "rotate", Policy: "restricted", Commit: "automatic", Activate: "automatic", Generator: 4},
		PatternBefore: strings.Repeat("1", 64), PatternAfter: strings.Repeat("2", 64), Seconds: 2.5}
	if rewrapped > 0 {
		s.Keys = client.KeyProgress{Highest: 1000, Total: 1000, Rewrapped: rewrapped, Verified: verified, Percent: float64(rewrapped+verified) / 20, KeysPerSecond: 4321,
			Classes: client.ClassProgress{KMS: client.Progress{Done: verified, Total: 990}, SystemInternal: client.Progress{Done: 10, Total: 10}}}
	}
	for n := uint32(1); n <= 3; n++ {
		role := "operational"
		if n == 3 {
			role = "recovery"
		}
		s.Units = append(s.Units, client.RotationUnit{Number: n, Role: role, Alive: n != 2, Registers: client.Registers{
			Current: client.Register{State: client.RegisterValid}, New: client.Register{State: client.RegisterFullCommitted}},
			Statement: &client.StatementSummary{Kind: "committed", Generation: 7}})
	}
	return s
}

// serveRotation makes the node return the next status each time that the test sends one.
func (f *fakeNode) serveRotation(next <-chan client.RotationStatus, first client.RotationStatus) {
	var mu sync.Mutex
	now := first
	f.answer("GET /rotation", func(r *http.Request) any {
		if r.URL.Query().Get("version") != "" {
			select {
			case s, ok := <-next:
				if ok {
					mu.Lock()
					now = s
					mu.Unlock()
				}
			case <-r.Context().Done():
			}
		}
		mu.Lock()
		defer mu.Unlock()
		return now
	})
	f.answer("GET /rotations", func(*http.Request) any { return client.Rotations{} })
}

func statusQueue(all ...client.RotationStatus) <-chan client.RotationStatus {
	c := make(chan client.RotationStatus, len(all))
	for _, s := range all {
		c <- s
	}
	return c
}

func TestWatchPrintsPlainLinesWhereThereIsNoTerminal(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveRotation(statusQueue(
		newRotationStatus(2, client.StateGenerating, 0, 0), newRotationStatus(3, client.StateLoading, 0, 0), newRotationStatus(4, client.StateCommitting, 0, 0),
		newRotationStatus(5, client.StateRewrapping, 310, 20), newRotationStatus(6, client.StateRewrapping, 320, 30), newRotationStatus(7, client.StateVerifying, 1000, 700),
		newRotationStatus(8, client.StateActivating, 1000, 1000), newRotationStatus(9, client.StateComplete, 1000, 1000)), newRotationStatus(1, client.StatePreparing, 0, 0))
	code, out, errs := f.run(t.Context(), "", "tke", "rotation", "watch")
	if code != command.ExitDone || errs != "" {
		t.Errorf("exit code %d: %s", code, errs)
	}
	checkGolden(t, "watch.txt", out)
}

func TestProgressOnATerminal(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	master, tty, err := pty.Open()
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = master.Close() }()
	if err := pty.Setsize(master, &pty.Winsize{Rows: 24, Cols: 120}); err != nil {
		t.Fatal(err)
	}
	screen := newScreen(master)
	next := make(chan client.RotationStatus, 1)
	f.serveRotation(next, newRotationStatus(1, client.StateRewrapping, 100, 0))
	f.env["TERM"] = "xterm"
	ended := make(chan int, 1)
	go func() {
		ended <- run(t.Context(), []string{"tumbler", "tke", "rotation", "watch"}, command.Streams{In: strings.NewReader(""), Out: tty, Err: tty, Env: f.getenv})
	}()
	// The node returns each status only after the terminal has shown the one before, so that the
	// test sees each step.
	screen.wait(t, ` 5%   rewrapped 100 of 1,000 keys`)
	next <- newRotationStatus(2, client.StateRewrapping, 470, 250)
	screen.wait(t, `rewrapped 470 of 1,000 keys`)
	screen.wait(t, `verified 250`)
	next <- newRotationStatus(3, client.StateRewrapping, 300, 250) // another unit starts a partition again
	screen.wait(t, `rewrapped 300 of 1,000 keys`)
	next <- newRotationStatus(4, client.StateVerifying, 1000, 600)
	screen.wait(t, `verified 600`)
	next <- newRotationStatus(5, client.StateComplete, 1000, 1000)
	screen.wait(t, "Master key rotation successful.")
	if code := <-ended; code != command.ExitDone {
		t.Errorf("exit code %d", code)
	}
	_ = tty.Close()
}

func TestInterruptedWatchLeavesTheRotationGoing(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveRotation(make(chan client.RotationStatus), newRotationStatus(1, client.StateRewrapping, 100, 0))
	ctx, interrupt := context.WithCancel(t.Context())
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	screen := newScreen(r)
	var errs strings.Builder
	ended := make(chan int, 1)
	go func() {
		ended <- run(ctx, []string{"tumbler", "tke", "rotation", "watch"}, command.Streams{In: strings.NewReader(""), Out: w, Err: &errs, Env: f.getenv})
	}()
	screen.wait(t, "Rewrapping key storage")
	interrupt()
	if code := <-ended; code != command.ExitFailed {
		t.Errorf("exit code %d", code)
	}
	_ = w.Close()
	if !strings.Contains(errs.String(), "the order continues without this command") {
		t.Errorf("the output does not say that the order continues: %s", errs.String())
	}
}

func TestWatchWaitsWhileNoNodeCanAnswer(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var mu sync.Mutex
	calls := 0
	f.answer("GET /rotation", func(*http.Request) any {
		mu.Lock()
		defer mu.Unlock()
		calls++
		if calls == 2 || calls == 3 {
			return &client.Error{Code: client.CodeNoLeader, Message: "there is no leader at the moment", Status: http.StatusServiceUnavailable}
		}
		if calls == 1 {
			return newRotationStatus(1, client.StateCommitting, 0, 0)
		}
		return newRotationStatus(2, client.StateComplete, 1000, 1000)
	})
	code, out, errs := f.run(t.Context(), "", "tke", "rotation", "watch")
	if code != command.ExitDone || errs != "" {
		t.Errorf("exit code %d: %s", code, errs)
	}
	for _, wantText := range []string{"The cluster does not respond (", "The cluster is responding again.", "Master key rotation successful."} {
		if strings.Count(out, wantText) != 1 {
			t.Errorf("%q is not exactly once in:\n%s", wantText, out)
		}
	}
}

func TestRotationOutcomes(t *testing.T) {
	parallel(t)
	blocked := newRotationStatus(1, client.StateBlocked, 700, 600)
	blocked.SuspectBlobs = []client.SuspectBlob{{Number: 17, Key: "5d4c2a1e", Units: []uint32{1, 2, 3}}}
	held := newRotationStatus(1, client.StateRewrapped, 1000, 1000)
	held.Hold = true
	fenced := newRotationStatus(1, client.StateComplete, 1000, 1000)
	fenced.Fenced = []uint32{2}
	for name, tc := range map[string]struct {
		status client.RotationStatus
		code   int
	}{
		"blocked":   {blocked, command.ExitFailed},
		"held":      {held, command.ExitDone},
		"fenced":    {fenced, command.ExitDone},
		"cancelled": {newRotationStatus(1, client.StateCancelled, 100, 0), command.ExitFailed},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFakeNode(t)
			f.serveRotation(nil, tc.status)
			code, out, errs := f.run(t.Context(), "", "tke", "rotation", "watch")
			if code != tc.code {
				t.Errorf("exit code %d", code)
			}
			checkGolden(t, "ended-"+name+".txt", out+"--- standard error\n"+errs)
		})
	}
}

func TestRotationStatusText(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	status := newRotationStatus(1, client.StateRewrapping, 310, 20)
	status.WaitingFor, status.BlockedOperations, status.Units[1].AwaitedStatement = "partitions to be written", []string{"create", "import"}, "verified"
	status.Partitions = client.PartitionProgress{Total: 4, Written: 1}
	f.serveRotation(nil, status)
	code, out, errs := f.run(t.Context(), "", "tke", "rotation", "status")
	if code != command.ExitDone || errs != "" {
		t.Errorf("exit code %d: %s", code, errs)
	}
	checkGolden(t, "rotation-status.txt", out)
	if code, out, _ := f.run(t.Context(), "", "--output=json", "tke", "rotation", "status"); code != command.ExitDone || !strings.Contains(out, `"state": "rewrapping"`) {
		t.Errorf("exit code %d: %s", code, out)
	}
}

// screen collects the output of a command.
type screen struct {
	mu    sync.Mutex
	text  string
	wrote chan struct{} // closed and replaced at each write
}

func newScreen(r *os.File) *screen {
	s := &screen{wrote: make(chan struct{})}
	go func() {
		buffer := make([]byte, 4096)
		for {
			n, err := r.Read(buffer)
			s.mu.Lock()
			s.text += string(buffer[:n])
			close(s.wrote)
			s.wrote = make(chan struct{})
			s.mu.Unlock()
			if err != nil {
				return
			}
		}
	}()
	return s
}

// wait waits until the output matches a regular expression.
func (s *screen) wait(t *testing.T, pattern string) {
	t.Helper()
	expression := regexp.MustCompile(pattern)
	deadline := time.NewTimer(30 * time.Second)
	defer deadline.Stop()
	for {
		s.mu.Lock()
		text, wrote := s.text, s.wrote
		s.mu.Unlock()
		if expression.MatchString(text) {
			return
		}
		select {
		case <-wrote:
		case <-deadline.C:
			t.Fatalf("%s was not shown in 30 s:\n%q", pattern, text)
		}
	}
}

// contents returns all output so far.
func (s *screen) contents() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text
}

func TestRotationThrottle(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var requests []client.SetThrottleRequest
	throttle := client.Throttle{By: "alice"}
	f.answer("POST /rotation/throttle", func(r *http.Request) any {
		var request client.SetThrottleRequest
		if err := json.NewDecoder(r.Body).Decode(&request); err != nil {
			t.Error(err)
		}
		requests = append(requests, request)
		if request.Paused != nil {
			throttle.Paused = *request.Paused
		}
		if request.KeysPerSecond != nil {
			throttle.KeysPerSecond = *request.KeysPerSecond
		}
		return client.RotationStatus{State: client.StateRewrapping, Throttle: &throttle}
	})
	var out strings.Builder
	for _, args := range [][]string{{"throttle", "5000"}, {"pause"}, {"resume"}, {"throttle", "off"}, {"throttle", "0"}} {
		out.WriteString(f.mustRun("", append([]string{"tke", "rotation"}, args...)...))
	}
	checkGolden(t, "rotation-throttle.txt", out.String())
	if len(requests) != 5 || requests[0].Paused != nil || *requests[0].KeysPerSecond != 5000 || !*requests[1].Paused || requests[1].KeysPerSecond != nil ||
		*requests[2].Paused || *requests[3].KeysPerSecond != 0 {
		t.Errorf("the node got the requests %+v", requests)
	}
	for _, args := range [][]string{{"throttle"}, {"throttle", "fast"}, {"throttle", "-1"}, {"throttle", "1", "2"}, {"pause", "now"}} {
		if code, _, errs := f.run(t.Context(), "", append([]string{"tke", "rotation"}, args...)...); code != command.ExitUsage || errs == "" {
			t.Errorf("%v: exit code %d, %s", args, code, errs)
		}
	}
	if len(requests) != 5 {
		t.Error("a command with wrong arguments sent a request")
	}
}
