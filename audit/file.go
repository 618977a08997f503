package audit

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/failpoint"
)

// fileNameFormat is the form of a file name. It has the first digits of the fingerprint of the
// crypto unit that signs the file, and the number of the file. So one directory can have files of
// different units.
const fileNameFormat = "audit-%8s-%08d.jsonl"

func logFileName(unit order.Identity, number uint64) string {
	return fmt.Sprintf(fileNameFormat, unit.String()[:8], number)
}

// logFileNumber returns the number in the name of a log file, or 0 if path is not named like a log
// file.
func logFileNumber(path string) (number uint64) {
	name, unit := filepath.Base(path), ""
	if _, err := fmt.Sscanf(name, fileNameFormat, &unit, &number); err != nil || name != fmt.Sprintf(fileNameFormat, unit, number) {
		return 0
	}
	return number
}

// listFiles returns the paths of the log files of a crypto unit in a directory, sorted by number.
func listFiles(dir string, unit order.Identity) ([]string, error) {
	entries, err := os.ReadDir(dir) // sorted by name
	if err != nil {
		return nil, err
	}
	var files []string
	for _, e := range entries {
		if number := logFileNumber(e.Name()); number != 0 && e.Name() == logFileName(unit, number) {
			files = append(files, filepath.Join(dir, e.Name()))
		}
	}
	return files, nil
}

// errLineTooLong means that a line is longer than any line of a node.
var errLineTooLong = fmt.Errorf("it has more than %d bytes", maxLineSize)

// readLines calls f for each complete line, without its line break. It returns torn, the number of
// bytes after the last complete line.
func readLines(r io.Reader, f func(text []byte) error) (torn int64, err error) {
	reader := bufio.NewReaderSize(r, maxLineSize)
	for {
		text, err := reader.ReadSlice('\n')
		switch {
		case err == nil:
			if err := f(text[:len(text)-1]); err != nil {
				return 0, err
			}
		case errors.Is(err, io.EOF):
			return int64(len(text)), nil
		case errors.Is(err, bufio.ErrBufferFull):
			return 0, errLineTooLong
		default:
			return 0, err
		}
	}
}

// readEnd reads a file. It returns how the file ended, and the hash of its last complete line. It
// returns an error if the line known is not in the file. A known.Line of 0 means that no line is
// known.
func readEnd(path string, known order.AuditHead) (end PreviousFile, head order.Digest, err error) {
	f, err := os.Open(path)
	if err != nil {
		return end, head, err
	}
	defer f.Close()
	end = PreviousFile{Number: known.File, Known: known.Line, Open: true}
	found := known.Line == 0
	end.Torn, err = readFileLines(f, func(text []byte) error {
		end.Lines++
		head, end.Open = sha256.Sum256(text), !bytes.Contains(text, []byte(`,"end":true,`))
		found = found || end.Lines == known.Line && head == known.Hash
		return nil
	})
	switch {
	case err != nil:
		err = fmt.Errorf("line %d of %s: %w", end.Lines+1, path, err)
	case !found:
		err = fmt.Errorf("line %d of %s was changed or removed", known.Line, path)
	}
	return end, head, err
}

// previousFile returns how the previous file of a crypto unit ended, and the hash of its last line,
// or nil if the log is new.
//
// old is the last file that this process wrote for the unit, or nil. If it is not nil, the result
// describes what this process wrote to old, and names the problem if the file on the disk differs.
// closed says that this process has just closed old, so previousFile does not read the file again.
func (c Config) previousFile(unit order.Identity, old *logFile, closed bool) (*PreviousFile, order.Digest, error) {
	if old == nil {
		return newestFile(c.Dir, unit, c.Unit.AuditHead())
	}
	end, hash := old.describeEnd()
	if closed {
		return end, hash, nil
	}
	found, head, err := newestFile(c.Dir, unit, order.AuditHead{File: end.Number, Line: end.Lines, Hash: hash})
	switch {
	case err != nil || found.Number != end.Number: // an earlier createFile failed, and left a file that it could not remove
		return found, head, err
	case found.Problem != "":
		end.Problem = found.Problem
	case !end.MayHaveMore && (found.Lines != end.Lines || found.Torn != end.Torn):
		end.Problem = fmt.Sprintf("%s has %d lines and %d further bytes, but this node wrote %d and %d",
			filepath.Base(old.Name()), found.Lines, found.Torn, end.Lines, end.Torn)
	}
	return end, hash, nil
}

