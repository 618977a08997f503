package audit

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"os"
	"slices"
	"syscall"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/internal/format/auditcopy"
)

// Problem is an error that says what is wrong with a file.
type Problem struct {
	Path    string
	Line    uint64 // number of the line; 0 means the whole file
	Message string
}

func (p *Problem) Error() string {
	if p.Line == 0 {
		return fmt.Sprintf("%s: %s", p.Path, p.Message)
	}
	return fmt.Sprintf("%s: line %d: %s", p.Path, p.Line, p.Message)
}

// VerifiedFile describes a file that Verify has read.
type VerifiedFile struct {
	Path string         `json:"path"`
	Unit order.Identity `json:"unit"` // identity that signed the file
	FileHeader
	Lines uint64 `json:"lines"` // number of lines
	// Covered is the number of lines, from the first one, that a signature in this file or in the
	// next file proves.
	Covered uint64    `json:"covered"`
	From    time.Time `json:"from"`   // time of the first line
	To      time.Time `json:"to"`     // time of the last line
	Closed  bool      `json:"closed"` // the file ends with a line that has End
	InUse   bool      `json:"in_use"` // a process is writing the file

	// These are only for a file in the copy of a collector.
	Duplicates uint64 `json:"duplicates,omitempty"` // lines that came again, with the same bytes
	Skipped    uint64 `json:"skipped,omitempty"`    // lines before the beginning of the copy. Lines and Covered include them

	copy *auditcopy.File // nil for a file as its node has written it

	torn          int64        // number of bytes after the last complete line
	lastHash      order.Digest // hash of the last line
	previousHash  order.Digest // PreviousHash of the first line
	isInNext      bool         // the next file has the hash of a line that was read
	unsignedSince time.Time    // time of the first line that is not covered
}

// maxUnsignedTime is the longest time that lines without a signature may span. A node signs every
// second, but a slow disk may delay it.
const maxUnsignedTime = time.Minute

// Verify checks log files, given in any order, and returns them sorted by crypto unit and number.
// units are the identities of the crypto units that signed the files. Each unit has its own log, in
// which only its own signatures count.
//
// A path can also be a copy: a file in which a collector has stored what the sinks of nodes have
// sent. Verify checks the log files in the copies. It ignores a line that comes again with the same
// bytes, and the oldest file of each unit may lack its first lines. With a copy, each of the units
// must have lines.
//
// If open is true, the newest file of each unit may have no end. This is so if the node was still
// writing the file when it was copied, or if the node no longer exists.
//
// The error joins a *Problem for each file that was changed, has no end or does not follow the
// previous one, and the error of each file that cannot be read. Lines that a node wrote just before
// a crash may have no signature: see VerifiedFile.Covered.
func Verify(paths []string, units []order.Identity, open bool) ([]VerifiedFile, error) {
	copies, originals, err := auditcopy.Open(paths)
	if err != nil {
		return nil, err
	}
	defer copies.Close()
	var given, files []VerifiedFile
	for _, path := range originals {
		given = append(given, VerifiedFile{Path: path})
	}
	for _, f := range copies.Files {
		given = append(given, VerifiedFile{Path: f.Path, copy: f})
	}
	var problems []error
	for _, finding := range copies.Findings {
		problems = append(problems, new(Problem(finding)))
	}
	if len(given) == 0 && len(paths) > 0 {
		problems = append(problems, &Problem{paths[0], 0, "the copy has no whole line of an audit log"})
	}
	invalid := map[string]bool{}             // names of the files with a problem
	lastFiles := map[order.Identity]uint64{} // for each unit that was zeroized, the number of its last file
	for _, f := range given {
		v := verifier{codec: newCodec(), units: units, VerifiedFile: f}
		if err := v.verifyFile(); err != nil {
			problems = append(problems, err)
			invalid[logFileName(v.Unit, v.Number)], invalid[plainName(f.Path)] = true, true
			if f.copy != nil {
				invalid[f.copy.FileName()] = true
			}
			continue
		}
		files = append(files, v.VerifiedFile)
		if v.PreviousUnit != nil {
			lastFiles[v.PreviousUnit.Unit] = v.PreviousUnit.LastFile
		}
	}
	slices.SortFunc(files, func(a, b VerifiedFile) int {
		return cmp.Or(bytes.Compare(a.Unit[:], b.Unit[:]), cmp.Compare(a.Number, b.Number))
	})
	for i := range files {
		f := &files[i]
		var err error
		switch {
		case invalid[logFileName(f.Unit, f.Number+1)]: // the next file says how this one ended, but cannot be trusted
		case i+1 < len(files) && files[i+1].Unit == f.Unit:
			err = f.checkNextFile(files[i+1])
		case f.Number < lastFiles[f.Unit]:
			err = &Problem{f.Path, 0, fmt.Sprintf("the crypto unit had %d files when it was zeroized, and the files after this one are missing",
				lastFiles[f.Unit])}
		case !f.Closed && !f.InUse && (!open || lastFiles[f.Unit] > 0): // zeroizing a unit closes its log
			err = &Problem{f.Path, 0, fmt.Sprintf("the file has no end, so lines may have been removed after line %d. "+
				"If its node crashed, start the node: its next file says how this one ended. "+
				"If the node no longer exists, or was still writing the file when it was copied, use --open", f.Lines)}
		}
		if err == nil {
			err = cmp.Or(f.checkOrigin(), f.checkUnsigned())
		}
		if err == nil && (i == 0 || files[i-1].Unit != f.Unit) && !invalid[logFileName(f.Unit, f.Number-1)] {
			err = f.checkPreviousFile()
		}
		if err != nil {
			problems = append(problems, err)
		}
	}
	if len(problems) == 0 && len(copies.Files) > 0 {
		problems = checkAllUnits(files, units)
	}
	return files, errors.Join(problems...)
}

