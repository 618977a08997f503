package harness

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"tumbler/tests/fixtures/level"
)

// ProgramLikeRelease returns, in a long form, a program that has failpoints but is otherwise built
// like a release: without C code, and with the compiler's profile. A short form gets Program, which
// saves that build.
func ProgramLikeRelease(t *testing.T) string {
	t.Helper()
	if !level.IsLong() {
		return Program(t)
	}
	return filepath.Join(Make(t, "chaos-program"), "tumbler-chaos")
}

// Make runs targets of the Makefile, such as build or module, and returns the directory bin. It is
// for tests of what a release contains. Tests of several packages may call it at the same time.
func Make(t testing.TB, targets ...string) (bin string) {
	t.Helper()
	root, err := moduleRoot()
	if err != nil {
		t.Fatal(err)
	}
	lock, err := os.Open(filepath.Join(root, "Makefile"))
	if err != nil {
		t.Fatal(err)
	}
	defer lock.Close()
	if err := syscall.Flock(int(lock.Fd()), syscall.LOCK_EX); err != nil {
		t.Fatal(err)
	}
	command := exec.CommandContext(t.Context(), "make", targets...)
	// The variables of the make that runs the test, such as KEYS or ONLY, are not for these
	// targets.
	command.Dir, command.Env = root, append(os.Environ(), "MAKEFLAGS=")
	if out, err := command.CombinedOutput(); err != nil {
		t.Fatalf("make %s: %v\n%s", targets, err, out)
	}
	return filepath.Join(root, "bin")
}
