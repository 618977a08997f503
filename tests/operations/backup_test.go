package operations_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/backup"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/node"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestALostClusterIsRestored restores a cluster from a backup with the file of a crypto unit, and a
// sealing key. Then it restores the cluster again, from a backup without such a file. The file then
// comes from a newer backup, and has the master key of the older backup as a retired key.
func TestALostClusterIsRestored(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	keys := c.MustCreateKeys(30)
	dir := t.TempDir()
	whole, state, later, kept := filepath.Join(dir, "whole"), filepath.Join(dir, "state"), filepath.Join(dir, "later"), filepath.Join(dir, "sealing.key")
	c.MustRun("cluster", "backup", "save", "--unit", "2", whole)
	held := mustGenerateHeldKey(t, c) // the first blob of GREP11 is newer than this backup
	c.StartRotation("--hold")
	c.WaitRotationState(client.StateRewrapped)
	c.MustRun("cluster", "backup", "save", state) // this backup has an open rotation, which a restore cancels
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitRotationState(client.StateComplete)
	mustFail(t, c, "exists already", "cluster", "backup", "save", state)
	mustFail(t, c, "name a recovery unit, such as 2", "cluster", "backup", "save", "--unit", "1", state+"2")
	mustSaveConsistentBackup(t, c, later)
	late := c.MustCreateKeys(3)
	previous := unitFingerprint(t, c, 2)

	c.Sub("Refused", func(t *testing.T) {
		config := filepath.Join(c.Node(2).Dir, "node.yaml")
		mustFail(t, c, "has locked", "cluster", "backup", "restore", whole, "--config", config, "--lost", "--yes") // the node is running
		c.Kill(1, 2)
		mustFail(t, c, "is not empty", "cluster", "backup", "restore", whole, "--config", config, "--lost", "--yes")
		mustWrite(t, kept, c.ReadFile("node-2/sealing.key"))
		c.WipeDisk(2)
		c.ReplaceFile("node-2/sealing.key", node.NewSealingKey()) // the old key is only in the file kept
		refused := func(message, file string, flags ...string) {
			t.Helper()
			mustFail(t, c, message, append([]string{"cluster", "backup", "restore", file, "--config", config, "--lost", "--yes"}, flags...)...)
			for _, name := range []string{"unit", "raft", "state", "restoring"} {
				if _, err := os.Lstat(filepath.Join(c.Node(2).DataDir(), name)); !os.IsNotExist(err) {
					t.Errorf("a restore that was rejected (%s) left %s in data_dir: %v", message, name, err)
				}
			}
		}
		c.ReplaceFile("node-1/other.yaml", strings.Replace(c.ReadFile("node-1/node.yaml"), "data_dir: data", "data_dir: other", 1))
		mustWrite(t, whole+"-clock", "-24h")
		c.CommandEnv = []string{"TUMBLER_CLOCK=" + whole + "-clock"}
		refused("set the clock first", whole)
		c.CommandEnv = nil
		good := mustRead(t, whole)
		spoilt := []byte(good)
		spoilt[len(spoilt)/2] ^= 1
		mustWrite(t, whole+"-spoilt", string(spoilt))
		mustWrite(t, whole+"-cut", good[:len(good)-100])
		mustForgeBackup(t, whole, whole+"-index", func(m *backup.Manifest) { m.Index++ })
		mustForgeBackup(t, whole, whole+"-cluster", func(m *backup.Manifest) { m.Cluster = strings.ToLower(c.Instance) })
		refused("the manifest describes another state", whole+"-index", "--sealing-key", kept)
		refused("the crypto unit's file is from cluster", whole+"-cluster", "--sealing-key", kept)
		refused("damaged or incomplete", whole+"-spoilt", "--sealing-key", kept)
		refused("damaged or incomplete", whole+"-cut", "--sealing-key", kept)
		refused("not a backup", kept)
		refused("no sealing key in", whole)
		c.ReplaceFile("node-2/sealing.key", mustRead(t, kept)) // the configuration names the right key, but the flag names another one
		wrong := filepath.Join(dir, "wrong.key")
		mustWrite(t, wrong, node.NewSealingKey())
		refused("no sealing key in "+wrong, whole, "--sealing-key", wrong)
		c.ReplaceFile("node-2/sealing.key", node.NewSealingKey())
		refused("is not the file of a crypto unit", state, "--unit-file", kept)
		refused("is a backup without the file of a crypto unit", state, "--unit-file", state)
		refused("has no file of a crypto unit", state, "--sealing-key", kept)
		refused("the backup needs master key", later, "--unit-file", whole, "--sealing-key", kept) // the backup's master key is newer than the unit's file
		refused("signing needs 2 administrators", whole, "--sealing-key", kept, "--keynum", "1")
		config = filepath.Join(c.Node(1).Dir, "other.yaml")
		refused("belongs to crypto unit 2 (recovery), not to crypto unit 1", whole, "--sealing-key", kept)
	})
	c.Sub("FromBackupWithUnit", func(t *testing.T) {
		for _, name := range []string{"restoring", "unit"} { // an interrupted restore leaves these directories behind
			if err := os.MkdirAll(filepath.Join(c.Node(2).DataDir(), name), 0o700); err != nil {
				t.Fatal(err)
			}
		}
		c.StartWithoutWaiting(2)
		c.MustExitWithMessage(2, "was interrupted")
		// Alice and Bob sign the order one after the other, as if they had different workstations.
		file := filepath.Join(dir, "order")
		restored := make(chan restoredCluster, 1)
		go func() {
			restored <- restoreBackup(t, c, whole, "--sealing-key", kept, "--order", file, "--incarnation", "4")
		}()
		c.WaitFor("the file of the order that must be signed", func() (bool, string) {
			_, err := os.Stat(file)
			return err == nil, fmt.Sprint(err)
		})
		if out := c.MustRun("tke", "order", "sign", file, "--keynum", "1", "--lost", "--yes"); !strings.Contains(out, "1 more signature") {
			t.Errorf("after the first of two signatures the command should say that 1 more is necessary:\n%s", out)
		}
		if out := c.MustRun("tke", "order", "sign", file+".signed", "--keynum", "1", "--lost", "--yes"); !strings.Contains(out, "nothing was signed") {
			t.Errorf("the command should say that it adds no second signature of the same administrator:\n%s", out)
		}
		c.MustRun("tke", "order", "sign", file+".signed", "--keynum", "2", "--lost", "--yes")
		out := <-restored
		if out.Incarnation != 4 || out.Recover || out.Fingerprint == previous {
			t.Errorf("the restored cluster should have incarnation 4, a new fingerprint, and its master key: %+v", out)
		}
		c.Start(2)
		c.ReplaceNode(1)
		mustJoinRestoredCluster(t, c, keys)
		mustRewrapHeldKey(t, c, held)
		for i := range late.Len() {
			_, err := c.KMS(1).Get(t.Context(), late.ID(i))
			if refused := new(client.KMSError); !errors.As(err, &refused) || refused.Status != http.StatusNotFound {
				t.Errorf("a key that is newer than the backup should not exist after the restore: %v", err)
			}
		}
	})
	c.Sub("FromARetiredKey", func(t *testing.T) {
		c.Kill(1, 2)
		c.WipeDisk(2)
		mustFail(t, c, "--incarnation 4 is not higher than those of the clusters that are known here: give 5 or more", "cluster", "backup", "restore", state,
			"--config", filepath.Join(c.Node(2).Dir, "node.yaml"), "--lost", "--yes", "--unit-file", later, "--sealing-key", kept, "--incarnation", "4")
		out := restoreBackup(t, c, state, "--unit-file", later, "--sealing-key", kept)
		if out.Incarnation != 5 || !out.Recover { // this workstation already knows incarnation 4
			t.Errorf("the restored cluster should have incarnation 5, and need to recover its master key: %+v", out)
		}
		c.StartWithoutWaiting(2)
		c.WaitFor("the node to say that it needs the master key", func() (bool, string) {
			status, err := c.Admin(2).Status(t.Context())
			return err == nil && strings.Contains(status.Node.NotReady, "auto-recover"), status.Node.NotReady
		})
		left := retiredKeys(t, c)
		if len(left) != 2 {
			t.Fatalf("the list should have the two master keys that are newer than the backup: %+v", left)
		}
		mustFail(t, c, "run `tumbler tke auto-recover` first", "tke", "retired-key", "destroy", left[1].Pattern, "--yes")
		if state := c.Rotation().State; state != client.StateCancelled {
			t.Errorf("the restore should cancel the rotation that is open in the backup, but its state is %s", state)
		}
		receipt := filepath.Join(dir, "receipt")
		c.MustRun("tke", "rotation", "receipt", "--out", receipt)
		if out := c.MustRun("tke", "rotation", "receipt", "--verify", receipt); !strings.Contains(out, "cancelled") {
			t.Errorf("the receipt should say that the rotation was cancelled:\n%s", out)
		}
		c.ReplaceNode(1)
		mustJoinRestoredCluster(t, c, keys)
		if left = retiredKeys(t, c); len(left) != 3 {
			t.Errorf("the list should have the two master keys that are newer than the backup, and the one before the last rotation: %+v", left)
		}
	})
}

