package spool

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestALongListIsPrintedLikeOneInMemory(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	type item struct{ Names []string }
	document := func(items []item) any {
		return map[string]any{"a": "\"items\": [\n", "groups": []any{map[string]any{"items": items}}, "z": []int{1}}
	}
	var list List[item]
	defer list.Clear()
	all := []item{{[]string{"]"}}}
	for n := range InMemory + 500 {
		next := item{} // gob leaves out an empty field, which must not keep the last value
		if n%2 == 0 {
			next.Names = []string{fmt.Sprint("ü", n)}
		}
		all = append(all, next)
		require.NoError(t, list.Add(next))
	}
	require.Len(t, list.first, InMemory)
	files, _ := os.ReadDir(dir)
	require.Empty(t, files, "a process that is killed would leave the file")
	var got strings.Builder
	require.NoError(t, list.AppendJSON(&got, document(all[:1]), "items"))
	if want, _ := json.MarshalIndent(document(all), "", "  "); got.String() != string(want)+"\n" {
		t.Errorf("the output differs, and begins with %.400s", got.String())
	}

	require.NoError(t, list.file.Truncate(100))
	require.Error(t, list.AppendJSON(&got, document(all[:1]), "items"))
}

func TestALongListNeedsNoDirectory(t *testing.T) {
	t.Setenv("TMPDIR", filepath.Join(t.TempDir(), "missing"))
	var list List[int]
	for n := range InMemory + 5 {
		require.NoError(t, list.Add(n))
	}
	want := 0
	for n, err := range list.All() {
		require.NoError(t, err)
		require.Equal(t, want, n)
		want++
	}
	require.Equal(t, InMemory+5, want)
}
