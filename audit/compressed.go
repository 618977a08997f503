package audit

import (
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
)

// compressedName matches the name of a log file that somebody has compressed after its end. The
// first part is the name that the node gave it.
var compressedName = regexp.MustCompile(`^(.*\.jsonl)\.(?:.*\.)?(gz|bz2|xz|zst|lz4|lz|lzma|lzo|br|zip|7z|Z)$`)

// plainName returns the name of a file without its directory, and without the ending of a
// compressed file.
func plainName(path string) string {
	return compressedName.ReplaceAllString(filepath.Base(path), "$1")
}

// listWithCompressed is like listFiles, but also returns compressed files. Of a file that is there
// in several forms it returns one, and prefers the one that is not compressed.
func listWithCompressed(dir string) (files []string, _ error) {
	entries, err := os.ReadDir(dir) // sorted by name, so a file comes before its compressed copies
	listed := map[string]bool{}
	for _, e := range entries {
		if name := plainName(e.Name()); logFileNumber(name) != 0 && !listed[name] {
			listed[name], files = true, append(files, filepath.Join(dir, e.Name()))
		}
	}
	return files, err
}

// readFileLines is readLines for a file that may be compressed.
func readFileLines(file *os.File, f func(text []byte) error) (torn int64, err error) {
	var r io.Reader
	switch ending := filepath.Ext(file.Name()); {
	case ending == ".gz":
		if r, err = gzip.NewReader(file); err != nil {
			return 0, damagedError(file.Name(), err)
		}
	case ending == ".bz2":
		r = bzip2.NewReader(file)
	case compressedName.MatchString(file.Name()):
		return 0, &Problem{file.Name(), 0, "the file is compressed, and only gzip and bzip2 can be read: decompress it first"}
	default:
		return readLines(file, f)
	}
	return readLines(decompressor{r, file.Name()}, f)
}

// decompressor adds the path of its file to the errors of a Reader.
type decompressor struct {
	io.Reader
	path string
}

func (d decompressor) Read(p []byte) (int, error) {
	n, err := d.Reader.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		err = damagedError(d.path, err)
	}
	return n, err
}

func damagedError(path string, cause error) error {
	return &Problem{path, 0, fmt.Sprintf("the compressed file is damaged or incomplete (%v): use another copy", cause)}
}