// mustSaveConsistentBackup saves a backup after the cutover of a rotation, when the crypto unit has
// not activated the new master key yet. The command must wait until it has, because otherwise the
// backup could not be decrypted.
func mustSaveConsistentBackup(t *testing.T, c *harness.Cluster, file string) {
	t.Helper()
	release := c.BlockAtFailpoint("activating", 2)
	c.StartRotation()
	pattern := c.WaitRotationState(client.StateActivating).PatternAfter
	saved := make(chan error, 1)
	go func() {
		out, err := c.Run("cluster", "backup", "save", "--unit", "2", file, "--output", "json")
		if err == nil && strings.Count(out, pattern) != 2 {
			err = errors.New("the state and the crypto unit in the backup have different master keys")
		}
		if err != nil {
			err = fmt.Errorf("%w: %s", err, out)
		}
		saved <- err
	}()
	c.WaitFor("the backup to wait for the crypto unit", func() (bool, string) {
		return strings.Contains(c.Node(1).Log(t)+c.Node(2).Log(t), "a backup waits until"), "it does not"
	})
	select {
	case err := <-saved:
		t.Errorf("the backup command should wait for the crypto unit, but it has ended: %v", err)
	default:
	}
	release()
	if err := <-saved; err != nil {
		t.Error(err)
	}
	c.WaitRotationState(client.StateComplete)
}

