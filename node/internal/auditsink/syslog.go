package auditsink

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"regexp"
	"strconv"
	"syscall"
	"time"

	"tumbler/internal/format/auditcopy"
)

// syslogReceiver sends each record as a message of RFC 5424, over TLS as RFC 5425 specifies.
//
// Syslog has no acknowledgement, and the buffers of a connection can hold the lines of hours if the
// collector hangs. But a collector closes its end only when it has read all that came before our
// close_notify (RFC 5425, section 4.4). So each connection lasts for the time Target.Overlap. Its
// batches are confirmed when the collector has closed it, and has then kept the next connection for
// that time, in which it can write what it has read.
type syslogReceiver struct {
	config Config
	target Target
	fields string // of each message, between the time and the record

	// patience is how long the collector may take for a batch, and for the rest of a connection.
	// The buffers can hold megabytes, so with a fixed time a slow collector would get the same
	// lines for ever. Each timeout doubles it, and each quick end of a connection halves it.
	patience time.Duration

	conn   *tls.Conn // nil while all batches are confirmed
	opened time.Time
	ended  chan error // gets the reason when the collector ends conn; nil if it has closed it
	sent   int        // batches on conn
	read   int        // batches on the previous connection

	frames, scratch []byte
}

const maxPatience = 64 * ioTimeout

// messageStart has the facility 13 (log audit), the severity 6 (informational), and the version.
const messageStart = "<110>1 "

var (
	validHostname = regexp.MustCompile(`^[!-~]{1,255}$`)
	errClosed     = errors.New("the collector has closed the connection: if it was not stopped, see whether its log names this node's certificate")
)

func newSyslogReceiver(config Config, target Target) *syslogReceiver {
	host, err := os.Hostname()
	if err != nil || !validHostname.MatchString(host) {
		host = "-"
	}
	return &syslogReceiver{
		config: config, target: target, fields: " " + host + " tumbler - audit - ", patience: ioTimeout, scratch: make([]byte, auditcopy.MaxShortRecord),
	}
}

func (r *syslogReceiver) connect(ctx context.Context) error {
	settings, err := r.config.TLS(r.target)
	if err != nil {
		return err
	}
	conn, err := (&tls.Dialer{NetDialer: &net.Dialer{Timeout: ioTimeout}, Config: settings}).DialContext(ctx, "tcp", r.target.Address)
	if err != nil {
		return explainReset(err)
	}
	ended := make(chan error, 1)
	r.conn, r.opened, r.ended = conn.(*tls.Conn), time.Now(), ended
	socket := r.conn.NetConn()
	stop := context.AfterFunc(ctx, func() { socket.Close() })
	go func() {
		defer stop()
		_, err := io.Copy(io.Discard, conn) // a collector sends no data
		ended <- err
		socket.Close() // that ends a write which waits
	}()
	return nil
}

func (r *syslogReceiver) send(ctx context.Context, b batch) error {
	if r.conn == nil {
		if err := r.connect(ctx); err != nil {
			return err
		}
	}
	r.frames = r.frames[:0]
	for line := range b.each() {
		at := timestamp(line)
		b.encoder.EachShort(r.scratch, line, func(record []byte) {
			size := len(messageStart) + len(at) + len("Z") + len(r.fields) + len(record)
			r.frames = append(strconv.AppendInt(r.frames, int64(size), 10), " "+messageStart...)
			r.frames = append(append(append(append(r.frames, at...), 'Z'), r.fields...), record...)
		})
	}
	err := r.conn.SetWriteDeadline(time.Now().Add(r.patience))
	if err == nil {
		_, err = r.conn.Write(r.frames)
	}
	if errors.Is(err, os.ErrDeadlineExceeded) {
		return r.timedOut()
	}
	if err != nil {
		return r.writeFailed(err)
	}
	r.sent++
	return nil
}

// timedOut returns the error for a collector that is too slow, and gives it more time from now on.
func (r *syslogReceiver) timedOut() error {
	waited := r.patience
	r.patience = min(2*waited, maxPatience)
	return fmt.Errorf("the collector has not read all entries within %v", waited)
}

// timestamp returns the time of a line in UTC, without the Z. RFC 5424 allows six digits after the
// point.
func timestamp(line []byte) []byte {
	const layout = "2006-01-02T15:04:05.000000"
	text, _ := auditcopy.TimeText(line)
	if text, ok := bytes.CutSuffix(text, []byte("Z")); ok {
		return text[:min(len(text), len(layout))]
	}
	return time.Now().UTC().AppendFormat(nil, layout)
}

// checkOpen returns an error if the collector has ended the connection.
func (r *syslogReceiver) checkOpen() error {
	select {
	case err := <-r.ended:
		if err == nil {
			return errClosed
		}
		return explainReset(fmt.Errorf("the connection has ended: %w", err))
	default:
		return nil
	}
}

// writeFailed returns the reason for the error of a write. The reader may know a better one.
func (r *syslogReceiver) writeFailed(err error) error {
	return cmp.Or(r.checkOpen(), explainReset(err))
}

// explainReset adds the advice of errClosed to the error of a connection that the collector has
// dropped. With TLS 1.3 it rejects a certificate after our handshake has ended, so a write or a
// read can meet its reset before its alert.
func explainReset(err error) error {
	for _, dropped := range []error{syscall.ECONNRESET, syscall.EPIPE, io.EOF, io.ErrUnexpectedEOF} {
		if errors.Is(err, dropped) {
			return fmt.Errorf("%w (%w)", errClosed, err)
		}
	}
	return err
}

func (r *syslogReceiver) confirm(ctx context.Context) (batches int, err error) {
	if r.conn == nil {
		return 0, nil
	}
	if err := r.checkOpen(); err != nil || time.Since(r.opened) < r.target.Overlap {
		return 0, err
	}
	began := time.Now()
	if err := r.finish(ctx); err != nil {
		return 0, err
	}
	if r.patience > ioTimeout && time.Since(began) < r.patience/4 {
		r.patience /= 2
	}
	batches, sent := r.read, r.sent
	r.close()
	if r.read = sent; sent > 0 {
		err = r.connect(ctx)
	}
	return batches, err
}

// finish closes our half of the connection, and waits until the collector has closed its half.
func (r *syslogReceiver) finish(ctx context.Context) error {
	// If the buffers are full, package tls gives close_notify up after five seconds. The end of the
	// TCP stream then tells the collector the same.
	if err := r.conn.CloseWrite(); err != nil && !errors.Is(err, os.ErrDeadlineExceeded) {
		return r.writeFailed(err)
	}
	began := time.Now()
	if socket, ok := r.conn.NetConn().(*net.TCPConn); ok {
		_ = socket.CloseWrite() // for collectors that ignore close_notify. Others may have closed already
	}
	select {
	case err := <-r.ended:
		// Some proxies close with a reset. A late one comes from a collector that hung and was
		// killed.
		if errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, syscall.ECONNRESET) && time.Since(began) < time.Second {
			return nil
		}
		return explainReset(err)
	case <-time.After(r.patience):
		return r.timedOut()
	case <-ctx.Done():
		return ctx.Err()
	}
}

func (r *syslogReceiver) close() {
	if r.conn != nil {
		r.conn.NetConn().Close() // closing TLS could wait for the collector
	}
	r.conn, r.sent, r.read = nil, 0, 0
}
