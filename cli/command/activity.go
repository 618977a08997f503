package command

import (
	"cmp"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	longestSilence = 700 * time.Millisecond // then the indicator appears
	redrawInterval = 100 * time.Millisecond
)

// activity watches the streams of a command. While the command neither writes nor waits for input,
// an indicator shows on standard error that it works. The indicator stands behind the cursor, and
// is erased before anything else is written, so it leaves nothing on the screen.
//
// Only a terminal gets the indicator: scripts rely on FAILED being the first line of standard
// error.
type activity struct {
	mu       sync.Mutex
	terminal *os.File  // nil if there is no indicator, or no longer
	since    time.Time // when the silence began
	inUse    int       // reads and writes in progress
	doing    string    // what Busy has named
	drawn    string    // what is on the terminal
	outError error     // the first error of standard output
}

// watchStreams returns streams that a new activity watches. The caller must stop it.
func watchStreams(s Streams) (Streams, *activity) {
	a := &activity{since: time.Now()}
	if file, ok := asTerminal(s.Err); ok && s.Env("TERM") != "" && s.Env("TERM") != "dumb" {
		a.terminal = file
		go func() {
			ticker := time.NewTicker(redrawInterval)
			defer ticker.Stop()
			for a.draw() {
				<-ticker.C
			}
		}()
	}
	s.In, s.Err = watchedReader{s.In, a}, watchedWriter{Writer: s.Err, activity: a}
	s.Out = watchedWriter{Writer: s.Out, activity: a, isOut: true, isPipe: isPipe(s.Out)}
	return s, a
}

func isPipe(w io.Writer) bool {
	file, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := file.Stat()
	return err == nil && info.Mode()&(os.ModeNamedPipe|os.ModeSocket) != 0
}

// draw updates the indicator. It returns false after stop.
func (a *activity) draw() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.terminal == nil {
		return false
	}
	silence := time.Since(a.since)
	if a.inUse > 0 || silence < longestSilence {
		return true
	}
	if group, err := unix.IoctlGetInt(int(a.terminal.Fd()), unix.TIOCGPGRP); err == nil && group != unix.Getpgrp() {
		return true // the command runs in the background
	}
	if text := fmt.Sprintf(" %s.... %ds", cmp.Or(a.doing, "Working"), (silence+time.Second-longestSilence)/time.Second); text != a.drawn {
		a.drawn = text
		// Save the cursor, do not wrap at the margin, erase the rest of the line; write; and undo
		// the first two.
		_, _ = fmt.Fprintf(a.terminal, "\x1b7\x1b[?7l\x1b[K%s\x1b[?7h\x1b8", text)
	}
	return true
}

// update erases the indicator, and calls change with the lock held.
func (a *activity) update(change func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.drawn != "" {
		a.drawn = ""
		_, _ = io.WriteString(a.terminal, "\x1b[K")
	}
	change()
}

// use hides the indicator while a stream is read or written.
func (a *activity) use(do func([]byte) (int, error), data []byte) (int, error) {
	a.update(func() { a.inUse++ })
	defer a.update(func() { a.inUse, a.since = a.inUse-1, time.Now() })
	return do(data)
}

// stop ends the indicator. It returns an error if some of standard output was lost.
func (a *activity) stop() (err error) {
	a.update(func() { a.terminal, err = nil, a.outError })
	return err
}

type watchedReader struct {
	io.Reader
	activity *activity
}

func (r watchedReader) Read(data []byte) (int, error) { return r.activity.use(r.Reader.Read, data) }

type watchedWriter struct {
	io.Writer
	activity      *activity
	isOut, isPipe bool
}

func (w watchedWriter) Write(data []byte) (int, error) {
	a := w.activity
	if w.isPipe { // from now on the next program of the pipeline may write to the terminal
		_ = a.stop()
	}
	n, err := a.use(w.Writer.Write, data)
	if err != nil && w.isOut {
		a.update(func() { a.outError = cmp.Or(a.outError, err) })
	}
	return n, err
}

// Busy names what the command does until done is called, such as "Unlocking the signature key". The
// indicator shows it if it takes long.
func (i *Invocation) Busy(doing string) (done func()) {
	a, before := i.activity, ""
	a.update(func() { before, a.doing = a.doing, doing })
	return func() { a.update(func() { a.doing = before }) }
}

// RunsUntilStopped turns the indicator off, for a command whose silence is normal, such as a
// server.
func (i *Invocation) RunsUntilStopped() { _ = i.activity.stop() }
