// Package setup_test tests `tumbler setup` with real nodes. A machine is a directory here, and the
// test starts its node. `make test-package` tests the same with systemd.
package setup_test

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// site is a workstation and some machines.
type site struct {
	t        *testing.T
	dir      string
	basePort int
	nodes    map[string]*daemon.Daemon // by machine
}

func newSite(t *testing.T) *site { return newSiteOf(t, 4) }

func newSiteOf(t *testing.T, hosts int) *site {
	base, err := harness.FreeBasePort(hosts)
	if err != nil {
		t.Fatal(err)
	}
	s := &site{t: t, dir: t.TempDir(), basePort: base, nodes: map[string]*daemon.Daemon{}}
	t.Cleanup(func() {
		for machine, node := range s.nodes {
			// The node may have ended already. A killed node would write no coverage.
			if err := node.Stop(syscall.SIGTERM); errors.Is(err, daemon.ErrSignalIgnored) {
				t.Error(err)
			}
			if log := s.read(machine + ".log"); t.Failed() || strings.Contains(log, "DATA RACE") {
				t.Errorf("the log of %s ends with:\n%s", machine, log[max(len(log)-4000, 0):])
			}
		}
	})
	return s
}

// host returns the address of the n-th machine.
func (s *site) host(n int) string { return fmt.Sprintf("localhost:%d", s.basePort+10*n) }

func (s *site) path(name string) string { return filepath.Join(s.dir, name) }

func (s *site) read(name string) string {
	data, _ := os.ReadFile(s.path(name))
	return string(data)
}

// shell returns a command of bash on the workstation. `setup MACHINE …` runs `tumbler setup` on a
// machine.
func (s *site) shell(line string) *exec.Cmd {
	const prelude = `set -eo pipefail
tumbler() { "$TUMBLER_BINARY" "$@"; }
setup() { tumbler setup --config-dir $1/etc --data-dir $1/data --backup-dir $1/backups "${@:2}"; }
[ ! -e tumbler-cluster/env ] || . tumbler-cluster/env
`
	command := exec.Command("bash", "-c", prelude+line)
	command.Dir = s.dir
	command.Env = append(os.Environ(), "TUMBLER_BINARY="+harness.Program(s.t), "USER=alice", "TUMBLER_AGE_WORK_FACTOR=10", "TUMBLER_SIGKEY_PASSWORD=three otters juggle 7 lamps")
	return command
}

// run runs a line that must succeed, and print all texts in want.
func (s *site) run(line string, want ...string) string {
	s.t.Helper()
	return s.check(line, true, want)
}

// fail runs a line that must fail, and print all texts in want.
func (s *site) fail(line string, want ...string) {
	s.t.Helper()
	s.check(line, false, want)
}

func (s *site) check(line string, succeeds bool, want []string) string {
	s.t.Helper()
	out, err := s.shell(line).CombinedOutput()
	if succeeds != (err == nil) {
		s.t.Fatalf("%s: %v\n%s", line, err, out)
	}
	for _, text := range want {
		if !strings.Contains(strings.Join(strings.Fields(string(out)), " "), text) {
			s.t.Fatalf("%s does not print %q:\n%s", line, text, out)
		}
	}
	return string(out)
}

func (s *site) waitFor(what string, holds func() bool) {
	s.t.Helper()
	ticker := time.NewTicker(50 * time.Millisecond)
	defer ticker.Stop()
	for deadline := time.Now().Add(2 * time.Minute); !holds(); <-ticker.C {
		if time.Now().After(deadline) {
			s.t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// start starts the node of a machine. It makes many snapshots, so that a node that joins later gets
// one.
func (s *site) start(machine string) {
	s.t.Helper()
	node := s.shell(fmt.Sprintf(`export TUMBLER_SNAPSHOT_BYTES=2000 TUMBLER_FAILPOINTS=$PWD/%s
exec "$TUMBLER_BINARY" node run --config %[1]s/etc/node.yaml 2>>%[1]s.log`, machine))
	starts := strings.Count(s.read(machine+".log"), "the node has started")
	running, err := daemon.Launch(node, nil)
	if err != nil {
		s.t.Fatal(err)
	}
	s.nodes[machine] = running
	running.WaitFor(s.t, func() error {
		if strings.Count(s.read(machine+".log"), "the node has started") == starts {
			return fmt.Errorf("the node of %s has not started", machine)
		}
		return nil
	})
}

func (s *site) kill(machine string) { _ = s.nodes[machine].Stop(syscall.SIGKILL) } // it may have ended

// lose kills the node of a machine, and deletes its files.
func (s *site) lose(machine string) {
	s.kill(machine)
	s.run("rm -r " + machine)
}

var fingerprintRegexp = regexp.MustCompile(`(?s)Node (\d+) is a member.*Fingerprint: ([0-9a-f]{64})`)

// waitForMember waits until the node of a machine is a member, and adds its fingerprint to the file
// fingerprints.
func (s *site) waitForMember(machine string, want ...string) {
	s.t.Helper()
	out := s.run("setup "+machine, want...)
	match := fingerprintRegexp.FindStringSubmatch(out)
	if match == nil {
		s.t.Fatalf("%s prints no fingerprint:\n%s", machine, out)
	}
	s.run(fmt.Sprintf("touch fingerprints; sed -i '/^%s /d' fingerprints; echo %[1]s %s >> fingerprints", match[1], match[2]))
}

// watch starts `tumbler setup` on a machine, and waits until it shows a text. The returned function
// waits for its success.
func (s *site) watch(machine, text string) (wait func()) {
	s.t.Helper()
	setup := s.shell(fmt.Sprintf("setup %s >%[1]s.out 2>&1", machine))
	if err := setup.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.waitFor("setup to show "+text, func() bool { return strings.Contains(s.read(machine+".out"), text) })
	return func() {
		s.t.Helper()
		if err := setup.Wait(); err != nil {
			s.t.Fatalf("setup on %s: %v\n%s", machine, err, s.read(machine+".out"))
		}
	}
}
