package auditsearch

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/audit/audittest"
)

var noon = time.Date(2026, 12, 17, 12, 0, 0, 0, time.UTC)

const rareKey = "5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816"

// testCluster has three real logs. Call n is made n seconds after noon, and has n as its detail.
type testCluster struct {
	Cluster
	t       testing.TB
	dirs    [3]*Directory
	logs    [3]*audit.Log
	configs [3]audit.Config
	calls   atomic.Int64
	down    atomic.Uint32 // a node that does not answer
}

func newTestCluster(t testing.TB) *testCluster {
	c := &testCluster{t: t}
	now := func() time.Time { return noon.Add(time.Duration(c.calls.Load()) * time.Second) }
	for i := range c.logs {
		c.configs[i] = audit.Config{Dir: t.TempDir(), Unit: audittest.NewUnit(), Node: uint32(i + 1), MaxFileSize: 1 << 30, MaxFileAge: time.Hour, Now: now}
		c.dirs[i], c.logs[i] = NewDirectory(c.configs[i].Dir), audit.Open(c.configs[i])
		c.dirs[i].maxScan = 200 << 10
		t.Cleanup(func() { c.logs[i].Close() })
	}
	c.Cluster = Cluster{
		Members: func() []uint32 { return []uint32{1, 2, 3} }, Now: now,
		KeyOfAlias: func(alias string) string { return map[string]string{"orders": rareKey}[alias] },
		Ask: func(ctx context.Context, node uint32, body []byte) ([]byte, error) {
			if node == c.down.Load() {
				return nil, errors.New("it is down")
			}
			return c.dirs[node-1].Ask(ctx, node, body)
		},
	}
	return c
}

func (c *testCluster) call(node int, action, key string) {
	call := c.logs[node-1].Begin(action, "", "")
	call.Caller, call.Key, call.Detail = "an id", key, fmt.Sprint(c.calls.Load())
	require.NoError(c.t, call.End(audit.Done, ""))
	c.calls.Add(1)
}

func (c *testCluster) restart(node int) {
	require.NoError(c.t, c.logs[node-1].Close())
	c.logs[node-1] = audit.Open(c.configs[node-1])
}

// page returns the details of the next entries, and moves the cursor of the query.
func (c *testCluster) page(q *client.AuditQuery) (details []string, _ client.AuditPage) {
	page, err := c.Search(c.t.Context(), *q)
	require.NoError(c.t, err)
	entries, err := Decode(page.Entries)
	require.NoError(c.t, err)
	for _, e := range entries {
		details = append(details, e.Call.Detail)
	}
	q.Cursor = page.Cursor
	return details, page
}

func (c *testCluster) search(q client.AuditQuery) (all []string, pages int, notes string) {
	for more := true; more; pages++ {
		details, page := c.page(&q)
		all, more, notes = append(all, details...), page.More, notes+fmt.Sprint(page.Notes, page.Missing)
	}
	return all, pages, notes
}

