package auditcopy

import (
	"bufio"
	"bytes"
	"cmp"
	"compress/bzip2"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
)

const (
	maxCopyLine = 1 << 20 // bytes of a line of a copy. Longer ones are not ours
	maxFindings = 20
)

// Set has the files of audit logs that some copies contain. It keeps their lines in a temporary
// file without a name, and about 50 bytes for each line in memory.
type Set struct {
	Files    []*File   // sorted by crypto unit and number
	Findings []Finding // the first few

	byName map[Name]*File
	spool  *os.File
	writer *bufio.Writer
	size   int64 // of spool, with what writer has
}

// Finding is a line of a copy that no node can have sent together with the others.
type Finding struct {
	Path    string
	Line    uint64
	Message string
}

// File is a file of an audit log, as far as the copies have it.
type File struct {
	Name
	Path       string // the first copy that has it, and its name, for messages
	Node       uint32 // as the records say. No signature covers that
	First      uint64 // the lowest number of a line
	Duplicates uint64 // lines that came again, with the same bytes

	set   *Set
	lines map[uint64]span
	parts map[uint64][][]byte // of the lines whose other parts have not come yet
}

// span is the place of a line in Set.spool.
type span struct {
	offset int64
	size   int
}

// Open reads the copies among some files, and returns the paths of the others. If a copy and a file
// of a node have the same log file, the Set has the lines of both. The caller must close the Set.
func Open(paths []string) (_ *Set, others []string, _ error) {
	s := &Set{byName: map[Name]*File{}}
	for _, path := range paths {
		isCopy, err := s.readCopy(path)
		if err != nil {
			s.Close()
			return nil, nil, fmt.Errorf("reading the copy %s: %w", path, err)
		}
		if !isCopy {
			others = append(others, path)
		}
	}
	if s.spool == nil {
		return s, others, nil
	}
	var err error
	others = slices.DeleteFunc(others, func(path string) bool {
		name, _, isOriginal := ParseFileName(filepath.Base(path))
		if f := s.byName[name]; f != nil {
			err = errors.Join(err, f.readOriginal(path))
			return true
		}
		info, failed := os.Stat(path)
		return !isOriginal && failed == nil && info.Mode().IsRegular() && info.Size() == 0 // logrotate leaves empty files
	})
	if err = errors.Join(err, s.writer.Flush()); err != nil {
		s.Close()
		return nil, nil, err
	}
	s.Files = slices.SortedFunc(maps.Values(s.byName), func(a, b *File) int {
		return cmp.Or(cmp.Compare(a.Unit, b.Unit), cmp.Compare(a.Number, b.Number))
	})
	s.Files = slices.DeleteFunc(s.Files, func(f *File) bool { return len(f.lines) == 0 })
	return s, others, nil
}

// Close frees the temporary file.
func (s *Set) Close() {
	if s.spool != nil {
		s.spool.Close()
	}
}

var errOriginal = errors.New("the file is as a node writes it")

// readCopy adds the records in a file. It returns false if there are none.
func (s *Set) readCopy(path string) (isCopy bool, _ error) {
	_, _, isOriginal := ParseFileName(filepath.Base(path))
	if info, err := os.Stat(path); isOriginal || err != nil || !info.Mode().IsRegular() { // a pipe can be read only once
		return false, nil
	}
	err := eachLine(path, func(number uint64, text []byte) error {
		if number == 1 && LineNumber(text) > 0 {
			return errOriginal
		}
		r, name, err := decodeRecord(text)
		if errors.Is(err, errNoRecord) {
			return nil
		}
		isCopy = true
		if err == nil {
			err = s.add(path, name, r)
		} else {
			err = mismatch(err.Error())
		}
		return s.note(path, number, err)
	})
	if !isCopy {
		return false, nil // whoever reads the file as an original reports the error
	}
	return true, err
}

// readOriginal adds the lines of a file as its node has written it.
func (f *File) readOriginal(path string) error {
	err := eachLine(path, func(number uint64, text []byte) error {
		return f.set.note(path, number, f.addLine(number, text))
	})
	if err != nil {
		return fmt.Errorf("reading %s: %w", path, err)
	}
	return nil
}

// mismatch is an error that becomes a Finding.
type mismatch string

func (m mismatch) Error() string { return string(m) }