// restoredCluster is the output of `tumbler cluster backup restore`.
type restoredCluster struct {
	Incarnation uint64 `json:"incarnation"`
	Fingerprint string `json:"fingerprint"`
	Recover     bool   `json:"recover"`
}

// restoreBackup restores a backup on node 2, which is then the only member of the cluster.
func restoreBackup(t *testing.T, c *harness.Cluster, file string, flags ...string) (out restoredCluster) {
	t.Helper()
	args := []string{"cluster", "backup", "restore", file, "--config", filepath.Join(c.Node(2).Dir, "node.yaml"), "--lost", "--yes", "--output", "json"}
	text, err := c.Run(append(args, flags...)...)
	if err == nil {
		err = json.Unmarshal([]byte(text), &out)
	}
	if err != nil {
		t.Errorf("restoring the backup %s: %v\n%s", file, err, text)
	}
	return out
}

// mustJoinRestoredCluster adds node 1, whose disk is empty, to the restored cluster. Then it uses
// all keys, and rotates the master key.
func mustJoinRestoredCluster(t *testing.T, c *harness.Cluster, keys *harness.Keys) {
	t.Helper()
	c.JoinWithoutWaiting(1)
	c.MustRun("tke", "enroll", "--units", "1", "--yes")
	c.MustRun("tke", "auto-recover")
	c.WaitReady()
	keys.MustUnwrapAll()
	c.WaitFor("the nodes to see each other", func() (bool, string) {
		members, err := c.Admin(1).Members(t.Context())
		unreachable := slices.ContainsFunc(members.Members, func(m client.Member) bool { return !m.Alive })
		return err == nil && !unreachable && len(members.Members) == 2, fmt.Sprintf("%+v %v", members.Members, err)
	})
	c.MustRun("tke", "auto-mk-rotate")
	keys.MustUnwrapAll()
}