// newestFile returns how the newest file of a crypto unit in a directory ended, and the hash of its
// last line, or nil if the log is new.
//
// known is a line that the log must have. If that line is missing, or if the disk fails, the result
// describes the log only up to that line. newestFile removes files after it that have no complete
// line.
func newestFile(dir string, unit order.Identity, known order.AuditHead) (*PreviousFile, order.Digest, error) {
	files, err := listFiles(dir, unit)
	if err != nil {
		return nil, order.Digest{}, err
	}
	problem := logFileName(unit, known.File) + " is missing"
	for _, path := range slices.Backward(files) {
		last := order.AuditHead{File: logFileNumber(path)}
		if last.File < known.File {
			break
		}
		if last.File == known.File {
			last = known
		}
		end, head, err := readEnd(path, last)
		if err != nil {
			known, problem = last, err.Error()
			break
		}
		if end.Lines > 0 {
			if err := syncPath(path); err != nil { // after a crash of the process, the last lines may not be on the disk yet
				known, problem = last, ""
				break
			}
			return &end, head, nil
		}
		if err := os.Remove(path); err != nil {
			return nil, order.Digest{}, err
		}
	}
	if known.File == 0 {
		return nil, order.Digest{}, nil
	}
	return &PreviousFile{Number: known.File, Lines: known.Line, Known: known.Line, MayHaveMore: true, Open: true, Problem: problem}, known.Hash, nil
}

// logFile is the file that the node is writing.
type logFile struct {
	*os.File
	info      os.FileInfo
	codec     *codec
	opened    time.Time
	checked   time.Time       // when checkInPlace last found nothing wrong
	firstHead order.AuditHead // identifies the first line
	cleaned   bool            // since this file began, old files have been removed

	unit     order.Identity // identity that signs the file
	number   uint64         // number of the file
	lines    uint64         // number of lines that were encoded
	signed   uint64         // number of lines that a signature covers
	lastHash order.Digest   // hash of the last line that was encoded

	written, synced writePosition // ends of what was written to the file, and of what is on the disk
	closed          bool          // the file has its last line
	damaged         bool          // a sync failed: lines after synced may be lost, even if the next sync succeeds
}

// writePosition describes the end of what was written to a file.
type writePosition struct {
	order.AuditHead       // identifies the last complete line
	torn            int64 // bytes after that line, from a write that failed
	size            int64 // size of the file up to this position, in bytes
}

// advance returns the position after text was written at this one.
func (e writePosition) advance(text []byte) writePosition {
	complete := bytes.LastIndexByte(text, '\n')
	if complete >= 0 {
		e.Line += uint64(bytes.Count(text, []byte("\n")))
		e.Hash = sha256.Sum256(text[bytes.LastIndexByte(text[:complete], '\n')+1 : complete])
	}
	e.torn = int64(len(text) - complete - 1)
	e.size += int64(len(text))
	return e
}

// createFile creates the next file, and writes its first line. old is the last file that this
// process wrote, or nil. closed says that this process has just closed it.
func (c Config) createFile(first FileHeader, old *logFile, closed bool) (*logFile, error) {
	f := &logFile{codec: newCodec(), opened: time.Now(), unit: c.Unit.Identity(), number: 1}
	if old != nil && old.unit != f.unit {
		first.PreviousUnit, old = &PreviousUnit{old.unit, old.number}, nil
	}
	var err error
	if first.PreviousFile, f.lastHash, err = c.previousFile(f.unit, old, closed); err != nil {
		return nil, err
	}
	if first.PreviousFile != nil {
		f.number = first.PreviousFile.Number + 1
	}
	path := filepath.Join(c.Dir, logFileName(f.unit, f.number))
	if logFileNumber(path) == 0 {
		return nil, fmt.Errorf("no file can follow number %d: move that file away", first.PreviousFile.Number)
	}
	first.Number, first.Node, first.Instance, first.Version = f.number, c.Node, c.Instance, c.Version
	text, err := f.encode(&Line{File: &first}, c.Now(), c.Unit)
	if err != nil {
		return nil, err
	}
	f.firstHead = f.lastHead()
	f.written = writePosition{AuditHead: order.AuditHead{File: f.number}}.advance(text)
	f.synced = f.written
	if f.File, err = os.OpenFile(path, os.O_WRONLY|os.O_APPEND|os.O_CREATE|os.O_EXCL, 0o600); err != nil {
		return nil, err
	}
	err = syscall.Flock(int(f.Fd()), syscall.LOCK_EX) // the lock shows Verify that the file is in use
	if err == nil {
		_, err = f.Write(text)
	}
	if err == nil {
		err = failpoint.Step("audit-file", f.Sync)
	}
	if err == nil {
		err = syncPath(c.Dir)
	}
	if err == nil {
		f.info, err = f.Stat()
	}
	if err != nil {
		return nil, errors.Join(err, f.Close(), os.Remove(path))
	}
	return f, nil
}

