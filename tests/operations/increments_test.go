package operations_test

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/internal/format/increment"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// waitUntilSaved waits until the status calls every change saved, in the bucket too if there is
// one.
func waitUntilSaved(t *testing.T, c *harness.Cluster) (b client.NodeBackups) {
	t.Helper()
	c.WaitFor("all changes to be saved", func() (bool, string) {
		status, err := c.Admin(1).Status(t.Context())
		u := status.Unsaved
		if err != nil || u == nil || len(status.Backups) != 1 {
			return false, fmt.Sprint(status.Backups, err)
		}
		b = status.Backups[0]
		isInBucket := b.Bucket == nil || u.InNoBucket != nil && u.InNoBucket.Changes == 0 && b.Bucket.Index > 0
		return b.Index > 0 && u.InNoBackup.Changes == 0 && isInBucket, fmt.Sprintf("%+v %+v", b, b.Bucket)
	})
	return b
}

// nextSecond waits until no earlier backup or increment can be dated with the present second, and
// no later change with an earlier one. It returns that second.
func nextSecond() string {
	next := time.Now().Truncate(time.Second).Add(2 * time.Second)
	time.Sleep(time.Until(next) + time.Second) // the cluster's time is not exactly that of the machine
	return next.Format(time.RFC3339)
}

// startRestored starts a restored recovery node, and gives it an operational one.
func startRestored(restored *harness.Cluster, number uint32) {
	restored.Start(number)
	restored.ReplaceNode(1)
	restored.JoinWithoutWaiting(1)
	restored.MustRun("tke", "enroll", "--units", "1", "--yes")
	restored.MustRun("tke", "auto-recover")
	restored.WaitReady()
}

func TestARestoreFollowsTheIncrements(t *testing.T) {
	level.CI(t)
	t.Parallel()
	dir := t.TempDir()
	c := harness.NewCluster(t, 1, 1, harness.Configuration("keys: {purge_after: 1ms}"), func(c *harness.Cluster) {
		c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 5, new_keys_within: 1s, to: %q}\n", dir))
	})
	waitUntilSaved(t, c)
	keys, disabled := c.MustCreateKeys(1), c.MustCreateKeys(1).ID(0)
	c.MustRun("kms", "apikey", "create", "--name", "purger", "--role", "KeyPurge", "--secret-out", c.Path("purger"))
	var apiKey struct{ ID string }
	require.NoError(t, json.Unmarshal([]byte(c.MustRun("kms", "apikey", "create", "--name", "leaked", "--role", "Reader", "--output", "json")), &apiKey))
	waitUntilSaved(t, c)
	c.StartSlowRotation()
	c.MustRun("kms", "key", "disable", disabled)
	first, before := waitUntilSaved(t, c), nextSecond()
	c.MustRun("kms", "key", "delete", keys.ID(0), "--yes")
	c.MustRun("kms", "key", "purge", keys.ID(0), "--yes", "--api-key-file", c.Path("purger"))
	c.MustRun("tke", "rotation", "throttle", "off")
	c.WaitRotationState(client.StateRewrapped)
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitRotationState(client.StateComplete)
	c.MustRun("kms", "apikey", "delete", apiKey.ID, "--yes")
	require.NotEqual(t, first.File, waitUntilSaved(t, c).File, "a cutover needs a whole backup")
	c.Kill(c.All()...)

	restored := c.NewDrill(t)
	restore := []string{"cluster", "backup", "restore", "--yes", "--config", restored.Node(2).Path("node.yaml"), "--sealing-key", c.Node(2).Path("sealing.key")}
	c.Sub("AForgedIncrementEndsTheChain", func(t *testing.T) {
		chain := increment.Beside(first.File)
		original, err := os.ReadFile(chain.Path(2))
		i, decodeErr := increment.Decode(original)
		i.CreatedAt--
		forged, _ := increment.Encode(i.Header, i.Changes, func([sha256.Size]byte) ([]byte, error) { return i.Tag, nil })
		require.NoError(t, errors.Join(err, decodeErr, os.WriteFile(chain.Path(2), forged, 0o600)))
		out := strings.Join(strings.Fields(c.MustRun(append(restore, first.File, "--practice")...)), " ")
		require.NoError(t, errors.Join(os.WriteFile(chain.Path(2), original, 0o600), os.RemoveAll(restored.Node(2).DataDir())))
		require.Contains(t, out, increment.ErrNotAuthentic.Error())
		require.Contains(t, out, "With 1 increment,")
	})
	mustFail(t, c, "no readable backup", append(restore, dir, "--lost", "--before", "2020-01-01T00:00:00Z")...)

	file, done := c.Path("restore.order"), make(chan error, 1)
	go func() {
		_, err := c.Run(append(restore, dir, "--lost", "--before", before, "--incarnation", "3", "--order", file)...)
		done <- err
	}()
	c.WaitFor("the order", func() (bool, string) {
		info, err := os.Stat(file)
		return err == nil && info.Size() > 0 || len(done) > 0, fmt.Sprint(err)
	})
	shown := strings.Join(strings.Fields(c.MustRun("tke", "order", "sign", file, "--keynum", "1,2", "--lost", "--yes")), " ")
	require.NoError(t, <-done)
	require.Regexp(t, `Last increment: [0-9a-f]{64} State of: .* undone: 2 API key `+apiKey.ID+` "leaked" was deleted key `+keys.ID(0)+` ".*" was purged`, shown)
	require.NoError(t, os.WriteFile(restored.Node(2).Path("node.yaml"), fmt.Appendf(nil, "%s\nbackup: {every: 1h, keep: 5, to: %q}\n", restored.ReadFile("node-2/node.yaml"), dir), 0o600))
	startRestored(restored, 2)
	keys.In(restored).MustUnwrapAll()
	require.Contains(t, restored.MustRun("kms", "key", "show", disabled), "uspended")
	restored.WaitForOutput("it is of incarnation 1", "cluster", "status")
}
