package sealing

import (
	"bytes"
	"encoding/base64"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func writeTemp(t testing.TB, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
	return path
}

func withKeyFile(t testing.TB, content string) *Sealer {
	t.Helper()
	s, err := NewOpener(writeTemp(t, content), nil)
	require.NoError(t, err)
	return s
}

func newTestSpare(t testing.TB) (_ *Spare, secret string) {
	t.Helper()
	_, secret, public, err := NewSpare()
	require.NoError(t, err)
	spare, err := ReadSpare(writeTemp(t, public))
	require.NoError(t, err)
	return spare, secret
}

func TestASpareKeyIsAddedReplacedAndRemoved(t *testing.T) {
	first, firstSecret := newTestSpare(t)
	second, secondSecret := newTestSpare(t)
	s := withKeyFile(t, NewKeyFile())
	sealed, err := s.Seal(testKey)
	require.NoError(t, err)
	for _, s.Spare = range []*Spare{first, second, nil} {
		for _, isOld := range []bool{true, false} {
			_, err = s.Open(sealed)
			require.NoError(t, err)
			require.Equal(t, isOld, s.NeedsReseal())
			sealed, err = s.Seal(testKey)
			require.NoError(t, err)
		}
		for spare, secret := range map[*Spare]string{first: firstSecret, second: secondSecret} {
			key, _ := withKeyFile(t, secret).Open(sealed)
			require.Equal(t, spare == s.Spare, bytes.Equal(key, testKey))
		}
	}
	require.Len(t, sealed, 61, "without a spare key, the format is that of earlier releases")
}

func TestMistakesWithSpareKeysAreNamed(t *testing.T) {
	id, secret, public, err := NewSpare()
	require.NoError(t, err)
	mistype := strings.NewReplacer(id, "0123456789abcdef").Replace
	_, err = ReadSpare(writeTemp(t, secret))
	require.ErrorContains(t, err, "move it off this machine")
	_, err = ReadSpare(writeTemp(t, mistype(public)))
	require.ErrorContains(t, err, "damaged")
	for _, wrong := range []string{public, mistype(secret), secret[:50]} {
		_, err = FromKeyFile(writeTemp(t, wrong))
		require.ErrorContains(t, err, "not the secret half")
	}
	_, err = withKeyFile(t, secret).Seal(testKey)
	require.ErrorContains(t, err, "only a spare key")
}

// fixedDevice always unwraps to testKey.
type fixedDevice struct{}

func (fixedDevice) Wrap([]byte) ([]byte, error)   { return []byte("wrapped"), nil }
func (fixedDevice) Unwrap([]byte) ([]byte, error) { return bytes.Clone(testKey), nil }

func TestADeviceThatCannotDecryptSealsNothing(t *testing.T) {
	s := withKeyFile(t, NewKeyFile())
	s.Token = fixedDevice{}
	require.ErrorContains(t, s.SealWithToken(), "nothing was sealed")
}

func TestARejectedPINWaitsForTheOperator(t *testing.T) {
	guard := PINGuard(filepath.Join(t.TempDir(), "data", "pin-rejected"))
	begin := func() func(bool) error {
		t.Helper()
		settle, err := guard.Begin()
		require.NoError(t, err)
		return settle
	}
	needsOperator := func() {
		t.Helper()
		_, err := guard.Begin()
		require.ErrorIs(t, err, ErrPINRejected)
		require.NoError(t, os.Remove(string(guard)))
	}
	begin()
	require.NoError(t, guard.Record())
	needsOperator()

	t.Log("A crash during a login needs no operator.")
	for range 2 {
		begin()
		require.NoError(t, begin()(true))
	}

	t.Log("Two logins without an answer do. One that the token has not seen changes nothing.")
	begin()
	require.NoError(t, begin()(false))
	begin()
	needsOperator()

	link := filepath.Join(t.TempDir(), "link")
	require.NoError(t, os.Symlink("missing", link)) // even root cannot write below it
	_, err := PINGuard(filepath.Join(link, "pin-rejected")).Begin()
	require.ErrorContains(t, err, "the PIN was not tried")
}

// FuzzSealedWithSpare: the stored bytes open in both ways, and the spare key opens no others. Never
// write the file in testdata again: it shows that later releases open this format.
func FuzzSealedWithSpare(f *testing.F) {
	stored, err := os.ReadFile("testdata/sealed_with_spare.txt")
	require.NoError(f, err)
	secret, text, _ := strings.Cut(string(stored), "\n")
	sealed, err := base64.StdEncoding.DecodeString(text)
	require.NoError(f, err)
	spare, device := withKeyFile(f, secret), withKeyFile(f, NewKeyFile())
	device.TPM = fixedDevice{}
	for _, size := range []int{1, 2, 40, 90, 200, len(sealed) - 1, len(sealed)} {
		f.Add(sealed[:size])
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		key, _ := spare.Open(data)
		require.Equal(t, bytes.Equal(data, sealed), bytes.Equal(key, testKey))
		if key, err := device.Open(data); err == nil || bytes.Equal(data, sealed) {
			require.Equal(t, testKey, key)
		}
	})
}

// FuzzSpareLine: each half of a spare key has only one encoding.
func FuzzSpareLine(f *testing.F) {
	_, secret, public, err := NewSpare()
	require.NoError(f, err)
	f.Add(strings.TrimSpace(secret))
	f.Add(strings.TrimSpace(public))
	f.Fuzz(func(t *testing.T, line string) {
		if key, ok := parseSpareSecret(line); ok {
			seed, _ := key.Bytes()
			require.Equal(t, line, spareLine(spareSecretPrefix, key.PublicKey(), seed))
		}
		if key, ok := parseSparePublic(line); ok {
			require.Equal(t, line, spareLine(sparePublicPrefix, key, key.Bytes()))
		}
	})
}
