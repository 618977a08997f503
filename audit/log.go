// Package audit writes the audit log of a node: for each call the caller, the action, the key and
// the result.
//
// It promises:
//
//   - A call is answered only after its entry was written. A change has an entry on the disk before
//     it is made, and a second one before it is answered. If the entry before a change cannot be
//     written, the change is not made. If the last entry of a call cannot be written, the caller
//     gets an error instead of the result.
//   - Each line holds the hash of the previous line. The node's crypto unit signs the newest line
//     every second, and the last line of each file. With the unit's fingerprint alone, [Verify]
//     finds lines that were changed, added, removed or reordered.
//   - Calls without valid credentials have no entries of their own. They share one line for each
//     address and minute. Beyond maxAddresses addresses, the calls from all other addresses share
//     one line.
//   - No entry holds the material of a key, a plaintext or a secret.
package audit

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"os"
	"runtime"
	"sync"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// ErrUnwritable means that the audit log of this node cannot be written. The node retries every
// second, in a new file.
var ErrUnwritable = errors.New("the audit log of this node cannot be written")

var (
	errStopping  = fmt.Errorf("%w: the node is stopping", ErrUnwritable)
	errDiskSpace = fmt.Errorf("%w: its disk is nearly full, and the rest is reserved for the cluster: free space there", ErrUnwritable)
	errDiskHangs = fmt.Errorf("%w: its disk does not answer", ErrUnwritable)
)

// tickInterval is the time between two signatures. If the log cannot be written, it is the time
// between two attempts.
const tickInterval = time.Second

// Unit is the crypto unit that signs the log.
type Unit interface {
	// Identity returns the public key of the unit. The unit changes it only during Log.ReplaceUnit.
	Identity() order.Identity
	// SignAuditHead signs a head, which identifies a line of the log. It returns the identity that
	// signed, and the signature.
	SignAuditHead(order.AuditHead) (order.Identity, []byte, error)
	// KeepAuditHead stores a head in the unit's encrypted file, so that somebody who can write to
	// the disk cannot change it. AuditHead returns the stored head, or zero if there is none.
	KeepAuditHead(order.AuditHead) error
	AuditHead() order.AuditHead
}

// Config configures a Log. Dir, Unit, MaxFileSize and MaxFileAge are required.
type Config struct {
	// Dir is the directory of the log files. Open creates it. If the directory disappears later,
	// the log does not create it again, since its disk may be unmounted.
	Dir  string
	Unit Unit

	Node     uint32 // number of the node. Node, Instance and Version are in the first line of each file
	Instance string // UUID of the instance
	Version  string // release of Tumbler

	MaxFileSize int64         // size in bytes after which a new file begins
	MaxFileAge  time.Duration // age after which a new file begins
	Keep        time.Duration // time from the last line of a file until the file is removed; 0: never

	// FreeSpace returns how many more bytes the log may write. The log calls it every second. When
	// these bytes are used up, the log takes only entries of operators (see Call.Operator), and
	// results of changes whose Start is in the log. If FreeSpace is nil, there is no limit.
	FreeSpace func() int64
	// Timeout is how long one write may take. After that, the log rejects calls until the write
	// ends. 0 means 10 seconds.
	Timeout time.Duration

	// Now returns the cluster's time, or the zero time while the cluster's time is not known. In
	// that case lines have this machine's time (see Line.MachineTime), and no file is removed. If
	// Now is nil, the log uses time.Now.
	Now func() time.Time
	// OnChange, if set, is called with the reason when the log can no longer be written, and with
	// nil when it can be written again.
	OnChange func(error)
}

// Log is the audit log of one node. Its methods are safe for concurrent use.
type Log struct {
	config       Config
	replacements chan func(error) // functions from ReplaceUnit. run calls them with the error that prevented the end of the file, or nil
	closing      chan struct{}    // closed by Close
	done         chan struct{}    // closed when run has returned

	mu      sync.Mutex // never held during a write or a sync
	changed sync.Cond  // signals the end of a write, of a sync, or of the replacement of the file
	file    *logFile   // the file that the log writes, or nil until the first one is created

	// Numbers of the last line that was queued, written and synced, counted over all files since
	// Open. Lines up to lost were dropped after an error.
	queued, written, synced, lost uint64
	pending, spare                []byte // encoded lines that are not written yet, and an empty buffer for later lines
	freeSpace                     int64  // bytes that may be written until the next call of Config.FreeSpace
	diskFull                      bool   // the last call of Config.FreeSpace returned no space

	// When the current write, sync and replacement of the file began, or zero if there is none. New
	// lines wait for a replacement.
	writingSince, syncingSince, replacingSince time.Time

	err             error  // why the log cannot be written, or nil
	lastErr         error  // the last value of err that was not nil
	missingCalls    uint64 // number of calls without an entry since Open
	reportedMissing uint64 // how many of the missing calls are in a FileHeader

	summaries summaries
	rate      lineRate
}

