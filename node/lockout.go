package node

import (
	"context"
	"io"
	"time"

	"tumbler/api/admin"
	"tumbler/backup"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
)

// This file tells the state about the first verified backup after everything that an intruder
// knew is renewed.

// noteBackupTimeout is how long a node tries that.
const noteBackupTimeout = 20 * time.Second

// awaitsBackup reports whether the lockout awaits a backup with this log index, and all else
// is renewed. A restore of an earlier backup would bring stolen keys back.
func (m *backupMaker) awaitsBackup(ctx context.Context, index uint64) bool {
	view, err := m.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	lockout, err := view.StoredLockout()
	return err == nil && lockout.AwaitsBackup(index) && exposure.AllRenewed(ctx, view, fsm.TimeOf(m.clock.Now()))
}

// noteBackup only logs a failure: the backup is good nevertheless.
func (m *backupMaker) noteBackup(ctx context.Context, index uint64) {
	ctx, cancel := context.WithTimeout(ctx, noteBackupTimeout)
	defer cancel()
	if _, err := m.replica.Propose(ctx, &fsm.NoteBackup{Index: index}); err != nil {
		m.log.Warn("cannot record the backup, so `tumbler cluster exposed` still asks for one", "error", err)
	}
}

// verifyIfAwaited decrypts every key of an operator's backup if the lockout awaits that backup,
// and makes b note the backup when it is sent. dir has the snapshot.
func (m *backupMaker) verifyIfAwaited(ctx context.Context, b *admin.Backup, dir string, manifest backup.Manifest) {
	if !m.awaitsBackup(ctx, manifest.Index) {
		return
	}
	check := func(_ uint64, blob []byte) error { return m.unit.Check(blob) }
	if err := fsm.VerifyCheckpoint(ctx, dir, supportedFeatureLevel(), check); err != nil {
		m.log.Warn("cannot verify the backup, so `tumbler cluster exposed` asks for another", "error", err)
		return
	}
	write := b.Write
	b.Write = func(w io.Writer) error {
		return write(&endWriter{w, b.Size, func() { m.noteBackup(ctx, manifest.Index) }})
	}
}

// endWriter calls atEnd before it writes the last byte. So the client's next command sees its
// effect.
type endWriter struct {
	to    io.Writer
	left  int64 // bytes
	atEnd func()
}

func (w *endWriter) Write(b []byte) (int, error) {
	if w.left -= int64(len(b)); w.left != 0 || len(b) == 0 {
		return w.to.Write(b)
	}
	n, err := w.to.Write(b[:len(b)-1])
	if err != nil {
		return n, err
	}
	w.atEnd()
	last, err := w.to.Write(b[n:])
	return n + last, err
}
