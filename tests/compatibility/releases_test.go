package compatibility_test

import (
	"bytes"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/release"
)

var releases = flag.Bool("releases", false, "compare with the releases in the Git history, as with TUMBLER_LONG=1")

// goCommand runs a program of the Go toolchain with the settings of a release, and returns its
// output.
func goCommand(t *testing.T, dir, cgo, program string, args ...string) string {
	t.Helper()
	command := exec.CommandContext(t.Context(), program, args...)
	command.Dir = dir
	command.Env = append(command.Environ(), "CGO_ENABLED="+cgo, "GOEXPERIMENT=runtimesecret",
		"GOFLAGS="+os.Getenv("GOFLAGS")+" -buildvcs=false -trimpath -tags=hashicorpmetrics,pebblegozstd")
	var problems bytes.Buffer
	command.Stderr = &problems
	out, err := command.Output()
	if err != nil {
		t.Fatalf("%s %s: %v\n%s%s", program, strings.Join(args, " "), err, out, &problems)
	}
	return string(out)
}

// TestGoProgramsForEachReleaseStillCompile asks apidiff, which knows more rules of Go than the
// record has. It also sees the code that needs cgo.
func TestGoProgramsForEachReleaseStillCompile(t *testing.T) {
	if !*releases {
		level.Long(t)
	}
	apidiff := filepath.Join(t.TempDir(), "apidiff")
	goCommand(t, "../..", "0", "go", "build", "-modfile=scripts/apidiff.mod", "-o", apidiff, "golang.org/x/exp/cmd/apidiff")
	// export writes the names of a module to a file. The command reads all packages, so the module
	// is first copied without those that nobody can import.
	export := func(dir, cgo string) string {
		product, file := t.TempDir(), filepath.Join(t.TempDir(), "names")
		dir, err := filepath.Abs(dir)
		must(t, err)
		listed := goCommand(t, dir, cgo, "go", "list", "-find", "-f", `{{if ne .Name "main"}}{{.Dir}}{{end}}`, "./...")
		for p := range strings.Lines(listed) {
			below, err := filepath.Rel(dir, strings.TrimSpace(p))
			must(t, err)
			if to := filepath.Join(product, below); !strings.HasPrefix(below, "tests/") {
				if _, err := os.Stat(to); err != nil { // otherwise it came with the directory above it
					must(t, os.CopyFS(to, os.DirFS(filepath.Join(dir, below))))
				}
			}
		}
		for _, name := range []string{"go.mod", "go.sum"} {
			must(t, os.Symlink(filepath.Join(dir, name), filepath.Join(product, name)))
		}
		goCommand(t, product, cgo, apidiff, "-m", "-w", file, "tumbler")
		return file
	}
	for _, cgo := range []string{"0", "1"} {
		now := export("../..", cgo)
		for _, r := range release.All {
			report := goCommand(t, ".", cgo, apidiff, "-m", "-incompatible", export(r.Source(t), cgo), now)
			breaks := slices.DeleteFunc(strings.Split(report, "\n"), func(line string) bool {
				isGrowing := func(name string) bool { return strings.Contains(line, "/"+name+": value changed") }
				return line == "" || slices.ContainsFunc(growing, isGrowing)
			})
			if len(breaks) > 0 {
				t.Errorf("With CGO_ENABLED=%s, these changes break programs that were written for %s:%s"+
					"Keep the old name with its old type, and add a new one.", cgo, r.Version, listed(breaks))
			}
		}
	}
}
