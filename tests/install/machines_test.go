// Package install_test installs Tumbler as an operator does: the Debian package on bare machines
// with systemd (scripts/machines.sh), and the container image with podman. Those tests need root,
// and run in `make ci` and `make test-package`. The others install from a clone.
package install_test

import (
	"context"
	"errors"
	"flag"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

var (
	deb     = flag.String("deb", "", "path of the Debian package (default: that of make deb)")
	version = flag.String("version", "", "version of the program in the package (default: that of the source)")
)

const (
	root  = "../.."
	group = "test-package" // of the machines

	commandTimeout = 15 * time.Minute // the first `machines.sh up` installs Debian, and `make install` may compile everything
	waitTimeout    = time.Minute
)

// needPackages builds the Debian packages and the program in them, unless -deb names a package or
// an earlier test has built them. A test must call it before t.Parallel.
func needPackages(t *testing.T, programs ...string) {
	if *deb == "" {
		level.Long(t)
	}
	level.Alone(t)
	if os.Geteuid() != 0 {
		t.Fatal("only root can run machines and containers")
	}
	need.Programs(t, programs...)
	if *deb == "" {
		found, err := filepath.Glob(filepath.Join(harness.Make(t, "deb"), "tumbler_*.deb"))
		if err != nil || len(found) != 1 {
			t.Fatalf("`make deb` has built the packages %q, want one: %v", found, err)
		}
		*deb = found[0]
	}
	if *version == "" {
		*version = must(t, "bash", "scripts/version.sh")
	}
}

// try runs a program, and returns all that it has printed. It also works in a function of
// t.Cleanup.
func try(args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), commandTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Dir, cmd.WaitDelay = root, time.Second
	out, err := cmd.CombinedOutput()
	return strings.TrimSpace(string(out)), err
}

// must is like try, but it ends the test if the program fails.
func must(t *testing.T, args ...string) string {
	t.Helper()
	out, err := try(args...)
	if err != nil {
		t.Fatalf("%s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return out
}

// find returns the text in out that matches the last group of a regular expression, or all of it.
// It ends the test if there is none.
func find(t *testing.T, out, pattern string) string {
	t.Helper()
	found := regexp.MustCompile("(?m)" + pattern).FindStringSubmatch(out)
	if found == nil {
		t.Fatalf("want %q in:\n%s", pattern, out)
	}
	return found[len(found)-1]
}

// waitFor runs a program again and again, until it succeeds and its output matches a regular
// expression.
func waitFor(t *testing.T, pattern string, args ...string) {
	t.Helper()
	deadline := time.After(waitTimeout)
	for {
		out, err := try(args...)
		if err == nil && regexp.MustCompile("(?m)"+pattern).MatchString(out) {
			return
		}
		select {
		case <-deadline:
			t.Fatalf("waited %v for %q from %s. Last result: %v\n%s", waitTimeout, pattern, strings.Join(args, " "), err, out)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// machines returns the arguments for a command of scripts/machines.sh.
func machines(command string, args ...string) []string {
	return append([]string{"scripts/machines.sh", command, group}, args...)
}

// machine is the host name of a machine.
type machine string

// bash returns the arguments that run a script on the machine. The script fails with its first
// command that fails.
func (m machine) bash(script string) []string {
	return machines("run", string(m), "set -eo pipefail; "+script)
}

func (m machine) run(t *testing.T, script string) string {
	t.Helper()
	return must(t, m.bash(script)...)
}

// expect runs a script, whose output must match each regular expression.
func (m machine) expect(t *testing.T, script string, patterns ...string) {
	t.Helper()
	out := m.run(t, script)
	for _, pattern := range patterns {
		find(t, out, pattern)
	}
}

// service returns a property of the systemd unit.
func (m machine) service(t *testing.T, property string) string {
	t.Helper()
	return m.run(t, "systemctl show tumbler --value --property "+property)
}

// waitForService waits until a property of the systemd unit matches a regular expression.
func (m machine) waitForService(t *testing.T, property, pattern string) {
	t.Helper()
	waitFor(t, "^"+pattern+"$", m.bash("systemctl show tumbler --value --property "+property)...)
}

func (m machine) waitReady(t *testing.T) {
	t.Helper()
	waitFor(t, `"status":"ready"`, m.bash("curl --silent http://127.0.0.1:8446/readyz")...)
	m.waitForService(t, "StatusText", "ready")
}

// startMachines starts bare machines, which are deleted at the end of the test. If the test has
// failed, it first shows the logs of their nodes.
func startMachines(t *testing.T, all ...machine) {
	var hosts []string
	for _, m := range all {
		hosts = append(hosts, string(m))
	}
	must(t, machines("down")...) // those of a test that was killed
	// This process deletes the machines when its input ends. So it also does that if the test is
	// interrupted or reaches its time limit.
	var printed strings.Builder
	deleter := exec.Command("sh", append([]string{"-c", `cat; exec "$@"`, "sh"}, machines("down")...)...)
	deleter.Dir, deleter.Stderr, deleter.SysProcAttr = root, &printed, &syscall.SysProcAttr{Setpgid: true}
	input, err := deleter.StdinPipe()
	if err = errors.Join(err, deleter.Start()); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		for _, m := range all {
			if t.Failed() {
				log, _ := try(m.bash("journalctl --unit tumbler --lines 30 --no-pager")...) // the machine may not run
				t.Logf("the log of %s:\n%s", m, log)
			}
		}
		if err := errors.Join(input.Close(), deleter.Wait()); err != nil {
			t.Errorf("deleting the machines: %v\n%s", err, &printed)
		}
	})
	must(t, machines("up", hosts...)...)
}
