package operations_test

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cluster/storage"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/operation/rescue"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// kmipClient is a client of node 1. It connects anew for each operation, since the node restarts.
type kmipClient struct {
	t        *testing.T
	cluster  *harness.Cluster
	identity kc.Identity
}

func (k kmipClient) do(operation store.Operation, payload ...ttlv.Item) ttlv.Item {
	k.t.Helper()
	response, err := k.cluster.DialKMIP(1, k.identity).Do(operation, payload...)
	require.NoError(k.t, err)
	return response
}

// register stores an object whose name is also its value.
func (k kmipClient) register(name string) (id ttlv.Item) {
	return k.do(store.Register, kc.NewSecret([]byte(name), kc.Name(name))...).Field(ttlv.UniqueIdentifier)
}

// mustHave checks that the adapter has exactly these objects, and that the index finds each.
func (k kmipClient) mustHave(names ...string) {
	k.t.Helper()
	require.Len(k.t, k.do(store.Locate).Items, len(names))
	for _, name := range names {
		found := k.do(store.Locate, kc.Name(name)).Items
		require.Len(k.t, found, 1, name)
		require.Equal(k.t, name, string(kc.Material(k.do(store.Get, found[0]))))
	}
}

// TestKMIPObjectsAreBackedUpAndRescued makes a backup, and then more objects. It restores the
// backup alone, with the state of a survivor, and with commands that were set aside.
func TestKMIPObjectsAreBackedUpAndRescued(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c, ctx := harness.NewCluster(t, 1, 1, harness.WithKMIP, harness.DefaultElections, harness.Configuration("keys: {policy_month: 1s}")), t.Context()
	mustCount := func(objects, inNoBackup uint64) {
		c.WaitFor(fmt.Sprintf("%d objects, and %d keys in no backup", objects, inNoBackup), func() (bool, string) {
			o, err := c.Admin(1).Overview(ctx)
			return o.KMIPObjects == objects && o.Unsaved != nil && o.Unsaved.InNoBackup.Count == inNoBackup, fmt.Sprint(o.KMIPObjects, o.Unsaved, err)
		})
	}
	mustMoveTo := func(version uint32) {
		c.WaitFor("the objects to move to the new version of their root key", func() (bool, string) {
			_, err := c.KMS(1).SetMinVersion(ctx, "db", version)
			return err == nil, fmt.Sprint(err)
		})
	}
	db := kmipClient{t, c, c.NewKMIPAdapter("db")}
	active, destroyed := db.register("active"), db.register("destroyed")
	db.do(store.Activate, active)
	db.do(store.Destroy, destroyed)
	c.Kill(2)
	c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 2, to: %q}\n", c.Path("backups")))
	c.Start(2)
	mustCount(1, 0)
	c.MustRun("cluster", "backup", "save", "--unit", "2", c.Path("backup"))
	saved, err := c.Admin(1).Status(ctx)
	require.NoError(t, err)

	later := db.register("later")
	db.do(store.Activate, later)
	mustCount(2, 1)
	c.MustRun("kms", "key", "rotate", "db")
	rotated := db.register("rotated")
	mustMoveTo(2)
	db.mustHave("active", "later", "rotated")
	disks := kmipClient{t, c, c.NewKMIPAdapter("disks")}
	disks.register("disk")
	c.Kill(1, 2)
	rescueNode1 := func(name string) string {
		c.MustRun("cluster", "backup", "save", c.Path(name), "--config", c.Node(1).Path("node.yaml"))
		return c.Path(name)
	}
	survivor, raftDir := rescueNode1("survivor"), filepath.Join(c.Node(1).DataDir(), "raft")
	log, err := storage.ReadLog(raftDir)
	require.NoError(t, err)
	commands, err := log.Commands(saved.Node.AppliedIndex+1, log.CommittedIndex())
	require.NoError(t, err)
	require.NoError(t, log.Close())
	restoreWithCommands := func(name string) rescue.Report {
		c.Kill(1)
		require.NoError(t, storage.WriteCommands(filepath.Join(raftDir, storage.SetAsideDir), commands))
		return restoreNode1(t, c, rescueNode1(name))
	}
	isActive := kc.Attribute("State", ttlv.Enum(0, store.Active))
	mustHaveAll := func(report rescue.Report) {
		require.Empty(t, report.NotTaken)
		require.Subset(t, kindsOf(report.Taken), []string{"key", "version", "KMIP adapter", "KMIP object"})
		db.mustHave("active", "later", "rotated")
		require.Equal(t, []ttlv.Item{later, active}, db.do(store.Locate, isActive).Items)
		_, err := c.DialKMIP(1, disks.identity).Do(store.Locate)
		require.ErrorContains(t, err, "register it", "like an API key, a new certificate gives access, so it is not taken")
		_, err = c.KMS(1).AddKMIPCertificate(ctx, "disks", "", disks.identity.PEM)
		require.NoError(t, err)
		disks.mustHave("disk")
		overview, err := c.Admin(1).Overview(ctx)
		require.NoError(t, err)
		require.EqualValues(t, 4, overview.KMIPObjects)
		mustMoveTo(2)
	}

	mustHaveAll(restoreNode1(t, c, c.Path("backup"), "--unit-file", survivor, "--keys-from", survivor))

	restoreNode1(t, c, c.Path("backup"), "--unit-file", survivor)
	db.mustHave("active")
	require.Equal(t, []ttlv.Item{active}, db.do(store.Locate, isActive).Items)
	adapters, err := c.KMS(1).KMIPAdapters(ctx)
	require.NoError(t, err)
	require.Len(t, adapters, 1)
	require.Equal(t, []uint64{1, 1}, []uint64{adapters[0].Objects, adapters[0].DestroyedObjects})
	mustHaveAll(restoreWithCommands("unconfirmed"))
	_, err = c.KMS(1).RestoreKMIPObject(ctx, "db", destroyed.Text(), false)
	require.NoError(t, err)
	db.mustHave("active", "later", "rotated", "destroyed")

	// In another history the root key has another version 2.
	restoreNode1(t, c, c.Path("backup"), "--unit-file", survivor)
	c.MustRun("kms", "key", "rotate", "db")
	report := restoreWithCommands("diverged")
	require.Contains(t, fmt.Sprint(report.NotTaken), "KMIP object "+rotated.Text())
	db.mustHave("active", "later")
}
