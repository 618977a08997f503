// Package backup writes and reads the file from which a lost cluster is restored. The file has the
// replicated state at one log index, the encrypted file of one crypto unit (optional), and a
// manifest. The manifest has the digest of each part, and says which master keys a restore needs.
//
// Call File.Verify before a restore. It rejects a backup that was truncated or changed, or whose
// parts come from several backups. Of the parts, only the unit's file is read into memory as a
// whole. This package does not interpret the parts. A backup contains no key in the clear, and does
// not contain the key that encrypts the unit's file.
package backup

import (
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"math"
	"os"
)

// The file is magic ‖ format ‖ state ‖ unit's file ‖ manifest ‖ length of the manifest (4 bytes,
// big endian) ‖ SHA-256 of the manifest.
const (
	magic    = "TUMBLERARCHIVE"
	format   = 1
	headSize = int64(len(magic) + 1)
	tailSize = int64(4 + sha256.Size)

	maxManifest = 1 << 20
	// MaxUnit is the largest size of a unit's file, in bytes.
	MaxUnit = 16 << 20
)

// Suffix is how the names of scheduled backups end.
const Suffix = ".tumbler"

// Errors of Open, Verify and the readers of a File.
var (
	ErrFormat  = errors.New("this is not a backup that this release can read")
	ErrDamaged = errors.New("the backup is damaged or incomplete: use another copy")
)

// damaged returns ErrDamaged with what is wrong.
func damaged(how string, args ...any) error {
	return fmt.Errorf("%w: %s", ErrDamaged, fmt.Sprintf(how, args...))
}

// Write writes a backup and returns its digest. state must write exactly m.State.Size bytes. unit
// is the encrypted file that m.Unit describes, or empty. Write sets the format and the digests in
// the manifest.
func Write(w io.Writer, m Manifest, state func(io.Writer) error, unit []byte) (Digest, error) {
	m.Format = format
	if int64(len(unit)) != m.unitSize() {
		return Digest{}, fmt.Errorf("the crypto unit's file has %d bytes, but the manifest says %d", len(unit), m.unitSize())
	}
	if _, err := w.Write(append([]byte(magic), format)); err != nil {
		return Digest{}, err
	}
	sum := hashingWriter{w: w, h: sha256.New()}
	if err := state(&sum); err != nil {
		return Digest{}, err
	}
	if sum.n != m.State.Size {
		return Digest{}, fmt.Errorf("the state has %d bytes, but the manifest says %d", sum.n, m.State.Size)
	}
	sum.h.Sum(m.State.SHA256[:0])
	if m.Unit != nil {
		named := *m.Unit
		named.File.SHA256 = sha256.Sum256(unit)
		m.Unit = &named
		if _, err := w.Write(unit); err != nil {
			return Digest{}, err
		}
	}
	line, err := m.encode()
	if err != nil {
		return Digest{}, err
	}
	if _, err := decodeManifest(line); err != nil {
		return Digest{}, err
	}
	digest := Digest(sha256.Sum256(line))
	tail := binary.BigEndian.AppendUint32(line, uint32(len(line)))
	_, err = w.Write(append(tail, digest[:]...))
	return digest, err
}

// hashingWriter counts and hashes the bytes that pass through it.
type hashingWriter struct {
	w io.Writer
	h hash.Hash
	n int64 // number of bytes written
}

func (s *hashingWriter) Write(b []byte) (int, error) {
	n, err := s.w.Write(b)
	s.h.Write(b[:n])
	s.n += int64(n)
	return n, err
}

// File is an open backup. Open has checked its manifest. Verify checks its parts.
type File struct {
	Manifest Manifest
	Digest   Digest // digest of the manifest. It identifies the backup

	reader io.ReaderAt
	file   *os.File // what reader reads; Close closes it
}

// Open opens a backup and checks its manifest and sizes. It does not read the parts.
func Open(path string) (*File, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err == nil && !info.Mode().IsRegular() {
		err = fmt.Errorf("%w: it is not a regular file", ErrFormat)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", path, err), f.Close())
	}
	a, err := read(f, info.Size())
	if err != nil {
		return nil, errors.Join(fmt.Errorf("%s: %w", path, err), f.Close())
	}
	a.file = f
	return a, nil
}

