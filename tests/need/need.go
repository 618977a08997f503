// Package need skips a test if the machine lacks a program, so that `make test` works for a user who
// cannot install packages. With CI=true the test fails instead.
package need

import (
	"os"
	"os/exec"
	"testing"
)

// Programs ends the test unless all these programs are on PATH.
func Programs(t testing.TB, names ...string) {
	t.Helper()
	for _, name := range names {
		if _, err := exec.LookPath(name); err != nil {
			Missing(t, name)
		}
	}
}

// Missing ends the test, because the machine lacks something.
func Missing(t testing.TB, what string) {
	t.Helper()
	end := t.Skipf
	if os.Getenv("CI") == "true" {
		end = t.Fatalf
	}
	end("%s is missing: `make deps` installs it", what)
}
