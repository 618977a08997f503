package schedule

import (
	"context"
	"slices"
	"testing"
	"time"
)

func (n smallNode) Unit() (string, bool) { return n.unit, true }
func (smallNode) Epoch() uint64          { return 0 }
func (smallNode) NeededIndex() uint64    { return 0 }

func TestABackupFromBeforeARestartIsReportedRepeatedly(t *testing.T) {
	dir, node := directory{t.TempDir(), "own"}, smallNode{unit: "own", index: 7}
	last, err := dir.add(t.Context(), node, 0)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var got []uint64
	saved := func(_ context.Context, index uint64) {
		if got = append(got, index); len(got) == 2 {
			cancel()
		}
	}
	now := func() time.Time { return last.made }
	New(Config{Every: time.Hour, Keep: 1, Dir: dir.path, Node: node, Now: now, Saved: saved}).loop(ctx)
	if !slices.Equal(got, []uint64{7, 7}) {
		t.Errorf("the schedule has reported %v, want 7 twice", got)
	}
}
