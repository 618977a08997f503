package audit

import (
	"bytes"
	"errors"
	"os"
	"strings"
	"testing"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cli/command"
)

// run runs an audit command, and returns its output.
func run(t *testing.T, args ...string) string {
	t.Helper()
	var out bytes.Buffer
	app := &urfave.App{Commands: []*urfave.Command{Command(command.Streams{In: &out, Out: &out, Err: &out, Env: func(string) string { return "" }})}}
	if err := app.Run(append([]string{"tumbler", "audit"}, args...)); err != nil {
		t.Fatalf("the command failed: %v\n%s", err, &out)
	}
	return out.String()
}

// writeLog writes the log of a node that starts and stops.
func writeLog(t *testing.T, dir string, unit *audittest.Unit) {
	t.Helper()
	if err := audit.Open(audit.Config{Dir: dir, Unit: unit, Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour}).Close(); err != nil {
		t.Fatal(err)
	}
}

// TestAChangedFileIsNoCrash cuts or removes a file while the node is stopped, and restores it after
// the next start.
func TestAChangedFileIsNoCrash(t *testing.T) {
	for _, remove := range []bool{false, true} {
		dir, unit := t.TempDir(), audittest.NewUnit()
		writeLog(t, dir, unit)
		files, err := audit.Files(dir)
		if err != nil {
			t.Fatal(err)
		}
		good, err := os.ReadFile(files[0])
		if err == nil && remove {
			err = os.Remove(files[0])
		} else if err == nil {
			err = os.WriteFile(files[0], good[:bytes.IndexByte(good, '\n')+1], 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		writeLog(t, dir, unit)
		if err := os.WriteFile(files[0], good, 0o600); err != nil {
			t.Fatal(err)
		}
		out := run(t, "verify", "--fingerprint", unit.Identity().String(), dir)
		if !strings.Contains(out, "File 1 was missing or changed when its node began") || strings.Contains(out, "was not closed") {
			t.Errorf("removed %t:\n%s", remove, out)
		}
	}
}

func TestADayIsTheWholeDay(t *testing.T) {
	dir, noon := t.TempDir(), time.Date(2026, 12, 17, 12, 0, 0, 0, time.UTC)
	log := audit.Open(audit.Config{Dir: dir, Unit: audittest.NewUnit(), Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour, Now: func() time.Time { return noon }})
	call := log.Begin("keys.get", "", "")
	call.Caller = "an id"
	if err := errors.Join(call.End(audit.Done, ""), log.Close()); err != nil {
		t.Fatal(err)
	}
	for until, want := range map[string]bool{"2026-12-17": true, "2026-12-16": false, "2026-12-17T13:00+0200": false, "2026-12-17T15:00+0200": true} {
		if out := run(t, "show", "--since", "2026-12-16", "--until", until, dir); strings.Contains(out, "keys.get") != want {
			t.Errorf("--until %s shows\n%s", until, out)
		}
	}
}
