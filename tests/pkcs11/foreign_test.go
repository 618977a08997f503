//go:build cgo

package pkcs11_test

import (
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/softhsm"
)

// This file runs the tests of two other modules, from their sources in Go's module cache.

var update = flag.Bool("update", false, "run the tests of crypto11 with SoftHSM2, and write "+passesWithSoftHSM+" again")

const (
	examplesModule    = "github.com/IBM-Cloud/hpcs-grep11-go"
	enabledRewrapTest = "Test_rewrapKeyBlobEnabled"
	passesWithSoftHSM = "testdata/crypto11.txt"
	sleepingTest      = "TestThreadedRSA" // of crypto11. It sleeps for 14 seconds, so it runs beside the others
)

// foreignModules returns a function that runs the go command with the modules of Tumbler and those
// in testdata/foreign.mod. So the foreign tests share the compiled packages of Tumbler, and go.mod
// does not have their dependencies.
func foreignModules(dir string) func(command string, args ...string) (string, error) {
	prepared := os.MkdirAll(dir, 0o700)
	for _, kind := range []string{".mod", ".sum"} {
		both := slices.Concat(must(os.ReadFile("../../go"+kind)), must(os.ReadFile("testdata/foreign"+kind)))
		prepared = errors.Join(prepared, os.WriteFile(filepath.Join(dir, "go"+kind), both, 0o600))
	}
	return func(command string, args ...string) (string, error) {
		out, err := outputOf("go", append([]string{command, "-cover=false", "-mod=mod", "-modfile", filepath.Join(dir, "go.mod")}, args...)...)
		return out, errors.Join(prepared, err)
	}
}

// outputOf runs a tool, and returns its standard output.
func outputOf(tool string, args ...string) (string, error) {
	out, err := exec.Command(tool, args...).Output()
	if failed, ok := errors.AsType[*exec.ExitError](err); ok {
		err = fmt.Errorf("%s %q: %w\n%s%s", tool, args, err, out, failed.Stderr)
	}
	return strings.TrimSpace(string(out)), err
}

// buildExamples builds the published examples of GREP11 as they are. Test_rewrapKeyBlob skips
// itself, and says to remove that line. So the program also has a copy of that test without the
// line.
func (s *suite) buildExamples(dir string) (string, error) {
	goTool := foreignModules(dir)
	source, err := goTool("list", "-f", "{{.Dir}}", examplesModule+"/examples")
	if err != nil {
		return "", err
	}
	files := map[string]string{"testdata/examples/enabled_test.go": filepath.Join(dir, "enabled.go")}
	for _, file := range must(filepath.Glob(source + "/*.go")) {
		files["testdata/examples/"+filepath.Base(file)] = file
	}
	_, body, _ := strings.Cut(string(must(os.ReadFile(source+"/server_test.go"))), "t.Skipf(message)")
	enabled := fmt.Sprintf(`package examples
import ("context"; "fmt"; "os"; "os/signal"; "reflect"; "syscall"; "testing"; "google.golang.org/grpc"; "%[1]s/ep11"; pb "%[1]s/grpc"; "%[1]s/util")
func %s(t *testing.T) {%s`, examplesModule, enabledRewrapTest, body)
	overlay, program, node := filepath.Join(dir, "overlay.json"), filepath.Join(dir, "test"), s.cluster.Nodes[sparedNode-1]
	written := errors.Join(
		os.WriteFile(filepath.Join(dir, "enabled.go"), []byte(enabled), 0o600), os.WriteFile(overlay, must(json.Marshal(map[string]any{"Replace": files})), 0o600))
	settings := fmt.Sprintf("-ldflags=-s -w -X %[1]s.Address=localhost:%[2]d -X %[1]s.APIKey=%[3]s -X %[1]s.IAMEndpoint=https://%[4]s",
		"tumbler/tests/pkcs11/testdata/examples", node.Port+2, s.config.Secret, node.Address())
	_, err = goTool("test", "-c", "-vet=off", settings, "-overlay", overlay, "-o", program, "./testdata/examples")
	return program, errors.Join(written, err)
}