// lastHead returns the head that identifies the last line that was encoded.
func (f *logFile) lastHead() order.AuditHead {
	return order.AuditHead{File: f.number, Line: f.lines, Hash: f.lastHash}
}

// describeEnd returns how the file ended, and the hash of its last line. It describes what this
// process wrote, and does not read the file.
func (f *logFile) describeEnd() (*PreviousFile, order.Digest) {
	return &PreviousFile{
		Number: f.number, Lines: f.synced.Line, Known: f.synced.Line, MayHaveMore: f.damaged, Torn: f.synced.torn, Open: !f.closed,
	}, f.synced.Hash
}

// encode returns the next line of the file, with its line break. now is the cluster's time, or zero
// if that is not known. If unit is not nil, the unit signs the line.
func (f *logFile) encode(line *Line, now time.Time, unit Unit) ([]byte, error) {
	if line.MachineTime = now.IsZero(); line.MachineTime {
		now = time.Now()
	}
	line.Number, line.PreviousHash, line.Time = f.lines+1, f.lastHash, now.UTC()
	if unit != nil {
		head, err := f.codec.head(f.number, *line)
		if err != nil {
			return nil, err
		}
		identity, signature, err := unit.SignAuditHead(head)
		if err != nil {
			return nil, fmt.Errorf("the crypto unit cannot sign the audit log: %w", err)
		}
		line.Signed = &Signed{identity, signature}
	}
	text, err := f.codec.encode(line)
	if err != nil {
		return nil, err
	}
	f.lastHash = sha256.Sum256(text)
	f.lines++
	if unit != nil {
		f.signed = f.lines
	}
	return text[:len(text)+1], nil // the encoder has written the line break after text
}

const checkInterval = 5 * time.Millisecond

// appendLines writes lines to the end of the file, unless somebody else moved or changed the file.
// It returns the new end, also if it returns an error. If isBusy is true, it looks for such changes
// only every checkInterval: that costs almost as much as the write.
func (f *logFile) appendLines(lines []byte, isBusy bool) (writePosition, error) {
	if !isBusy || time.Since(f.checked) > checkInterval {
		if err := f.checkInPlace(); err != nil {
			return f.written, err
		}
		f.checked = time.Now()
	}
	n, err := f.Write(lines)
	return f.written.advance(lines[:n]), err
}

// checkInPlace returns an error if the file was moved or removed, so that new lines would be lost,
// or if somebody else wrote to it. The caller makes sure that no write is in progress.
func (f *logFile) checkInPlace() error {
	info, err := os.Stat(f.Name())
	switch {
	case err != nil:
		return err
	case !os.SameFile(f.info, info):
		return fmt.Errorf("%s was replaced by another file", f.Name())
	case info.Size() != f.written.size:
		return fmt.Errorf("%s has %d bytes, but this node wrote %d", f.Name(), info.Size(), f.written.size)
	}
	return nil
}

// removeOldFiles removes the files that ended more than Keep ago, the oldest first. current is the
// file that the node is writing. Only earlier files of the same crypto unit are removed.
//
// The end of a file is the time of its last line. The modification time of the file may be wrong,
// since it comes from the clock of this machine. If the last line does not have the cluster's time,
// the file is removed together with the next one.
func (c Config) removeOldFiles(current *logFile, now time.Time) {
	files, err := listFiles(c.Dir, current.unit)
	if err != nil {
		return // if the disk fails, the next write reports it
	}
	removed := 0
	for i, path := range files {
		if logFileNumber(path) >= current.number {
			return
		}
		last, err := lastLine(path)
		if err != nil || last.MachineTime || last.Time.After(now) {
			continue
		}
		if now.Sub(last.Time) <= c.Keep {
			return
		}
		for ; removed <= i; removed++ {
			_ = os.Remove(files[removed]) // if this fails, the log tries again when the next file begins
		}
	}
}

// lastLine returns a file's last complete line.
func lastLine(path string) (*Line, error) {
	text, err := readTail(path, 2*maxLineSize) // enough for a complete line and an incomplete one after it
	if err != nil {
		return nil, err
	}
	return newCodec().decode(text[bytes.LastIndexByte(text, '\n')+1:])
}

// readTail returns the last size bytes of a file, up to the line break of its last complete line.
func readTail(path string, size int64) ([]byte, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	end, err := f.Seek(0, io.SeekEnd)
	if err != nil {
		return nil, err
	}
	text := make([]byte, min(end, size))
	if _, err := f.ReadAt(text, end-int64(len(text))); err != nil && len(text) > 0 {
		return nil, err
	}
	return text[:max(0, bytes.LastIndexByte(text, '\n'))], nil
}

// syncPath syncs a file or a directory.
func syncPath(path string) error {
	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()
	return failpoint.Step("audit-path", f.Sync)
}
