package cli

import (
	"bytes"
	"context"
	"crypto/subtle"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// parallel runs a test beside others, except with the race detector: each command writes the same
// default into the flag --help, which is a global variable of urfave/cli.
func parallel(t *testing.T) {
	if !level.Race {
		t.Parallel()
	}
}

// fakeNode is a server whose answers a test chooses. It has real certificates.
type fakeNode struct {
	t    *testing.T
	mux  *http.ServeMux
	stop func() // stops the server
	env  map[string]string

	orders    []*order.Order // that the cluster has accepted
	approvals []*order.Approval
}

func newFakeNode(t *testing.T) *fakeNode {
	t.Helper()
	ca, mux := authority.New(t), http.NewServeMux()
	address, stop := testcluster.Serve(t, ca, mux)
	files := ca.Issue("tumbler://operator/admin", x509.ExtKeyUsageClientAuth)
	return &fakeNode{t: t, mux: mux, stop: stop, env: map[string]string{
		command.EnvAddress: address, command.EnvCA: files.CA, command.EnvCert: files.Cert, command.EnvKey: files.Key,
		"CLOUDTKEFILES": filepath.Join(t.TempDir(), "tke"), command.EnvWorkFactor: "10",
	}}
}

// answer serves an endpoint. Its response is what give returns: a value, or a *client.Error.
func (f *fakeNode) answer(pattern string, give func(*http.Request) any) {
	method, path, _ := strings.Cut(pattern, " ")
	f.mux.HandleFunc(method+" "+client.AdminPrefix+path, func(w http.ResponseWriter, r *http.Request) {
		value := give(r)
		w.Header().Set("Content-Type", "application/json")
		if apiError, ok := value.(*client.Error); ok {
			w.WriteHeader(apiError.Status)
			value = client.ErrorBody{Error: *apiError}
		}
		data, err := json.Marshal(value)
		if err != nil {
			f.t.Error(err)
		}
		_, _ = w.Write(data) // writing fails if the command was interrupted
	})
}

// run runs a command, and returns its exit code and what it wrote.
func (f *fakeNode) run(ctx context.Context, input string, args ...string) (code int, out, errs string) {
	var stdout, stderr bytes.Buffer
	code = run(ctx, append([]string{"tumbler"}, args...), command.Streams{In: strings.NewReader(input), Out: &stdout, Err: &stderr, Env: f.getenv})
	for _, row := range tableRowRegexp.FindAllString(stdout.String(), -1) {
		if utf8.RuneCountInString(row) > command.Columns && !strings.HasSuffix(row, "   ") { // only the tables of Trusted Key Entry keep their padding when they are wide
			f.t.Errorf("tumbler %s prints a table that is too wide:\n%s", strings.Join(args, " "), row)
		}
	}
	return code, stdout.String(), stderr.String()
}

// tableRowRegexp matches a line with columns.
var tableRowRegexp = regexp.MustCompile(`(?m)^\w+  .*$`)

// mustRun runs a command that must succeed, and returns what it printed.
func (f *fakeNode) mustRun(input string, args ...string) string {
	f.t.Helper()
	code, out, errs := f.run(f.t.Context(), input, args...)
	if code != command.ExitDone || errs != "" {
		f.t.Fatalf("tumbler %s: exit code %d\n%s%s", strings.Join(args, " "), code, out, errs)
	}
	return out
}

// mustPrint runs a command that must succeed and print this text.
func (f *fakeNode) mustPrint(wantText, input string, args ...string) {
	f.t.Helper()
	if out := f.mustRun(input, args...); !strings.Contains(out, wantText) {
		f.t.Errorf("tumbler %s does not print %q: %s", strings.Join(args, " "), wantText, out)
	}
}

// mustFail runs a command that must fail with this text.
func (f *fakeNode) mustFail(wantText, input string, args ...string) {
	f.t.Helper()
	f.mustExit(command.ExitFailed, wantText, input, args...)
}

// mustExit runs a command that must print an error with this text, and end with this exit code.
func (f *fakeNode) mustExit(wantCode int, wantText, input string, args ...string) {
	f.t.Helper()
	if code, out, errs := f.run(f.t.Context(), input, args...); code != wantCode || !strings.Contains(errs, wantText) {
		f.t.Errorf("tumbler %s: exit code %d, not %d with %q: %s%s", strings.Join(args, " "), code, wantCode, wantText, out, errs)
	}
}

func (f *fakeNode) getenv(name string) string { return f.env[name] }

func decodeBody[T any](t *testing.T, r *http.Request) T {
	t.Helper()
	var value T
	decoder := json.NewDecoder(r.Body)
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&value); err != nil {
		t.Error(err)
	}
	return value
}