func (e *env) examplesCommand(args ...string) *exec.Cmd {
	command := e.command(must(e.examples()), append(args, "-test.v")...)
	command.Env = append(command.Env, "SSL_CERT_FILE="+e.config.CA)
	return command
}

// passed returns the sorted names of the tests and subtests that have passed in the output of a Go
// test.
func passed(out []byte) (names []string) {
	for _, line := range regexp.MustCompile(`--- PASS: (\S+)`).FindAllSubmatch(out, -1) {
		names = append(names, string(line[1]))
	}
	slices.Sort(names)
	return names
}

// checkExamples runs 14 of the 15 examples. testRestrictedRotation runs the last one. That of
// Dilithium passes because it gets CKR_MECHANISM_INVALID.
func checkExamples(e *env) {
	e.disturbOnlyInLongForm()
	must(e.examples())
	e.repeat(func() {
		out, err := e.examplesCommand("-test.skip=" + enabledRewrapTest).CombinedOutput()
		require.NoError(e, err, "%s", out)
		require.Len(e, passed(out), 14, "%s", out)
	})
}

func buildCrypto11(dir string) (string, error) {
	program := filepath.Join(dir, "test")
	_, err := foreignModules(dir)("test", "-c", "-vet=off", "-ldflags=-s -w", "-o", program, "github.com/ThalesGroup/crypto11")
	return program, err
}

// crypto11Config returns the file "config" of those tests. One of them also needs the tokens token1
// and token2.
func crypto11Config(module, label string) string {
	return string(must(json.Marshal(map[string]string{"Path": module, "TokenLabel": label, "Pin": userPIN})))
}

// checkCrypto11 runs the tests of crypto11 that SoftHSM2 passes, except the one of
// checkCrypto11Threads.
func checkCrypto11(e *env) {
	e.disturbOnlyInLongForm()
	all := strings.Fields(string(must(os.ReadFile(passesWithSoftHSM))))
	e.runCrypto11(slices.DeleteFunc(all, func(name string) bool { return name == sleepingTest }), "token1", "token2")
}

func checkCrypto11Threads(e *env) {
	e.disturbOnlyInLongForm()
	e.runCrypto11([]string{sleepingTest}, e.newLabel())
}

// runCrypto11 runs tests of crypto11 with empty tokens. Each test and subtest in want must pass,
// and must not be skipped.
func (e *env) runCrypto11(want []string, labels ...string) {
	tests := slices.DeleteFunc(slices.Clone(want), func(name string) bool { return strings.Contains(name, "/") })
	program := must(e.crypto11())
	e.write("config", crypto11Config(e.module, labels[0]))
	e.repeat(func() {
		e.useTokens(labels...)
		got := passed([]byte(e.execute(program, "-test.v", "-test.run=^("+strings.Join(tests, "|")+")$")))
		require.Empty(e, slices.DeleteFunc(slices.Clone(want), func(name string) bool { return slices.Contains(got, name) }), "these were skipped")
	})
}

// TestWhatSoftHSMPasses writes the list of tests for checkCrypto11. Run it with -update after a
// change of the version of crypto11.
func TestWhatSoftHSMPasses(t *testing.T) {
	level.OnRequest(t, *update)
	e := new(suite).newEnv(t)
	program := must(buildCrypto11(e.dir))
	var all []string
	for name := range strings.FieldsSeq(e.execute(program, "-test.list=^Test")) { // each alone, since a test that fails leaves keys that make others fail
		e.write("config", crypto11Config(softhsm.WithPIN(t, userPIN, "token1", "token2").Module, "token1"))
		if out, err := e.command(program, "-test.v", "-test.run=^"+name+"$").CombinedOutput(); err != nil {
			t.Logf("%s", out)
		} else {
			all = append(all, passed(out)...)
		}
	}
	require.NoError(t, os.WriteFile(passesWithSoftHSM, []byte(strings.Join(all, "\n")+"\n"), 0o644))
}
