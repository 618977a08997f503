//go:build cgo

package operations_test

import (
	"crypto/rand"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/softhsm"
)

func TestATokenSealsACluster(t *testing.T) {
	// A token for each node, before and after the restore.
	labels := []string{"1", "2", "3", "4", "5", "6", "7", "8", "9", "10"}
	cards, dir := softhsm.New(t, labels...), t.TempDir()
	addKey := func(token, label string) {
		file := filepath.Join(dir, "key")
		mustWrite(t, file, (rand.Text() + rand.Text())[:32])
		out, err := exec.Command("softhsm2-util", "--import", file, "--aes", "--token", token, "--label", label,
			"--id", fmt.Sprintf("%x", label), "--pin", softhsm.PIN).CombinedOutput()
		require.NoError(t, err, "%s", out)
	}
	for _, token := range labels {
		addKey(token, "unseal")
		mustWrite(t, filepath.Join(dir, token), softhsm.PIN+"\n")
	}
	addKey("1", "next")
	byToken := func(token uint32, key string) string {
		return fmt.Sprintf(`type: pkcs11, pkcs11: {module: %q, token: "%d", key: %s, pin_file: "%s/%[2]d"}`, cards.Module, token, key, dir)
	}
	c, keys, spare := startOnHardware(t, func(number uint32) string { return byToken(number, "unseal") })
	pin, guard := filepath.Join(dir, "1"), filepath.Join(c.Node(1).DataDir(), "pin-rejected")

	c.Sub("TheCheckNotesAWrongPIN", func(t *testing.T) {
		mustWrite(t, pin, "000000")
		waitForStatusText(c, 1, "node 1 could not start again.*rejected the PIN")
		mustWrite(t, pin, softhsm.PIN)
		require.NoError(t, os.Remove(guard))
		waitForStatusText(c, 1, "^HEALTHY")
	})
	// The right PIN would succeed, so a refusal with it shows that the node has not tried.
	c.Sub("RestartsTryAWrongPINOnce", func(t *testing.T) {
		c.Stop(1)
		for _, text := range []string{"000000", softhsm.PIN} {
			mustWrite(t, pin, text)
			require.Equal(t, 78, mustNotStart(t, c, 1, "rejected the PIN"))
		}
		require.NoError(t, os.Remove(guard))
	})
	c.Sub("TheKeyIsReplaced", func(t *testing.T) {
		setSealing(c, 1, byToken(1, "missing"))
		mustNotStart(t, c, 1, "it has 0 secret keys")
		setSealing(c, 1, byToken(6, "unseal"))
		mustNotStart(t, c, 1, "check that this key has sealed the file")
		restartSealed(t, c, 1, byToken(1, "next"))
		require.Contains(t, c.ReadFile("node-1/data/unit/unit.sealed"), "next\x00")
	})
	c.Kill(c.All()...)
	c.UseCards()
	rescue, token := filepath.Join(dir, "rescue"), uint32(5)
	c.MustRun("cluster", "backup", "save", "--config", c.Node(4).Path("node.yaml"), rescue)
	cards.Remove("4")
	restoreOnOtherHardware(t, c, keys, spare, rescue, func() string {
		token++
		return byToken(token, "unseal")
	})
}
