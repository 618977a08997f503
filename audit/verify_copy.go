package audit

import (
	"crypto/sha256"
	"fmt"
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

// checkOrigin returns an error if nothing ties a file that begins in the middle to its crypto unit.
// Anybody can write lines whose hashes match.
func (f *VerifiedFile) checkOrigin() error {
	if f.Covered > f.Skipped || f.isInNext {
		return nil
	}
	return &Problem{f.Path, f.Skipped + 1, fmt.Sprintf("no signature proves any of the lines %d to %d, so anybody can have written them. "+
		"Give the earlier and later files of the collector too", f.Skipped+1, f.Lines)}
}

// checkAllUnits returns an error for each crypto unit that has none of the files.
func checkAllUnits(files []VerifiedFile, units []order.Identity) (problems []error) {
	for _, unit := range units {
		if !slices.ContainsFunc(files, func(f VerifiedFile) bool { return f.Unit == unit }) {
			problems = append(problems, &Problem{files[0].Path, 0, fmt.Sprintf("no file has a line of crypto unit %v: its lines were removed, "+
				"or its node does not send to this collector. If the unit did not run at that time, leave its fingerprint out", unit)})
		}
	}
	return problems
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
