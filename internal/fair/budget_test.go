package fair

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// node runs scans on the clock of synctest. Reading a record takes one turn.
type node struct {
	*Budget
	t     *testing.T
	ctx   context.Context
	group sync.WaitGroup
}

func onNode(t *testing.T, processors int, test func(*testing.T, *node)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		n := &node{Budget: NewBudget(processors), t: t, ctx: ctx}
		defer n.group.Wait()
		defer cancel()
		test(t, n)
	})
}

// run makes a scan that does work.
func (n *node) run(team, caller string, work func(context.Context)) error {
	c := new(Call)
	defer c.End()
	ctx := WithCall(n.ctx, c)
	SetTeam(ctx, Team{KeyRing: team})
	err := c.Start(ctx, n.Budget, caller)
	if err == nil {
		work(ctx)
	}
	return err
}

func reading(records int, read *atomic.Int64) func(context.Context) {
	return func(ctx context.Context) {
		for i := 0; i < records && Yield(ctx) == nil; i++ {
			time.Sleep(turnLength)
			read.Add(1)
		}
	}
}

// list returns how many turns pass until a scan has read its records.
func (n *node) list(team, caller string, records int) int {
	began := time.Now()
	require.NoError(n.t, n.run(team, caller, reading(records, new(atomic.Int64))))
	return int(time.Since(began) / turnLength)
}

// flood has 16 callers with so many API keys repeat a scan. It returns the count of their records.
func (n *node) flood(team string, apiKeys, records int) *atomic.Int64 {
	read := new(atomic.Int64)
	for i := range 16 {
		n.group.Go(func() {
			for n.ctx.Err() == nil {
				if err := n.run(team, fmt.Sprint(team, i%apiKeys), reading(records, read)); err != nil && n.ctx.Err() == nil {
					n.t.Error(err)
					return
				}
			}
		})
	}
	return read
}

func (n *node) keepWrapping(team string) {
	n.group.Go(func() {
		for ; n.ctx.Err() == nil; time.Sleep(quietAfter / 2) {
			n.NoteShortCall(Team{KeyRing: team}, "wrapper")
		}
	})
}

func perSecond(read *atomic.Int64) int64 {
	time.Sleep(time.Second)
	read.Store(0)
	time.Sleep(time.Second)
	return read.Load()
}

func TestScansUseHalfOfTheProcessors(t *testing.T) {
	for processors, want := range map[int]int{1: 1000, 2: 1000, 8: 4000} {
		onNode(t, processors, func(t *testing.T, n *node) {
			require.InDelta(t, want, perSecond(n.flood("a", 16, 5)), 10)
		})
	}
}

func TestMoreAPIKeysGetATeamNoMoreTurns(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		n.flood("many", 16, 50)
		require.InDelta(t, 500, perSecond(n.flood("one", 1, 5)), 10)
	})
}

func TestAListIsNotStuckBehindOthers(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		perSecond(n.flood("a", 1, 500))
		require.LessOrEqual(t, n.list("b", "b", 5), 11, "of another team")
		require.LessOrEqual(t, n.list("a", "colleague", 5), 11, "of another API key")
		synctest.Wait()
		waiting, waited := n.Waits()
		require.Equal(t, 15, waiting)
		require.Greater(t, waited, time.Second)
	})
}

func TestABusyTeamRestsWhileOthersCall(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		read := n.flood("a", 1, 5)
		n.keepWrapping("a")
		require.InDelta(t, 1000, perSecond(read), 10, "its own calls do not count")
		n.keepWrapping("b")
		require.InDelta(t, 50, perSecond(read), 5)
		require.LessOrEqual(t, n.list("c", "c", 100), 115, "a third team does not rest")
	})
}

func TestAPIKeysOfTheInstanceRestForEachOther(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		n.keepWrapping("")
		require.InDelta(t, 50, perSecond(n.flood("", 1, 5)), 5)
	})
}

