package operations_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// changeTables changes the tables of a store in place, and so also those that a snapshot shares.
func changeTables(t *testing.T, dataDir string, change func(table []byte)) {
	t.Helper()
	paths, _ := filepath.Glob(filepath.Join(dataDir, "state", "store-*", "*.sst"))
	require.NotEmpty(t, paths)
	for _, path := range paths {
		table, err := os.ReadFile(path)
		require.NoError(t, err)
		if len(table) < 64 { // a kill has left it unfinished
			continue
		}
		change(table)
		require.NoError(t, os.WriteFile(path, table, 0o600))
	}
}

// damageText returns a change that damages each place with a text.
func damageText(text string) func([]byte) {
	return func(table []byte) { copy(table, bytes.ReplaceAll(table, []byte(text), make([]byte, len(text)))) }
}

// cutLogs rotates the master key. After the clean-up, only the tables have the keys.
func cutLogs(c *harness.Cluster, keys *harness.Keys) {
	c.MustRun("tke", "auto-mk-rotate")
	keys.MustUnwrapAll()
	c.WaitForOutput("clean-up is done", "cluster", "status")
}

func TestTheKeysOfTheLastDiskSurviveItsDamage(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1)
	keys := c.MustImportKeys(300)
	older, flipped, holes := c.Path("older.tumbler"), c.Path("flipped.tumbler"), c.Path("holes.tumbler")
	c.MustRun("cluster", "backup", "save", older)
	cutLogs(c, keys)
	c.Kill(1, 2)
	save := func(path string) string {
		return c.MustRun("cluster", "backup", "save", path, "--config", c.Node(1).Path("node.yaml"))
	}
	flip := func(table []byte) { table[len(table)/2] ^= 1 }
	changeTables(t, c.Node(1).DataDir(), flip)
	require.Contains(t, save(flipped), "the checksums have corrected the damage")
	changeTables(t, c.Node(1).DataDir(), flip)
	changeTables(t, c.Node(1).DataDir(), damageText("\x01\x67key-150")) // its record
	changeTables(t, c.Node(1).DataDir(), func(table []byte) {
		if bytes.Contains(table, []byte("\x03\x66rotate")) { // the applied index, the orders and the units
			clear(table)
		}
	})
	require.Contains(t, save(holes), keys.ID(150))
	comparison := c.MustRun("cluster", "backup", "compare", holes, older)
	require.Contains(t, comparison, holes+" --keys-from "+older)
	require.Contains(t, comparison, "WARNING: records of keys")

	require.Zero(t, restoreNode1(t, c, flipped).NotTaken)
	keys.MustUnwrapAll()
	report := restoreNode1(t, c, holes, "--keys-from", older)
	require.Empty(t, report.NotTaken)
	require.Contains(t, kindsOf(report.Taken), "key")
	require.Contains(t, kindsOf(report.Warnings), "records of keys")
	keys.MustUnwrapAll()
	c.ReplaceNode(2)
	c.JoinWithoutWaiting(2)
	c.MustRun("tke", "enroll", "--units", "2", "--yes")
	mustRecover(t, c)
	cutLogs(c, keys)
}

func TestANodeFindsDamageAndStopsWhenTheOthersCanServe(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	const message = "a file of the store is damaged"
	c := harness.NewCluster(t, 2, 1)
	keys := c.MustImportKeys(300)
	cutLogs(c, keys)
	c.Kill(1, 2)
	changeTables(t, c.Node(1).DataDir(), func(table []byte) {
		if bytes.Contains(table, []byte("f\x01default\x00\x01key-")) { // the index of names, which no start reads
			table[10] ^= 1
		}
	})
	c.Start(1)
	c.WaitFor("a warning", func() (bool, string) {
		out, _ := c.Run("cluster", "status")
		return strings.Contains(out, "so do not stop it"), out
	})
	keys.MustUnwrapAll()
	c.MayEnd(1)
	c.StartWithoutWaiting(2)
	c.MustExitWithMessage(1, message)

	// A node that needs a damaged block ends in the same way.
	c.Kill(2)
	changeTables(t, c.Node(2).DataDir(), func(table []byte) { table[10] ^= 1 })
	c.StartWithoutWaiting(2)
	c.MustExitWithMessage(2, message)
	for _, number := range []uint32{1, 2} {
		log := c.Node(number).Log(t)
		require.Contains(t, log, "then delete nothing")
		require.NotContains(t, log, "goroutine ")
	}
}
