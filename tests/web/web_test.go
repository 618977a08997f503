// Package web_test looks at the web pages with Chromium: at every page in each of its states, and
// at a real cluster while its master key is rotated. The Go tests start clusters, and scripts in
// this directory use the browser through Playwright. `make deps` installs what they need.
package web_test

import (
	"bufio"
	"encoding/json"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

var pictures = flag.String("pictures", "", "`directory` for pictures of every page in each of its states")

var onlyStates = flag.String("states", "", "check only the states whose names match this `regexp`")

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(harness.Main(m))
}

// functions are what a script can call, by name. The test runs them one after the other.
type functions map[string]func(args ...string) any

// runScript runs a script of this directory with Node.js. The test fails if the script fails.
func runScript(t *testing.T, name string, f functions) {
	t.Helper()
	chromium := os.Getenv("CHROMIUM")
	for _, program := range []string{"chromium", "google-chrome", "chromium-browser"} {
		if found, err := exec.LookPath(program); err == nil && chromium == "" {
			chromium = found
		}
	}
	if _, err := os.Stat("node_modules"); err != nil || chromium == "" {
		need.Missing(t, "node_modules or Chromium (on PATH, or at $CHROMIUM)")
	}
	calls, output, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	script := exec.CommandContext(t.Context(), "node", name)
	script.Cancel, script.WaitDelay = func() error { return script.Process.Signal(syscall.SIGTERM) }, 10*time.Second // the script then ends Chromium
	script.Env = append(os.Environ(), "CHROMIUM="+chromium, "PICTURES="+picturesDir(t))
	script.Stdout, script.Stderr, script.ExtraFiles = os.Stderr, os.Stderr, []*os.File{output}
	answers, err := script.StdinPipe()
	if err == nil {
		err = script.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	_ = output.Close()
	defer func() { _ = calls.Close() }()
	for lines := bufio.NewScanner(calls); lines.Scan(); {
		var call struct {
			Name string
			Args []string
		}
		if err := json.Unmarshal(lines.Bytes(), &call); err != nil || f[call.Name] == nil {
			t.Fatalf("%s calls %s: %v", name, lines.Text(), err)
		}
		if err := json.NewEncoder(answers).Encode(f[call.Name](call.Args...)); err != nil {
			t.Fatal(err)
		}
	}
	if err := script.Wait(); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
}

// picturesDir creates the directory of -pictures, and returns its absolute path.
func picturesDir(t *testing.T) string {
	t.Helper()
	if *pictures == "" {
		return ""
	}
	dir, err := filepath.Abs(*pictures)
	if err == nil {
		err = os.MkdirAll(dir, 0o755)
	}
	if err != nil {
		t.Fatal(err)
	}
	return dir
}