func mustRead(t *testing.T, path string) []byte {
	t.Helper()
	content, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return content
}

func mustWrite[T string | []byte](t *testing.T, path string, content T) {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

func (f *fakeNode) workstationDir() *workstation.Dir {
	f.t.Helper()
	dir, err := workstation.Open(f.env[workstation.EnvDir], workstation.MinWorkFactor)
	if err != nil {
		f.t.Fatal(err)
	}
	return dir
}

// mustAutoInit initializes the instance with the administrators Alice and Bob, who both must sign.
// The workstation has their keys, and knows the units.
func (f *fakeNode) mustAutoInit() {
	f.t.Helper()
	f.env[signing.EnvSigKeyPassword] = testPassword
	f.mustRun("", "tke", "auto-init", "--signature-threshold", "2", "--revocation-threshold", "2", "--administrators", "2", "--name", "Alice", "--name", "Bob", "--yes", "--all-administrators-must-sign")
}

// mustAddParts creates key parts with known values on the workstation.
func (f *fakeNode) mustAddParts(firsts ...byte) {
	f.t.Helper()
	f.env["TUMBLER_KEYPART_PASSWORD"] = "meadow-copper-9"
	for _, first := range firsts {
		if _, err := f.workstationDir().AddKeyPart(fmt.Sprintf("part of %d", first), partValue(first), "meadow-copper-9"); err != nil {
			f.t.Fatal(err)
		}
	}
}

func partValue(first byte) []byte {
	value := make([]byte, masterkey.Size)
	for i := range value {
		value[i] = first + byte(i*i)
	}
	return value
}

// patternOf returns the verification pattern of the master key that consists of these parts.
func patternOf(firsts ...byte) masterkey.Pattern {
	value := make([]byte, masterkey.Size)
	for _, first := range firsts {
		subtle.XORBytes(value, value, partValue(first))
	}
	return masterkey.PatternOf(value)
}

// onAnotherWorkstation calls a function while a new workstation is in use. It has only one
// signature key, and knows no crypto unit.
func (f *fakeNode) onAnotherWorkstation(sigKey string, do func()) {
	f.t.Helper()
	first, another := f.env[workstation.EnvDir], f.t.TempDir()
	mustWrite(f.t, filepath.Join(another, sigKey), mustRead(f.t, filepath.Join(first, sigKey)))
	f.env[workstation.EnvDir] = another
	defer func() { f.env[workstation.EnvDir] = first }()
	do()
}

// administratorKeyRegexp matches a key identifier as the commands show it. The keys are new in
// every run.
var administratorKeyRegexp = regexp.MustCompile(`(?m)^(    (?:NEW      |REMOVED  |RENAMED  |         )?)[0-9a-f]{64}  `)

// checkGolden compares text with a file in testdata/golden. UPDATE_GOLDEN=1 writes the file.
func checkGolden(t *testing.T, name, got string) {
	t.Helper()
	got = administratorKeyRegexp.ReplaceAllString(got, "${1}<SKI>  ")
	path := filepath.Join("testdata", "golden", name)
	if os.Getenv("UPDATE_GOLDEN") != "" {
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		mustWrite(t, path, got)
	}
	want := mustRead(t, path)
	if got != string(want) {
		t.Errorf("%s differs.\n--- got\n%s\n--- want\n%s", name, got, want)
	}
}
