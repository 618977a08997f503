package audit

import (
	"bytes"
	"compress/gzip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
)

func TestCompressedAndConvertedFilesAreReadOrNamed(t *testing.T) {
	plain, unit := writeTwoFiles(t), newTestUnit(1).Identity()
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if _, err := w.Write(plain[0]); err != nil || w.Close() != nil {
		t.Fatal(err)
	}
	for _, c := range []struct {
		first   map[string][]byte // the forms of the first file, by their endings
		problem string
	}{
		{map[string][]byte{".gz": packed.Bytes()}, ""},
		{map[string][]byte{".1.gz": packed.Bytes()}, ""},
		{map[string][]byte{"": plain[0], ".gz": packed.Bytes()[:20]}, ""}, // gzip is still running
		{map[string][]byte{".gz": packed.Bytes()[:packed.Len()-4]}, "damaged or incomplete"},
		{map[string][]byte{".bz2": packed.Bytes()}, "damaged or incomplete"},
		{map[string][]byte{".zst": packed.Bytes()}, "decompress it first"},
		{map[string][]byte{"": bytes.ReplaceAll(plain[0], []byte("\n"), []byte("\r\n"))}, "CRLF"},
		{map[string][]byte{"": append([]byte("\ufeff"), plain[0]...)}, "byte order mark"},
		{map[string][]byte{"": []byte("\xff\xfe{\x00}\x00\n\x00")}, "UTF-16"},
	} {
		dir := t.TempDir()
		write := func(name string, content []byte) {
			if err := os.WriteFile(filepath.Join(dir, name), content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		write(logFileName(unit, 2), plain[1])
		for ending, content := range c.first {
			write(logFileName(unit, 1)+ending, content)
		}
		files, err := Files(dir)
		if err != nil || len(files) != 2 {
			t.Fatalf("the directory has the files %q (%v)", files, err)
		}
		lines := 0
		readErr := Read(files[0], func(*Line) error { lines++; return nil })
		_, verifyErr := Verify(files, []order.Identity{unit}, false)
		for _, err := range []error{readErr, verifyErr} {
			if (err == nil) != (c.problem == "") || err != nil && !strings.Contains(err.Error(), c.problem) {
				t.Errorf("%s: the error is %v, want %q", files[0], err, c.problem)
			}
		}
		if c.problem == "" && lines != bytes.Count(plain[0], []byte("\n")) {
			t.Errorf("%s has %d lines", files[0], lines)
		}
	}
}
