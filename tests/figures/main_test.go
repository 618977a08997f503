package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/need"
)

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

// The samples in testdata show the form of each output. Their figures mean nothing.
func TestEveryTableNeedsItsFigures(t *testing.T) {
	for _, p := range parts {
		table, err := render(p.name, output(read(t, "testdata/"+p.name+".txt")))
		require.NoError(t, err)
		t.Log("\n" + table)
		_, err = render(p.name, "--- SKIP\n{\"keys\":1}\n")
		require.Error(t, err, p.name)
	}
}

func TestSeveralTurnsGiveTheirMedian(t *testing.T) {
	median, err := output("rate 100, rate 9.5, other 1, rate 20").Number("rate #")
	require.NoError(t, err)
	require.Equal(t, "20", formatNumber(median))
}

// TestShortForm runs the program with a small Makefile: the benchmarks have their own short forms.
// A run must continue only with the results of its commit.
func TestShortForm(t *testing.T) {
	need.Programs(t, "git", "make")
	t.Chdir(t.TempDir())
	const page = "a\n<!-- figures: machine --><!-- end: machine -->\n<!-- figures: quorum -->stale<!-- end: quorum -->\n" +
		"b\n<!-- figures: backups --><!-- end: backups -->\nc\n"
	const makefile = `one:
	@printf '$(SIZE) ' >> runs; echo '{"quiet_per_second":{"wrap":1234567.8},"wrap_ratio":0.171}'
two: repaired
	@echo '1000 keys: a new one is in the bucket after at most 5.3s, and takes 844 bytes'
`
	const commit = "git -c user.name=t -c user.email=t@example.com -c commit.gpgsign=false commit -qam test"
	do := func(line string) {
		_, err := shell(line)
		require.NoError(t, err)
	}
	require.NoError(t, os.MkdirAll(filepath.Dir(pagePath), 0o700))
	require.NoError(t, os.WriteFile(pagePath, []byte(page), 0o600))
	require.NoError(t, os.WriteFile("Makefile", []byte(makefile), 0o600))
	do("git init -q && git add . && " + commit)
	two := []part{{"quorum", "one SIZE=full", "SIZE=tiny"}, {"backups", "two", ""}}

	require.ErrorContains(t, run(parts, false), "needs the lines")
	require.ErrorContains(t, run(two, false), "part backups")
	do("touch repaired")
	require.NoError(t, run(two, true))
	require.Equal(t, page, read(t, pagePath), "neither a failure nor a trial writes the page")

	require.NoError(t, run(two, false))
	written := read(t, pagePath)
	require.Regexp(t, `(?s)^a\n.* GiB .*\| 1,234,568 \| 0.17 \|.*\nb\n.*\| 1,000 \| 5.3 s \| 844 \|.*\nc\n$`, written)
	require.NotContains(t, written, "stale")
	require.NoError(t, run(two, false))
	require.Equal(t, written, read(t, pagePath))
	require.Equal(t, "full tiny ", read(t, "runs"))

	do("echo >> Makefile")
	require.ErrorContains(t, run(two, false), "commit your changes")
	do(commit)
	require.NoError(t, run(two, false))
	require.Equal(t, "full tiny full ", read(t, "runs"))
}
