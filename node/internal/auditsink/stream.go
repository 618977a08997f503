package auditsink

import (
	"context"
	"io"

	"tumbler/internal/format/auditcopy"
)

// atomicWrite is PIPE_BUF: a pipe does not mix a write of this size with those of others, such as
// the node's log on standard error.
const atomicWrite = 4096

// streamReceiver writes each record as a line to standard output. A batch is confirmed when it is
// written. Its records are short, since journald and container runtimes split long lines.
type streamReceiver struct {
	to      io.Writer
	written int  // batches since the last call of confirm
	isTorn  bool // a write has failed, perhaps in the middle of a line
}

func (r *streamReceiver) send(ctx context.Context, b batch) (err error) {
	pending, scratch := make([]byte, 0, atomicWrite), make([]byte, auditcopy.MaxShortRecord)
	if r.isTorn {
		pending = append(pending, '\n')
	}
	flush := func() {
		if err == nil {
			err = ctx.Err()
		}
		if err == nil && len(pending) > 0 {
			_, err = r.to.Write(pending)
			r.isTorn = err != nil
		}
		pending = pending[:0]
	}
	for line := range b.each() {
		b.encoder.EachShort(scratch, line, func(record []byte) {
			if len(pending)+len(record) >= atomicWrite {
				flush()
			}
			pending = append(append(pending, record...), '\n')
		})
	}
	if flush(); err == nil {
		r.written++
	}
	return err
}

func (r *streamReceiver) confirm(context.Context) (batches int, _ error) {
	batches, r.written = r.written, 0
	return batches, nil
}

func (r *streamReceiver) close() { r.written = 0 }