func TestAnAnswerGoesOnWhileLongScansHaveBegun(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		require.NoError(t, n.run("a", "a0", func(ctx context.Context) {
			_, _ = Writer(ctx, httptest.NewRecorder()).Write(nil)
			perSecond(n.flood("a", 1, 1000))
			began := time.Now()
			require.NoError(t, Yield(ctx))
			require.LessOrEqual(t, time.Since(began), 5*turnLength)
		}))
	})
}

func TestALoneScanNeverWaits(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		n.keepWrapping("b")
		require.Equal(t, 2000, n.list("a", "a", 2000))
	})
}

func TestRestingMakesNoScanFail(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		n.keepWrapping("b")
		read := n.flood("a", 1, 500)
		time.Sleep(maxStartDelay + time.Second)
		require.Greater(t, read.Load(), int64(16*500))
	})
}

func TestLongSearchesRestIfTheyEndLatePages(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		n.keepWrapping("b")
		read := new(atomic.Int64)
		page := func(ctx context.Context) {
			for i := 0; i < 2000 && !IsLate(ctx); i++ {
				reading(1, read)(ctx)
			}
		}
		require.NoError(t, n.run("a", "a", page))
		require.EqualValues(t, 2000, read.Load(), "a lone scan is never late")
		for i := range 16 {
			n.group.Go(func() {
				for n.ctx.Err() == nil {
					_ = n.run("a", fmt.Sprint(i), page)
				}
			})
		}
		time.Sleep(2 * patience)
		require.InDelta(t, 50, perSecond(read), 5)
	})
}

// stalled is a client that never reads.
type stalled struct {
	http.ResponseWriter
	done <-chan struct{}
}

func (s stalled) Write([]byte) (int, error) { <-s.done; return 0, context.Canceled }

func TestAScanThatWaitsForSomethingElseStopsNobody(t *testing.T) {
	for name, c := range map[string]struct {
		scans, want int
		wait        func(context.Context)
	}{
		"its client":   {maxCallerScans, 5, func(ctx context.Context) { _, _ = Writer(ctx, stalled{done: ctx.Done()}).Write(nil) }},
		"another node": {3, 5, func(ctx context.Context) { Pause(ctx); <-ctx.Done() }},
		"a disk":       {1, 25, func(ctx context.Context) { <-ctx.Done() }},
	} {
		onNode(t, 2, func(t *testing.T, n *node) {
			for range c.scans {
				n.group.Go(func() { _ = n.run("a", "a", c.wait) })
			}
			synctest.Wait()
			require.Equal(t, c.want, n.list("a", "a", 5), name)
		})
	}
}

func TestScansBeyondTheLimitsAreRefused(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		var begun, late atomic.Int64
		end := make(chan struct{})
		for _, caller := range []string{"first", "second"} {
			for range maxCallerScans {
				n.group.Go(func() {
					if n.run("a", caller, func(ctx context.Context) { begun.Add(1); Pause(ctx); <-end }) != nil {
						late.Add(1)
					}
				})
			}
			synctest.Wait()
			require.ErrorContains(t, n.run("a", caller, nil), "128 lists")
		}
		require.ErrorContains(t, n.run("a", "third", nil), "256 of one team")
		require.Equal(t, 1, n.list("b", "b", 1))
		time.Sleep(maxStartDelay)
		require.Equal(t, []int64{8, 2*maxCallerScans - 8}, []int64{begun.Load(), late.Load()})
		close(end)
		n.group.Wait()
		n.list("c", "c", 1)
		require.Len(t, n.accounts, 2, "only the last caller and its team are left")
	})
}

func TestACallThatIsNoScanNeverWaits(t *testing.T) {
	onNode(t, 2, func(t *testing.T, n *node) {
		var ended context.Context
		require.NoError(t, n.run("b", "b", func(ctx context.Context) { ended = ctx }))
		perSecond(n.flood("a", 1, 5))
		for _, ctx := range []context.Context{n.ctx, WithCall(n.ctx, new(Call)), ended} {
			began := time.Now()
			reading(10, new(atomic.Int64))(ctx)
			require.Equal(t, 10*turnLength, time.Since(began))
		}
	})
}
