// Package e2e tests the commands of `tumbler tke` (Trusted Key Entry) on real clusters, as
// administrators and their scripts use them. The scripts in testdata have every command and every
// return code. Run them with `make e2e`.
package e2e

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/creack/pty"
	"github.com/rogpeppe/go-internal/testscript"

	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// TestTranscripts runs the scripts in testdata on one cluster, in the order of their names. Each
// script continues with the state that the previous one left.
func TestTranscripts(t *testing.T) { runScripts(t, "testdata/*.txtar") }

// TestCeremonyByPrompts runs commands without flags on a terminal, and answers their prompts.
func TestCeremonyByPrompts(t *testing.T) { runScripts(t, "testdata/prompts/*.txtar") }

// TestTheCeremoniesDocumentIsTrue runs the commands of docs/administer/ceremonies.md, and compares
// their output with the document.
func TestTheCeremoniesDocumentIsTrue(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	document.NewShell(t, 4, map[string]string{"bin/tumbler": ""}).RunDocument("../../docs/administer/ceremonies.md", 60)
}

// TestTranscriptsShowEveryCommandAndReturnCode checks that the scripts in testdata run every
// command of `tumbler tke`, and get every return and reason code.
func TestTranscriptsShowEveryCommandAndReturnCode(t *testing.T) {
	commands := strings.Split("cryptounits,cryptounit-add,cryptounit-rm,cryptounit-compare,cryptounit-admins,cryptounit-admin-add,cryptounit-admin-rm,cryptounit-thrhlds,"+
		"cryptounit-thrhld-set,cryptounit-mk,cryptounit-mk-load,cryptounit-mk-commit,cryptounit-mk-rotate,cryptounit-mk-setimm,cryptounit-mk-clrcur,cryptounit-mk-clrnew,"+
		"cryptounit-zeroize,sigkeys,sigkey-add,sigkey-rm,sigkey-sel,mks,mk-add,mk-rm,auto-init,auto-mk-rotate,auto-recover,auto-mk-recover,rotation status,rotation watch,"+
		"rotation activate,rotation cancel,rotation quarantine,rotation history,rotation receipt,enroll,unenroll,order sign,order submit,retired-key list,retired-key destroy", ",")
	codes := strings.Fields("32/32 101/48 163/0 179/0 192/0 208/0 209/57 209/58 209/66 209/76 209/77 256/0 257/0 261/0")
	var scripts []byte
	for _, file := range mustGlob(t, "testdata/*.txtar") {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		scripts = append(scripts, text...)
	}
	for _, command := range commands {
		if !regexp.MustCompile(`(?m)^(exec|failed|misused|refused|for-each) .*\btke ` + command + `( |$)`).Match(scripts) {
			t.Errorf("no script runs `tumbler tke %s`", command)
		}
	}
	for _, code := range codes {
		if !bytes.Contains(scripts, []byte("\nrefused "+code+" ")) {
			t.Errorf("no script gets the return and reason code %s", code)
		}
	}
}

func mustGlob(t *testing.T, pattern string) []string {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatalf("found no files %s: %v", pattern, err)
	}
	return files
}

// Environment variables with the passwords of the workstation. If a script clears one, tumbler
// prompts for the password.
const (
	sigKeyPassword  = "TUMBLER_SIGKEY_PASSWORD=a test needs no secret 7"
	keyPartPassword = "TUMBLER_KEYPART_PASSWORD=nor does a key part 8"
)

// runScripts runs the scripts that match pattern on a new cluster, one after the other.
func runScripts(t *testing.T, pattern string) {
	t.Helper()
	level.CI(t)
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 3, 2, harness.Uninitialized, harness.WithKMIP, harness.Configuration("keys: {enable_after: 1ms, restore_after: 1ms, destroy_after: 1ms}"))
	e := &scriptEnv{cluster: c, bin: t.TempDir(), releases: map[string][]func(){}}
	if err := os.Symlink(c.Binary(), filepath.Join(e.bin, "tumbler")); err != nil {
		t.Fatal(err)
	}
	deadline, _ := t.Deadline() // at this time testscript ends a command that hangs
	testscript.RunT(serial{t}, testscript.Params{
		Files: mustGlob(t, pattern), RequireExplicitExec: true, Deadline: deadline, UpdateScripts: os.Getenv("UPDATE_SCRIPTS") != "",
		Setup: func(env *testscript.Env) error {
			if t.Failed() {
				return errors.New("an earlier script failed, and this script needs its results")
			}
			for _, setting := range append(c.Environment(), "GORACE=atexit_sleep_ms=0", sigKeyPassword, keyPartPassword) {
				name, value, _ := strings.Cut(setting, "=")
				env.Setenv(name, value)
			}
			env.Setenv("PATH", e.bin+string(os.PathListSeparator)+env.Getenv("PATH"))
			return nil
		},
		Cmds: map[string]func(*testscript.TestScript, bool, []string){
			"failed": e.failed, "misused": e.misused, "refused": e.refused, "for-each": forEach, "keep": keep, "node": e.node, "interrupt": e.interrupt, "spoil": spoilSignature, "changed": replaceBytes,
			"kmip": callKMIP, "proposed": proposed,
		},
	})
}

