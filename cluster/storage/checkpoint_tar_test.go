package storage

import (
	"archive/tar"
	"bytes"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func FuzzCheckpointTar(f *testing.F) {
	dir := f.TempDir()
	check(os.MkdirAll(filepath.Join(dir, "a", "b"), 0o700))
	check(os.WriteFile(filepath.Join(dir, "a", "file"), []byte("content"), 0o600))
	var good bytes.Buffer
	check(writeTar(&good, dir))
	f.Add(good.Bytes())
	f.Add(good.Bytes()[:600])
	for _, header := range []tar.Header{
		{Name: "file", Typeflag: tar.TypeReg, Mode: 0o644}, {Name: "file", Typeflag: tar.TypeReg, Mode: 0o600, Uname: "root"},
		{Name: "dir/", Typeflag: tar.TypeDir, Mode: 0o700, Format: tar.FormatGNU}, {Name: "./file", Typeflag: tar.TypeReg, Mode: 0o600},
	} {
		var other bytes.Buffer
		w := tar.NewWriter(&other)
		check(w.WriteHeader(&header))
		check(w.Close())
		f.Add(other.Bytes())
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		above := t.TempDir()
		into := filepath.Join(above, "into")
		check(os.Mkdir(into, 0o700))
		err := extractTar(bytes.NewReader(b), into)
		if left := must(os.ReadDir(above)); len(left) != 1 {
			t.Errorf("a file was written outside of the directory: %v", left)
		}
		if err != nil {
			return
		}
		var again bytes.Buffer
		check(writeTar(&again, into))
		if !bytes.Equal(again.Bytes(), b) {
			t.Errorf("%x is unpacked, but packed again as %x", b, again.Bytes())
		}
	})
}

func TestCheckpointTarSize(t *testing.T) {
	dir, into := t.TempDir(), t.TempDir()
	long := strings.Repeat("long-name-", 20)
	check(os.MkdirAll(filepath.Join(dir, "sub", long, "empty"), 0o700))
	check(os.WriteFile(filepath.Join(dir, "sub", long, long), bytes.Repeat([]byte("x"), 1000), 0o600))
	check(os.WriteFile(filepath.Join(dir, "nothing"), nil, 0o600))
	check(os.WriteFile(filepath.Join(dir, "block"), make([]byte, 512), 0o600))
	var b bytes.Buffer
	check(writeTar(&b, dir))
	if size := must(tarSize(dir)); size != int64(b.Len()) {
		t.Errorf("writeTar wrote %d bytes, tarSize returned %d", b.Len(), size)
	}
	check(extractTar(bytes.NewReader(b.Bytes()), into))
	var again bytes.Buffer
	check(writeTar(&again, into))
	if !bytes.Equal(b.Bytes(), again.Bytes()) {
		t.Error("the unpacked directory differs from the packed one")
	}
	check(os.Symlink("/etc/passwd", filepath.Join(dir, "link")))
	if err := writeTar(io.Discard, dir); err == nil {
		t.Error("writeTar accepted a symbolic link")
	}
}

func TestCheckpointTarRejectsUnsafeEntries(t *testing.T) {
	for name, header := range map[string]tar.Header{
		"a path above the directory": {Name: "../out", Typeflag: tar.TypeReg, Mode: 0o600},
		"an absolute path":           {Name: "/tmp/out", Typeflag: tar.TypeReg, Mode: 0o600},
		"a symbolic link":            {Name: "link", Typeflag: tar.TypeSymlink, Linkname: "/etc/passwd"},
		"a device":                   {Name: "device", Typeflag: tar.TypeChar},
		"an extended attribute":      {Name: "file", Typeflag: tar.TypeReg, PAXRecords: map[string]string{"comment": "x"}},
	} {
		var b bytes.Buffer
		w := tar.NewWriter(&b)
		check(w.WriteHeader(&header))
		check(w.Close())
		if err := extractTar(&b, t.TempDir()); err == nil {
			t.Errorf("extractTar accepted an entry with: %s", name)
		}
	}
}

func TestOnlyLinksToSyncedFilesAreNotSyncedAgain(t *testing.T) {
	earlier, dir := t.TempDir(), t.TempDir()
	for _, path := range []string{earlier + "/copied", earlier + "/linked", dir + "/copied", dir + "/new"} {
		check(os.WriteFile(path, []byte("the same"), 0o600))
	}
	check(os.Link(earlier+"/linked", dir+"/linked"))
	synced := ""
	check(syncTree(dir, earlier, func(path string) error {
		synced += must(filepath.Rel(dir, path)) + " "
		return nil
	}))
	if synced != "copied new . " {
		t.Errorf("these were synced: %s", synced)
	}
}
