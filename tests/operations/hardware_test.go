package operations_test

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/swtpm"
	"tumbler/tests/harness"
)

// setSealing replaces the keys below "sealing" in a node's configuration.
func setSealing(c *harness.Cluster, number uint32, keys ...string) {
	name := fmt.Sprintf("node-%d/node.yaml", number)
	c.ReplaceFile(name, regexp.MustCompile(`(?m)^sealing: .*$`).ReplaceAllLiteralString(c.ReadFile(name), "sealing: {"+strings.Join(keys, ", ")+"}"))
}

func byTPM(tpm *swtpm.TPM) string { return fmt.Sprintf("type: tpm, tpm_device: %q", tpm.Socket) }

// spareKey has the id of a spare key, the path of its secret half, and the setting for nodes.
type spareKey struct{ id, secret, setting string }

func newSpareKey(t *testing.T, c *harness.Cluster) spareKey {
	name := filepath.Join(t.TempDir(), "spare")
	id := regexp.MustCompile(`id (\w+)`).FindStringSubmatch(c.MustRun("node", "spare-key", name))[1]
	return spareKey{id, name + ".key", fmt.Sprintf("spare_public_key: %q", name+".pub")}
}

// restartSealed starts a node with other settings, and waits until they have sealed its file.
func restartSealed(t *testing.T, c *harness.Cluster, number uint32, keys ...string) (report client.NodeSealing) {
	t.Helper()
	if c.Node(number).Running() {
		c.Stop(number)
	}
	setSealing(c, number, keys...)
	c.Start(number)
	c.WaitFor("the node to report its sealing", func() (bool, string) {
		list, err := c.Admin(number).Members(t.Context())
		for _, m := range list.Members {
			if m.Number == number {
				report = m.Sealing
			}
		}
		return report.Type != "", fmt.Sprint(err)
	})
	return report
}

// mustNotStart returns the exit code of a stopped node that must refuse to start.
func mustNotStart(t *testing.T, c *harness.Cluster, number uint32, message string) int {
	t.Helper()
	file := fmt.Sprintf("node-%d/data/unit/unit.sealed", number)
	before := c.ReadFile(file)
	c.StartWithoutWaiting(number)
	c.MustExitWithMessage(number, message)
	require.True(t, before == c.ReadFile(file), "the start has changed the unit's file")
	return c.WaitExit(number)
}

// waitForStatusText sends SIGHUP to a node, which saves the wait for its next check.
func waitForStatusText(c *harness.Cluster, number uint32, pattern string) {
	c.WaitFor("the status to match "+pattern, func() (bool, string) {
		c.Hangup(number)
		out, _ := c.Run("cluster", "status", "--verbose")
		return regexp.MustCompile(pattern).MatchString(strings.Join(strings.Fields(out), " ")), out
	})
}

// startOnHardware starts five nodes without key files, rotates their master key, and restarts them.
func startOnHardware(t *testing.T, device func(number uint32) string, options ...func(*harness.Cluster)) (c *harness.Cluster, keys *harness.Keys, spare spareKey) {
	c = harness.NewCluster(t, 3, 2, append(options, harness.QuickTakeover, func(c *harness.Cluster) {
		spare = newSpareKey(t, c)
		for _, n := range c.Nodes {
			setSealing(c, n.Number, device(n.Number), spare.setting)
			require.NoError(t, os.Rename(n.Path("sealing.key"), n.Path("unused.key")))
		}
	})...)
	keys = c.MustCreateKeys(3)
	c.MustRun("tke", "auto-mk-rotate")
	c.Kill(c.All()...)
	c.Start(c.All()...)
	keys.MustUnwrapAll()
	waitForStatusText(c, 1, `SEALING( Node \d:? (tpm|pkcs11), and the spare key `+spare.id+`){5}`)
	return c, keys, spare
}

