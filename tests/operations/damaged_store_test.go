package operations_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestADivergedNodeStops changes a record in the store of one node. `tumbler cluster digest` must
// find the difference, and the node must stop. The node must not run again until an operator has
// removed its store, and it has joined the cluster again. The other nodes continue.
func TestADivergedNodeStops(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const odd = 3
	c := harness.NewCluster(t, 3, 1)
	keys := c.MustCreateKeys(20)
	c.MustHaveEqualDigests()
	c.TransferLeadership(1)
	c.Stop(odd)
	c.Tamper(odd, []byte("aforged-alias"), bytes.Repeat([]byte{7}, 16))
	c.Start(odd)

	out, err := c.Run("cluster", "digest")
	if err == nil || !strings.Contains(out, "DIVERGED, STOPS") || !strings.Contains(out, "remove raft/ and state/") {
		t.Errorf("`tumbler cluster digest` should name the node that differs, and say what to do: %v\n%s", err, out)
	}
	for range 2 { // the second round checks that the node also stops after another start
		if code, log := c.WaitExit(odd), c.Node(odd).Log(t); code != 78 || !strings.Contains(log, "state differs from that of the majority at index") ||
			!strings.Contains(log, "remove raft/ and state/ in "+c.Node(odd).DataDir()) {
			t.Errorf("the node should exit with 78, and log that its state differs and what to do. Its exit code is %d", code)
		}
		c.StartWithoutWaiting(odd)
	}
	c.WaitExit(odd)
	keys.MustUnwrapAll()
	if err := keys.Add("while one node is down"); err != nil {
		t.Fatal(err)
	}

	for _, dir := range []string{"raft", "state"} {
		if err := os.RemoveAll(filepath.Join(c.Node(odd).DataDir(), dir)); err != nil {
			t.Fatal(err)
		}
	}
	c.StartWithoutWaiting(odd)
	c.WaitFor("the node to report that it has lost its log, so that it can be removed", func() (bool, string) {
		out, err := c.Run("cluster", "leave", "--number", "3", "--yes")
		return err == nil, out
	})
	c.MustRun("cluster", "leave", "--number", "3", "--yes") // removing a node that is not a member succeeds too
	c.WaitFor("the node to report that it belongs to no cluster", func() (bool, string) {
		out, err := c.Run("cluster", "leave", "--address", c.Node(odd).Address(), "--yes")
		return err == nil && strings.Contains(out, "nothing was changed"), out
	})
	mustFail(t, c, "belongs to cluster", "cluster", "bootstrap", "--address", c.Node(odd).Address()) // its crypto unit still belongs to the cluster
	c.Join(odd)
	c.MustRun("cluster", "bootstrap")
	c.MustHaveEqualDigests()
	keys.MustUnwrapAll()
}

// TestAQuarantinedKeyIsRestored damages a key on every disk. The damaged key blocks a rotation
// until a quorum quarantines it. Then the owner imports the key material again, the key unwraps old
// data, and the next rotation rewraps it.
func TestAQuarantinedKeyIsRestored(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustCreateKeys(20)
	dir := t.TempDir()
	material, other, wrapped := filepath.Join(dir, "material"), filepath.Join(dir, "other"), filepath.Join(dir, "wrapped")
	mustWrite(t, material, "0123456789abcdef")
	mustWrite(t, other, "fedcba9876543210")
	key, err := c.KMS().Create(t.Context(), client.CreateKeyRequest{Name: "legacy", Aliases: []string{"legacy"}, Payload: []byte("0123456789abcdef")})
	if err != nil {
		t.Fatal(err)
	}
	sealed, err := c.KMS().Wrap(t.Context(), key.ID, []byte("of before"), "a tenant")
	if err != nil {
		t.Fatal(err)
	}
	mustWrite(t, wrapped, sealed.Ciphertext+"\n")
	c.DamageKey(key.ID)
	if run, err := c.Admin().DryRun(t.Context()); err != nil || run.Decrypted != run.Keys.Total()-1 || len(run.Undecryptable) != 1 || run.Undecryptable[0].Key != key.ID {
		t.Errorf("a dry run should find only the damaged key, but returns %+v, %v", run, err)
	}

	unwrap := func() error {
		opened, err := c.KMS().Unwrap(t.Context(), key.ID, sealed.Ciphertext, "a tenant")
		if err == nil && string(opened.Plaintext) != "of before" {
			t.Errorf("the key unwraps to %q, which is not the original", opened.Plaintext)
		}
		return err
	}
	mustUnwrap := func() {
		t.Helper()
		if err := unwrap(); err != nil {
			t.Error(err)
		}
	}
	c.StartRotation()
	c.WaitRotationState(client.StateBlocked)
	mustFail(t, c, "WAITING FOR SIGNATURES", "tke", "rotation", "quarantine", "--yes", "--keynum", "1")
	c.MustRun("tke", "rotation", "quarantine", "--yes")
	c.WaitRotationState(client.StateComplete)
	c.MustRun("tke", "rotation", "quarantine", "--yes") // repeating the command succeeds, although the key is already quarantined
	if err := unwrap(); !client.HasReason(err, string(kms.ErrQuarantined.Code)) {
		t.Fatalf("unwrapping with the quarantined key should fail with its own error, but returns %v", err)
	}
	restore := func(file string) []string {
		return []string{"kms", "key", "restore", "legacy", "--import", file, "--ciphertext", wrapped, "--aad", "a tenant"}
	}
	mustFail(t, c, string(kms.ErrMaterialMismatch.Code), restore(other)...)
	c.MustRun(restore(material)...)
	c.MustRun(restore(material)...)
	mustUnwrap()
	mustRotate(t, c, keys)
	mustUnwrap()
}
