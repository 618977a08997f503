// Package quiet keeps a fault that lasts from filling a log. The first line about the fault is
// written as it is, and its repetitions at debug level. A line with another message, another kind
// of error, or another text or node number in its arguments is no repetition. Other numbers do not
// count, since most are counters.
package quiet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"
)

// A Treatment says how often a line is written at its own level.
type Treatment int

const (
	Always Treatment = iota
	Once             // once in each reminderInterval
	Never            // only at debug level
)

// A Rule decides how a line is treated. args are the names and values of its fields.
type Rule func(level hclog.Level, message string, args []any) Treatment

// Retries is the Rule for a loop that logs each failed attempt with the words "try again".
func Retries(_ hclog.Level, message string, _ []any) Treatment {
	if strings.Contains(message, "try again") {
		return Once
	}
	return Always
}

const (
	reminderInterval = 10 * time.Minute // after that a fault that still lasts is logged again
	maxFaults        = 1024             // how many faults a logger remembers. It writes all lines about further ones
)

// New returns a logger that writes to log what the rule allows. It is safe for concurrent use.
func New(log hclog.Logger, rule Rule) hclog.Logger {
	return logger{log, rule, &faults{now: time.Now, logged: map[string]time.Time{}}}
}

type logger struct {
	hclog.Logger
	rule   Rule
	faults *faults
}

func (l logger) Info(message string, args ...any)  { l.Log(hclog.Info, message, args...) }
func (l logger) Warn(message string, args ...any)  { l.Log(hclog.Warn, message, args...) }
func (l logger) Error(message string, args ...any) { l.Log(hclog.Error, message, args...) }
func (l logger) With(args ...any) hclog.Logger {
	return logger{l.Logger.With(args...), l.rule, l.faults}
}
func (l logger) Named(name string) hclog.Logger {
	return logger{l.Logger.Named(name), l.rule, l.faults}
}

func (l logger) Log(level hclog.Level, message string, args ...any) {
	if level > hclog.Debug {
		if how := l.rule(level, message, args); how == Never || how == Once && !l.faults.isNew(faultOf(message, args)) {
			level = hclog.Debug
		}
	}
	l.Logger.Log(level, message, args...)
}

// faults remembers when each fault was logged.
type faults struct {
	now    func() time.Time
	mu     sync.Mutex
	logged map[string]time.Time
}

// isNew reports whether a fault was not logged in the last reminderInterval, and notes that it is
// logged now.
func (f *faults) isNew(fault string) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	now := f.now()
	if at, known := f.logged[fault]; known && now.Sub(at) < reminderInterval {
		return false
	}
	for old, at := range f.logged {
		if now.Sub(at) >= reminderInterval {
			delete(f.logged, old)
		}
	}
	if len(f.logged) < maxFaults {
		f.logged[fault] = now
	}
	return true
}

// faultOf returns what all lines about one fault have in common. Counts and durations change from
// line to line.
func faultOf(message string, args []any) string {
	parts := []string{message}
	for _, arg := range args {
		switch v := arg.(type) {
		case int, int64, uint64, time.Duration:
		case error:
			parts = append(parts, Kind(v))
		default:
			parts = append(parts, fmt.Sprint(v))
		}
	}
	return strings.Join(parts, "\x00")
}

// NoAnswer is the Kind of all errors that only say that the other end is gone or silent.
const NoAnswer = "no answer"

var digits = regexp.MustCompile(`[0-9]+`)

// Kind returns a text that is the same for errors that differ only in numbers, such as ports and
// times.
func Kind(err error) string {
	var timeout net.Error
	if errors.As(err, &timeout) && timeout.Timeout() || strings.Contains(err.Error(), "http2: client connection") { // net/http does not export these errors
		return NoAnswer
	}
	for _, gone := range []error{io.EOF, io.ErrUnexpectedEOF, net.ErrClosed, context.Canceled, context.DeadlineExceeded,
		syscall.ECONNREFUSED, syscall.ECONNRESET, syscall.EPIPE, syscall.EHOSTUNREACH, syscall.ENETUNREACH} {
		// Some libraries keep only the text of the cause.
		if errors.Is(err, gone) || strings.HasSuffix(err.Error(), ": "+gone.Error()) {
			return NoAnswer
		}
	}
	return digits.ReplaceAllString(err.Error(), "0")
}
