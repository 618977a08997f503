// Package increment writes and reads the increments of a backup. Each has what has changed since
// the one before it, and names that one by its digest. Such a chain is in a folder beside its
// backup, in a directory or in a bucket. This package does not interpret the changes.
package increment

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"tumbler/backup"
)

// The file is magic ‖ format ‖ header (one line of JSON) ‖ changes ‖ tag ‖ digest. The tag
// authenticates the SHA-256 of all before it. The digest is the SHA-256 of all before it.
const (
	magic  = "TUMBLERINCREMENT"
	format = 1

	tagSize, maxHeader = sha256.Size, 4096
	// MaxChanges is the most bytes of changes in an increment, and MaxSize those of its file.
	MaxChanges, MaxSize = 32 << 20, 33 << 20
)

// Header describes an increment, and the state that it leads to.
type Header struct {
	Unit      string        `json:"unit"` // identity of the crypto unit that has written it, as manifests have it
	Backup    backup.Digest `json:"backup"`
	Number    uint32        `json:"number"`     // from 1
	Previous  backup.Digest `json:"previous"`   // of the increment before it, or of the backup
	CreatedAt int64         `json:"created_at"` // seconds since 1970. The state has no change from a later second

	KeyCounts backup.KeyCounts `json:"keys"`
	Index     uint64           `json:"index"`

	// These are the fsm.Position of the last change. Later entries have only counted.
	Changed uint64 `json:"changed"`
	Term    []byte `json:"term"`
	Request []byte `json:"request"`
}

// Time returns when the increment was made, in UTC.
func (h Header) Time() time.Time { return time.Unix(h.CreatedAt, 0).UTC() }

// Extend returns the manifest of the backup with the time, the index and the counts of the
// increment. The zero Header changes nothing.
func (h Header) Extend(m backup.Manifest) backup.Manifest {
	if h.Number > 0 {
		m.CreatedAt, m.Index, m.KeyCounts = h.CreatedAt, h.Index, h.KeyCounts
	}
	return m
}

// Increment is a decoded file. It is intact, but only a crypto unit can tell if it is authentic.
type Increment struct {
	Header
	Changes []byte
	Sum     [sha256.Size]byte // what Tag authenticates
	Tag     []byte
	Digest  backup.Digest
}

// Encode returns the file of an increment.
func Encode(h Header, changes []byte, tagOf func(sum [sha256.Size]byte) ([]byte, error)) ([]byte, error) {
	line, err := json.Marshal(h)
	if err != nil {
		return nil, err
	}
	file := slices.Concat([]byte(magic), []byte{format}, line, []byte{'\n'}, changes)
	tag, err := tagOf(sha256.Sum256(file))
	if err != nil {
		return nil, err
	}
	file = append(file, tag...)
	digest := sha256.Sum256(file)
	return append(file, digest[:]...), nil
}

// Decode reads the file of an increment. Its errors have backup.ErrDamaged or backup.ErrFormat.
func Decode(file []byte) (i Increment, err error) {
	start, end := len(magic)+1, len(file)-tagSize-sha256.Size
	if end < start || len(file) > MaxSize || !bytes.HasPrefix(file, []byte(magic)) {
		return i, Broken("it is no increment, or is cut off")
	}
	if i.Digest = sha256.Sum256(file[:end+tagSize]); i.Digest != backup.Digest(file[end+tagSize:]) {
		return Increment{}, Broken("its checksum is wrong")
	}
	if file[start-1] != format {
		return Increment{}, fmt.Errorf("%w: the increment has format %d: use a newer release", backup.ErrFormat, file[start-1])
	}
	line, changes, _ := bytes.Cut(file[start:end], []byte{'\n'})
	if len(line) > maxHeader || json.Unmarshal(line, &i.Header) != nil || i.Number == 0 || i.CreatedAt <= 0 {
		return Increment{}, Broken("it has no valid header")
	}
	i.Changes, i.Sum, i.Tag = changes, sha256.Sum256(file[:end]), file[end:end+tagSize]
	return i, nil
}

// Broken is backup.ErrDamaged for one increment. Its text says what is wrong.
type Broken string

func (b Broken) Error() string { return string(b) }
func (Broken) Unwrap() error   { return backup.ErrDamaged }

// ErrNotAuthentic says that the tag of an increment is wrong.
const ErrNotAuthentic = Broken("no crypto unit with the backup's master key has written it")
