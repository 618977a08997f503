package cluster

import (
	"context"
	"testing"
	"time"
)

func TestEraseBeforeLeavesNoOldSnapshot(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	n := f.cluster(1)[0]
	f.propose(n, "before")
	reader := must(n.OpenSnapshot(f.ctx()))
	f.propose(n, "cut")
	cut := n.fsm.AppliedIndex()
	soon, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	f.isError(n.EraseBefore(soon, cut), context.DeadlineExceeded)
	f.noError(reader.Close())
	f.noError(n.EraseBefore(f.ctx(), cut))
	if first := must(n.log.FirstIndex()); first != cut {
		t.Errorf("the log begins at %d, not at %d", first, cut)
	}

	f.stop(n)
	n = f.restart(n)
	old := n.snapshots.Newest().ID
	if err := n.EraseBefore(f.ctx(), cut); n.snapshots.Newest().ID == old {
		f.isError(err, ErrNoNewEntry)
	}
	f.propose(n, "after")
	f.noError(n.EraseBefore(f.ctx(), cut))
}