// serial is a testscript.T that runs scripts one after the other, because they share a cluster.
type serial struct{ *testing.T }

func (serial) Parallel()     {}
func (serial) Verbose() bool { return testing.Verbose() }

func (s serial) Run(name string, f func(testscript.T)) {
	s.T.Run(name, func(t *testing.T) { f(serial{t}) })
}

// scriptEnv has the additional commands that scripts can use.
type scriptEnv struct {
	cluster  *harness.Cluster
	bin      string              // directory with the program
	releases map[string][]func() // functions that release the nodes that wait at a failpoint, by its name
}

// proposed runs a command that must only propose its order, and withdraws the proposal.
func proposed(ts *testscript.TestScript, _ bool, args []string) {
	ended, hasFailed := errors.AsType[*exec.ExitError](ts.Exec("tumbler", args...))
	_, rest, isWaiting := strings.Cut(ts.ReadFile("stdout"), "WAITING FOR SIGNATURES\nProposal ")
	if !hasFailed || ended.ExitCode() != 3 || !isWaiting {
		ts.Fatalf("tumbler should wait for signatures, and end with exit code 3")
	}
	ts.Check(ts.Exec("tumbler", "tke", "order", "withdraw", strings.Fields(rest)[0]))
}

// mustFail runs tumbler. It fails the script unless tumbler prints FAILED first, and ends with the
// given exit code.
func mustFail(ts *testscript.TestScript, code int, args []string) (stderr string) {
	err := ts.Exec("tumbler", args...)
	stderr = ts.ReadFile("stderr")
	var ended *exec.ExitError
	if !errors.As(err, &ended) || ended.ExitCode() != code || !strings.HasPrefix(stderr, "FAILED\n") {
		ts.Fatalf("tumbler should print FAILED first, and end with exit code %d: %v", code, err)
	}
	return stderr
}

// failed implements the command `failed ARGUMENTS`. It runs tumbler, which must fail without a
// return code of the crypto module.
func (e *scriptEnv) failed(ts *testscript.TestScript, _ bool, args []string) {
	if strings.Contains(mustFail(ts, 1, args), "Return code:") {
		ts.Fatalf("tumbler prints a return code: write `refused RETURN/REASON` instead of `failed`")
	}
}

// misused implements the command `misused ARGUMENTS`. It runs tumbler, which must reject its
// arguments.
func (e *scriptEnv) misused(ts *testscript.TestScript, _ bool, args []string) { mustFail(ts, 2, args) }

// refused implements the command `refused RETURN/REASON ARGUMENTS`. It runs tumbler, which must
// fail with these codes of the crypto module.
func (e *scriptEnv) refused(ts *testscript.TestScript, _ bool, args []string) {
	code, reason, _ := strings.Cut(args[0], "/")
	want := fmt.Sprintf("FAILED\nError reported by EP11 crypto module.\nReturn code: %s\nReason code: %s\nError message: ", code, reason)
	if !strings.HasPrefix(mustFail(ts, 1, args[1:]), want) {
		ts.Fatalf("the output of tumbler should begin with\n%s", want)
	}
}

// forEach implements the command `for-each NAME VALUE... -- ARGUMENTS`. It runs tumbler once for
// each value, with @NAME in the arguments replaced by the value.
func forEach(ts *testscript.TestScript, _ bool, args []string) {
	end := slices.Index(args, "--")
	for _, value := range args[1:end] {
		each := slices.Clone(args[end+1:])
		for n := range each {
			each[n] = strings.ReplaceAll(each[n], "@"+args[0], value)
		}
		if err := ts.Exec("tumbler", each...); err != nil {
			ts.Fatalf("tumbler %v: %v\n%s", each, err, ts.ReadFile("stderr"))
		}
	}
}

