package auditsink

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"os"
	"path/filepath"
	"slices"
	"time"

	"tumbler/audit"
	"tumbler/internal/format/auditcopy"
)

// batchSize is how many bytes of the log one batch can have. The longest line has half of that.
const batchSize = 512 << 10

// progress is what a sink has done when its receiver confirms a batch.
type progress struct {
	name   auditcopy.Name // of the file that the batch is from
	end    position
	oldest time.Time // of the first line
	gap    string    // says which lines the sink has skipped, or is ""
}

// batch has lines of one file. They are valid until the next batch is read.
type batch struct {
	progress
	lines   []byte // each with its line break
	encoder auditcopy.Encoder
}

// each returns the lines without their line breaks.
func (b batch) each() iter.Seq[[]byte] {
	return func(yield func([]byte) bool) {
		for line := range bytes.Lines(b.lines) {
			if !yield(line[:len(line)-1]) {
				return
			}
		}
	}
}

// reader returns the lines of all log files in a directory. Those of earlier crypto units of the
// node come first.
type reader struct {
	config    Config
	positions map[string]position           // of the next line, by auditcopy.Name.Unit
	begin     func(unit string, p position) // gets the position of each unit that had none
	buffer    []byte

	newest  auditcopy.Name   // the file that the log was writing when queue was made
	queue   []auditcopy.Name // the files that are left. The last one is newest
	encoder *auditcopy.Encoder
}

// next returns the next batch. ok is false if all lines that are on the disk were returned. At the
// end of a file the batch is empty.
func (r *reader) next() (b batch, ok bool, err error) {
	status := r.config.Status()
	if status.File == 0 {
		return b, false, nil
	}
	if newest := (auditcopy.Name{Unit: status.Unit.String()[:8], Number: status.File}); newest != r.newest {
		if err := r.list(newest); err != nil {
			return b, false, err
		}
	}
	for {
		name, limit := r.queue[0], int64(-1)
		if name == r.newest {
			limit = status.Synced
		}
		b, ok, err = r.read(name, limit)
		if !errors.Is(err, fs.ErrNotExist) || name == r.newest {
			return b, ok, err
		}
		if _, err := os.Stat(r.config.LogDir); err != nil { // the file is not gone if its disk is
			return b, false, err
		}
		r.queue, r.encoder = r.queue[1:], nil
		if name.Unit != r.queue[0].Unit { // no later file of this unit will show the gap
			b = batch{progress: progress{name: name, end: position{File: name.Number + 1}}}
			b.gap, r.positions[name.Unit] = describeGap(name.Unit, r.positions[name.Unit].File, name.Number), b.end
			return b, true, nil
		}
	}
}

func describeGap(unit string, first, last uint64) string {
	return fmt.Sprintf("files %d to %d of crypto unit %s were removed, renamed or compressed before they were sent completely", first, last, unit)
}

// list makes the queue. It leaves out the file that the log may be creating: if that fails, the log
// removes the file, and writes another with the same name.
func (r *reader) list(newest auditcopy.Name) error {
	entries, err := os.ReadDir(r.config.LogDir) // sorted by name
	if err != nil {
		return err
	}
	identity := r.config.Identity().String()[:8]
	var earlier, own []auditcopy.Name
	for _, e := range entries {
		switch name, ending, ok := auditcopy.ParseFileName(e.Name()); {
		case !ok || ending != "" || name.Number < r.positions[name.Unit].File:
		case name.Unit == newest.Unit && name.Number < newest.Number:
			own = append(own, name)
		case name.Unit != newest.Unit && name.Unit != identity:
			earlier = append(earlier, name)
		}
	}
	own = append(own, newest)
	// A new sink begins with the files that are there. Any other one owes each unit's whole log.
	isNew, there := len(r.positions) == 0, slices.Concat(earlier, own)
	beginAt := func(unit string, file uint64) {
		if _, known := r.positions[unit]; !known {
			if !isNew {
				file = 1
			}
			r.positions[unit] = position{File: file}
			r.begin(unit, r.positions[unit])
		}
	}
	for _, name := range there {
		beginAt(name.Unit, name.Number)
	}
	for _, name := range there {
		if last, ok := r.lastBeforeZeroize(name); ok {
			if beginAt(last.Unit, last.Number+1); r.positions[last.Unit].File <= last.Number {
				earlier = append(earlier, last) // if it is gone, next reports the gap
			}
		}
	}
	slices.SortFunc(earlier, func(a, b auditcopy.Name) int {
		return cmp.Or(cmp.Compare(a.Unit, b.Unit), cmp.Compare(a.Number, b.Number))
	})
	r.newest, r.queue, r.encoder = newest, append(slices.Compact(earlier), own...), nil
	return nil
}

