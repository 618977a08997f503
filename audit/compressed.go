package audit

import (
	"compress/bzip2"
	"compress/gzip"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"os"
	"path/filepath"
	"regexp"
	"slices"
)

// compression matches the endings of compressed files.
const compression = `\.(gz|bz2|xz|zst|lz4|lz|lzma|lzo|br|zip|7z|Z)`

var (
	// compressedName matches the name of a log file that somebody has compressed after its end.
	compressedName = regexp.MustCompile(`\.jsonl[^/]*` + compression + `$`)
	// anyLogName matches the name of a log file with the number or date that logrotate adds, or
	// compressed, but not that of its checksum or signature. The first part is the name that the
	// node gave it.
	anyLogName = regexp.MustCompile(`^(.*?\.jsonl)([._-]\d[\d._-]*|.*` + compression + `)?$`)
)

// plainName returns the name of a file without its directory, and without an added ending.
func plainName(path string) string {
	return anyLogName.ReplaceAllString(filepath.Base(path), "$1")
}

// listWithCompressed is like listFiles, but also returns compressed and renamed files. It leaves
// out a file only if that is a copy of one that it returns.
func listWithCompressed(dir string) (files []string, _ error) {
	entries, err := os.ReadDir(dir) // sorted by name, so a file comes before its compressed copies
	forms := map[string][]string{}
	for _, e := range entries {
		name, path := plainName(e.Name()), filepath.Join(dir, e.Name())
		hasAll := func(other string) bool { return isCopy(path, other) }
		addsNothing := func(other string) bool { return isCopy(other, path) }
		if logFileNumber(name) != 0 && !slices.ContainsFunc(forms[name], hasAll) {
			forms[name] = append(slices.DeleteFunc(forms[name], addsNothing), path)
		}
	}
	for _, name := range slices.Sorted(maps.Keys(forms)) {
		files = append(files, forms[name]...)
	}
	return files, err
}

// isCopy reports whether the file original begins with all lines of the file path. A compressed
// file beside its original may be unreadable, since the compression may still be running.
func isCopy(path, original string) bool {
	sum, lines, err := hashLines(path, math.MaxInt)
	want, found, _ := hashLines(original, lines) // whoever reads the original gets its error
	isBeside := compressedName.MatchString(path) && path == original+filepath.Ext(path)
	return sum == want && (err == nil || isBeside && found > 0)
}

// hashLines returns a hash of the first lines of a file, at most limit, and the number of all its
// lines. Data without any complete line is an error.
func hashLines(path string, limit int) (sum string, lines int, _ error) {
	file, err := os.Open(path)
	if err != nil {
		return "", 0, err
	}
	defer file.Close()
	hash := sha256.New()
	torn, err := readFileLines(file, func(text []byte) error {
		if lines++; lines <= limit {
			fmt.Fprintf(hash, "%s\n", text)
		}
		return nil
	})
	if err == nil && torn > 0 && lines == 0 {
		err = io.ErrUnexpectedEOF
	}
	return string(hash.Sum(nil)), lines, err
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
