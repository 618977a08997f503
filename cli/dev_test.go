package cli

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"tumbler/cli/command"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

// devCommands runs `tumbler dev` in an empty directory.
type devCommands struct {
	t   *testing.T
	env []string
}

func newDevCommands(t *testing.T) devCommands {
	program, err := os.Executable() // the test program behaves like tumbler if its file has that name, see TestMain
	if err != nil {
		t.Fatal(err)
	}
	t.Chdir(t.TempDir())
	base, err := harness.FreeBasePort(2)
	if err == nil {
		err = os.Symlink(program, "tumbler")
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Setenv("PATH", mustAbs(t, ".")+":"+os.Getenv("PATH"))
	t.Setenv("TMPDIR", mustAbs(t, "."))
	return devCommands{t, append(os.Environ(), "GORACE=atexit_sleep_ms=0", "TUMBLER_DEV_PORT="+strconv.Itoa(base))}
}

func mustAbs(t *testing.T, path string) string {
	t.Helper()
	path, err := filepath.Abs(path)
	if err != nil {
		t.Fatal(err)
	}
	return path
}

// run runs the shell command in line, which must end with this exit code and print this text.
func (d devCommands) run(code int, text, line string) (stdout []byte) {
	d.t.Helper()
	run := exec.CommandContext(d.t.Context(), "bash", "-ec", line)
	var stderr bytes.Buffer
	run.Env, run.Stderr = d.env, &stderr
	stdout, _ = run.Output()
	if got := run.ProcessState.ExitCode(); got != code || !strings.Contains(string(stdout)+stderr.String(), text) {
		d.t.Fatalf("%s: exit code %d, not %d with %q:\n%s%s", line, got, code, text, stdout, stderr.Bytes())
	}
	return stdout
}

// TestDevCluster runs the commands that `tumbler dev` suggests, ends it with Ctrl-C, and continues
// with the same cluster in the background.
func TestDevCluster(t *testing.T) {
	level.CI(t)
	need.Programs(t, "curl")
	d := newDevCommands(t)
	t.Cleanup(func() {
		if c, err := devcluster.Open("kept"); err == nil {
			_ = c.Delete()
		}
	})
	foreground := exec.CommandContext(t.Context(), "tumbler", "dev", "--nodes", "1+1", "--dir", "kept")
	foreground.Env, foreground.Stderr = d.env, os.Stderr
	out, err := foreground.StdoutPipe()
	if err == nil {
		err = foreground.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	lines, printed := bufio.NewScanner(out), ""
	for !strings.Contains(printed, "bluemix-instance") && lines.Scan() {
		if line, toCopy := strings.CutPrefix(lines.Text(), "  "); toCopy {
			printed += line + "\n"
		}
	}
	d.run(0, `"name":"orders"`, printed)
	d.run(0, "Sign in to Tumbler", `. kept/env; curl -sL --cacert "$TUMBLER_CA" -H 'accept: text/html' $(tumbler dev status --dir kept | sed -n 's/^Web pages: //p')`)
	d.run(0, "a secret", printed[:strings.Index(printed, "\n")]+"; tumbler kms key unwrap orders --in secret.wrapped")
	d.checkWarningsAboutErasure()
	d.run(1, "another program uses", "tumbler dev --nodes 1+1")
	if left, _ := filepath.Glob("tumbler-dev-*"); left != nil {
		t.Errorf("a cluster that did not start is still there: %s", left)
	}
	d.run(0, "belongs to a `tumbler dev` in another terminal", "tumbler dev up --dir kept")
	d.run(0, "Stopped nodes: 2", "tumbler dev kill 2 --dir kept")
	for lines.Scan() && !strings.Contains(lines.Text(), "Node 2 has ended. To start it again:  tumbler dev start 2") {
	}
	if err := foreground.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	if err := foreground.Wait(); err != nil {
		t.Fatalf("Ctrl-C: %v", err)
	}

	d.env = append(d.env, "TUMBLER_DEV_DIR="+mustAbs(t, "kept"))
	d.run(0, "2      recovery      localhost", `tumbler dev status | grep -c ' stopped *$' | grep 2 && tumbler dev status`)
	d.run(0, "Starting 2 nodes", "tumbler dev up & tumbler dev up; wait $!") // two commands at the same time start each node once
	d.run(0, "The cluster runs in the background", "! tumbler dev up | grep Starting && tumbler dev up")
	d.run(0, "a secret", ". kept/env; tumbler kms key unwrap orders --in secret.wrapped")
	const setUpKMIP = ". kept/env; tumbler kmip setup shop --for other --dir shop"
	d.run(1, "has no listen.kmip", setUpKMIP)
	d.run(0, "KMIP:      localhost:", "test ! -e shop; tumbler dev up --kmip")
	d.run(0, "KMIP:      localhost:", "! tumbler dev up --kmip | grep Starting && tumbler dev status")
	d.run(0, "The client shop can use", setUpKMIP)
	d.run(1, "has another cluster, with 1+1 nodes", "tumbler dev up --nodes 3+2")
	d.run(1, "has another cluster, with 0 sites", "tumbler dev up --sites 2")
	d.run(1, "is not empty", "tumbler dev up --dir .")
	d.run(2, "there is no node \"3\"", "tumbler dev stop 3")
	d.run(0, "drwx------", "ls -ld kept") // it has keys and passwords

	d.run(0, "Stopped nodes: 2", "tumbler dev stop 2")
	d.run(1, "nmber", "echo 'nmber: 2' >> kept/node-2/node.yaml; tumbler dev start 2")
	d.run(0, "Ready nodes: 1, 2", "sed -i /nmber/d kept/node-2/node.yaml; tumbler dev start 2; tumbler dev wait 1 2")
	d.run(0, "stopped and deleted", "tumbler dev down --delete")
	d.run(1, "there is no development cluster", "tumbler dev status")
}

// checkWarningsAboutErasure checks that version, log and status say so if the program does not
// erase keys, and only then. `make test` builds it as a plain `go install` does, without
// runtime/secret.
func (d devCommands) checkWarningsAboutErasure() {
	d.t.Helper()
	erases := strings.Contains(runtime.Version(), "runtimesecret")
	d.run(0, fmt.Sprintf(`"erases_keys": %v`, erases), "tumbler version --output json")
	// Node 1 must have the report of node 2.
	const status = ". kept/env; until [ $SECONDS -gt 60 ] || tumbler cluster status --output json | grep -c erases_keys | grep -qx 3; do :; done; " +
		"tumbler cluster status | cat"
	for line, warning := range map[string]string{
		"tumbler version 2>&1 >/dev/null": "this program does not erase keys",
		"cat kept/node-1/log":             "this program does not erase keys",
		status:                            "nodes 1, 2 are running a program that does not erase keys",
	} {
		if out := d.run(0, "", line); strings.Contains(string(out), warning) == erases {
			d.t.Errorf("the program erases keys: %v. But %s prints:\n%s", erases, line, out)
		}
	}
}

func TestWrongUseOfDev(t *testing.T) {
	f := newFakeNode(t)
	t.Chdir(t.TempDir())
	mustWrite(t, "file", "")
	for _, wrong := range []struct {
		args, message string
		code          int
	}{
		{"dev foo", `there is no command "foo": see`, command.ExitUsage},
		{"dev --nodes 0+1", "has no operational node", command.ExitUsage},
		{"dev --nodes 50+50", "is more than 99 nodes", command.ExitUsage},
		{"dev --nodes 3", "is not the number of operational and of recovery nodes, such as 3+2", command.ExitUsage},
		{"dev --sites 4", "is not a number from 2 to 3", command.ExitUsage},
		{"dev --sites 2 --nodes 1+1", "--nodes", command.ExitUsage},
		{"dev --base-port 0", "the base port 0 is not a number from 1 to 65482", command.ExitUsage},
		{"dev --base-port abc", "the base port abc is not a number from 1 to 65482", command.ExitUsage},
		{"dev --dir file", "file is not a directory", command.ExitFailed},
		{"dev --dir ", "the value is blank", command.ExitUsage},
		{"dev --dir a --dir b", "the flag is given twice", command.ExitUsage},
		{"dev --dir a\n", "the value has a control character", command.ExitUsage},
		{"dev start", "NODE-NUMBER is missing", command.ExitUsage},
		{"dev down", "there is no development cluster in .dev-cluster: name another directory", command.ExitFailed},
		{"tke rotation show", `there is no command "show": see`, command.ExitUsage},
	} {
		if code, out, errs := f.run(t.Context(), "", strings.Split(wrong.args, " ")...); code != wrong.code || !strings.Contains(errs, wrong.message) {
			t.Errorf("tumbler %s: exit code %d, not %d with %q: %s%s", wrong.args, code, wrong.code, wrong.message, out, errs)
		}
	}
}

// TestDevClusterNeverKillsAnotherProgram checks a process that has the ID of a node that ended long
// ago.
func TestDevClusterNeverKillsAnotherProgram(t *testing.T) {
	parallel(t)
	dir := t.TempDir()
	c, err := devcluster.Create(dir)
	if err == nil {
		err = c.AddNode(&devcluster.Node{Role: "operational", Host: "localhost", Port: 1}, "")
	}
	if err != nil {
		t.Fatal(err)
	}
	other := exec.Command("sleep", "60")
	if err := other.Start(); err != nil {
		t.Fatal(err)
	}
	settings, err := json.Marshal(c)
	if err != nil {
		t.Fatal(err)
	}
	for name, content := range map[string]string{"tumbler-dev.json": string(settings), "node-1/pid": fmt.Sprintf("%d 12345\n", other.Process.Pid)} {
		mustWrite(t, filepath.Join(dir, name), content)
	}
	f := newFakeNode(t)
	for _, args := range [][]string{{"kill", "1"}, {"stop", "1"}, {"down"}} {
		if code, out, errs := f.run(t.Context(), "", append([]string{"dev", "--dir", dir}, args...)...); code != command.ExitDone {
			t.Errorf("tumbler dev %s failed: %s%s", args, out, errs)
		}
	}
	if out := f.mustRun("", "dev", "status", "--dir", dir); !strings.Contains(out, "The cluster is stopped. To start it:  tumbler dev up") {
		t.Errorf("the status of a stopped cluster: %s", out)
	}
	mustWrite(t, filepath.Join(dir, "notes"), "of the user")
	if out := f.mustRun("", "dev", "down", "--delete", "--dir", dir); !strings.Contains(out, "Other files in "+dir+" were kept.") {
		t.Errorf("the deleted cluster: %s", out)
	}
	if err := other.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	if _ = other.Wait(); other.ProcessState.Sys().(syscall.WaitStatus).Signal() != syscall.SIGTERM {
		t.Errorf("the other program ended with %v", other.ProcessState)
	}
}