func mustGenerateHeldKey(t *testing.T, c *harness.Cluster) []byte {
	t.Helper()
	var out wire.GenerateKeyResponse
	aes := &wire.GenerateKeyRequest{Mech: &wire.Mechanism{Mechanism: mechanism.Number("CKM_AES_KEY_GEN")}, Template: wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32), ck.CKA_ENCRYPT: ck.Bool(true)})}
	if err := c.GREP11(1).Call(moduleclient.Crypto+"GenerateKey", aes, &out); err != nil {
		t.Fatal(err)
	}
	return out.KeyBytes
}

func encryptWithHeldKey(t *testing.T, c *harness.Cluster, blob []byte) []byte {
	t.Helper()
	var out wire.EncryptSingleResponse
	in := &wire.EncryptSingleRequest{Mech: &wire.Mechanism{Mechanism: mechanism.Number("CKM_AES_ECB")}, KeyBytes: blob, Plain: make([]byte, 16)}
	if err := c.GREP11(1).Call(moduleclient.Crypto+"EncryptSingle", in, &out); err != nil {
		t.Fatal(err)
	}
	return out.Ciphered
}

func mustRewrapHeldKey(t *testing.T, c *harness.Cluster, blob []byte) []byte {
	t.Helper()
	var out wire.RewrapKeyBlobResponse
	if err := c.GREP11(1).Call(moduleclient.Crypto+"RewrapKeyBlob", &wire.RewrapKeyBlobRequest{WrappedKeyBytes: blob}, &out); err != nil {
		t.Fatal(err)
	}
	return out.RewrappedKeyBytes
}

// mustForgeBackup writes a copy of a backup with a changed manifest. The digests in the copy are
// correct.
func mustForgeBackup(t *testing.T, from, to string, change func(*backup.Manifest)) {
	t.Helper()
	a, err := backup.Open(from)
	if err != nil {
		t.Fatal(err)
	}
	defer a.Close()
	unit, err := a.Unit()
	if err != nil {
		t.Fatal(err)
	}
	change(&a.Manifest)
	var b bytes.Buffer
	if _, err := backup.Write(&b, a.Manifest, func(w io.Writer) error { _, err := io.Copy(w, a.State()); return err }, unit); err != nil {
		t.Fatal(err)
	}
	mustWrite(t, to, b.String())
}

