package audit

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

func TestAnUnwritableLogRejectsCallsAndRecovers(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "audit")
	var changes []error
	l := openLog(t, dir, func(c *Config) { c.OnChange = func(err error) { changes = append(changes, err) } })
	mustLogCall(t, l, "before")
	away := dir + ".away"
	if err := os.Rename(dir, away); err != nil {
		t.Fatal(err)
	}
	l.tick(time.Now()) // notices the missing directory, although no call comes
	if c := l.Begin("keys.wrap", "", ""); !errors.Is(c.Ready(), ErrUnwritable) {
		t.Errorf("Ready returns %v, want ErrUnwritable", c.Ready())
	}
	for _, change := range []bool{false, true} {
		if err := logCall(l, "lost", change); !errors.Is(err, ErrUnwritable) || !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("a call without a log (change: %t): got error %v", change, err)
		}
	}
	l.tick(time.Now()) // must not create the directory again
	if len(changes) != 1 || l.Status().Err == nil || l.Status().MissingCalls != 1 {
		t.Errorf("OnChange was called with %v, and the status is %+v", changes, l.Status())
	}
	if err := os.Rename(away, dir); err != nil {
		t.Fatal(err)
	}
	for range 3 { // the log must stay writable, although no call comes
		l.tick(time.Now())
	}
	mustLogCall(t, l, "after")
	if len(changes) != 2 || changes[1] != nil || l.Status().Err != nil {
		t.Errorf("OnChange was called with %v, and the status is %+v", changes, l.Status())
	}
	closeLog(t, l)
	files := mustVerifyDir(t, dir)
	if len(files) != 2 || files[0].Closed || files[1].MissingCalls != 1 || !strings.Contains(files[1].Error, "no such file") || !files[1].PreviousFile.Open {
		t.Errorf("want an open file, and one that says what is missing: %+v", files)
	}
	if keys := keysIn(t, dir); strings.Join(keys, " ") != "before after" {
		t.Errorf("the log has entries for the keys %v, want before and after", keys)
	}
}

// TestLogLeavesFreeSpace checks that the log does not use the reserved disk space, except for
// operators and for the results of changes. When there is free space again, the log continues.
func TestLogLeavesFreeSpace(t *testing.T) {
	const freeSpace = 5000
	dir, left := t.TempDir(), int64(freeSpace)
	l := openLog(t, dir, func(c *Config) { c.FreeSpace = func() int64 { return left } })
	before := l.file.written.size
	begun := l.Begin("keys.create", "", "")
	begun.Caller = "billing"
	if err := begun.Start(); err != nil {
		t.Fatal(err)
	}
	for l.Status().Err == nil && l.file.written.size < 2*freeSpace { // the log must notice the limit between two ticks too
		mustLogCall(t, l, "k")
	}
	if wrote := l.file.written.size - before; wrote < freeSpace || wrote > freeSpace+1000 {
		t.Errorf("the log wrote %d bytes, but only %d were free", wrote, freeSpace)
	}
	full := func() {
		t.Helper()
		for _, change := range []bool{false, true} {
			if err := logCall(l, "lost", change); !errors.Is(err, errDiskSpace) || !errors.Is(l.Begin("keys.wrap", "", "").Ready(), ErrUnwritable) {
				t.Errorf("a call on a full disk (change: %t): got error %v", change, err)
			}
		}
		cancel := l.Begin("POST /admin/v1/orders", "", "")
		cancel.Caller, cancel.Operator = "operator alice", true
		if err := errors.Join(cancel.Ready(), cancel.Start(), cancel.End(Done, "")); err != nil {
			t.Errorf("a call of an operator on a full disk: %v", err)
		}
	}
	full()
	if err := begun.End(Done, ""); err != nil {
		t.Errorf("the result of a change that began before the disk was full: %v", err)
	}
	left = 0
	for range 3 {
		l.tick(time.Now())
		full()
	}
	l.tick(time.Now()) // signs the last lines of the operator's calls
	lines, stranger := l.file.lines, l.Begin("keys.wrap", "", "127.0.0.1:1")
	_ = stranger.End(Rejected, "")
	if l.tick(time.Now().Add(2 * time.Minute)); l.file.lines != lines {
		t.Errorf("on a full disk, the log wrote %d lines for unauthenticated calls", l.file.lines-lines)
	}
	left = freeSpace
	l.tick(time.Now())
	mustLogCall(t, l, "k")
	closeLog(t, l)
	if files := mustVerifyDir(t, dir); len(files) != 2 || files[1].MissingCalls != 4 || files[1].Error != errDiskSpace.Error() {
		t.Errorf("want a second file that reports 4 missing calls and the full disk: %+v", files)
	}
}

