package operations_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestTheDisastersDocumentIsTrue rescues the survivors of a cluster as docs/operate/disasters.md
// says.
func TestTheDisastersDocumentIsTrue(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	document.NewShell(t, 4, map[string]string{"bin/tumbler": ""}).RunDocument("../../docs/operate/disasters.md", 15)
}

// describeFiles returns the name, mode, time and digest of everything in a directory.
func describeFiles(t *testing.T, dir string) (files []string) {
	t.Helper()
	require.NoError(t, filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		require.NoError(t, err)
		info, err := entry.Info()
		content, _ := os.ReadFile(path)
		files = append(files, fmt.Sprintf("%s %v %v %x", path, info.Mode(), info.ModTime(), sha256.Sum256(content)))
		return err
	}))
	return files
}

func copyData(t *testing.T, c *harness.Cluster, number uint32) string {
	t.Helper()
	dir := filepath.Join(t.TempDir(), "data")
	require.NoError(t, os.CopyFS(dir, os.DirFS(c.Node(number).DataDir())))
	return dir
}

// damageFile inverts some bytes of a file.
func damageFile(t *testing.T, path string, from, count int) {
	t.Helper()
	content, err := os.ReadFile(path)
	require.NoError(t, err)
	for i := range count {
		content[from+i] ^= 0xff
	}
	mustWrite(t, path, string(content))
}

func runJSON[T any](t *testing.T, c *harness.Cluster, args ...string) (result T) {
	t.Helper()
	out := c.MustRun(append(args, "--output", "json")...)
	require.NoError(t, json.NewDecoder(strings.NewReader(out[strings.Index(out, "{"):])).Decode(&result), out)
	return result
}

// restoreNode1 replaces the cluster with one that has only node 1.
func restoreNode1(t *testing.T, c *harness.Cluster, args ...string) rescue.Report {
	t.Helper()
	for _, n := range c.Nodes {
		if n.Running() {
			c.Kill(n.Number)
		}
	}
	c.WipeDisk(1)
	restored := runJSON[struct{ Rescued rescue.Report }](t, c, slices.Concat(
		[]string{"cluster", "backup", "restore", "--config", c.Node(1).Path("node.yaml"), "--lost", "--yes"}, args)...)
	c.Start(1)
	return restored.Rescued
}

func kindsOf(changes []rescue.Change) (kinds []string) {
	for _, change := range changes {
		kinds = append(kinds, change.Kind)
	}
	return kinds
}

