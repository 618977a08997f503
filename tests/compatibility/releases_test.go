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
	goCommand(t, "testdata/apidiff", "1", "go", "build", "-o", apidiff)
	root, err := filepath.Abs("../..")
	must(t, err)
	sources, arguments := t.TempDir(), []string{root}
	for _, r := range release.All {
		must(t, os.Rename(r.Source(t), filepath.Join(sources, r.Version)))
		arguments = append(arguments, r.Version)
	}
	// The comparison must find a function that this source tree lacks.
	planted := release.Newest().Version + ": ./label.Planted: removed"
	must(t, os.WriteFile(filepath.Join(sources, release.Newest().Version, "label", "planted.go"), []byte("package label\nfunc Planted() {}\n"), 0o600))
	for _, cgo := range []string{"0", "1"} {
		changes := strings.Split(goCommand(t, sources, cgo, apidiff, arguments...), "\n")
		if !slices.Contains(changes, planted) {
			t.Errorf("With CGO_ENABLED=%s, apidiff does not report %q", cgo, planted)
		}
		breaks := slices.DeleteFunc(changes, func(line string) bool {
			isGrowing := func(name string) bool { return strings.Contains(line, "/"+name+": value changed") }
			return line == "" || line == planted || slices.ContainsFunc(growing, isGrowing)
		})
		if len(breaks) > 0 {
			t.Errorf("With CGO_ENABLED=%s, these changes break programs that were written for a release:%s"+
				"Keep the old name with its old type, and add a new one.", cgo, listed(breaks))
		}
	}
}