// restoreOnOtherHardware restores a backup of node 4 with the spare key, and adds the other four
// nodes. All have new directories and new devices.
func restoreOnOtherHardware(t *testing.T, c *harness.Cluster, keys *harness.Keys, spare spareKey, backup string, device func() string) {
	other := c.NewDrill(t)
	for _, number := range other.All() {
		setSealing(other, number, device(), spare.setting)
	}
	restore := []string{"cluster", "backup", "restore", backup, "--config", other.Node(4).Path("node.yaml"), "--lost", "--yes"}
	mustFail(t, c, spare.id, restore...)
	mustFail(t, c, spare.id, append(restore, "--sealing-key", newSpareKey(t, c).secret)...)
	require.Contains(t, c.MustRun(append(restore, "--sealing-key", spare.secret)...), "has decrypted all")
	require.NoError(t, os.Remove(spare.secret))
	other.Start(4)
	for _, number := range []uint32{1, 2, 3, 5} {
		other.ReplaceNode(number)
		other.JoinWithoutWaiting(number)
	}
	other.MustRun("tke", "enroll", "--units", "1,2,3,5", "--yes")
	other.MustRun("tke", "auto-recover")
	other.WaitReady()
	keys.In(other).MustUnwrapAll()
}

func TestTPMsSealACluster(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	tpms, backups := map[uint32]*swtpm.TPM{}, t.TempDir()
	c, keys, spare := startOnHardware(t, func(number uint32) string {
		tpms[number] = swtpm.New(t)
		return byTPM(tpms[number])
	}, func(c *harness.Cluster) {
		c.ReplaceFile("node-4/node.yaml", c.ReadFile("node-4/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 2, to: %q}\n", backups))
	})
	another := swtpm.New(t)

	c.Sub("WithAnotherTPMADiskNeedsTheSpareKey", func(t *testing.T) {
		c.Stop(5)
		tpms[5].PowerOff()
		setSealing(c, 5, "key_file: unused.key", fmt.Sprintf("tpm_device: %q", tpms[5].Socket))
		require.Equal(t, 1, mustNotStart(t, c, 5, "cannot reach the TPM"), "a supervisor must try again")
		setSealing(c, 5, byTPM(another), spare.setting)
		require.Equal(t, 78, mustNotStart(t, c, 5, "another TPM has sealed"))
		rescue := func(flags ...string) []string {
			return append([]string{"cluster", "backup", "save", filepath.Join(t.TempDir(), "rescue")}, flags...)
		}
		mustFail(t, c, spare.id, rescue("--config", c.Node(5).Path("node.yaml"))...)
		c.MustRun(rescue("--data-dir", c.Node(5).DataDir(), "--sealing-key", spare.secret)...)
		restartSealed(t, c, 5, byTPM(another), spare.setting, fmt.Sprintf("key_file: %q", spare.secret))
		waitForStatusText(c, 5, "node 5 no longer needs sealing.key_file")
	})
	c.Sub("ToAKeyFileAndBack", func(t *testing.T) {
		require.Equal(t, client.NodeSealing{Type: "keyfile"}, restartSealed(t, c, 5, "key_file: unused.key", fmt.Sprintf("tpm_device: %q", another.Socket)))
		require.Equal(t, spare.id, restartSealed(t, c, 5, "key_file: unused.key", spare.setting).SpareKey)
		restartSealed(t, c, 5, "key_file: unused.key", byTPM(another))
		require.Equal(t, client.NodeSealing{Type: "tpm"}, restartSealed(t, c, 5, byTPM(another)))
		waitForStatusText(c, 5, "node 5 has no second way to unseal")
	})
	var files []string
	c.Sub("WithASpareKeyBackupsOutliveTheTPM", func(t *testing.T) {
		another.PowerOff()
		tpms[4].PowerOff()
		waitForStatusText(c, 4, "node 4 could not start again.*cannot reach the TPM")
		mustFail(t, c, "was saved, but", "cluster", "backup", "save", "--unit", "5", filepath.Join(t.TempDir(), "backup"))
		c.MustRun("cluster", "backup", "save", "--unit", "4", filepath.Join(t.TempDir(), "backup"))
		files, _ = filepath.Glob(backups + "/*.tumbler")
		for _, file := range files {
			require.NoError(t, os.Remove(file))
		}
		c.WaitFor("a backup in place of the deleted ones", func() (bool, string) {
			files, _ = filepath.Glob(backups + "/*.tumbler")
			return len(files) > 0, ""
		})
	})
	c.Kill(c.All()...)
	require.NotEmpty(t, files)
	restoreOnOtherHardware(t, c, keys, spare, files[0], func() string { return byTPM(swtpm.New(t)) })
}