// Open opens the log of a node, and begins a new file. If the file cannot be created, the log
// rejects calls and tries again every second.
func Open(config Config) *Log {
	if config.Now == nil {
		config.Now = time.Now
	}
	if config.OnChange == nil {
		config.OnChange = func(error) {}
	}
	if config.FreeSpace == nil {
		config.FreeSpace = func() int64 { return math.MaxInt64 }
	}
	config.Timeout = cmp.Or(config.Timeout, 10*time.Second)
	l := &Log{config: config, replacements: make(chan func(error)), closing: make(chan struct{}), done: make(chan struct{})}
	l.changed.L = &l.mu
	l.mu.Lock()
	if err := os.MkdirAll(config.Dir, 0o700); err != nil {
		l.fail(err)
	} else {
		l.freeSpace = config.FreeSpace()
		l.nextFile(nil)
	}
	l.mu.Unlock()
	go l.run()
	go l.detectHangs(l.closing)
	return l
}

// run calls tick every second, and the functions that ReplaceUnit sends, until Close.
func (l *Log) run() {
	defer close(l.done)
	for ticks := time.Tick(tickInterval); ; {
		select {
		case now := <-ticks:
			l.tick(now)
		case replace := <-l.replacements:
			l.mu.Lock()
			l.nextFile(replace)
			l.mu.Unlock()
		case <-l.closing:
			return
		}
	}
}

// detectHangs makes the log reject calls while the disk does not answer, including calls that wait
// for the write of another call. It has its own goroutine, since run may wait for the disk too.
func (l *Log) detectHangs(closing <-chan struct{}) {
	for {
		select {
		case <-time.After(tickInterval):
		case <-closing:
			return
		}
		l.mu.Lock()
		for _, began := range []time.Time{l.writingSince, l.syncingSince, l.replacingSince} {
			if l.err == nil && !began.IsZero() && time.Since(began) > l.config.Timeout {
				l.fail(errDiskHangs)
			}
		}
		l.mu.Unlock()
	}
}

// ReplaceUnit calls replace, which may give the crypto unit another identity. Each identity has its
// own log. So the current file ends before the call of replace, and a new one begins after it.
// Meanwhile calls wait. If the file cannot be ended, ReplaceUnit returns the error and does not
// call replace.
func (l *Log) ReplaceUnit(replace func() error) error {
	result := make(chan error, 1)
	select {
	case l.replacements <- func(err error) {
		if err == nil {
			err = replace()
		}
		result <- err
	}:
		return <-result
	case <-l.done:
		return errStopping
	}
}

// Close writes the last line of the file, with a signature, and closes the file. The log rejects
// later calls.
func (l *Log) Close() error {
	close(l.closing)
	<-l.done
	l.mu.Lock()
	defer l.mu.Unlock()
	defer l.changed.Broadcast()
	l.replacingSince = time.Now()
	if l.err != nil { // OnChange was called with the reason
		if l.file != nil {
			_ = l.file.Close() // it may already be closed
		}
		return nil
	}
	err := l.queueSummaries(time.Time{})
	if err == nil {
		err = l.endFile()
	}
	if err == nil {
		err = l.config.Unit.KeepAuditHead(l.file.written.AuditHead)
	}
	l.err = errStopping
	return err
}

// Status is the state of a log.
type Status struct {
	File         uint64 // number of the newest file
	Line         uint64 // number of the last line in that file
	MissingCalls uint64 // number of calls since Open that have no entry, since the log could not be written
	Err          error  // why the log cannot be written, or nil

	Unit   order.Identity // the identity that signs the newest file
	Synced int64          // how many bytes of that file are on the disk. They end with a complete line, unless a write has failed
}

