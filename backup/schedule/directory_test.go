package schedule

import (
	"context"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/backup"
)

// smallNode makes backups whose state is one byte. tests/operations runs a schedule in a real node.
type smallNode struct {
	Node
	unit     string
	index    uint64
	epoch    uint64
	restores uint32
	checkErr error
}

func (n smallNode) Open(context.Context) (Source, error) {
	m := backup.Manifest{CreatedAt: 1_800_000_000 - int64(n.index), Incarnation: 1 + n.restores, Epoch: n.epoch, Index: n.index, Patterns: []string{"p"}, State: backup.Part{Size: 1}, // the clock goes back
		Unit: &backup.Unit{Number: 3, Identity: n.unit, File: backup.Part{Size: 1}}}
	return Source{Size: 1, Close: func() error { return nil }, Write: func(w io.Writer) error {
		_, err := backup.Write(w, m, func(w io.Writer) error { _, err := w.Write([]byte{1}); return err }, []byte{2})
		return err
	}}, nil
}

func (n smallNode) Check(context.Context, *backup.File, string) error { return n.checkErr }

func TestOnlyOldBackupsOfTheSameUnitAreDeleted(t *testing.T) {
	path := t.TempDir()
	add := func(unit string, index uint64) entry {
		e, err := directory{path, unit}.add(t.Context(), smallNode{unit: unit, index: index}, 0, regular)
		if err != nil {
			t.Fatal(err)
		}
		return e
	}
	foreign, renamed, old, kept, newest := add("other", 1), add("own", 2), add("own", 3), add("own", 4), add("own", 5)
	if err := os.Rename(renamed.path, renamed.path+".kept"+suffix); err != nil {
		t.Fatal(err)
	}
	if deleted, err := (directory{path, "own"}).prune(2, time.Hour, newest, func(entry) bool { return true }); deleted != 1 || err != nil {
		t.Errorf("deleted %d backups, not 1: %v", deleted, err)
	}
	for name, stays := range map[string]bool{foreign.path: true, renamed.path + ".kept" + suffix: true, old.path: false, kept.path: true, newest.path: true} {
		if _, err := os.Stat(name); (err == nil) != stays {
			t.Errorf("%s should stay: %v, but: %v", name, stays, err)
		}
	}
}

func TestAFailedAttemptLeavesNothing(t *testing.T) {
	for says, c := range map[string]struct {
		minFree  uint64
		checkErr error
	}{"Free some space": {minFree: 1 << 62}, "no key fits": {checkErr: errors.New("no key fits")}} {
		dir := directory{t.TempDir(), "own"}
		if _, err := dir.add(t.Context(), smallNode{unit: "own", index: 1, checkErr: c.checkErr}, c.minFree, regular); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("the error should say %q: %v", says, err)
		}
		if left, err := os.ReadDir(dir.path); len(left) > 0 || err != nil {
			t.Errorf("%s: the directory has %v, %v", says, left, err)
		}
	}
}

func TestHourlyRotationsLeaveTheBackupsOfEarlierDays(t *testing.T) {
	const day, keep = 24 * time.Hour, 7
	var all []entry
	for hour := range 30 * 24 {
		all = append(all, entry{made: time.Unix(int64(hour)*3600, 0)})
		if len(all) > keep {
			i := leastNeeded(all, day)
			all = slices.Delete(all, i, i+1)
		}
		age := all[len(all)-1].made.Sub(all[0].made)
		if hour > keep*24 && (age < (keep-2)*day || age > keep*day) {
			t.Fatalf("after %d hours the oldest backup is %v old", hour, age)
		}
	}
}

func TestBackupsFromBeforeARestoreCountAsEarlier(t *testing.T) {
	dir := directory{t.TempDir(), "own"}
	for i, n := range []smallNode{{epoch: 9}, {epoch: 2, restores: 1}, {epoch: 3, restores: 1}} {
		n.unit, n.index = dir.unit, uint64(i+1)
		if _, err := dir.add(t.Context(), n, 0, regular); err != nil {
			t.Fatal(err)
		}
	}
	if got := New(Config{Dir: dir.path}).CountEarlier("", 3, 3); got != 2 {
		t.Errorf("%d backups count as earlier, want 2", got)
	}
}
