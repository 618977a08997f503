package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// manyKeys is a node that lists its keys in four pages, and rotates them.
type manyKeys struct {
	*fakeNode
	mu        sync.Mutex
	rotations []int // of each key
	standard  int   // so many of the first keys are standard keys
	listed    int
	// fails reports whether a call gets the status 503. A rotation is made nevertheless.
	fails func(call string) bool
}

func newManyKeys(t *testing.T, count int) *manyKeys {
	parallel(t)
	m := &manyKeys{fakeNode: newFakeNode(t), rotations: make([]int, count), fails: func(string) bool { return false }}
	m.serveKMS()
	serve := func(method, path, name string, do func(n int) map[string]any) {
		m.mux.HandleFunc(method+" 127.0.0.1/api/"+path, func(w http.ResponseWriter, r *http.Request) {
			m.mu.Lock()
			defer m.mu.Unlock()
			n, _ := strconv.Atoi(r.PathValue("id") + r.URL.Query().Get("cursor"))
			answer := do(n)
			if m.fails(fmt.Sprint(name, " ", n)) {
				w.WriteHeader(http.StatusServiceUnavailable)
				answer = nil
			}
			_ = json.NewEncoder(w).Encode(answer)
		})
	}
	serve("GET", "v4/managed_keys", "managed", func(int) map[string]any { return map[string]any{"managed_keys": []any{}} })
	serve("GET", "v2/keys", "list", func(first int) map[string]any {
		end, metadata := first+min(count/4, 5025), map[string]any{"cursors": true}
		if m.listed += end - first; end < count {
			metadata["nextCursor"] = strconv.Itoa(end)
		}
		return map[string]any{"metadata": metadata, "resources": m.keys(first, end)}
	})
	serve("GET", "v2/keys/{id}/metadata", "get", func(n int) map[string]any { return map[string]any{"resources": m.keys(n, n+1)} })
	serve("POST", "v2/keys/{id}/actions/rotate", "rotate", func(n int) map[string]any { m.rotations[n]++; return nil })
	return m
}

func (m *manyKeys) keys(first, end int) (keys []client.Key) {
	for n := first; n < end; n++ {
		made := noon.Add(time.Duration(m.rotations[n]) * time.Hour)
		keys = append(keys, client.Key{ID: fmt.Sprintf("%08d", n), State: client.KeyActive, Extractable: n < m.standard,
			KeyVersion: &client.KeyVersion{Number: uint32(1 + m.rotations[n]), CreationDate: &made}})
	}
	return keys
}

func TestRotateAllOutlastsFailuresOfTheCluster(t *testing.T) {
	m := newManyKeys(t, 40)
	failures := map[string]int{"list 20": 1, "list 30": 1, "rotate 7": 1, "get 7": 1}
	m.fails = func(call string) bool { failures[call]--; return failures[call] >= 0 }
	m.mustPrint("40 keys rotated, 0 left", "", "kms", "key", "rotate", "--all")
	require.Equal(t, slices.Repeat([]int{1}, 40), m.rotations)
	require.Equal(t, 60, m.listed, "only the two pages that failed are read again")
}

func TestRotateAllSaysFirstHowToContinue(t *testing.T) {
	m := newManyKeys(t, 40)
	m.standard = 39
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	m.fails = func(call string) bool {
		if call == "rotate 39" {
			interrupt()
			m.standard = 0
		}
		return false
	}
	code, _, errs := m.run(ctx, "", "kms", "key", "rotate", "--all", "--output", "json")
	require.Equal(t, command.ExitFailed, code)
	m.mustPrint("39 keys rotated, 0 left, 1 needed no", "", strings.Fields(regexp.MustCompile(`kms key rotate .*`).FindString(errs))...)
	require.Equal(t, slices.Repeat([]int{1}, 40), m.rotations)
}

func TestRotateAllReportsMoreKeysThanItKeepsInMemory(t *testing.T) {
	m := newManyKeys(t, 20_100)
	m.standard = 20_099
	require.Regexp(t, `(?s)5,025 keys listed.*1 key rotated, 20,099 left.*20,099 keys left \(standard\).*and 20,089 more`,
		m.mustRun("", "kms", "key", "rotate", "--all"))
	_, out, _ := m.run(t.Context(), "", "kms", "key", "rotate", "--all", "--output", "json")
	var result struct{ Left []struct{ ID string } }
	require.NoError(t, json.Unmarshal([]byte(out), &result))
	ids := map[string]bool{}
	for _, k := range result.Left {
		ids[k.ID] = true
	}
	require.Equal(t, []int{20_099, 20_099}, []int{len(ids), len(result.Left)})
}