// TestASurvivorIsRescued rescues the only node that is left: running, stopped, damaged, and with
// commands of which it does not know that they are committed.
func TestASurvivorIsRescued(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	old := c.MustCreateKeys(3)
	c.MustRun("kms", "apikey", "create", "--name", "token", "--role", "KeyOperator", "--secret-out", c.Path("token.key"))
	c.Kill(1)
	earlier := copyData(t, c, 1)
	c.Start(1)
	created, imported, v := c.MustCreateKeys(3), c.MustImportKeys(3), transit{c, t}
	v.post("keys/signer", `{"type":"ed25519"}`)
	c.MustRun("kms", "key", "rotate", old.ID(0))
	rotated, err := c.KMS(1).Wrap(t.Context(), old.ID(0), nil)
	require.NoError(t, err)
	for _, line := range []string{
		"vault create payments", "keystore create here --type internal", "template create standard", "key create invoices", "key rotate invoices",
	} {
		c.MustRun(strings.Fields(line)...)
	}
	mustHaveTokenKey := createTokenKey(t, c)
	mustHaveKeys := func() {
		mustHaveTokenKey()
		created.MustUnwrapAll()
		imported.MustUnwrapAll()
		opened, err := c.KMS(1).Unwrap(t.Context(), old.ID(0), rotated.Ciphertext)
		require.NoError(t, err)
		require.Equal(t, rotated.Plaintext, opened.Plaintext)
		v.post("sign/signer", `{"input":"YQ=="}`)
		c.WaitForSuccess("key", "rotate", "invoices") // it needs the record, the key-encryption key and the keystore
	}
	c.MustRun("kms", "key", "create", "--name", "genuine")
	c.MustRun("kms", "key", "delete", old.ID(1), "--yes")
	c.Kill(2)
	c.WipeDisk(2)

	file := func(name string) string { return c.Path(name + ".tumbler") }
	save := func(name string, flags ...string) string {
		return c.MustRun(append([]string{"cluster", "backup", "save", file(name)}, flags...)...)
	}
	c.WaitFor("node 1 to have no leader", func() (bool, string) { return !c.Ready(1), "it is ready" })
	require.Contains(t, save("running", "--unit", "1"), "has no leader, so this is a rescue")
	mustFail(t, c, "give the --address of node 2", "cluster", "backup", "save", file("x"), "--unit", "2")
	mustFail(t, c, "stop the node", "cluster", "backup", "save", file("x"), "--config", c.Node(1).Path("node.yaml"))
	c.Kill(1)
	data := c.Node(1).DataDir()
	before := describeFiles(t, data)
	require.Contains(t, save("stopped", "--config", c.Node(1).Path("node.yaml")), "encrypted file of crypto unit 1")
	mustFail(t, c, "must not change", "cluster", "backup", "save", filepath.Join(data, "raft", "x"), "--data-dir", data)
	require.Equal(t, before, describeFiles(t, data))

	key := []string{"--sealing-key", c.Node(1).Path("sealing.key")}
	withoutStore := copyData(t, c, 1)
	require.NoError(t, os.RemoveAll(filepath.Join(withoutStore, "state")))
	require.Contains(t, save("log-only", append(key, "--data-dir", withoutStore)...), "the store cannot be used")
	// Without the first pages of the log, Bolt finds no entry. The earlier state has the other
	// keys.
	damagedLog := copyData(t, c, 1)
	require.NoError(t, os.RemoveAll(filepath.Join(damagedLog, "state")))
	damageFile(t, filepath.Join(damagedLog, "raft", storage.LogFileName), 0, 2*os.Getpagesize())
	require.Contains(t, save("damaged-log", append(key, "--data-dir", damagedLog)...), "it has no state")
	save("earlier", append(key, "--data-dir", earlier)...)
	damagedStore := copyData(t, c, 1)
	tables, _ := filepath.Glob(filepath.Join(damagedStore, "state", "*", "*.sst"))
	damageFile(t, tables[len(tables)-1], 10, 1) // in its first block of records
	require.Contains(t, save("damaged-store", append(key, "--data-dir", damagedStore)...), "the store cannot be used")
	log, err := storage.ReadLog(filepath.Join(data, "raft"))
	require.NoError(t, err)
	commands, err := log.Commands(1, log.CommittedIndex())
	require.NoError(t, err)
	require.NoError(t, log.Close())
	for _, entry := range commands {
		command, request, _ := fsm.Decode(entry.Data)
		if create, ok := command.(*fsm.CreateKey); ok && create.Metadata.Name == "genuine" {
			create.Metadata.Name = "changed"
			entry.Data, err = fsm.Encode(create, request)
			require.NoError(t, err)
		}
	}
	require.NoError(t, storage.WriteCommands(filepath.Join(earlier, "raft", storage.SetAsideDir), commands))
	save("unconfirmed", append(key, "--data-dir", earlier)...)
	left, _ := filepath.Glob(c.Path(".*unfinished*"))
	require.Empty(t, left)

	compared := runJSON[rescue.Comparison](t, c, "cluster", "backup", "compare", file("unconfirmed"), file("stopped"))
	require.False(t, compared.Diverged)
	require.Equal(t, file("stopped"), compared.Survivors[0].File)
	require.Equal(t, file("stopped"), compared.Restore)

	mustFail(t, c, "give this one as --keys-from", "cluster", "backup", "restore", file("damaged-log"),
		"--config", c.Node(1).Path("node.yaml"), "--lost", "--yes")
	for _, name := range []string{"running", "stopped", "log-only", "damaged-store"} {
		restoreNode1(t, c, file(name))
		mustHaveKeys()
		_, err := c.KMS(1).Wrap(t.Context(), old.ID(1), nil)
		require.Error(t, err, "the rescue %s has a deleted key", name)
	}
	require.Empty(t, restoreNode1(t, c, file("earlier"), "--keys-from", file("damaged-log")).NotTaken)
	mustHaveKeys()
	report := restoreNode1(t, c, file("unconfirmed"))
	require.Subset(t, kindsOf(report.Taken), []string{"key", "version", "vault", "managed key"})
	require.Contains(t, kindsOf(report.Ignored), "DeleteKey")
	require.Len(t, report.NotTaken, 1)
	require.Equal(t, "changed", report.NotTaken[0].Name)
	mustHaveKeys()
	old.MustUnwrapAll() // the deletion is only listed
}

