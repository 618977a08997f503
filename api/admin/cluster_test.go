package admin

import (
	"errors"
	"io"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"tumbler/api/client"
)

// deadlineRecorder records the last write deadline.
type deadlineRecorder struct {
	*httptest.ResponseRecorder
	last time.Time
}

func (d *deadlineRecorder) SetWriteDeadline(t time.Time) error { d.last = t; return nil }

// TestBackupWriteDeadlines checks that each part of a backup has a deadline, and the whole backup
// too.
func TestBackupWriteDeadlines(t *testing.T) {
	t.Parallel()
	answer := &deadlineRecorder{ResponseRecorder: httptest.NewRecorder()}
	w := newDeadlineWriter(answer, 10*minDownloadRate)
	if left := time.Until(w.deadline); left < writeTimeout || left > writeTimeout+10*time.Second {
		t.Errorf("a backup that takes 10 seconds at the lowest rate has %s", left)
	}
	w.deadline = time.Now().Add(time.Second) // the time for the whole backup is nearly over
	if _, err := w.Write([]byte("part")); err != nil || answer.last != w.deadline {
		t.Errorf("the last part has until %v, and the whole backup until %v (%v)", answer.last, w.deadline, err)
	}
}

func TestBackupIsStreamed(t *testing.T) {
	t.Parallel()
	f := &fakeNode{backupData: "archive"}
	ca, address := serveFake(t, f)
	admin := ca.newClient("ada", address)
	read := func(unit uint32) (string, error) {
		stream, err := admin.Backup(t.Context(), unit)
		if err != nil {
			return "", err
		}
		defer stream.Close()
		b, err := io.ReadAll(stream)
		return string(b), err
	}
	if got, err := read(4); got != "archive" || err != nil {
		t.Errorf("the client reads the backup %q, error %v", got, err)
	}
	if got := f.recordedCalls(); !strings.HasPrefix(got, "archive:4 ") || !strings.HasSuffix(got, "closed") {
		t.Errorf("the calls of the node are %s", got)
	}
	f.onBackup = func() { // the same client requests another backup meanwhile
		f.onBackup = nil
		if _, err := read(0); !client.HasCode(err, client.CodeBusy) {
			t.Errorf("one client reads two backups at the same time: %v", err)
		}
	}
	if got, err := read(0); got != "archive" || err != nil {
		t.Errorf("the client reads the backup %q, error %v", got, err)
	}
	f.backupData = "arch"
	if got, err := read(0); !errors.Is(err, io.ErrUnexpectedEOF) {
		t.Errorf("the node sent only half of the backup: the client reads %q, error %v", got, err)
	}
	f.err = ErrNotAccepted
	if _, err := read(1); !client.HasCode(err, client.CodeConflict) {
		t.Errorf("a rejected backup: %v", err)
	}
}
