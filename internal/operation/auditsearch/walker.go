package auditsearch

import (
	"bytes"
	"errors"
	"io"
	"os"
	"path/filepath"
	"slices"
	"sort"
	"time"

	"tumbler/internal/format/auditcopy"
)

const (
	chunkSize  = 512 << 10 // bytes that a walker reads at once. The longest line has half of that
	sampleSize = 64 << 10  // bytes that it reads to learn the time at some place
)

// position is a place between two lines of a node's log.
type position struct {
	Unit   string `json:"u"`
	File   uint64 `json:"f"`
	Offset int64  `json:"o"`
}

func (p position) name() auditcopy.Name { return auditcopy.Name{Unit: p.Unit, Number: p.File} }

// walker returns the lines of the files in a directory, forwards or backwards.
type walker struct {
	dir      string
	files    []auditcopy.Name // the oldest first
	backward bool
	note     func(format string, args ...any)

	index  int    // in files
	offset int64  // in that file
	ahead  []byte // complete lines that follow offset or, backwards, end there
	buffer []byte
}

// newWalker returns a walker at the place where a search begins.
func newWalker(dir string, q question, note func(string, ...any)) (*walker, error) {
	files, err := listFiles(dir)
	if err != nil {
		return nil, err
	}
	if len(files) == 0 {
		return nil, errors.New("it has no files of an audit log")
	}
	w := &walker{dir: dir, files: files, backward: q.NewestFirst, note: note, buffer: make([]byte, chunkSize)}
	from := q.From.name()
	if i := slices.Index(files, from); i >= 0 {
		w.index, w.offset = i, q.From.Offset
		return w, nil
	}
	if from != (auditcopy.Name{}) {
		note("%s was removed during the search", from.FileName())
		if w.backward { // and so were older files
			return w, nil
		}
		if i := slices.IndexFunc(files, func(n auditcopy.Name) bool { return n.Unit == from.Unit && n.Number > from.Number }); i >= 0 {
			w.index = i
			return w, nil
		}
	}
	switch {
	case !w.backward && q.Filter.Since.IsZero():
	case !w.backward:
		w.seek(q.Filter.Since.Add(-clockSlack))
	case q.Filter.Until.IsZero():
		w.index = len(files) - 1
		w.offset = w.size()
	default:
		w.seek(q.Filter.Until.Add(clockSlack))
	}
	return w, nil
}

// listFiles returns the files as the node has written them. A node has those of several crypto
// units if its unit was zeroized. Then the unit that has written last comes last.
func listFiles(dir string) (files []auditcopy.Name, _ error) {
	entries, err := os.ReadDir(dir) // sorted by name
	newest := map[string]os.DirEntry{}
	for _, e := range entries {
		if name, ending, ok := auditcopy.ParseFileName(e.Name()); ok && ending == "" {
			files, newest[name.Unit] = append(files, name), e
		}
	}
	written := map[string]time.Time{}
	for unit, e := range newest {
		if info, err := e.Info(); err == nil {
			written[unit] = info.ModTime()
		}
	}
	slices.SortStableFunc(files, func(a, b auditcopy.Name) int { return written[a.Unit].Compare(written[b.Unit]) })
	return files, err
}

func (w *walker) position() position {
	return position{w.files[w.index].Unit, w.files[w.index].Number, w.offset}
}

func (w *walker) path(index int) string { return filepath.Join(w.dir, w.files[index].FileName()) }

// size returns the size of the current file, or 0 if it is gone.
func (w *walker) size() int64 {
	info, err := os.Stat(w.path(w.index))
	if err != nil {
		return 0
	}
	return info.Size()
}

// read returns at most size bytes of a file. They are valid until the next call.
func (w *walker) read(index int, offset, size int64) ([]byte, error) {
	file, err := os.Open(w.path(index))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	n, err := file.ReadAt(w.buffer[:size], offset)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return w.buffer[:n], err
}

// seek goes, by a binary search, to a place near a time from which the walker passes that time.
func (w *walker) seek(to time.Time) {
	// sample looks at the first line with the cluster's time near an offset. If there is none, its
	// result makes the walker read more.
	sample := func(index int, offset int64) (isLater bool, line int64) {
		text, _ := w.read(index, offset, sampleSize) // the walk reports the error
		for next := range bytes.Lines(text) {
			if at, isClusterTime := auditcopy.Time(next); isClusterTime && auditcopy.LineNumber(next) > 0 {
				return !at.Before(to), offset
			}
			offset += int64(len(next))
		}
		return !w.backward, 0
	}
	w.index = max(0, sort.Search(len(w.files), func(i int) bool { isLater, _ := sample(i, 0); return isLater })-1)
	size := w.size()
	count := int(size/sampleSize) + 1
	later := sort.Search(count, func(i int) bool { isLater, _ := sample(w.index, int64(i)*sampleSize); return isLater })
	switch {
	case w.backward && later == count:
		w.offset = size
	case w.backward:
		_, w.offset = sample(w.index, int64(later)*sampleSize)
	case later > 0:
		_, w.offset = sample(w.index, int64(later-1)*sampleSize)
	}
}

// next returns the next line without its line break, and the position from which it is the next
// one. The line is valid until the next call. At the end of the log it is nil.
func (w *walker) next() (line []byte, at position, _ error) {
	for len(w.ahead) == 0 {
		if isEnd, err := w.fill(); isEnd || err != nil {
			return nil, at, err
		}
	}
	at = w.position()
	if w.backward {
		start := bytes.LastIndexByte(w.ahead[:len(w.ahead)-1], '\n') + 1
		line, w.ahead = w.ahead[start:], w.ahead[:start]
		w.offset -= int64(len(line))
	} else {
		end := bytes.IndexByte(w.ahead, '\n') + 1
		if end == 0 { // see fill
			end = len(w.ahead)
		}
		line, w.ahead = w.ahead[:end], w.ahead[end:]
		w.offset += int64(len(line))
	}
	return line[:len(line)-1], at, nil
}

// fill reads more lines, or goes on to the next file. A whole chunk without a line counts as one
// line, which is damaged.
func (w *walker) fill() (isEnd bool, _ error) {
	if w.backward {
		w.offset = min(w.offset, w.size())
	}
	start, size := w.offset, int64(chunkSize)
	if w.backward {
		start = max(0, w.offset-chunkSize)
		size = w.offset - start
	}
	text, err := w.read(w.index, start, size)
	if err != nil {
		return false, err
	}
	if end := bytes.LastIndexByte(text, '\n') + 1; end > 0 || len(text) < chunkSize {
		text = text[:end] // the node has not finished the rest
	}
	if w.backward {
		w.offset = start + int64(len(text))
		if first := bytes.IndexByte(text, '\n') + 1; start > 0 && first < len(text) {
			text = text[first:] // that line begins before the chunk
		}
	}
	if w.ahead = text; len(text) > 0 {
		return false, nil
	}
	return !w.nextFile(), nil
}

// nextFile returns false if there is none.
func (w *walker) nextFile() bool {
	next := w.index + 1
	if w.backward {
		next = w.index - 1
	}
	if next < 0 || next == len(w.files) {
		return false
	}
	if a, b := w.files[min(next, w.index)], w.files[max(next, w.index)]; a.Unit == b.Unit && b.Number > a.Number+1 {
		w.note("its files %d to %d were not searched: they were removed, renamed or compressed", a.Number+1, b.Number-1)
	}
	if w.index, w.offset = next, 0; w.backward {
		w.offset = w.size()
	}
	return true
}