// TestASnapshotOfADiskErasesNoKeys sets node 2 back, so that it forms a majority with node 3, which
// was down. Node 1 has acknowledged keys since then.
func TestASnapshotOfADiskErasesNoKeys(t *testing.T) {
	level.CI(t)
	t.Parallel()
	for _, name := range []string{"TheLeaderSendsEntries", "TheLeaderSendsASnapshot", "TheNodeCannotKnow"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			harness.WithoutRaceDetector(t)
			testDiskSetBack(t, name)
		})
	}
}

func testDiskSetBack(t *testing.T, variant string) {
	c := harness.NewCluster(t, 2, 1)
	both := c.MustCreateKeys(1).ID(0)
	conflict := func() {
		c.MustRun("kms", "key", "rotate", both)
		c.MustRun("kms", "key", "create", "--name", "same", "--alias", "same")
	}
	c.Kill(3, 2)
	older := copyData(t, c, 2)
	c.Start(2)
	c.WaitFor("node 1 to serve", func() (bool, string) { return c.Ready(1), "it does not" })
	forgotten := c.MustCreateKeys(3)
	conflict()
	c.Kill(1, 2)
	c.WipeDisk(2)
	require.NoError(t, os.Rename(older, c.Node(2).DataDir()))
	c.Node(2).Flags = []string{"--accept-copy"} // a real snapshot also keeps the inodes
	for _, number := range []uint32{2, 3} {
		if variant == "TheLeaderSendsASnapshot" {
			c.Node(number).Env = []string{"TUMBLER_SNAPSHOT_BYTES=1"}
		}
	}
	c.Start(2, 3)
	for range 3 { // a later term: otherwise node 1 stops in every variant
		c.TransferLeadership(5 - c.Leader())
	}
	later := c.MustCreateKeys(3)
	conflict()
	for i := 0; variant == "TheLeaderSendsASnapshot" && i < 100; i++ {
		require.NoError(t, later.Add(fmt.Sprint("later-", i)))
	}
	c.MustRun("cluster", "backup", "save", c.Path("majority"))

	from := []string{"--config", c.Node(1).Path("node.yaml")}
	if variant == "TheNodeCannotKnow" { // a power failure has taken the note, and the newest state
		require.NoError(t, os.Remove(filepath.Join(c.Node(1).DataDir(), "raft", "committed")))
		require.NoError(t, os.RemoveAll(filepath.Join(c.Node(1).DataDir(), "state")))
	}
	c.MayEnd(2) // node 1 can tell it that its log is an older copy
	c.StartWithoutWaiting(1)
	c.WaitFor("node 1 to stop or serve", func() (bool, string) { return !c.Node(1).Running() || c.Ready(1), "it runs" })
	if variant == "TheNodeCannotKnow" && c.Node(1).Running() {
		c.WaitForOutput("node 1 has set aside keys that the cluster lacks (5)", "cluster", "status")
		require.Contains(t, c.Metrics(1), "tumbler_keys_set_aside 5")
		from = []string{"--rescue", "--address", c.Node(1).Address()}
	} else {
		c.MustExitWithMessage(1, "lost confirmed changes")
		c.StartWithoutWaiting(1)
		c.MustExitWithMessage(1, "lost confirmed changes")
	}
	if variant == "TheLeaderSendsASnapshot" {
		require.Contains(t, c.Node(1).Log(t), "the leader has sent a snapshot")
	}
	c.MustRun(append([]string{"cluster", "backup", "save", c.Path("rescue")}, from...)...)
	compared := runJSON[rescue.Comparison](t, c, "cluster", "backup", "compare", c.Path("rescue"), c.Path("majority"))
	require.True(t, compared.Diverged || variant == "TheNodeCannotKnow", "%+v", compared)
	args := []string{compared.Restore, "--unit-file", c.Path("rescue")}
	for _, file := range compared.KeysFrom {
		args = append(args, "--keys-from", file)
	}
	report := restoreNode1(t, c, args...)
	require.Equal(t, compared.Expected, report)
	require.Equal(t, []string{"version"}, kindsOf(report.NotTaken))
	require.Contains(t, fmt.Sprint(report.Taken), `another key has its alias "same"`)
	forgotten.MustUnwrapAll()
	later.MustUnwrapAll()
}
