package audit

import (
	"crypto/sha256"
	"slices"
	"strings"

	"tumbler/cryptounit/order"
)

// This file has what Verify does differently for a file that a collector has received from a sink.

// verifyCopy is verifyFile for a file in a copy.
func (v *verifier) verifyCopy() error {
	v.Duplicates, v.Skipped = v.copy.Duplicates, v.copy.First-1
	if v.Skipped > 0 {
		if err := v.beginInTheMiddle(); err != nil {
			return err
		}
	}
	if err := v.copy.Each(v.verifyLine); err != nil {
		return err
	}
	if name := logFileName(v.Unit, v.Number); name != v.copy.FileName() || v.Node != v.copy.Node {
		return v.problem(1, "this is the file %s of node %d, but its records name another file or node", name, v.Node)
	}
	return nil
}

// beginInTheMiddle prepares for a file whose first lines the collector has deleted, as it deletes
// all old messages. The signatures of later lines prove the unit and the number of the file.
func (v *verifier) beginInTheMiddle() error {
	i := slices.IndexFunc(v.units, func(unit order.Identity) bool { return strings.HasPrefix(unit.String(), v.copy.Unit) })
	if i < 0 {
		return v.problem(0, "the file is of a crypto unit whose fingerprint was not given: that begins with %s", v.copy.Unit)
	}
	text, err := v.copy.Line(v.copy.First)
	if err != nil {
		return err
	}
	if line, err := v.codec.decode(text); err == nil { // otherwise verifyLine reports it
		v.From, v.lastHash = line.Time, line.PreviousHash
	}
	v.Unit, v.Number, v.Node, v.Lines, v.Covered = v.units[i], v.copy.Number, v.copy.Node, v.Skipped, v.Skipped
	return nil
}

// hasLine reports whether the file has a line with this number and hash. Line 0, and the lines
// before the beginning of a copy, count as found.
func (f *VerifiedFile) hasLine(number uint64, hash order.Digest) bool {
	if f.copy == nil {
		_, _, err := readEnd(f.Path, order.AuditHead{File: f.Number, Line: number, Hash: hash})
		return err == nil
	}
	text, err := f.copy.Line(number)
	return number <= f.Skipped || err == nil && text != nil && sha256.Sum256(text) == hash
}