// lastBeforeZeroize returns the last file of the previous crypto unit, if a file names one.
func (r *reader) lastBeforeZeroize(name auditcopy.Name) (last auditcopy.Name, ok bool) {
	if name.Number == 1 {
		_ = audit.Read(filepath.Join(r.config.LogDir, name.FileName()), func(line *audit.Line) error { // read reports a file that is damaged
			if ok = line.File != nil && line.File.PreviousUnit != nil; ok {
				last = auditcopy.Name{Unit: line.File.PreviousUnit.Unit.String()[:8], Number: line.File.PreviousUnit.LastFile}
			}
			return io.EOF
		})
	}
	return last, ok
}

// read returns the next lines of the first file in the queue. limit is how many bytes of the file
// may be sent, or -1 if the file has ended.
func (r *reader) read(name auditcopy.Name, limit int64) (b batch, ok bool, err error) {
	from := r.positions[name.Unit]
	if from.File < name.Number {
		b.gap = describeGap(name.Unit, from.File, name.Number-1)
	}
	if from.File != name.Number {
		from = position{File: name.Number}
	}
	size := int64(batchSize)
	if limit >= 0 {
		if size = min(size, limit-from.Offset); size <= 0 {
			return b, false, nil
		}
	}
	text, err := r.readAt(name, from.Offset, size)
	if err != nil {
		return b, false, err
	}
	b.name, b.encoder, b.end = name, *r.encoder, from
	lines, skipped := splitValid(text)
	switch {
	case len(lines) > 0:
		b.lines, b.end.Offset = lines, from.Offset+int64(len(lines))
	case skipped > 0:
		b.end.Offset += int64(skipped)
		b.gap = fmt.Sprintf("%d bytes from byte %d of %s are no lines of an audit log", skipped, from.Offset, name.FileName())
	case limit >= 0:
		return b, false, nil
	default: // what is left is a line that the node did not finish
		b.end, r.queue, r.encoder = position{File: name.Number + 1}, r.queue[1:], nil
	}
	r.positions[name.Unit] = b.end
	return b, true, nil
}

// readAt reads at most size bytes of a file, and sets r.encoder.
func (r *reader) readAt(name auditcopy.Name, offset, size int64) ([]byte, error) {
	file, err := os.Open(filepath.Join(r.config.LogDir, name.FileName()))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	if r.buffer == nil {
		r.buffer = make([]byte, batchSize)
	}
	if r.encoder == nil {
		n, err := file.ReadAt(r.buffer[:16<<10], 0)
		if err != nil && !errors.Is(err, io.EOF) {
			return nil, err
		}
		first, _, _ := bytes.Cut(r.buffer[:n], []byte("\n"))
		r.encoder = new(auditcopy.NewEncoder(name, auditcopy.NodeOf(first)))
	}
	n, err := file.ReadAt(r.buffer[:size], offset)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return r.buffer[:n], err
}

// splitValid returns the complete lines with which a text begins, as far as they look like those of
// a log. If there is none, skipped is the number of bytes that somebody else has written there. A
// receiver might reject these for ever.
func splitValid(text []byte) (lines []byte, skipped int) {
	valid := 0
	for line := range bytes.Lines(text) {
		isValid := auditcopy.LineNumber(line) > 0 && bytes.HasSuffix(line, []byte("}\n"))
		switch {
		case isValid && skipped == 0:
			valid += len(line)
		case isValid || valid > 0 || line[len(line)-1] != '\n' && len(line) < batchSize:
			return text[:valid], skipped
		default:
			skipped += len(line)
		}
	}
	return text[:valid], skipped
}
