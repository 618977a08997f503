// Package logqueue is the log of a node. A queue lies between the logger and its stream, so a slow
// reader or a full disk never delays the node. If the queue is full, the log drops lines, and says
// later how many.
package logqueue

import (
	"bytes"
	"io"
	"log"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/label"
)

const (
	maxQueuedBytes  = 2 << 20         // size of the queue
	logFlushTimeout = 2 * time.Second // how long a node that stops waits until its last lines are written
	logRetryDelay   = time.Second     // pause after a failed write, for instance to a full disk or a closed pipe
)

// Config configures a Log.
type Config struct {
	Level string // trace, debug, info, warn or error
	JSON  bool   // write JSON instead of text
	Unit  uint32 // the number of the node's crypto unit, which every line shows
}

// CaptureLibraryLogs writes to the log what libraries write to the standard logger.
func (q *Log) CaptureLibraryLogs() {
	log.SetFlags(0)
	log.SetOutput(q.Named("library").StandardWriter(&hclog.StandardLoggerOptions{ForceLevel: hclog.Info}))
}

// newLogger returns a logger that writes to w in the configured level and format, with the unit's
// number in every line.
func newLogger(c Config, w io.Writer) hclog.Logger {
	return hclog.New(&hclog.LoggerOptions{
		Name:       "tumbler",
		Level:      hclog.LevelFromString(c.Level),
		Output:     label.Writer{To: w}, // a line may have control characters that a client or another node sent
		JSONFormat: c.JSON,
	}).With("unit", c.Unit)
}

// Log is a logger that never waits for whoever reads the log. A goroutine writes the lines. If its
// queue is full, lines are dropped until the queue is empty again. Then one line says how many were
// dropped.
type Log struct {
	hclog.Logger
	to      io.Writer
	torn    bool                     // only a part of the last line was written
	report  func(dropped int) []byte // returns the line that says how many lines were dropped
	closing chan struct{}
	done    chan struct{} // closed when run has returned

	mu       sync.Mutex
	changed  sync.Cond
	lines    []byte
	dropped  int // number of dropped lines since the start
	reported int // how many of them the log has reported
	closed   bool
}

// Open starts the log of a node, which writes to a stream.
func Open(c Config, to io.Writer) *Log {
	q := &Log{to: to, closing: make(chan struct{}), done: make(chan struct{})}
	q.Logger = newLogger(c, q)
	q.changed.L = &q.mu
	q.report = func(dropped int) []byte {
		var line bytes.Buffer
		// This is an error because every configured level shows errors.
		newLogger(c, &line).Named("log").Error("log lines were dropped, because nobody read standard error, or because it could not be written", "lines", dropped)
		return line.Bytes()
	}
	go q.run()
	return q
}

// Write queues a line, or drops and counts it. It never fails.
func (q *Log) Write(line []byte) (int, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.closed || q.dropped > q.reported || len(q.lines)+len(line) > maxQueuedBytes {
		q.dropped += countLines(line)
	} else {
		q.lines = append(q.lines, line...)
	}
	q.changed.Signal()
	return len(line), nil
}

func countLines(text []byte) int { return bytes.Count(text, []byte("\n")) }

// DroppedLines returns how many lines were dropped since the start.
func (q *Log) DroppedLines() int {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.dropped
}

// Close writes the queued lines. It does not wait longer than logFlushTimeout.
func (q *Log) Close() {
	q.mu.Lock()
	q.closed = true
	close(q.closing)
	q.changed.Signal()
	q.mu.Unlock()
	select {
	case <-q.done:
	case <-time.After(logFlushTimeout):
	}
}

// run writes the queued lines. It returns when the log is closed and the queue is empty, or when a
// write fails after that.
func (q *Log) run() {
	defer close(q.done)
	for {
		lines, reported, ok := q.next()
		if !ok {
			return
		}
		lost := q.writeLines(lines)
		if lost == 0 {
			continue
		}
		q.mu.Lock()
		if reported > 0 {
			q.reported -= reported // report them again
		} else {
			q.dropped += lost
		}
		q.mu.Unlock()
		select {
		case <-time.After(logRetryDelay):
		case <-q.closing:
			return
		}
	}
}

// next waits for lines. If none are queued but some were dropped, it returns the line that reports
// them, and their number. It returns false when the log is closed.
func (q *Log) next() (lines []byte, reported int, ok bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	for len(q.lines) == 0 && q.dropped == q.reported {
		if q.closed {
			return nil, 0, false
		}
		q.changed.Wait()
	}
	if len(q.lines) == 0 {
		reported, q.reported = q.dropped-q.reported, q.dropped
		return q.report(reported), reported, true
	}
	lines, q.lines = q.lines, nil
	return lines, 0, true
}

// writeLines writes one line at a time, so that processes that share a pipe do not mix their lines.
// It returns how many lines were not written because of an error.
func (q *Log) writeLines(lines []byte) (lost int) {
	if q.torn {
		if _, err := q.to.Write([]byte("\n")); err != nil {
			return countLines(lines)
		}
		q.torn = false
	}
	done := 0
	for line := range bytes.Lines(lines) {
		if written, err := q.to.Write(line); err != nil {
			q.torn = written > 0
			return countLines(lines[done:])
		}
		done += len(line)
	}
	return 0
}