// note makes a Finding of a mismatch, and returns any other error.
func (s *Set) note(path string, line uint64, err error) error {
	m, ok := errors.AsType[mismatch](err)
	if !ok {
		return err
	}
	if len(s.Findings) < maxFindings {
		s.Findings = append(s.Findings, Finding{path, line, string(m)})
	}
	return nil
}

func (s *Set) add(path string, name Name, r record) (err error) {
	if s.spool == nil {
		if s.spool, err = os.CreateTemp("", "audit-copy-"); err != nil {
			return fmt.Errorf("%w: set TMPDIR to a directory with as much space as the copy needs", err)
		}
		s.writer = bufio.NewWriterSize(s.spool, 1<<20)
		if err := os.Remove(s.spool.Name()); err != nil {
			return err
		}
	}
	f := s.byName[name]
	if f == nil {
		f = &File{Name: name, Path: fmt.Sprintf("%s (%s)", path, name.FileName()), Node: r.Node, set: s, lines: map[uint64]span{}, parts: map[uint64][][]byte{}}
		s.byName[name] = f
	}
	if r.Node != f.Node {
		return mismatch(fmt.Sprintf("it says that %s is of node %d, and an earlier record says node %d", name.FileName(), r.Node, f.Node))
	}
	if r.Entry != nil {
		return f.addLine(r.Line, r.Entry)
	}
	if f.parts[r.Line] == nil {
		f.parts[r.Line] = make([][]byte, r.Parts)
	}
	parts := f.parts[r.Line]
	if len(parts) != r.Parts || parts[r.Part-1] != nil && !bytes.Equal(parts[r.Part-1], r.Data) {
		return f.differs(r.Line)
	}
	parts[r.Part-1] = r.Data
	if slices.ContainsFunc(parts, func(part []byte) bool { return part == nil }) {
		return nil
	}
	delete(f.parts, r.Line)
	return f.addLine(r.Line, bytes.Join(parts, nil))
}

func (f *File) addLine(number uint64, text []byte) error {
	s := f.set
	if _, has := f.lines[number]; !has {
		f.lines[number], f.First = span{s.size, len(text)}, min(number, cmp.Or(f.First, number))
		s.size += int64(len(text))
		_, err := s.writer.Write(text)
		return err
	}
	if err := s.writer.Flush(); err != nil {
		return err
	}
	first, err := f.Line(number)
	if err == nil && !bytes.Equal(first, text) {
		return f.differs(number)
	}
	f.Duplicates++
	return err
}

func (f *File) differs(line uint64) error {
	return mismatch(fmt.Sprintf("this is line %d of %s again, but with other content: "+
		"one of the two was changed, or the disk of the node was set back", line, f.FileName()))
}

// Line returns the line with a number, or nil if the copies lack it.
func (f *File) Line(number uint64) ([]byte, error) {
	at, has := f.lines[number]
	if !has {
		return nil, nil
	}
	text := make([]byte, at.size)
	_, err := f.set.spool.ReadAt(text, at.offset)
	return text, err
}

// Each calls use with each line once, in the order of their numbers, until use returns an error.
func (f *File) Each(use func(line []byte) error) error {
	for _, number := range slices.Sorted(maps.Keys(f.lines)) {
		text, err := f.Line(number)
		if err == nil {
			err = use(text)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// eachLine calls use for each complete line of a file that may be compressed, with its number from
// 1, and without its line break. It skips lines of more than maxCopyLine bytes.
func eachLine(path string, use func(number uint64, text []byte) error) error {
	file, err := os.Open(path)
	if err != nil {
		return err
	}
	defer file.Close()
	var content io.Reader = file
	switch filepath.Ext(path) {
	case ".gz":
		if content, err = gzip.NewReader(file); err != nil {
			return err
		}
	case ".bz2":
		content = bzip2.NewReader(file)
	}
	reader := bufio.NewReaderSize(content, maxCopyLine)
	for number, isLong := uint64(1), false; ; {
		text, err := reader.ReadSlice('\n')
		switch {
		case errors.Is(err, io.EOF):
			return nil
		case errors.Is(err, bufio.ErrBufferFull):
			isLong = true
			continue
		case err == nil && !isLong:
			err = use(number, text[:len(text)-1])
		}
		if err != nil {
			return err
		}
		number, isLong = number+1, false
	}
}