// ReadManifest is like Open for a backup of size bytes that is not in a file. It returns the
// manifest, and the digest that identifies the backup.
func ReadManifest(from io.ReaderAt, size int64) (Manifest, Digest, error) {
	a, err := read(from, size)
	if err != nil {
		return Manifest{}, Digest{}, err
	}
	return a.Manifest, a.Digest, nil
}

// read reads the beginning and the manifest of a backup of size bytes.
func read(from io.ReaderAt, size int64) (*File, error) {
	head := make([]byte, min(headSize, size))
	if _, err := from.ReadAt(head, 0); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	switch {
	case int64(len(head)) < headSize || string(head[:len(magic)]) != magic:
		return nil, fmt.Errorf("%w: it does not begin with %q", ErrFormat, magic)
	case head[len(magic)] != format:
		return nil, fmt.Errorf("%w: it has format %d, and this release reads format %d: use a newer release", ErrFormat, head[len(magic)], format)
	case size < headSize+tailSize:
		return nil, damaged("it has only %d bytes", size)
	}
	tail := make([]byte, tailSize)
	if _, err := from.ReadAt(tail, size-tailSize); err != nil {
		return nil, err
	}
	length := int64(binary.BigEndian.Uint32(tail))
	if length > maxManifest || length > size-headSize-tailSize {
		return nil, damaged("it has no valid manifest")
	}
	line := make([]byte, length)
	if _, err := from.ReadAt(line, size-tailSize-length); err != nil {
		return nil, err
	}
	digest := Digest(sha256.Sum256(line))
	if digest != Digest(tail[4:]) {
		return nil, damaged("it has no valid manifest")
	}
	m, err := decodeManifest(line)
	if err != nil {
		return nil, err
	}
	if m.State.Size > math.MaxInt64/2 || headSize+m.State.Size+m.unitSize()+length+tailSize != size {
		return nil, damaged("its size is not what its manifest says")
	}
	return &File{Manifest: *m, Digest: digest, reader: from}, nil
}

func (a *File) Close() error { return a.file.Close() }

// Verify reads every part and compares it with its digest. Unless progress is nil, Verify calls it
// with the number of bytes of the state read so far. If progress returns an error, Verify returns
// that error.
func (a *File) Verify(progress func(done int64) error) error {
	if _, err := io.Copy(io.Discard, NewProgressReader(a.State(), progress)); err != nil {
		return err
	}
	_, err := a.Unit()
	return err
}

// NewProgressReader returns a reader of r that calls progress with the number of bytes read so far.
// If progress returns an error, reading ends with it. progress may be nil.
func NewProgressReader(r io.Reader, progress func(done int64) error) io.Reader {
	if progress == nil {
		return r
	}
	return &progressReader{r: r, progress: progress}
}

type progressReader struct {
	r        io.Reader
	n        int64 // number of bytes read
	progress func(int64) error
}

func (t *progressReader) Read(b []byte) (int, error) {
	n, err := t.r.Read(b)
	t.n += int64(n)
	if stop := t.progress(t.n); stop != nil {
		return n, stop
	}
	return n, err
}

// State returns a reader of the replicated state. At its end, the reader returns ErrDamaged if the
// state is not what the manifest says.
func (a *File) State() io.Reader {
	return &verifyingReader{r: io.NewSectionReader(a.reader, headSize, a.Manifest.State.Size), h: sha256.New(), part: a.Manifest.State, name: "its state"}
}

// Unit returns the encrypted file of the crypto unit, or nil if the backup has none.
func (a *File) Unit() ([]byte, error) {
	u := a.Manifest.Unit
	if u == nil {
		return nil, nil
	}
	return io.ReadAll(&verifyingReader{
		r: io.NewSectionReader(a.reader, headSize+a.Manifest.State.Size, u.File.Size), h: sha256.New(), part: u.File, name: "its crypto unit's file",
	})
}

// verifyingReader reads a part of a backup. At the end it returns ErrDamaged if the size or the
// digest is not what the manifest says.
type verifyingReader struct {
	r    io.Reader
	h    hash.Hash
	n    int64 // number of bytes read
	part Part
	name string // for errors
}

func (c *verifyingReader) Read(b []byte) (int, error) {
	n, err := c.r.Read(b)
	c.h.Write(b[:n])
	c.n += int64(n)
	if errors.Is(err, io.EOF) && (c.n != c.part.Size || Digest(c.h.Sum(nil)) != c.part.SHA256) {
		return n, damaged("%s is not what its manifest says", c.name)
	}
	return n, err
}
