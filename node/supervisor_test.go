package node

import (
	"errors"
	"net"
	"testing"

	"github.com/coreos/go-systemd/v22/daemon"
)

// A node that was removed becomes "not ready" and stops at the same moment, in two goroutines.
func TestNoStatusReplacesTheReasonForAStop(t *testing.T) {
	t.Chdir(t.TempDir()) // the path of a socket must be short
	const path = "notify"
	systemd, err := net.ListenPacket("unixgram", path)
	if err != nil {
		t.Fatal(err)
	}
	defer systemd.Close()
	t.Setenv("NOTIFY_SOCKET", path)

	s := new(systemdReporter)
	s.notify(daemon.SdNotifyReady, "ready")
	s.reportStop(errors.New("it was removed"))
	s.notify("", "not ready")
	if _, err := daemon.SdNotify(false, "the end"); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"STATUS=ready\nREADY=1", "STATUS=stopped: it was removed\nSTOPPING=1", "the end"} {
		got := make([]byte, 100)
		if size, _, err := systemd.ReadFrom(got); err != nil || string(got[:size]) != want {
			t.Fatalf("systemd got %q (%v), want %q", got[:size], err, want)
		}
	}
}