// keep implements the command `keep NAME REGEXP`. It searches the standard output of the last
// command for the expression, and sets $NAME to the text of its first group.
func keep(ts *testscript.TestScript, _ bool, args []string) {
	found := regexp.MustCompile("(?m)" + args[1]).FindStringSubmatch(ts.ReadFile("stdout"))
	if found == nil {
		ts.Fatalf("the output does not match %s", args[1])
	}
	ts.Setenv(args[0], found[1])
}

// node implements the commands `node kill NUMBER...`, `node start NUMBER...`,
// `node removed NUMBER...`, `node hold FAILPOINT NUMBER...` and `node release FAILPOINT`. `removed`
// is for nodes whose crypto unit was removed: it waits until they have ended, and makes them join
// the cluster again.
func (e *scriptEnv) node(ts *testscript.TestScript, _ bool, args []string) {
	action, point := args[0], args[1]
	var numbers []uint32
	for _, text := range args[1:] {
		if n, err := strconv.ParseUint(text, 10, 32); err == nil {
			numbers = append(numbers, uint32(n))
		}
	}
	switch action {
	case "hold":
		for _, n := range numbers {
			e.releases[point] = append(e.releases[point], e.cluster.BlockAtFailpoint(point, n))
		}
	case "release":
		for _, release := range e.releases[point] {
			release()
		}
		delete(e.releases, point)
	case "kill":
		e.cluster.Kill(numbers...)
	case "start":
		e.cluster.Start(numbers...)
	case "removed":
		for _, n := range numbers {
			e.cluster.MustExitWithMessage(n, "crypto unit was removed from its instance")
			e.cluster.StartWithUnitOnly(n)
			e.cluster.JoinWithoutWaiting(n)
		}
	default:
		ts.Fatalf("unknown command `node %s`", action)
	}
	for _, setting := range e.cluster.Environment() {
		if address, ok := strings.CutPrefix(setting, "TUMBLER_ADDRESS="); ok {
			ts.Setenv("TUMBLER_ADDRESS", address)
		}
	}
}

// interrupt implements the command `interrupt TEXT ARGUMENTS`. It runs tumbler on a terminal, and
// presses Ctrl-C when tumbler has printed TEXT. Then tumbler must fail.
func (e *scriptEnv) interrupt(ts *testscript.TestScript, _ bool, args []string) {
	command := exec.Command(filepath.Join(e.bin, "tumbler"), args[1:]...)
	command.Env = append(append(os.Environ(), e.cluster.Environment()...), "TUMBLER_SIGKEY_PASSWORD="+ts.Getenv("TUMBLER_SIGKEY_PASSWORD"))
	terminal, err := pty.Start(command)
	ts.Check(err)
	defer terminal.Close()
	shown, buffer := "", make([]byte, 1<<10)
	for !strings.Contains(shown, args[0]) {
		n, err := terminal.Read(buffer)
		if shown += string(buffer[:n]); err != nil {
			ts.Fatalf("tumbler does not print %q: %v\n%s", args[0], err, shown)
		}
	}
	_, err = terminal.Write([]byte{3}) // Ctrl-C
	ts.Check(err)
	rest, _ := io.ReadAll(terminal) // reading fails when tumbler has ended
	if err := command.Wait(); err == nil || !strings.Contains(string(rest), "interrupted") {
		ts.Fatalf("tumbler should fail and say that it was interrupted: %v\n%s", err, rest)
	}
}

// spoilSignature implements the command `spoil FILE`. FILE has the evidence of an order. The
// command makes the first signature of the order invalid.
func spoilSignature(ts *testscript.TestScript, _ bool, args []string) {
	path := ts.MkAbs(args[0])
	der, err := os.ReadFile(path)
	ts.Check(err)
	evidence, err := order.DecodeEvidence(der)
	ts.Check(err)
	signature := evidence.Order.Signatures[0].Bytes
	signature[len(signature)-1] ^= 1
	der, err = evidence.Encode()
	ts.Check(err)
	ts.Check(os.WriteFile(path, der, 0o600))
}

// replaceBytes implements the command `changed FILE OLD NEW`. It replaces the bytes OLD by NEW in a
// file. OLD and NEW are in hex.
func replaceBytes(ts *testscript.TestScript, _ bool, args []string) {
	path := ts.MkAbs(args[0])
	text, err := os.ReadFile(path)
	ts.Check(err)
	from, err := hex.DecodeString(args[1])
	ts.Check(err)
	to, err := hex.DecodeString(args[2])
	ts.Check(err)
	if !bytes.Contains(text, from) {
		ts.Fatalf("%s does not contain %s", args[0], args[1])
	}
	ts.Check(os.WriteFile(path, bytes.ReplaceAll(text, from, to), 0o600))
}
