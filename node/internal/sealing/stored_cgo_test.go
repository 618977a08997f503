//go:build cgo

package sealing

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/keystore/pkcs11"
	"tumbler/tests/fixtures/softhsm"
)

func TestStoredKeysOpenWithTheirToken(t *testing.T) {
	cards, s := softhsm.New(t, "nodes"), withKeyFile(t, NewKeyFile())
	token := pkcs11.SealingKey{Module: cards.Module, PIN: func() (string, error) { return softhsm.PIN, nil }}
	for _, token.Token = range []string{"unplugged", "nodes"} { // the second lacks the key
		s.Token = token
		_, err := s.Open(readStored(t, "token.sealed"))
		require.Error(t, err)
		require.Equal(t, token.Token == "unplugged", IsTemporary(err), err)
	}
	cards.ImportAES("nodes", "unseal", readStored(t, "token.aes"))
	mustOpenStored(t, s, "token", "token-spare")
}
