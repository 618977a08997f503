package format0

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"encoding/asn1"
	"encoding/binary"
	"io"
	"os"
	"path"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
)

// frozenFile returns the first file of the frozen data whose name matches a pattern.
func frozenFile(t testing.TB, pattern string) []byte {
	data, err := os.ReadFile("../../../tests/format0/testdata/73211af5.tar.gz")
	require.NoError(t, err)
	unzipped, err := gzip.NewReader(bytes.NewReader(data))
	require.NoError(t, err)
	for files := tar.NewReader(unzipped); ; {
		header, err := files.Next()
		require.NoError(t, err)
		if found, _ := path.Match(pattern, header.Name); found {
			content, err := io.ReadAll(files)
			require.NoError(t, err)
			return content
		}
	}
}

func TestEverySignatureOfAReceiptIsVerified(t *testing.T) {
	for name, messages := range map[string]func(*order.Evidence) [][]byte{
		"parts": func(e *order.Evidence) [][]byte {
			return [][]byte{e.Order.Signatures[1].Bytes, e.Approvals[0].Signatures[0].Bytes, e.Statements[0].Signature[:]}
		},
		"cancelled":  func(e *order.Evidence) [][]byte { return [][]byte{e.Cancel.Signatures[0].Bytes} },
		"quarantine": func(e *order.Evidence) [][]byte { return [][]byte{e.Quarantines[0].Signatures[0].Bytes} },
	} {
		e, _, err := decodeEvidence(frozenFile(t, "receipts/"+name+".receipt"))
		require.NoError(t, err)
		admins, err := order.DecodeAdministrators(e.Administrators)
		require.NoError(t, err)
		for i, signature := range messages(e) {
			_, err = verifyEvidence(e, admins)
			require.NoError(t, err)
			signature[len(signature)-1] ^= 1
			_, err = verifyEvidence(e, admins)
			require.ErrorContains(t, err, "sign", "%s: signature %d is wrong", name, i)
			signature[len(signature)-1] ^= 1
		}
	}
}

func FuzzEvidence(f *testing.F) {
	for _, name := range []string{"orders/rotate.order", "orders/commit.order", "receipts/cancelled.receipt"} {
		f.Add(frozenFile(f, name))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		isSigningRequest(data)
		e, _, err := decodeEvidence(data)
		if err != nil || bytes.Contains(data, []byte("-----BEGIN")) {
			return
		}
		again, err := e.Encode()
		require.NoError(t, err)
		require.Equal(t, data, again)
		_, err = order.DecodeEvidence(data)
		require.Error(t, err, "a receipt cannot have both formats")
		_, err = unmarshalDER[[]asn1.RawValue](append(data, 0))
		require.Error(t, err)
	})
}

// FuzzBackup checks that the parts of an accepted backup are within it. Only a part of the manifest
// is decoded, so a backup does not encode to the same bytes.
func FuzzBackup(f *testing.F) {
	f.Add(frozenFile(f, "first.tumbler"))
	f.Add([]byte(backupHead))
	f.Fuzz(func(t *testing.T, data []byte) {
		b, err := readBackup(bytes.NewReader(data), int64(len(data)))
		if err != nil {
			return
		}
		unit, _ := b.unitFile()
		require.Less(t, b.State.Size+int64(len(unit)), int64(len(data)))
	})
}

func FuzzSealedKey(f *testing.F) {
	name := filepath.Join(f.TempDir(), "sealing.key")
	keys := append([]byte("# the second key has sealed the file\n"), frozenFile(f, "node-1/sealing.key")...)
	require.NoError(f, os.WriteFile(name, append(keys, frozenFile(f, "node-3/sealing.key")...), 0o600))
	s, err := newSealer(name)
	require.NoError(f, err)
	file := frozenFile(f, "node-3/data/unit/unit.sealed")[len(unitHead):]
	sealed := file[4 : 4+binary.BigEndian.Uint32(file)]
	want, err := s.Open(sealed)
	require.NoError(f, err)
	f.Add(sealed)
	f.Add([]byte{sealedKeyTag, 200})
	f.Fuzz(func(t *testing.T, sealed []byte) {
		if key, err := s.Open(sealed); err == nil {
			require.Equal(t, want, key)
		}
	})
}