// Status returns the state of the log. It does not wait for the disk.
func (l *Log) Status() Status {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := Status{MissingCalls: l.missingCalls, Err: l.unwritable(false)}
	if l.file != nil {
		s.File, s.Line, s.Unit, s.Synced = l.file.number, l.file.lines, l.file.unit, l.file.synced.size
	}
	return s
}

// unwritable returns why the log cannot take another line, or nil. useReserved allows the disk
// space that is reserved for operators and for the results of changes.
func (l *Log) unwritable(useReserved bool) error {
	if l.err == nil && l.freeSpace <= 0 && !useReserved {
		return errDiskSpace
	}
	return l.err
}

// checkWritable is unwritable for callers that do not hold l.mu.
func (l *Log) checkWritable(useReserved bool) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.unwritable(useReserved)
}

func (l *Log) countMissing() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.missingCalls++
}

// writeLines writes lines, and returns when they are written or, if durable is true, synced to the
// disk. Calls that come at the same time share one write and one sync. useReserved allows the disk
// space that is reserved for operators and for the results of changes.
func (l *Log) writeLines(durable, useReserved bool, lines ...*Line) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	for !l.replacingSince.IsZero() && l.err == nil {
		l.changed.Wait()
	}
	if err := l.unwritable(useReserved); err != nil {
		return err
	}
	for _, line := range lines {
		if err := l.queueLine(line, nil); err != nil {
			return err
		}
	}
	return l.waitForLine(l.queued, durable)
}

// queueLine adds a line to the pending lines. If unit is not nil, the unit signs the line.
func (l *Log) queueLine(line *Line, unit Unit) error {
	text, err := l.file.encode(line, l.config.Now(), unit)
	if err != nil {
		return err
	}
	l.pending = append(l.pending, text...)
	l.queued++
	l.rate.add()
	return nil
}

// waitForLine returns when a line is written or, if durable is true, synced to the disk. It returns
// an error if the line is lost. If no other goroutine is writing or syncing, waitForLine does it,
// for all goroutines that wait.
func (l *Log) waitForLine(line uint64, durable bool) error {
	for {
		switch {
		case line <= l.lost:
			return l.lastErr
		case l.written < line && l.writingSince.IsZero():
			l.writePending()
		case l.written >= line && (!durable || l.synced >= line):
			return nil
		case l.written >= line && l.syncingSince.IsZero():
			l.sync()
		default:
			l.changed.Wait()
		}
	}
}

// writePending writes all pending lines. It releases l.mu during the write.
func (l *Log) writePending() {
	l.writingSince = time.Now()
	isBusy := l.rate.isHigh()
	if isBusy {
		// Calls that are ready to run first add their lines, and share the system calls. With few
		// calls that would save nothing, and during a rotation it can take milliseconds until this
		// goroutine runs again.
		l.mu.Unlock()
		runtime.Gosched()
		l.mu.Lock()
	}
	lines, last, file := l.pending, l.queued, l.file
	l.pending, l.spare = l.spare[:0], nil
	l.freeSpace -= int64(len(lines))
	l.mu.Unlock()
	end, err := file.appendLines(lines, isBusy)
	l.mu.Lock()
	l.spare, l.writingSince, file.written = lines, time.Time{}, end
	if err != nil {
		l.fail(err)
	}
	l.written = max(l.written, last)
	l.changed.Broadcast()
}

// sync syncs all written lines to the disk. It releases l.mu meanwhile.
func (l *Log) sync() {
	last, file, end := l.written, l.file, l.file.written
	l.syncingSince = time.Now()
	l.mu.Unlock()
	err := failpoint.Step("audit-sync", file.Sync)
	l.mu.Lock()
	l.syncingSince = time.Time{}
	if err != nil {
		file.damaged = true
		l.fail(err)
	} else {
		file.synced = end
	}
	l.synced = max(l.synced, last)
	l.changed.Broadcast()
}

// fail drops all lines that may not be on the disk. The log rejects new lines until the file is
// replaced.
func (l *Log) fail(err error) {
	l.pending, l.lost = l.pending[:0], l.queued
	l.setError(err)
}

// setError makes the log reject new lines with err. If the log was writable before, setError calls
// OnChange.
func (l *Log) setError(err error) {
	if !errors.Is(err, ErrUnwritable) {
		err = fmt.Errorf("%w: %w", ErrUnwritable, err)
	}
	if l.err == nil {
		l.config.OnChange(err)
	}
	l.err, l.lastErr = err, err
	l.changed.Broadcast()
}