func TestSearchesMergeAllLogsInBothDirections(t *testing.T) {
	c := newTestCluster(t)
	const count = 8000
	for n := range count {
		c.call([]int{1, 1, 2, 1, 1, 1, 3}[n%7], "keys.wrap", map[bool]string{true: rareKey}[n%1000 == 0])
		switch n {
		case 1000, 2000, 3000:
			c.restart(1)
		case 4000: // its crypto unit is zeroized
			c.configs[1].Unit = audittest.NewUnit()
			c.restart(2)
		}
	}
	second := func(n int) time.Time { return noon.Add(time.Duration(n) * time.Second) }
	for name, s := range map[string]struct {
		query              client.AuditQuery
		from, to, step     int
		minPages, maxPages int
	}{
		"all":             {client.AuditQuery{}, 0, count, 1, 8, 20},
		"small pages":     {client.AuditQuery{Since: second(1990), Until: second(2020), Limit: 4}, 1990, 2020, 1, 8, 8},
		"a time is found": {client.AuditQuery{Since: second(6000), Until: second(6010)}, 6000, 6010, 1, 1, 1},
		"a rare alias":    {client.AuditQuery{Key: "orders"}, 0, count, 1000, 5, 20},
		"a short id":      {client.AuditQuery{Key: "5BBE3E9B", Since: second(1)}, 1000, count, 1000, 5, 20},
	} {
		var want []string
		for n := s.from; n < s.to; n += s.step {
			want = append(want, fmt.Sprint(n))
		}
		for _, s.query.NewestFirst = range []bool{false, true} {
			got, pages, notes := c.search(s.query)
			if !slices.Equal(got, want) || pages < s.minPages || pages > s.maxPages || strings.Trim(notes, "[] ") != "" {
				t.Errorf("%s, newest first %t: %d of %d entries in %d pages: %.100s %s", name, s.query.NewestFirst, len(got), len(want), pages, fmt.Sprint(got), notes)
			}
			slices.Reverse(want)
		}
	}

	files, err := audit.Files(c.configs[0].Dir)
	require.NoError(t, err)
	require.NoError(t, errors.Join(os.Remove(files[0]), os.Rename(files[2], files[2]+".gz")))
	require.NoError(t, os.WriteFile(filepath.Join(c.configs[2].Dir, "audit-00000000-00000001.jsonl"), []byte(strings.Repeat("x", 2*chunkSize)+"\n\n"), 0o600))
	for _, newestFirst := range []bool{false, true} {
		_, _, notes := c.search(client.AuditQuery{Key: "orders", NewestFirst: newestFirst})
		for _, want := range []string{"{1 its entries before 2026-12-17T12:16:41Z", "{1 its files 3 to 3", "{3 audit-00000000-00000001.jsonl has damaged lines"} {
			require.Contains(t, notes, want)
		}
	}
}

func TestFollowingMissesNothingAndDoesNotFeedItself(t *testing.T) {
	c := newTestCluster(t)
	c.call(1, "keys.wrap", "")
	c.down.Store(2)
	q := client.AuditQuery{Follow: true}
	got, page := c.page(&q)
	require.Empty(t, got)
	require.Equal(t, []client.AuditNodeNote{{Node: 2, Text: "it is down"}}, page.Missing)

	c.call(2, "keys.wrap", "")
	c.call(1, searchAction, "")
	waiting, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	_, err := c.Search(waiting, q)
	require.ErrorIs(t, err, context.DeadlineExceeded, "the entry of a search must not end the wait")

	c.restart(3)
	c.call(3, "keys.wrap", "")
	got, _ = c.page(&q)
	require.Equal(t, []string{"3"}, got)
	c.down.Store(0)
	got, page = c.page(&q)
	require.Equal(t, []string{"1"}, got)
	require.Empty(t, page.Missing)
}

func TestInvalidQueriesAreRejected(t *testing.T) {
	for _, q := range []client.AuditQuery{
		{Key: strings.Repeat("x", 513)}, {Outcome: "denied"}, {Limit: 1001}, {Since: noon, Until: noon}, {Follow: true, NewestFirst: true}, {Cursor: "x"},
	} {
		_, err := Cluster{}.Search(t.Context(), q)
		if refusal, ok := errors.AsType[*client.Error](err); !ok || refusal.Code != client.CodeInvalidRequest {
			t.Errorf("%+v: %v", q, err)
		}
	}
}

// FuzzCursor: a cursor that is accepted survives its encoding, and no position in it makes a node
// crash or hang.
func FuzzCursor(f *testing.F) {
	c := newTestCluster(f)
	c.call(1, "keys.wrap", "")
	unit := c.configs[0].Unit.Identity().String()[:8]
	for _, at := range []position{{unit, 1, 7}, {unit, 1, -1}, {unit, 1, 1<<63 - 1}, {"../..", 1, 0}} {
		seed, _ := cursor{Nodes: map[uint32]position{1: at}}.encode()
		f.Add(seed, false)
		f.Add(seed, true)
	}
	f.Fuzz(func(t *testing.T, text string, newestFirst bool) {
		at, err := decodeCursor(text)
		if err != nil {
			return
		}
		encoded, _ := at.encode()
		again, _ := decodeCursor(encoded)
		require.Equal(t, at.Nodes, again.Nodes)
		body, _ := json.Marshal(question{NewestFirst: newestFirst, Limit: 1, From: at.Nodes[1]})
		_, _ = c.dirs[0].Ask(t.Context(), 1, body)
	})
}
