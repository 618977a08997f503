package harness

import (
	"debug/buildinfo"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// These environment variables have the paths of the built program, and of a build without the race
// detector. The Makefile sets them for all packages. If they are not set, Main builds the program
// and sets them. It sets the second one only if the tests have the race detector.
const (
	binaryEnv            = "TUMBLER_BINARY"
	binaryWithoutRaceEnv = "TUMBLER_BINARY_WITHOUT_RACE_DETECTOR"
)

// overlayEnv names a file for `go build -overlay`. `make mutants` uses it to plant a bug in the
// program.
const overlayEnv = "TUMBLER_OVERLAY"

// Main builds the program, runs the tests of a package, and returns the exit code. The program has
// the race detector if the tests have it. TestMain must call Main.
func Main(m *testing.M) int {
	// By default a program with the race detector waits for a second before it ends.
	if os.Getenv("GORACE") == "" {
		if err := os.Setenv("GORACE", "atexit_sleep_ms=0"); err != nil {
			fmt.Fprintln(os.Stderr, "harness:", err)
			return 1
		}
	}
	if os.Getenv(binaryEnv) != "" {
		return m.Run()
	}
	dir, err := os.MkdirTemp("", "tumbler-test-")
	if err != nil {
		fmt.Fprintln(os.Stderr, "harness:", err)
		return 1
	}
	defer func() { _ = os.RemoveAll(dir) }()
	err = buildBinary(binaryEnv, filepath.Join(dir, "tumbler"), level.Race)
	if err == nil && level.Race {
		err = buildBinary(binaryWithoutRaceEnv, filepath.Join(dir, "tumbler-plain"), false)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "harness:", err)
		return 1
	}
	return m.Run()
}

// buildBinary builds the program, and sets the environment variable name to its path.
func buildBinary(name, binary string, race bool) error {
	root, err := moduleRoot()
	if err != nil {
		return err
	}
	args, env := []string{"build", "-buildvcs=false", "-ldflags=-s -w", "-tags", "hashicorpmetrics,pebblegozstd,failpoints", "-o", binary}, os.Environ()
	env = append(env, "GODEBUG=") // strict FIPS mode is not for the compiler
	if overlay := os.Getenv(overlayEnv); overlay != "" {
		args = append(args, "-overlay", overlay)
	}
	if race {
		args = append(args, "-race")
	}
	command := exec.Command("go", append(args, "./cli/tumbler")...)
	command.Dir, command.Env = root, env
	if out, err := command.CombinedOutput(); err != nil {
		return fmt.Errorf("building the program: %w\n%s", err, out)
	}
	return os.Setenv(name, binary)
}

// moduleRoot returns the root directory of the source tree.
func moduleRoot() (string, error) {
	module, err := exec.Command("go", "env", "GOMOD").Output()
	if err != nil {
		return "", fmt.Errorf("go env GOMOD: %w", err)
	}
	return filepath.Dir(strings.TrimSpace(string(module))), nil
}

// NextRelease builds the program once more, as a release with this name that supports the next
// feature level, and returns its path. It uses the settings of the first build, so that only the
// linker has to run.
func (c *Cluster) NextRelease(name string) string {
	c.t.Helper()
	first, err := buildinfo.ReadFile(c.nodeBinary)
	if err != nil {
		c.t.Fatal(err)
	}
	program := filepath.Join(c.t.TempDir(), "tumbler")
	command := exec.CommandContext(c.t.Context(), "go", "build", "-buildvcs=false", "-trimpath=false", "-o", program,
		fmt.Sprintf("-ldflags=-s -w -X tumbler/node.Version=%s -X tumbler/node.builtFeatureLevel=%d", name, fsm.FeatureLevel+1))
	command.Env = os.Environ()
	for _, s := range first.Settings {
		switch s.Key {
		case "-tags", "-trimpath", "-race":
			command.Args = append(command.Args, s.Key+"="+s.Value)
		case "CGO_ENABLED", "GOEXPERIMENT":
			command.Env = append(command.Env, s.Key+"="+s.Value)
		}
	}
	if overlay := os.Getenv(overlayEnv); overlay != "" {
		command.Args = append(command.Args, "-overlay", overlay)
	}
	command.Args = append(command.Args, "tumbler/cli/tumbler")
	if out, err := command.CombinedOutput(); err != nil {
		c.t.Fatalf("building the next release: %v\n%s", err, out)
	}
	return program
}

// withoutRaceDetector has the names of the running tests that have called WithoutRaceDetector.
var withoutRaceDetector sync.Map

// WithoutRaceDetector makes the nodes of a long test and of its subtests run without the race
// detector, which is several times faster. Use it only if another test runs the same code with the
// race detector.
func WithoutRaceDetector(t *testing.T) {
	withoutRaceDetector.Store(t.Name(), true)
	t.Cleanup(func() { withoutRaceDetector.Delete(t.Name()) })
}

// Program returns the path of the program that the nodes of a test run.
func Program(t *testing.T) string {
	for name := t.Name(); level.Race && name != "."; name = path.Dir(name) {
		if _, without := withoutRaceDetector.Load(name); without {
			return os.Getenv(binaryWithoutRaceEnv)
		}
	}
	return os.Getenv(binaryEnv)
}
