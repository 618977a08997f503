package cli

import (
	"encoding/pem"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// readersOfFormat0 gives the commands for old data the files that commit 73211af5 has written.
func readersOfFormat0(t *testing.T) []fileReader {
	f, dir := newFakeNode(t), t.TempDir()
	const saved = "../tests/format0/testdata/73211af5.tar.gz"
	out, err := exec.CommandContext(t.Context(), "tar", "-xzf", saved, "-C", dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	convert := func(key string) string {
		to := filepath.Join(t.TempDir(), "new")
		return f.reading("cluster backup convert " + dir + "/node-1/data --sealing-key FILE --out " + to)(key)
	}
	lists, err := filepath.Glob(dir + "/tke/administrators-*.der")
	require.NoError(t, err)
	verify := f.reading("tke rotation receipt --verify FILE --administrators " + lists[len(lists)-1])
	receipt := pem.Block{Type: "TUMBLER RECEIPT", Bytes: mustRead(t, dir+"/receipts/quarantine.receipt")}
	return []fileReader{{
		name: "a sealing key of format 0", clean: string(mustRead(t, dir+"/node-1/sealing.key")),
		read: convert, want: succeeds, forms: []variant{unpadded, urlAlphabet},
	}, {
		name: "a receipt of format 0", clean: string(pem.EncodeToMemory(&receipt)),
		read: verify, want: succeeds, forms: []variant{inDER},
	}}
}