// TestCallsAreRejectedWhileTheDiskHangs writes the log to a full pipe that nobody reads. Calls must
// get an error, except the one that writes. When the pipe is read, the log must continue.
func TestCallsAreRejectedWhileTheDiskHangs(t *testing.T) {
	path := filepath.Join(t.TempDir(), "hangs")
	err := syscall.Mkfifo(path, 0o600)
	pipe := -1
	if err == nil {
		pipe, err = syscall.Open(path, syscall.O_RDWR|syscall.O_NONBLOCK, 0)
	}
	for err == nil {
		_, err = syscall.Write(pipe, make([]byte, 1000))
	}
	if !errors.Is(err, syscall.EAGAIN) {
		t.Fatal(err)
	}
	disk, changes := os.NewFile(uintptr(pipe), path), make(chan error, 9)
	within := func(what string, c <-chan error) error {
		t.Helper()
		select {
		case err := <-c:
			return err
		case <-time.After(10 * time.Second):
			t.Fatal("timed out waiting for " + what)
			return nil
		}
	}
	l := Open(Config{
		Dir: t.TempDir(), Unit: newTestUnit(1), Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour, Timeout: time.Second,
		OnChange: func(err error) { changes <- err },
	})
	l.mu.Lock()
	for !l.writingSince.IsZero() || !l.syncingSince.IsZero() {
		l.changed.Wait()
	}
	l.file.File, l.file.written.size = disk, 0
	l.file.info, err = disk.Stat()
	l.mu.Unlock()
	if err != nil {
		t.Fatal(err)
	}
	answers := make(chan error, 9)
	for n := range cap(answers) {
		go func() { answers <- logCall(l, "k", n%2 == 0) }()
	}
	for range cap(answers) - 1 {
		if err := within("an answer", answers); !errors.Is(err, errDiskHangs) {
			t.Errorf("a call while the disk hangs: got error %v, want errDiskHangs", err)
		}
	}
	if err := within("the reason", changes); !errors.Is(err, errDiskHangs) || !errors.Is(l.Status().Err, errDiskHangs) {
		t.Errorf("OnChange was called with %v, and the status has %v, want errDiskHangs", err, l.Status().Err)
	}
	go func() { _, _ = io.Copy(io.Discard, disk) }() // the disk works again
	if err := within("the last answer", answers); !errors.Is(err, errDiskHangs) {
		t.Errorf("the call that wrote: got error %v, want errDiskHangs", err)
	}
	if err := within("the log", changes); err != nil {
		t.Errorf("the disk works again, but OnChange was called with %v", err)
	}
	mustLogCall(t, l, "k")
	closeLog(t, l)
}

// TestVerifySucceedsAfterFullDisk makes a write end in the middle of a line. Verify must succeed
// while the disk is full, and afterwards.
func TestVerifySucceedsAfterFullDisk(t *testing.T) {
	if os.Getenv("TUMBLER_AUDIT_TEST") == "" { // run in another process, since the limit below is for all files of a process
		process := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^"+t.Name()+"$")
		process.Env = append(os.Environ(), "TUMBLER_AUDIT_TEST=full disk")
		if out, err := process.CombinedOutput(); err != nil {
			t.Errorf("%v\n%s", err, out)
		}
		return
	}
	signal.Ignore(syscall.SIGXFSZ)
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &limit); err != nil {
		t.Fatal(err)
	}
	setMax := func(size uint64) { // sets the largest size of a file, in bytes
		if err := syscall.Setrlimit(syscall.RLIMIT_FSIZE, &syscall.Rlimit{Cur: size, Max: limit.Max}); err != nil {
			t.Fatal(err)
		}
	}
	dir := t.TempDir()
	l := openLog(t, dir, nil)
	mustLogCall(t, l, "a")
	l.mu.Lock()
	for range 3 {
		if err := l.queueLine(&Line{Call: &Event{Key: "b"}}, nil); err != nil {
			t.Fatal(err)
		}
	}
	setMax(uint64(l.file.written.size) + uint64(len(l.pending)/2))
	err := l.waitForLine(l.queued, false)
	l.mu.Unlock()
	if !errors.Is(err, ErrUnwritable) {
		t.Errorf("a write to a full disk: got error %v, want ErrUnwritable", err)
	}
	setMax(10)
	l.tick(time.Now())
	if files := mustVerifyDir(t, dir); len(files) != 1 || l.Status().Err == nil {
		t.Errorf("on a full disk, want one file and an error, not %v: %+v", l.Status().Err, files)
	}
	setMax(limit.Cur)
	l.tick(time.Now())
	closeLog(t, l)
	files := mustVerifyDir(t, dir)
	if end := files[1].PreviousFile; end.Lines != 3 || end.Known != 3 || end.Torn == 0 || end.Problem != "" || files[0].Covered != 3 {
		t.Errorf("want a first file with 3 proven lines and a torn one: %+v, %+v", files[0], end)
	}
}

