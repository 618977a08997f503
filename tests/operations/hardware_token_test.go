//go:build cgo

package operations_test

import (
	"crypto/rand"
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/softhsm"
)

func TestATokenSealsACluster(t *testing.T) {
	level.CI(t)
	// A token for each node, before and after the restore. Nodes share one only where they start
	// one after the other: SoftHSM2 fails some logins that come at the same moment.
	labels := []string{"1", "2", "3", "4", "5", "6", "7", "8", "9", "10"}
	cards, dir := softhsm.New(t, labels...), t.TempDir()
	addKey := func(token, label string) { cards.ImportAES(token, label, []byte(rand.Text() + rand.Text())[:32]) }
	for _, token := range labels {
		addKey(token, "unseal")
	}
	addKey("2", "next")
	byToken := func(number, token uint32, key string) string {
		pin := filepath.Join(dir, fmt.Sprint(number))
		mustWrite(t, pin, softhsm.PIN+"\n")
		return fmt.Sprintf(`type: pkcs11, pkcs11: {module: %q, token: "%d", key: %s, pin_file: %q}`, cards.Module, token, key, pin)
	}
	c, keys, spare := startOnHardware(t, func(number uint32) string { return byToken(number, number, "unseal") })
	rescue := filepath.Join(dir, "rescue")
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
		mustFail(t, c, "rejected the PIN", "cluster", "backup", "save", "--config", c.Node(1).Path("node.yaml"), rescue+"-1")
		require.NoError(t, os.Remove(guard))
	})
	c.Sub("AnotherKeyOpensNothing", func(t *testing.T) {
		tried := filepath.Join(c.Node(1).DataDir(), "pin-tried")
		mustWrite(t, tried, "") // as after a power cut during a login
		setSealing(c, 1, byToken(1, 1, "missing"))
		mustNotStart(t, c, 1, "it has 0 secret keys")
		require.NoFileExists(t, tried)
		setSealing(c, 1, byToken(1, 6, "unseal"))
		mustNotStart(t, c, 1, "check that this key has sealed the file")
	})
	c.Sub("WithoutTheTokenToAKeyFileAndToThatOfNode2", func(t *testing.T) {
		secret, err := os.ReadFile(spare.secret)
		require.NoError(t, err)
		mustWrite(t, c.Node(1).Path("both.key"), c.ReadFile("node-1/unused.key")+string(secret))
		restartSealed(t, c, 1, "key_file: both.key", spare.setting)
		waitForStatusText(c, 1, "node 1 has the secret half of a spare key")
		require.False(t, restartSealed(t, c, 1, "key_file: unused.key", byToken(1, 2, "unseal")).HasSpareSecret)
	})
	c.Sub("TheKeyIsReplaced", func(t *testing.T) {
		restartSealed(t, c, 1, byToken(1, 2, "next"))
		require.Contains(t, c.ReadFile("node-1/data/unit/unit.sealed"), "next\x00")
	})
	c.Kill(c.All()...)
	c.MustRun("cluster", "backup", "save", "--config", c.Node(4).Path("node.yaml"), rescue)
	c.MustRun("cluster", "backup", "save", "--config", c.Node(2).Path("node.yaml"), rescue+"-2") // it shares its token
	cards.Remove("4")
	token := uint32(5)
	restoreOnOtherHardware(t, c, keys, spare, rescue, func() string {
		token++
		return byToken(token, token, "unseal")
	})
}