// checkNextFile returns an error unless next is the file after f, and f ended as next says. It adds
// to f.Covered the lines that next proves.
func (f *VerifiedFile) checkNextFile(next VerifiedFile) error {
	end, found := next.PreviousFile, ""
	if end != nil && end.Problem != "" {
		found = "; the node itself found: " + end.Problem
	}
	switch {
	case next.Number == f.Number:
		return &Problem{next.Path, 0, fmt.Sprintf("it has the same number as %s: name each file only once", f.Path)}
	case next.Number != f.Number+1:
		return &Problem{next.Path, 0, fmt.Sprintf("the previous file, number %d, is missing", next.Number-1)}
	case next.Skipped > 0:
		return &Problem{next.Path, 1, fmt.Sprintf("lines 1 to %d are missing", next.Skipped)}
	case end == nil || end.Number != f.Number:
		return &Problem{next.Path, 1, fmt.Sprintf("it does not follow %s", f.Path)}
	case end.MayHaveMore:
		if !f.hasLine(end.Lines, next.previousHash) {
			return &Problem{f.Path, end.Lines, "it was changed after the node had written it" + found}
		}
	case end.Lines != f.Lines:
		return &Problem{f.Path, min(end.Lines, f.Lines) + 1,
			fmt.Sprintf("the file has %d lines, but the next file says that it had %d%s", f.Lines, end.Lines, found)}
	case next.previousHash != f.lastHash:
		return &Problem{f.Path, f.Lines, "the file was changed after the node had written it, or the next file is not of the same log" + found}
	case end.Torn != f.torn && f.copy == nil: // a sink sends only complete lines
		return &Problem{f.Path, f.Lines + 1, fmt.Sprintf("%d bytes follow the last line, but the next file says that there were %d%s", f.torn, end.Torn, found)}
	}
	f.isInNext = end.Lines > f.Skipped
	if end.Known > f.Covered {
		f.Covered, f.unsignedSince = end.Known, f.To // the time of the first line that is not covered is not known: use the latest possible one
	}
	return nil
}

// checkUnsigned returns an error if lines have no signature although the node had enough time to
// sign them.
func (f *VerifiedFile) checkUnsigned() error {
	if span := f.To.Sub(f.unsignedSince); f.Covered < f.Lines && span > maxUnsignedTime {
		return &Problem{f.Path, f.Covered + 1, fmt.Sprintf("lines %d to %d have no signature. They cover %v, and a node signs every second: "+
			"the lines were changed, unless the disk or the clock of the node failed at that time", f.Covered+1, f.Lines, span.Round(time.Second))}
	}
	return nil
}

// checkPreviousFile returns an error if the node found the previous file missing or changed when it
// created f. Verify calls it only if it does not have the previous file.
func (f *VerifiedFile) checkPreviousFile() error {
	if f.PreviousFile == nil || f.PreviousFile.Problem == "" {
		return nil
	}
	return &Problem{f.Path, 1, fmt.Sprintf("file %d had %d lines or more, and was missing or changed when the node began file %d (%s). "+
		"If you have a copy of file %[1]d, verify it together with this file", f.PreviousFile.Number, f.PreviousFile.Lines, f.Number, f.PreviousFile.Problem)}
}

// verifier checks one file.
type verifier struct {
	VerifiedFile
	codec *codec
	units []order.Identity
}