// TestVerifySucceedsAfterFailedSync lets a sync fail. After that, the system may lose the lines at
// once, later or never.
func TestVerifySucceedsAfterFailedSync(t *testing.T) {
	for lostBefore := range 3 { // the lines are lost before the tick with this number
		dir := t.TempDir()
		l := openLog(t, dir, nil)
		if err := logCall(l, "synced", true); err != nil {
			t.Fatal(err)
		}
		synced := l.file.written.size
		mustLogCall(t, l, "lost")
		l.mu.Lock()
		if err := l.file.Close(); err != nil { // then it cannot be synced
			t.Fatal(err)
		}
		l.sync()
		l.mu.Unlock()
		for tick := range 2 {
			if tick == lostBefore {
				if err := os.Truncate(filepath.Join(dir, logFileName(newTestUnit(1).Identity(), 1)), synced); err != nil {
					t.Fatal(err)
				}
			}
			l.tick(time.Now())
		}
		closeLog(t, l)
		if files := mustVerifyDir(t, dir); len(files) != 2 || files[0].Covered != 3 {
			t.Errorf("lines lost before tick %d: want two files, and 3 proven lines in the first: %+v", lostBefore, files)
		}
	}
}

// TestAnsweredCallsSurviveKill kills a process that answers calls. The log must have every answered
// call.
func TestAnsweredCallsSurviveKill(t *testing.T) {
	if dir := os.Getenv("TUMBLER_AUDIT_TEST"); dir != "" {
		l := openLog(t, dir, nil)
		for n := 0; ; n++ {
			if err := logCall(l, fmt.Sprint(n), n%3 == 0); err != nil {
				t.Fatal(err)
			}
			fmt.Printf("answered %d\n", n)
		}
	}
	dir := t.TempDir()
	for range 2 {
		process := exec.CommandContext(t.Context(), os.Args[0], "-test.run", "^"+t.Name()+"$")
		process.Env = append(os.Environ(), "TUMBLER_AUDIT_TEST="+dir)
		out, err := process.StdoutPipe()
		if err != nil {
			t.Fatal(err)
		}
		if err := process.Start(); err != nil {
			t.Fatal(err)
		}
		answered, lines := "", bufio.NewScanner(out)
		for n := 0; lines.Scan(); n++ {
			if n == 50 {
				if err := process.Process.Kill(); err != nil {
					t.Fatal(err)
				}
			}
			if key, ok := strings.CutPrefix(lines.Text(), "answered "); ok {
				answered = key
			}
		}
		_ = process.Wait() // it was killed
		keys := keysIn(t, dir)
		if len(keys) == 0 {
			t.Fatal("the log has no entry")
		}
		if last := keys[len(keys)-1]; len(last) < len(answered) || len(last) == len(answered) && last < answered {
			t.Errorf("call %s was answered, but the last entry in the log is of call %s", answered, last)
		}
	}
	half := filepath.Join(dir, logFileName(newTestUnit(1).Identity(), 2))
	file, err := os.OpenFile(half, os.O_APPEND|os.O_WRONLY, 0)
	if err == nil {
		_, err = file.WriteString(`{"line":`)
	}
	if err != nil {
		t.Fatal(err)
	}
	if _, err := verifyDir(t, dir); err == nil || !strings.Contains(err.Error(), "no end") || !strings.Contains(err.Error(), "no longer exists") {
		t.Errorf("the last file has no end, but Verify returns %v", err)
	}
	if files, err := Files(dir); err != nil {
		t.Fatal(err)
	} else if _, err := Verify(files, []order.Identity{newTestUnit(1).Identity()}, true); err != nil {
		t.Errorf("Verify with open, for a node that no longer exists: %v", err)
	}
	closeLog(t, openLog(t, dir, nil))
	files := mustVerifyDir(t, dir)
	if len(files) != 3 || files[1].Covered != 1 || files[2].PreviousFile.Torn == 0 || !files[2].PreviousFile.Open {
		t.Errorf("want a third file that says how the second ended: %+v", files)
	}
}
