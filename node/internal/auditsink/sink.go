// Package auditsink sends the audit log of a node to other systems: to syslog over TLS, to a
// receiver of HTTP requests, or to standard output.
//
// A sink reads the files of the log behind their writer, in large batches. So no call waits for a
// sink, and a sink that is away needs no memory. It sends only lines that are on the disk, since
// after a power failure the log would go on without the others. Each line arrives at least once:
// a file has the position up to which the receiver has confirmed lines, and after any failure the
// sink continues from there.
package auditsink

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/internal/format/auditcopy"
	"tumbler/internal/retry"
)

// Values of Target.Type.
const (
	Syslog = "syslog"
	HTTP   = "http"
	Stdout = "stdout"
)

// Target says where a sink sends the log. node.AuditSink explains the fields.
type Target struct {
	Name, Type, Address string
	CA, Cert, Key       string
	TokenFile, Header   string
	Overlap             time.Duration
}

// Config configures the sinks of a node. All fields but Targets are required.
type Config struct {
	Targets     []Target
	LogDir      string
	PositionDir string                // gets a file for each sink
	Status      func() audit.Status   // of the log
	Identity    func() order.Identity // of the crypto unit

	TLS       func(Target) (*tls.Config, error) // reads the files of a target
	Stdout    io.Writer
	UserAgent string
	Now       func() time.Time // the cluster's time, or else that of this machine
	Logger    hclog.Logger
}

const (
	pollInterval = 250 * time.Millisecond // also the pause after the first failure. Each further one doubles it
	maxPause     = 15 * time.Second
	saveInterval = 5 * time.Second  // a crash repeats the lines of at most this time, besides those that were not confirmed
	ioTimeout    = 30 * time.Second // for a connection, for one batch, and for an answer
	stopTimeout  = 2 * time.Second  // how long a node that stops goes on sending
)

// receiver is the other end of a sink. One goroutine calls its methods.
type receiver interface {
	// send sends a batch, which may be empty.
	send(context.Context, batch) error
	// confirm returns how many more batches, the oldest first, are known to have arrived.
	confirm(context.Context) (batches int, err error)
	// close ends the connection, and forgets the batches that are not confirmed. send can follow.
	close()
}

// Sinks are the running sinks of a node. Its methods are safe for concurrent use.
type Sinks struct {
	all      []*sink
	stopping chan struct{}
	abort    context.CancelFunc
	running  sync.WaitGroup
}

// sink sends the log to one target.
type sink struct {
	config   Config
	name     string
	log      hclog.Logger
	receiver receiver
	reader   reader
	file     positionFile

	unconfirmed []progress // one for each batch that was sent, the oldest first
	attempts    int        // failures since the last confirmation
	lastError   string     // of these failures
	firstFailed time.Time  // when the first of them happened

	oldest         atomic.Pointer[time.Time] // time of the oldest line that is not confirmed, or nil
	failures, gaps atomic.Uint64
	failing        atomic.Int64 // Status.Failing
}

// Start starts a sink for each target.
func Start(config Config) *Sinks {
	ctx, abort := context.WithCancel(context.Background())
	sinks := &Sinks{stopping: make(chan struct{}), abort: abort}
	for _, target := range config.Targets {
		s := &sink{config: config, name: target.Name, log: config.Logger.With("sink", target.Name)}
		switch target.Type {
		case Syslog:
			s.receiver = newSyslogReceiver(config, target)
		case HTTP:
			s.receiver = &httpReceiver{config: config, target: target}
		default:
			s.receiver = &streamReceiver{to: config.Stdout}
		}
		if err := s.file.open(filepath.Join(config.PositionDir, target.Name+".json"), target); err != nil {
			s.log.Warn("cannot read the position of an audit sink, so it sends the whole log again", "error", err)
		}
		s.gaps.Store(s.file.Gaps)
		s.rewind()
		sinks.all = append(sinks.all, s)
		sinks.running.Go(func() { s.run(ctx, sinks.stopping) })
	}
	return sinks
}

// Close sends what the log has left, and stops the sinks. It gives up after about stopTimeout: the
// next start sends the rest.
func (s *Sinks) Close() {
	close(s.stopping)
	defer s.abort()
	defer time.AfterFunc(stopTimeout, s.abort).Stop()
	done := make(chan struct{})
	go func() {
		s.running.Wait()
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(stopTimeout + time.Second): // nothing interrupts a write to standard output
	}
}

// Status is the state of a sink.
type Status struct {
	Name     string
	Lag      time.Duration // age of the oldest line that the receiver has not confirmed
	Failing  time.Duration // from the first to the last failure since the last confirmation
	Failures uint64        // since the start
	Gaps     uint64        // how often lines were gone before they were sent, also before the start
}

