package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

const sample = `package main

const first = 1

type total struct{ sum int }

func (total *total) add(numbers ...int) {
	for _, n := range numbers {
		total.sum += n
	}
}

func double(n int) int { return 2 * n }

func third(int) int { return 3 }

func survive() { _ = recover() }

func main() {
	defer survive()
	var t total
	t.add(first, 2, third(0))
	print(double(t.sum))
}
`

func TestASwitchTurnsOnOnlyItsBug(t *testing.T) {
	level.WithoutRace(t)
	dir := t.TempDir()
	path, binary := filepath.Join(dir, "main.go"), filepath.Join(dir, "sample")
	require.NoError(t, os.WriteFile(path, []byte(sample), 0o600))
	subtract, triple := change{"main.go", "+= n", "-= n"}, change{"main.go", "2 * n", "3 * n"}
	bug := func(name string, changes ...change) *mutant { return &mutant{name: name, changes: changes} }
	switchable := []*mutant{bug("method", subtract), bug("function", triple), bug("both", subtract, triple)}
	others := []*mutant{
		bug("constant", triple, change{"main.go", "first = 1", "first = 0"}),
		bug("declaration", change{"main.go", "func main", "var v int\nfunc main"}),
		bug("signature", change{"main.go", "(total *total)", "(total total)"}),
		bug("unnamed", change{"main.go", "return 3", "return 4"}),
		bug("recover", change{"main.go", "_ = recover()", "print(recover())"}),
	}

	files, switched, err := plantWithSwitches(dir, append(others, switchable...))
	require.NoError(t, err)
	require.Equal(t, switchable, switched)

	require.NoError(t, os.WriteFile(path, files["main.go"], 0o600))
	out, err := exec.CommandContext(t.Context(), "go", "build", "-o", binary, path).CombinedOutput()
	require.NoError(t, err, "%s", out)
	for name, want := range map[string]string{"": "12", "method": "-12", "function": "18", "both": "-18", "constant": "12"} {
		t.Setenv(switchEnv, name)
		out, err := exec.CommandContext(t.Context(), binary).CombinedOutput()
		require.NoError(t, err)
		require.Equal(t, want, string(out), "with the bug %q", name)
	}
}