// problem returns a Problem, and adds which lines are still proven.
func (v *verifier) problem(line uint64, format string, args ...any) error {
	what := fmt.Sprintf(format, args...)
	if v.Covered > 0 {
		what += fmt.Sprintf(" (the signatures of lines 1 to %d are valid)", v.Covered)
	}
	return &Problem{v.Path, line, what}
}

func (v *verifier) verifyFile() error {
	if v.copy != nil {
		return v.verifyCopy()
	}
	f, err := os.Open(v.Path)
	if err != nil {
		return err
	}
	defer f.Close()
	if v.InUse, err = isLocked(f); err != nil {
		return err
	}
	v.torn, err = readFileLines(f, v.verifyLine)
	if errors.Is(err, errLineTooLong) {
		return v.problem(v.Lines+1, "%v", err)
	}
	if err != nil {
		return err
	}
	if v.Lines == 0 {
		return v.problem(0, "the file has no complete line")
	}
	if v.Closed && v.torn > 0 {
		return v.problem(v.Lines+1, "bytes were added after the end of the file")
	}
	return nil
}

// isLocked reports whether a process has locked a file, as nodes do with the file that they write.
func isLocked(f *os.File) (bool, error) {
	err := syscall.Flock(int(f.Fd()), syscall.LOCK_SH|syscall.LOCK_NB)
	if errors.Is(err, syscall.EWOULDBLOCK) {
		return true, nil
	}
	if err != nil {
		return false, err
	}
	return false, syscall.Flock(int(f.Fd()), syscall.LOCK_UN) // otherwise a node could not lock the file
}

func (v *verifier) verifyLine(text []byte) error {
	at := v.Lines + 1
	line, err := v.codec.decode(text)
	switch {
	case err != nil:
		return v.problem(at, "it was changed, or is not a line of an audit log: %v", explainConversion(text, err))
	case v.Closed:
		return v.problem(at, "the line was added after the end of the file")
	case line.Number > at:
		return v.problem(at, "lines %d to %d are missing", at, line.Number-1)
	case line.Number < at:
		return v.problem(at, "this is line %d: a line was added, or lines were reordered", line.Number)
	case at > 1 && line.File != nil || at == 1 && line.File == nil:
		return v.problem(at, "the first line of a file, and no other line, must describe the file")
	case at == 1:
		v.FileHeader, v.From, v.previousHash = *line.File, line.Time, line.PreviousHash
		if line.Signed == nil {
			return v.problem(at, "its signature is missing")
		}
		v.Unit = line.Signed.Unit
		if name := logFileName(v.Unit, v.Number); logFileNumber(plainName(v.Path)) != 0 && plainName(v.Path) != name {
			return v.problem(at, "this is the file %s with the name of another file", name)
		}
	case line.PreviousHash != v.lastHash:
		return v.problem(at-1, "this line or line %d was changed: the hashes do not match", at)
	}
	if line.End && line.Signed == nil {
		return v.problem(at, "it ends the file, but its signature is missing")
	}
	if line.Signed != nil {
		if err := v.verifySignature(line); err != nil {
			return err
		}
	} else if v.Covered == v.Lines {
		v.unsignedSince = line.Time
	}
	v.Lines, v.To, v.Closed, v.lastHash = at, line.Time, line.End, sha256.Sum256(text)
	return nil
}

// explainConversion returns why a line cannot be decoded: err, unless an editor or a transfer has
// converted the text. Readers do not undo that, since the signatures cover the bytes.
func explainConversion(text []byte, err error) error {
	var change string
	switch {
	case bytes.HasPrefix(text, []byte("\xff\xfe")), bytes.HasPrefix(text, []byte("\xfe\xff")):
		change = "is in UTF-16"
	case bytes.HasPrefix(text, []byte("\ufeff")):
		change = "begins with a byte order mark"
	case bytes.HasSuffix(text, []byte("\r")):
		change = "ends with CRLF"
	default:
		return err
	}
	return fmt.Errorf("the line %s, which no node writes. Copy the file again, as binary data", change)
}

func (v *verifier) verifySignature(line *Line) error {
	switch {
	case !slices.Contains(v.units, line.Signed.Unit):
		return v.problem(line.Number, "the line is signed by crypto unit %v, whose fingerprint was not given", line.Signed.Unit)
	case line.Signed.Unit != v.Unit:
		return v.problem(line.Number, "the line is signed by crypto unit %v, but this is the log of %v", line.Signed.Unit, v.Unit)
	}
	head, err := v.codec.head(v.Number, *line)
	if err == nil {
		err = head.Verify(line.Signed.Unit, line.Signed.Signature)
	}
	if err != nil {
		return v.problem(line.Number, "invalid signature: a line from %d to %d was changed, added or removed", v.Covered+1, line.Number)
	}
	v.Covered = line.Number
	return nil
}
