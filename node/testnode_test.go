package node

import (
	"encoding/base64"
	"os"
	"path/filepath"
	"testing"
	"time"

	"tumbler/tests/fixtures/authority"
)

// newTestNode returns a node without open ports for clients. It belongs to no cluster yet.
func newTestNode(t *testing.T) *Node {
	t.Helper()
	keys := filepath.Join(t.TempDir(), "keys")
	writeFile(t, keys, base64.StdEncoding.EncodeToString(make([]byte, 32))+"\n", 0o600)
	config := Config{
		Instance: "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", Number: 1, Role: RoleOperational,
		DataDir: t.TempDir(), Listen: Listen{Host: "127.0.0.1", Advertise: "127.0.0.1"}, TLS: issueCertificate(t),
		Sealing: Sealing{KeyFile: keys}, Disk: Disk{MinFree: 2, Reserve: 1}, Audit: Audit{FileSize: 1, FileAge: time.Hour}, Log: Log{Level: "error"},
	}
	log := openLog(config, t.Output())
	t.Cleanup(log.Close)
	n, err := openNode(t.Context(), config, log, make(chan error, 1))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.close(); err != nil {
			t.Error(err)
		}
	})
	return n
}

// issueCertificate returns a certificate for node 1.
func issueCertificate(t *testing.T) TLS {
	t.Helper()
	files := authority.New(t).Issue("tumbler://node/1")
	return TLS{CA: files.CA, Cert: files.Cert, Key: files.Key}
}

func writeFile(t *testing.T, path, content string, mode os.FileMode) {
	t.Helper()
	if err := os.WriteFile(path, []byte(content), mode); err != nil {
		t.Fatal(err)
	}
	if err := os.Chmod(path, mode); err != nil {
		t.Fatal(err)
	}
}