// Status returns the state of each sink. It waits neither for a receiver nor for the disk.
func (s *Sinks) Status() (all []Status) {
	for _, one := range s.all {
		status := Status{Name: one.name, Failures: one.failures.Load(), Gaps: one.gaps.Load(), Failing: time.Duration(one.failing.Load())}
		if oldest := one.oldest.Load(); oldest != nil {
			status.Lag = max(0, one.config.Now().Sub(*oldest))
		}
		all = append(all, status)
	}
	return all
}

func (s *sink) run(ctx context.Context, stopping <-chan struct{}) {
	for isLast := false; ; {
		pause := pollInterval
		if err := s.sendAll(ctx); err != nil {
			pause = s.fail(err)
		}
		if isLast {
			break
		}
		s.save(saveInterval)
		select {
		case <-time.After(pause):
		case <-stopping:
			isLast = true
		}
	}
	s.save(0)
	if r, ok := s.receiver.(*syslogReceiver); ok && r.conn != nil {
		_ = r.finish(ctx) // the next start sends these lines again anyway
	}
	s.receiver.close()
}

// sendAll sends batches until the receiver has all lines that are on the disk.
func (s *sink) sendAll(ctx context.Context) error {
	for {
		if err := s.confirm(ctx); err != nil {
			return err
		}
		b, ok, err := s.reader.next()
		if err != nil {
			s.oldest.CompareAndSwap(nil, new(s.config.Now()))
			return fmt.Errorf("reading the audit log: %w", err)
		}
		if !ok {
			s.updateOldest()
			return nil
		}
		if b.oldest, _ = auditcopy.Time(b.lines); b.oldest.IsZero() || b.oldest.After(s.config.Now()) {
			b.oldest = s.config.Now()
		}
		s.unconfirmed = append(s.unconfirmed, b.progress)
		s.updateOldest()
		if err := s.receiver.send(ctx, b); err != nil {
			return err
		}
		s.save(saveInterval)
	}
}

func (s *sink) updateOldest() {
	if len(s.unconfirmed) == 0 {
		s.oldest.Store(nil)
	} else {
		s.oldest.Store(new(s.unconfirmed[0].oldest))
	}
}

// confirm moves the position behind the batches that have arrived.
func (s *sink) confirm(ctx context.Context) error {
	count, err := s.receiver.confirm(ctx)
	if err != nil || count == 0 {
		return err
	}
	for _, p := range s.unconfirmed[:count] {
		s.file.set(p.name.Unit, p.end)
		if p.gap != "" {
			s.file.Gaps = s.gaps.Add(1)
			s.log.Error("an audit sink has skipped a part of the log, which its receiver may lack: "+
				"if you still have that part, keep it together with the receiver's copy", "reason", p.gap)
		}
	}
	s.unconfirmed = s.unconfirmed[count:]
	if s.attempts > 0 {
		s.log.Info("the receiver of an audit sink takes entries again")
	}
	s.attempts, s.lastError = 0, ""
	s.failing.Store(0)
	return nil
}

// fail goes back to the confirmed position, and returns the time until the next attempt.
func (s *sink) fail(err error) time.Duration {
	if _, ok := errors.AsType[x509.UnknownAuthorityError](err); ok {
		err = fmt.Errorf("%w: name the CA of the receiver in audit_sinks.ca", err)
	}
	if s.attempts++; s.attempts == 1 {
		s.firstFailed = time.Now()
	}
	s.failing.Store(int64(time.Since(s.firstFailed)))
	if err.Error() != s.lastError && s.attempts&(s.attempts-1) == 0 { // errors can differ only in a port, so log ever fewer of them
		s.log.Warn("cannot send the audit log to a sink, will try again until its receiver has every entry", "error", err)
		s.lastError = err.Error()
	}
	s.failures.Add(1)
	s.receiver.close()
	s.rewind()
	return retry.Backoff{First: pollInterval, Longest: maxPause}.Pause(s.attempts)
}

func (s *sink) rewind() {
	s.unconfirmed = nil
	s.reader = reader{config: s.config, positions: maps.Clone(s.file.Units), begin: s.file.set, buffer: s.reader.buffer}
}

// save writes the position if it has changed, unless the last attempt is less than interval ago.
func (s *sink) save(interval time.Duration) {
	failedBefore := s.file.err != nil
	if s.file.save(interval); s.file.err != nil && !failedBefore {
		s.log.Warn("cannot save the position of an audit sink: after a restart it sends more entries twice", "error", s.file.err)
	}
}
