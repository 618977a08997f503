package operations_test

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestTheAuditLogOfANode checks that the audit log of a node has every call, also if the node is
// killed. A node that cannot write its audit log must reject calls. `tumbler audit verify` must
// find changes to the files.
func TestTheAuditLogOfANode(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	dir := filepath.Join(c.Node(1).DataDir(), "audit")
	units, err := c.Admin(1).Units(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	verify := []string{"audit", "verify", "--fingerprint", units.Units[0].Identity, dir}
	key, err := c.KMS(1).Create(t.Context(), client.CreateKeyRequest{Name: "orders"})
	if err == nil {
		_, err = c.KMS(1).Wrap(t.Context(), key.ID, []byte("a data key"))
	}
	if err != nil {
		t.Fatal(err)
	}
	c.Kill(1)
	c.Start(1)
	c.WaitReady()
	shown := strings.Fields(c.MustRun("audit", "show", "--wide", "--key", key.ID, dir))
	text := strings.Join(shown, " ")
	for _, want := range []string{"keys.create " + key.ID + " started", "keys.create " + key.ID + " done", "keys.wrap " + key.ID + " done"} {
		if strings.Count(text, want) != 1 {
			t.Errorf("the audit log should have %q exactly once:\n%s", want, text)
		}
	}
	if out := c.MustRun("audit", "show", "--caller", "admin", dir); !strings.Contains(out, "POST /admin/v1/orders") || strings.Contains(out, "keys.wrap") {
		t.Errorf("the list should have only the calls of the caller admin:\n%s", out)
	}
	if out := c.MustRun(verify...); !strings.Contains(out, "File 1 was not closed") {
		t.Errorf("the command should say that file 1 was not closed, because the node was killed:\n%s", out)
	}

	if err := os.Rename(dir, dir+".away"); err != nil {
		t.Fatal(err)
	}
	var refusal *client.KMSError
	if _, err := c.KMS(1).Create(t.Context(), client.CreateKeyRequest{Name: "another"}); !errors.As(err, &refusal) || refusal.Status != 503 {
		t.Errorf("a node that cannot write its audit log should reject a new key with 503, but returns: %v", err)
	}
	c.WaitFor("the node to report that it cannot write its audit log", func() (bool, string) {
		return !c.Ready(1) && strings.Contains(c.Metrics(1), "\ntumbler_audit_writable 0"), "it is ready"
	})
	if out := c.MustRun("cluster", "members"); !strings.Contains(out, "1") {
		t.Errorf("the node should still list the members:\n%s", out)
	}
	if err := os.Rename(dir+".away", dir); err != nil {
		t.Fatal(err)
	}
	c.WaitReady()
	if _, err := c.KMS(1).Wrap(t.Context(), key.ID, []byte("a data key")); err != nil {
		t.Errorf("wrapping data after the node can write its audit log again: %v", err)
	}

	if _, err := c.KMS(2).Create(t.Context(), client.CreateKeyRequest{Name: "another"}); !client.HasReason(err, client.ReasonRecoveryUnit) {
		t.Errorf("a recovery node should reject a new key, but returns: %v", err)
	}
	fingerprints := regexp.MustCompile("[0-9a-f]{64}").FindAllString(c.MustRun("tke", "cryptounit-zeroize", "--units", "2", "--yes"), -1)
	if out := c.MustRun(append(verify, filepath.Join(c.Node(2).DataDir(), "audit"), "--fingerprint", units.Units[1].Identity,
		"--fingerprint", fingerprints[len(fingerprints)-1])...); !strings.Contains(out, "The crypto unit was zeroized before this file") {
		t.Errorf("the command should say that the crypto unit was zeroized:\n%s", out)
	}

	c.Stop(1)
	c.MustRun(verify...)
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	if err != nil || len(files) != 3 {
		t.Fatalf("the audit log should have 3 files, but has %v (%v)", files, err)
	}
	mustFind := func(path string, change func([]byte) []byte, message string) {
		t.Helper()
		was, err := os.ReadFile(path)
		if err == nil {
			err = os.WriteFile(path, change(bytes.Clone(was)), 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
		if out, err := c.Run(verify...); err == nil || !strings.Contains(out, message) {
			t.Errorf("verifying the changed audit log should fail with %q: %v\n%s", message, err, out)
		}
		if err := os.WriteFile(path, was, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	mustFind(files[2], func(text []byte) []byte { return text[:bytes.LastIndexByte(text[:len(text)-1], '\n')+1] }, "has no end")
	mustFind(files[0], func(text []byte) []byte { return bytes.Replace(text, []byte("keys.wrap"), []byte("keys.list"), 1) }, "was changed")
	mustFind(files[1], func(text []byte) []byte { return append(text, fmt.Sprintln("{}")...) }, "line")
	c.MustRun(verify...)

	// The crypto unit stores the end of the audit log. So the node notices at its next start that
	// somebody has changed the last file, and the next file does not hide it.
	closed, err := os.ReadFile(files[2])
	if err == nil {
		err = os.WriteFile(files[2], closed[:bytes.LastIndexByte(closed[:len(closed)-1], '\n')+1], 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	c.Start(1)
	if out, err := c.Run(verify...); err == nil || !strings.Contains(out, "was changed after the node had written it") {
		t.Errorf("the command should find that the end of the audit log was removed while the node was stopped: %v\n%s", err, out)
	}
}
