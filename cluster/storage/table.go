package storage

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/raft"

	"tumbler/durable"
	"tumbler/failpoint"
	"tumbler/overload"
)

// tableStub is what Bolt stores for a table. If the table is in a file, the stub consists of
// stubMagic, the size (8 bytes, big endian) and the SHA-256. A table below MinTableFileSize is not
// worth a file with two more disk syncs: its stub consists of inlineMagic, the SHA-256 and the
// table itself.
type tableStub struct {
	size   int64
	digest [sha256.Size]byte
	inline []byte // the table, if it has no file
}

const (
	stubMagic        = "TBL\x01"
	stubSize         = len(stubMagic) + 8 + sha256.Size
	inlineMagic      = "TBL\x02"
	inlineHeaderSize = len(inlineMagic) + sha256.Size
	maxTable         = 1 << 30 // bytes
)

var errStub = errors.New("invalid table reference")

func newTableStub(table []byte, digest [sha256.Size]byte) tableStub {
	s := tableStub{size: int64(len(table)), digest: digest}
	if len(table) < MinTableFileSize {
		s.inline = table
	}
	return s
}

func (s tableStub) encode() []byte {
	if s.inline != nil {
		b := append(make([]byte, 0, inlineHeaderSize+len(s.inline)), inlineMagic...)
		return append(append(b, s.digest[:]...), s.inline...)
	}
	b := make([]byte, 0, stubSize)
	b = append(b, stubMagic...)
	b = binary.BigEndian.AppendUint64(b, uint64(s.size))
	return append(b, s.digest[:]...)
}

func decodeStub(b []byte) (s tableStub, err error) {
	if len(b) > inlineHeaderSize && string(b[:len(inlineMagic)]) == inlineMagic {
		s = newTableStub(b[inlineHeaderSize:], sha256.Sum256(b[inlineHeaderSize:]))
		if s.digest != [sha256.Size]byte(b[len(inlineMagic):inlineHeaderSize]) {
			return tableStub{}, fmt.Errorf("%w: the %d bytes have another digest", errStub, s.size)
		}
		s.inline = b[inlineHeaderSize:]
		return s, nil
	}
	if len(b) != stubSize || string(b[:len(stubMagic)]) != stubMagic {
		return tableStub{}, fmt.Errorf("%w: %d bytes", errStub, len(b))
	}
	size := binary.BigEndian.Uint64(b[len(stubMagic):])
	if size == 0 || size > maxTable {
		return tableStub{}, fmt.Errorf("%w: size %d", errStub, size)
	}
	s.size = int64(size)
	copy(s.digest[:], b[len(stubMagic)+8:])
	return s, nil
}

const (
	tablesDir   = "tables"
	tableSuffix = ".table"
)

// TablePath returns the path of the table of an entry, for the log in dir.
func TablePath(dir string, index, term uint64) string {
	return filepath.Join(dir, tablesDir, tableName(index, term))
}

func tableName(index, term uint64) string {
	return fmt.Sprintf("%020d-%020d%s", index, term, tableSuffix)
}

func parseTableName(name string) (index, term uint64, ok bool) {
	base, ok := strings.CutSuffix(name, tableSuffix)
	left, right, dash := strings.Cut(base, "-")
	if !ok || !dash {
		return 0, 0, false
	}
	index, err1 := strconv.ParseUint(left, 10, 64)
	term, err2 := strconv.ParseUint(right, 10, 64)
	return index, term, err1 == nil && err2 == nil && tableName(index, term) == name
}

// writeSize is the size in bytes of the writes of WriteNewFile. For one large write Linux takes
// large pieces of free memory, which a virtual machine may first have to get back from its host.
const writeSize = 32 << 10

// WriteNewFile writes a file and syncs it to disk, but not its directory (see SyncNames). It never
// overwrites an existing file: it deletes that first, because the state machine may have linked it.
func WriteNewFile(path string, content []byte) error {
	if err := os.Remove(path); err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	f, err := overload.OpenFile(func() (*os.File, error) { return os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600) })
	if err != nil {
		return err
	}
	for part := range slices.Chunk(content, writeSize) {
		if _, err = f.Write(part); err != nil {
			break
		}
	}
	if err == nil {
		err = failpoint.Step("log-table-sync", f.Sync)
	}
	return errors.Join(err, f.Close())
}

// readStubTable returns the table of a stub, or ErrDamaged if its file has changed.
func readStubTable(path string, s tableStub) ([]byte, error) {
	if s.inline != nil {
		return s.inline, nil
	}
	info, err := os.Stat(path)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if info.Size() != s.size {
		return nil, fmt.Errorf("%w: %s has %d bytes instead of %d", ErrDamaged, path, info.Size(), s.size)
	}
	b, err := overload.OpenFile(func() ([]byte, error) { return os.ReadFile(path) })
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrDamaged, err)
	}
	if sha256.Sum256(b) != s.digest {
		return nil, fmt.Errorf("%w: the digest of %s is not the one in the log", ErrDamaged, path)
	}
	return b, nil
}

// ReadTable returns the table of an entry that was read from Bolt, or nil if it has none. dir is
// the directory of the log.
func ReadTable(dir string, entry *raft.Log) ([]byte, error) {
	if len(entry.Extensions) == 0 {
		return nil, nil
	}
	s, err := decodeStub(entry.Extensions)
	if err != nil {
		return nil, fmt.Errorf("%w: entry %d: %w", ErrDamaged, entry.Index, err)
	}
	return readStubTable(TablePath(dir, entry.Index, entry.Term), s)
}

// SyncNames syncs a directory to disk, so that new, renamed and deleted names in it survive a
// crash.
func SyncNames(path string) error {
	return failpoint.Step("log-dir-sync", func() error { return durable.SyncDir(path) })
}
