package spelling

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestDuration(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"500ms": 500 * time.Millisecond, "1h30m": 90 * time.Minute, "30d": 30 * day, "0d": 0, "2w": 14 * day,
		"2w1d12h": 15*day + 12*time.Hour, "106751d": 106751 * day, "1y1d": 366 * day,
	} {
		if got, ok := Duration(text); !ok || got != want {
			t.Errorf("%s is read as %v (%t)", text, got, ok)
		}
	}
	for _, text := range []string{"", "d", "30", "1d30", "1d-1h", "-1d", "1.5d", "1h1d", "1M", "293y", "106752d", "106751d24h", "99999w"} {
		if got, ok := Duration(text); ok {
			t.Errorf("%q is read as %v", text, got)
		}
	}
}

func TestPeriod(t *testing.T) {
	for text, want := range map[string]string{
		"90d": "P90D", "2w": "P2W", "1y": "P1Y", "12h": "PT12H", "6m": "6m", "P6M": "P6M", "": "",
	} {
		if got := Period(text); got != want {
			t.Errorf("%q is read as %q", text, got)
		}
	}
}

func TestTime(t *testing.T) {
	want := time.Date(2026, 12, 17, 21, 0, 0, 0, time.UTC)
	for _, text := range []string{
		"2026-12-17T21:00:00Z", "2026-12-17t21:00:00z", "2026-12-17T21:00", "2026-12-17 21:00:00 UTC", "2026-12-17T23:00:00+02:00",
		"2026-12-17T23:00:00+0200", "2026-12-17 23:00:00 +0200", "2026-12-17 23:00+02", "2026-12-17T17:30:00.000-0330",
	} {
		if start, end, ok := Time(text); !ok || !start.Equal(want) || !end.Equal(want) {
			t.Errorf("%s is read as %v to %v (%t)", text, start, end, ok)
		}
	}
	if start, end, ok := Time("2026-12-17"); !ok || want.Sub(start) != 21*time.Hour || end.Sub(want) != 3*time.Hour {
		t.Errorf("the day is read as %v to %v (%t)", start, end, ok)
	}
	for _, text := range []string{
		"", "17.12.2026", "2026-02-30", "2026-12-17T25:00", "2026-12-17 21:00 CET", "2026-12-17T21:00:00 0200", "2026-12-17T21:00+2",
	} {
		if start, _, ok := Time(text); ok {
			t.Errorf("%q is read as %v", text, start)
		}
	}
}

func TestCheckLocalPath(t *testing.T) {
	dir := t.TempDir()
	for path, want := range map[string]string{
		"sftp://offsite/keys": "URL", "keeper@nas:keys": "another machine", "nas:/srv": "another machine", "~": "~", "~/state": "~",
		"~alice/state": "~", "$HOME/state": "variable", "${HOME}": "variable", filepath.Join(dir, "$USER", "state"): "variable",
		`\\nas\backups`: "Windows", `D:\backups`: "Windows", "D:/backups": "Windows", "D:": "Windows",
		`.\b.bak`: "Windows", `%USERPROFILE%\b.bak`: "Windows", "%TEMP%/b.bak": "variable",
		"nas:backups": "another machine", "s3:b": "another machine", "nas:keys/2026": "another machine",
		"10.0.0.1:": "another machine", "//no-such-nas/b": "another machine", "-": "standard",
	} {
		if exists, err := CheckLocalPath(dir, path); exists || err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %t, %v", path, exists, err)
		}
	}
	for _, path := range []string{"", "data", "./~/state", "./$HOME", "a/~/b", "~old.pem", "2026-12-17T21:00.tumbler", "me@example.com.pem", "/mnt/c$/a",
		`/run/credentials/a\x2db.service/key`, `./a\b`, "%C3%A4.pem",
		"backup-2026-12-29T03:00:00Z.bak", "03:00", "//x", "//x/", "/" + dir + "/x", "a/nas:b",
		"prod:2026-12-29", "orders:key.bin", "node:1"} {
		if _, err := CheckLocalPath(dir, path); err != nil {
			t.Errorf("%s %v", path, err)
		}
	}
	for _, name := range []string{"~/state", "$USER"} {
		if err := os.MkdirAll(filepath.Join(dir, name), 0o700); err != nil {
			t.Fatal(err)
		}
	}
	for path, want := range map[string]bool{"~/state": true, "~/other": false, filepath.Join(dir, "$USER", "new"): true} {
		if exists, _ := CheckLocalPath(dir, path); exists != want {
			t.Errorf("%s exists: %t", path, exists)
		}
	}
}