func unitFingerprint(t *testing.T, c *harness.Cluster, number uint32) string {
	t.Helper()
	units, err := c.Admin().Units(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return units.Units[number-1].Identity
}

func mustRead(t *testing.T, path string) string {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(b)
}

func mustWrite(t *testing.T, path, content string) {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
}

// TestARestoreIsKilledAtEachOfItsSteps kills a restore before and after each step that changes the
// disk. Afterwards either the restore is complete, or the node does not start and logs why, and the
// same command completes the restore. At the end the cluster must work.
func TestARestoreIsKilledAtEachOfItsSteps(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	keys := c.MustCreateKeys(20)
	r := &restoreTest{cluster: c, file: filepath.Join(t.TempDir(), "backup"), failpointDir: t.TempDir()}
	c.MustRun("cluster", "backup", "save", "--unit", "2", r.file)
	c.Kill(1, 2)
	c.CommandEnv = []string{"TUMBLER_FAILPOINTS=" + r.failpointDir}
	passages := r.countPassages(t)
	if passages["after-restored"] != 1 || passages["before-unit-file-rename"] != 1 || passages["after-cluster-create"] == 0 {
		t.Fatalf("the restore should reach the failpoints of all its steps, but reaches only %v", passages)
	}
	for i, point := range slices.Sorted(maps.Keys(passages)) {
		if !*everyStep && i%6 != 0 {
			continue
		}
		for _, passage := range slices.Compact([]int{1, (passages[point] + 1) / 2}) { // not the last passage, because the number of passages varies
			c.Sub(fmt.Sprintf("%s_%d", point, passage), func(t *testing.T) { r.kill(t, point, passage) })
		}
	}
	c.Start(2)
	c.ReplaceNode(1)
	mustJoinRestoredCluster(t, c, keys)
}

// restoreTest restores node 2 again and again from the same backup.
type restoreTest struct {
	cluster      *harness.Cluster
	file         string // path of the backup
	failpointDir string // a file in it makes the restore command kill itself at the failpoint with the same name
}

// restore restores the backup into the data directory of node 2.
func (r *restoreTest) restore() (string, error) {
	return r.cluster.Run("cluster", "backup", "restore", r.file, "--config", filepath.Join(r.cluster.Node(2).Dir, "node.yaml"), "--lost", "--yes")
}

// countPassages returns how often a complete restore reaches each failpoint.
func (r *restoreTest) countPassages(t *testing.T) map[string]int {
	t.Helper()
	const many = 1 << 30
	names := strings.Fields(mustRead(t, "../chaos/points.txt"))
	for _, name := range names {
		mustWrite(t, filepath.Join(r.failpointDir, name), fmt.Sprint("kill ", many))
	}
	r.cluster.WipeDisk(2)
	if out, err := r.restore(); err != nil {
		t.Fatalf("restoring the backup: %v\n%s", err, out)
	}
	passages := map[string]int{}
	for _, name := range names {
		path := filepath.Join(r.failpointDir, name)
		left, err := strconv.Atoi(strings.TrimPrefix(mustRead(t, path), "kill "))
		if err == nil {
			err = os.Remove(path)
		}
		if err != nil {
			t.Fatal(err)
		}
		if left < many {
			passages[name] = many - left
		}
	}
	return passages
}

// kill kills a restore when it reaches a failpoint for the n-th time (passage), and runs the
// restore again.
func (r *restoreTest) kill(t *testing.T, point string, passage int) {
	r.cluster.WipeDisk(2)
	mustWrite(t, filepath.Join(r.failpointDir, point), fmt.Sprint("kill ", passage))
	if out, err := r.restore(); err == nil || err.Error() != "signal: killed" {
		t.Fatalf("the restore should kill itself at the failpoint, but ends with %v\n%s", err, out)
	}
	begun, unfinished := r.hasAny(t, "unit", "raft", "state"), r.hasAny(t, "restoring")
	if unfinished {
		r.cluster.StartWithoutWaiting(2)
		r.cluster.MustExitWithMessage(2, "a restore into data_dir was interrupted: run `tumbler cluster backup restore` again")
	}
	out, err := r.restore()
	if whole := begun && !unfinished; whole && (err == nil || !strings.Contains(out, "is not empty")) || !whole && err != nil {
		t.Fatalf("the second restore should succeed only if the first one was not complete. Complete: %v, error of the second: %v\n%s", whole, err, out)
	}
	if r.hasAny(t, "restoring") {
		t.Error("the second restore has ended, but left the directory restoring, so it is not complete")
	}
	if strings.HasPrefix(point, "before-") {
		return // this state of the disk was already checked after the previous failpoint
	}
	r.cluster.Start(2)
	if seen, err := r.cluster.Admin(2).DryRun(t.Context()); err != nil || seen.Decrypted == 0 || len(seen.Undecryptable) > 0 {
		t.Errorf("the restored node should decrypt all keys in a dry run: %+v, %v", seen, err)
	}
	r.cluster.Kill(2)
}

// hasAny reports whether the data directory of node 2 has one of these files.
func (r *restoreTest) hasAny(t *testing.T, names ...string) bool {
	t.Helper()
	return slices.ContainsFunc(names, func(name string) bool {
		_, err := os.Lstat(filepath.Join(r.cluster.Node(2).DataDir(), name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			t.Fatal(err)
		}
		return err == nil
	})
}
