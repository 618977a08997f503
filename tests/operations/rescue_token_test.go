package operations_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
	"tumbler/tests/harness"
)

// createTokenKey creates a PKCS #11 token with a key. It returns a function that checks that the
// key still computes the same HMAC. The file token.key must have an API key of a KeyOperator.
func createTokenKey(t *testing.T, c *harness.Cluster) (mustHaveKey func()) {
	t.Helper()
	const pin, genericKeyGen, sha256HMAC = "the PIN of the user", 0x0350, 0x0251
	c.ReplaceFile("pin", pin)
	for _, line := range []string{
		"pkcs11 token create web --so-pin-file DIR/pin --pin-file DIR/pin",
		"pkcs11 config --token web --api-key-file DIR/token.key --out DIR/token.yaml",
	} {
		c.MustRun(strings.Fields(strings.ReplaceAll(line, "DIR", c.Dir))...)
	}
	config, err := client.ReadConfig(c.Path("token.yaml"))
	require.NoError(t, err)
	hmac := func(generate bool) []byte {
		m, err := module.New(config, func(problem string) { t.Error(problem) })
		require.NoError(t, err)
		defer m.Close()
		slots, err := m.Slots(true)
		require.NoError(t, err)
		require.Len(t, slots, 1)
		handle, err := m.OpenSession(slots[0], true)
		require.NoError(t, err)
		out := module.Buffer{Room: make([]byte, 32)}
		require.NoError(t, m.InSession(handle, func(s *module.Session) error {
			require.NoError(t, s.Login(ck.NormalUser, []byte(pin)))
			if generate {
				_, err := s.GenerateKey(ck.Mechanism{Type: genericKeyGen},
					ck.Template{ck.CKA_TOKEN: {1}, ck.CKA_SIGN: {1}, ck.CKA_VALUE_LEN: ck.Number(uint64(32))})
				require.NoError(t, err)
			}
			require.NoError(t, s.FindInit(ck.Template{}))
			keys, err := s.Find(2)
			require.NoError(t, err)
			require.Len(t, keys, 1)
			require.NoError(t, s.Init(ck.Sign, ck.Mechanism{Type: sha256HMAC}, keys[0]))
			return s.Process(ck.Sign, module.Part{Data: []byte("a message"), Output: &out})
		}))
		return out.Room
	}
	first := hmac(true)
	return func() { require.Equal(t, first, hmac(false)) }
}
