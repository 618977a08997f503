// Package softhsm creates smart cards for tests. Each card is a token of SoftHSM2, a PKCS #11 library that keeps its tokens in files.
package softhsm

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"tumbler/tests/need"
)

// PIN is the PIN of the tokens that New creates.
const PIN = "739214"

// Cards are the tokens of one test.
type Cards struct {
	t      testing.TB
	Module string // path of the PKCS #11 library
	Config string // path of the configuration file. The environment variable SOFTHSM2_CONF names it
	Dir    string // directory of the tokens, with a file for each object
}

// New creates a token for each label. The tokens exist until the test ends.
func New(t testing.TB, labels ...string) *Cards {
	t.Helper()
	return WithPIN(t, PIN, labels...)
}

// WithPIN creates tokens like New, with another PIN.
func WithPIN(t testing.TB, pin string, labels ...string) *Cards {
	t.Helper()
	dir := t.TempDir()
	c := &Cards{t: t, Module: findModule(t), Config: filepath.Join(dir, "softhsm2.conf"), Dir: filepath.Join(dir, "tokens")}
	if err := os.Mkdir(c.Dir, 0o700); err != nil {
		t.Fatal(err)
	}
	text := fmt.Sprintf("directories.tokendir = %s\nobjectstore.backend = file\nlog.level = ERROR\nslots.removable = false\n", c.Dir)
	if err := os.WriteFile(c.Config, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	t.Setenv("SOFTHSM2_CONF", c.Config)
	for _, label := range labels {
		c.runUtil("--init-token", "--free", "--label", label, "--so-pin", "13572468", "--pin", pin)
	}
	return c
}

// AllowMechanisms limits the PKCS #11 mechanisms that the tokens support. Only processes that load the library later see this. names is a value for the
// configuration of SoftHSM2: for instance "-,CKM_X" allows all mechanisms except CKM_X.
func (c *Cards) AllowMechanisms(names string) {
	c.t.Helper()
	file, err := os.OpenFile(c.Config, os.O_APPEND|os.O_WRONLY, 0)
	if err == nil {
		_, err = fmt.Fprintf(file, "slots.mechanisms = %s\n", names)
		err = errors.Join(err, file.Close())
	}
	if err != nil {
		c.t.Fatal(err)
	}
}

// URI returns the PKCS #11 URI of a token.
func (c *Cards) URI(label string) string {
	return "pkcs11:token=" + label + "?module-path=" + c.Module
}

// Remove deletes a token.
func (c *Cards) Remove(label string) {
	c.t.Helper()
	c.runUtil("--delete-token", "--token", label)
}

func (c *Cards) runUtil(args ...string) {
	c.t.Helper()
	command := exec.Command("softhsm2-util", args...)
	command.Env = append(os.Environ(), "SOFTHSM2_CONF="+c.Config)
	if out, err := command.CombinedOutput(); err != nil {
		c.t.Fatalf("softhsm2-util %q: %v\n%s", args, err, out)
	}
}

func findModule(t testing.TB) string {
	t.Helper()
	module := Module()
	if module == "" {
		need.Missing(t, "libsofthsm2.so")
	}
	need.Programs(t, "softhsm2-util")
	return module
}

// Module returns the path of the library, or "" if it is not installed.
func Module() string {
	for _, pattern := range []string{
		"/usr/lib/softhsm/libsofthsm2.so", "/usr/lib/*/softhsm/libsofthsm2.so", "/usr/lib64/pkcs11/libsofthsm2.so",
		"/usr/local/lib/softhsm/libsofthsm2.so", "/opt/homebrew/lib/softhsm/libsofthsm2.so",
	} {
		if found, err := filepath.Glob(pattern); err == nil && len(found) > 0 {
			return found[0]
		}
	}
	return ""
}
