package audit

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

func TestAFileEndsBySizeAndByAge(t *testing.T) {
	dir := t.TempDir()
	l := openLog(t, dir, func(c *Config) { c.MaxFileSize = 2000 })
	for range 3 {
		for range 6 {
			mustLogCall(t, l, "k")
		}
		l.tick(time.Now())
	}
	l.tick(time.Now().Add(2 * time.Hour))
	if files, err := Files(dir); err != nil || len(files) != 5 {
		t.Fatalf("want 5 files: %v (%v)", files, err)
	}
	files := mustVerifyDir(t, dir)
	for i, f := range files {
		if f.Number != uint64(i+1) || f.Closed == f.InUse || f.InUse != (i == 4) {
			t.Errorf("want file %d, closed unless it is the last one: %+v", i+1, f)
		}
	}
	closeLog(t, l)
}

// TestOldFilesAreRemovedByTheClustersTime checks that a wrong clock of the machine does not matter.
// That clock sets the modification times of the files.
func TestOldFilesAreRemovedByTheClustersTime(t *testing.T) {
	dir, start := t.TempDir(), time.Now().AddDate(0, 0, -40) // the machine's clock is 40 days ahead
	now := start
	for day, left := range []int{1, 2, 3, 3, 3} { // left is the number of files after the first tick
		now = start.AddDate(0, 0, day)
		l := openLog(t, dir, func(c *Config) { c.Keep, c.Now = 50*time.Hour, func() time.Time { return now } })
		known := now
		now = time.Time{}
		l.tick(time.Now())
		if files := mustVerifyDir(t, dir); len(files) != min(day+1, 4) {
			t.Errorf("day %d: there are %d files, but none may be removed while the cluster's time is not known", day, len(files))
		}
		now = known
		l.tick(time.Now())
		if files := mustVerifyDir(t, dir); len(files) != left || files[left-1].Number != uint64(day+1) {
			t.Errorf("day %d: want %d files: %+v", day, left, files)
		}
		now = now.Add(time.Hour)
		closeLog(t, l)
	}
}

// TestWrongClockRemovesNoFiles lets the machine's clock be behind or ahead. While the cluster's
// time is not known, lines have the time of that clock.
func TestWrongClockRemovesNoFiles(t *testing.T) {
	for _, wrong := range []time.Duration{-48 * time.Hour, 10 * 365 * 24 * time.Hour} {
		dir, now := t.TempDir(), time.Time{}
		use := func(c *Config) { c.Keep, c.Now = 24*time.Hour, func() time.Time { return now } }
		closeLog(t, openLog(t, dir, use))
		start := time.Now().Add(-wrong)
		for _, c := range []struct{ hours, left int }{{0, 2}, {23, 3}, {25, 2}} { // the first file is removed with the second
			now = start.Add(time.Duration(c.hours) * time.Hour)
			l := openLog(t, dir, use)
			l.tick(time.Now())
			if files := mustVerifyDir(t, dir); len(files) != c.left {
				t.Errorf("with a clock that is wrong by %v, after %d hours: there are %d files, want %d", wrong, c.hours, len(files), c.left)
			}
			closeLog(t, l)
		}
	}
}

// TestEachCryptoUnitHasItsOwnLog zeroizes a unit while its node runs. Afterwards one directory has
// the files of three units.
func TestEachCryptoUnitHasItsOwnLog(t *testing.T) {
	dir, u := t.TempDir(), newTestUnit(1)
	config := Config{Dir: dir, Unit: u, Node: 1, MaxFileSize: 1 << 20, MaxFileAge: time.Hour}
	closeLog(t, Open(config))
	l := Open(config)
	mustLogCall(t, l, "before")
	if err := l.ReplaceUnit(func() error { return errors.New("refused") }); err == nil || err.Error() != "refused" {
		t.Errorf("ReplaceUnit returns %v, want the error of replace", err)
	}
	mustLogCall(t, l, "still")
	if err := l.ReplaceUnit(func() error { *u = *newTestUnit(2); return nil }); err != nil {
		t.Error(err)
	}
	mustLogCall(t, l, "after")
	closeLog(t, l)
	if err := l.ReplaceUnit(nil); !errors.Is(err, ErrUnwritable) {
		t.Errorf("ReplaceUnit after Close: got error %v, want ErrUnwritable", err)
	}
	closeLog(t, openLog(t, dir, func(c *Config) { c.Unit = newTestUnit(3) }))
	closeLog(t, Open(config))
	paths, err := Files(dir)
	if err != nil {
		t.Fatal(err)
	}
	var units []order.Identity
	for n := range 3 {
		units = append(units, newTestUnit(byte(n+1)).Identity())
	}
	files, err := Verify(paths, units, false)
	got := map[order.Identity]uint64{}
	for _, f := range files {
		if got[f.Unit]++; f.Number != got[f.Unit] || !f.Closed || f.Covered != f.Lines {
			t.Errorf("want file %d of the unit, closed, with signatures for all lines: %+v", got[f.Unit], f)
		}
	}
	if err != nil || got[units[0]] != 3 || got[units[1]] != 2 || got[units[2]] != 1 {
		t.Errorf("want 3, 2 and 1 files of the units: %v (%v)", got, err)
	}
	last := filepath.Join(dir, logFileName(units[0], 3))
	lines, err := os.ReadFile(last)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(last, lines[:bytes.IndexByte(lines, '\n')+1], 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := Verify(paths, units, true); err == nil || !strings.Contains(err.Error(), "the file has no end") {
		t.Errorf("lines are missing in the last file before the unit was zeroized, but Verify returns %v", err)
	}
	if err := os.Remove(last); err != nil {
		t.Fatal(err)
	}
	if paths, err = Files(dir); err != nil {
		t.Fatal(err)
	}
	if _, err := Verify(paths, units, false); err == nil || !strings.Contains(err.Error(), "had 3 files when it was zeroized") {
		t.Errorf("the last file before the unit was zeroized is missing, but Verify returns %v", err)
	}
}
