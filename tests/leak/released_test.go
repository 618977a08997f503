package leak

import (
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
)

// TestReleasedBuildsLeaveTestCodeOut checks that a released program has no source file with the
// name *_testbuild.go, and that every source file that only test builds have has such a name.
func TestReleasedBuildsLeaveTestCodeOut(t *testing.T) {
	files := func(tags string) []string {
		list := exec.Command("go", "list", "-tags", tags, "-deps", "-f", `{{if not .Standard}}{{range .GoFiles}}{{$.ImportPath}}/{{.}}{{"\n"}}{{end}}{{end}}`, "./cli/tumbler")
		// The program with smart cards has all source files of the program without them, and more.
		list.Dir, list.Env = "../..", append(os.Environ(), "CGO_ENABLED=1")
		out, err := list.Output()
		if err != nil {
			t.Fatal(err)
		}
		return strings.Fields(string(out))
	}
	isTestFile := func(file string) bool {
		return strings.HasPrefix(file, "tumbler/") && strings.HasSuffix(file, "_testbuild.go")
	}
	released := files("hashicorpmetrics,pebblegozstd")
	for _, file := range released {
		if isTestFile(file) {
			t.Errorf("a released program contains %s, which is only for test builds", file)
		}
	}
	found := 0
	for _, tags := range []string{",plantedkeys,failpoints", ",plantedkeys,unsealed"} {
		for _, file := range files("hashicorpmetrics,pebblegozstd" + tags) {
			switch {
			case isTestFile(file):
				found++
			// This file depends on GOEXPERIMENT.
			case strings.HasPrefix(file, "tumbler/") && !slices.Contains(released, file) && file != "tumbler/cryptounit/secretmode_off.go":
				t.Errorf("only test builds contain %s: rename it to *_testbuild.go", file)
			}
		}
	}
	if found < 9 {
		t.Errorf("found only %d source files of test builds: the test does not recognize them", found)
	}
}
