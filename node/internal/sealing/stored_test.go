package sealing

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/swtpm"
)

// storedDir has the file key testKey as release 0.4.0 has sealed it, and the keys that open it.
// Never write these files again: every later release must open them.
const storedDir = "testdata/0.4.0/"

func readStored(t *testing.T, name string) []byte {
	t.Helper()
	data, err := os.ReadFile(storedDir + name)
	require.NoError(t, err)
	return data
}

func mustOpenStored(t *testing.T, s *Sealer, names ...string) {
	t.Helper()
	for _, name := range names {
		key, err := s.Open(readStored(t, name+".sealed"))
		require.NoError(t, err, name)
		require.Equal(t, testKey, key, name)
	}
}

func TestStoredKeysOpenWithTheirTPM(t *testing.T) {
	chip, s := swtpm.New(t), withKeyFile(t, NewKeyFile())
	chip.PowerOff()
	require.NoError(t, os.WriteFile(chip.StateFile(), readStored(t, "swtpm.state"), 0o600))
	chip.PowerOn()
	s.TPM = TPM(chip.Socket)
	mustOpenStored(t, s, "tpm", "tpm-spare")
}

func TestStoredKeysOpenWithTheirSpareKey(t *testing.T) {
	spare, s := withKeyFile(t, string(readStored(t, "spare.key"))), withKeyFile(t, string(readStored(t, "sealing.key")))
	mustOpenStored(t, spare, "keyfile-spare", "tpm-spare", "token-spare")
	mustOpenStored(t, s, "keyfile-spare")

	var err error
	s.Spare, err = ReadSpare(storedDir + "spare.pub")
	require.NoError(t, err)
	sealed, err := s.Seal(testKey)
	require.NoError(t, err)
	_, err = spare.Open(sealed)
	require.NoError(t, err, "the stored public half must still seal for the stored secret half")
}
