package audit

import (
	"bytes"
	"compress/gzip"
	"os"
	"path/filepath"
	"testing"
)

func TestNoLineOfARenamedFileIsSkipped(t *testing.T) {
	plain, unit := writeTwoFiles(t), newTestUnit(1).Identity()
	whole, cut := plain[0], bytes.IndexByte(plain[0], '\n')+1
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if _, err := w.Write(whole); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	for name, endings := range map[string]map[string][]byte{
		"numbered":     {".1": whole},
		"dateext":      {"-20261229.gz": packed.Bytes()},
		"create":       {"": nil, ".1": nil, ".2.gz": packed.Bytes()},
		"copy":         {"": whole, ".1": whole, ".2": whole[:cut]},
		"signed":       {"": whole, ".sha256": []byte("a1\n"), ".gz.asc": []byte("b2\n")},
		"copytruncate": {"": whole[cut:], ".1": whole[:cut]},
	} {
		dir := t.TempDir()
		for ending, content := range endings {
			if err := os.WriteFile(filepath.Join(dir, logFileName(unit, 1)+ending), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		files, err := Files(dir)
		lines := 0
		for _, file := range files {
			if err := Read(file, func(*Line) error { lines++; return nil }); err != nil {
				t.Error(err)
			}
		}
		if lines != bytes.Count(whole, []byte("\n")) || len(files) > 1 && name != "copytruncate" {
			t.Errorf("%s: %d lines in %q (%v)", name, lines, files, err)
		}
	}
}