// exposedPage returns page n of three. Only pages 0 and 2 have keys, and only page 2 a PIN.
func exposedPage(n int, kind string, keys int) client.ExposurePage {
	page, group := client.ExposurePage{Records: 20}, client.ExposedGroup{Kind: "key"}
	for ; n != 1 && int(group.Count) < keys; group.Count++ {
		group.Items = append(group.Items, client.ExposedItem{ID: fmt.Sprint(n, "-", group.Count), Name: "a key"})
	}
	if page.Order, page.Groups = 2, []client.ExposedGroup{group}; kind == "" {
		page.Groups = []client.ExposedGroup{{Kind: "pin", Count: uint64(n / 2)}, {Kind: "backup"}, group}
	}
	if n < 2 {
		page.NextCursor = strconv.Itoa(n + 1)
	}
	return page
}

func TestExposedAddsUpItsPages(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	var hasFailed, isOld atomic.Bool
	f.answer("GET /cluster/exposed", func(r *http.Request) any {
		n, _ := strconv.Atoi(r.FormValue("cursor") + r.FormValue("after"))
		page := exposedPage(n, r.FormValue("kind"), 4)
		switch {
		case n == 2 && !hasFailed.Swap(true):
			return &client.Error{Status: http.StatusServiceUnavailable, Code: client.CodeNoLeader}
		case r.FormValue("cursor") == "":
			page.Next = page.NextCursor
			return page.Exposure
		case n == 1 && isOld.Load():
			return &client.Error{Status: http.StatusBadRequest, Code: client.CodeInvalidRequest}
		}
		return page
	})
	exposed := func(args ...string) string {
		code, out, errs := f.run(t.Context(), "", append([]string{"cluster", "exposed"}, args...)...)
		require.Equal(t, command.ExitDegraded, code, errs)
		return out
	}
	require.Regexp(t, `(?s)^==> .*pin: 1.*kind pin.\n\nkey: 8.*and 3 more.*9 things`, exposed())
	for _, old := range []bool{false, true} {
		isOld.Store(old)
		require.Equal(t, 8, strings.Count(exposed("--kind", "key"), "- a key"))
		var list client.Exposure
		require.NoError(t, json.Unmarshal([]byte(exposed("--kind", "key", "--output", "json")), &list))
		require.Len(t, list.Groups[0].Items, 8)
		require.Equal(t, "0-0\n0-1\n0-2\n0-3\n2-0\n2-1\n2-2\n2-3\n", f.mustRun("", "cluster", "exposed", "--kind", "key", "--ids"))
		require.JSONEq(t, `{"ids":["0-0","0-1","0-2","0-3","2-0","2-1","2-2","2-3"]}`,
			f.mustRun("", "cluster", "exposed", "--kind", "key", "--ids", "--output", "json"))
	}
}

func TestExposedContinuesButTakesNoPartForTheWhole(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	ctx, interrupt := context.WithCancel(t.Context())
	defer interrupt()
	var renewed, laterOrders atomic.Uint64
	f.answer("GET /cluster/exposed", func(r *http.Request) any {
		n, _ := strconv.Atoi(r.FormValue("cursor"))
		if n == 2 {
			interrupt()
		}
		page := exposedPage(n, "key", 1-int(renewed.Load()))
		page.Records, page.Order = 150_000, page.Order+laterOrders.Load()
		return page
	})
	fails := func(ctx context.Context, flags, wantOut, wantErrs string) string {
		code, out, errs := f.run(ctx, "", strings.Fields("cluster exposed --kind key "+flags)...)
		require.Equal(t, command.ExitFailed, code, errs)
		require.Regexp(t, "^"+wantOut+"$", out)
		require.Contains(t, errs, wantErrs)
		return errs
	}
	rest := regexp.MustCompile(`--continue\s+[\w.-]+`).FindString(fails(ctx, "--ids", "0-0\n", "300,000 records read"))
	fails(t.Context(), rest+" --ids", "2-0\n", "not complete")
	renewed.Store(1)
	for flags, out := range map[string]string{"": "", " --ids": "", " --output json": `\{\s*"error": ?\{[^{]*`} {
		fails(t.Context(), rest+flags, out, "not complete")
	}
	laterOrders.Store(1)
	fails(t.Context(), rest, "", "another rotation")
	f.mustExit(command.ExitUsage, "needs the position", "", strings.Fields("cluster exposed --kind pin "+rest)...)
}

func TestExposedWaitsAtThePageThatIsNotEmpty(t *testing.T) {
	parallel(t)
	f, asked := newFakeNode(t), ""
	f.answer("GET /cluster/exposed", func(r *http.Request) any {
		n, _ := strconv.Atoi(r.FormValue("cursor"))
		if asked += strconv.Itoa(n); n == 2 && len(asked) < 5 {
			return exposedPage(n, "key", 1)
		}
		return exposedPage(n, "key", 0)
	})
	code, _, errs := f.run(t.Context(), "", "cluster", "exposed", "--kind", "key", "--wait")
	require.Equal(t, command.ExitDone, code, errs)
	require.Equal(t, "01222012", asked)
}
