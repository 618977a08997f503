package fsm

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"

	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// Limits of a table.
const (
	MaxTableSize  = 1 << 20 // bytes
	MaxTableCount = 4096    // blobs
)

// BuildTable returns a Pebble sstable with the blobs. They must be in the order of their numbers.
func BuildTable(epoch uint64, blobs []BlobRecord) ([]byte, error) {
	size := 16 << 10 // bytes, more than an empty table needs
	for _, blob := range blobs {
		size += len(blob.Blob) + 40
	}
	file := &memoryFile{make([]byte, 0, size)}
	w := sstable.NewWriter(file, tableOptions())
	for _, blob := range blobs {
		if err := w.Set(blobKey(epoch, blob.Number), blob.Blob); err != nil {
			_ = w.Close()
			return nil, fmt.Errorf("building a table: %w", err)
		}
	}
	if err := w.Close(); err != nil {
		return nil, fmt.Errorf("building a table: %w", err)
	}
	return file.content, nil
}

// memoryFile implements objstorage.Writable.
type memoryFile struct{ content []byte }

func (f *memoryFile) Write(p []byte) error { f.content = append(f.content, p...); return nil }
func (f *memoryFile) Finish() error        { return nil }
func (f *memoryFile) Abort()               {}

// checkTable returns ErrTable unless the table has exactly what the command says: blobs From to
// To-1 of the epoch, and nothing else. digest returns the SHA-256 of the table. checkTable calls
// each with every blob.
func checkTable(c *PutBatch, epoch uint64, table []byte, digest func() Digest, each func(key, blob []byte)) error {
	if len(table) != int(c.Size) || len(table) > MaxTableSize || c.Count > MaxTableCount {
		return ErrTable.with("it has %d bytes, the command says %d bytes and %d blobs", len(table), c.Size, c.Count)
	}
	if c.Count == 0 {
		if c.Size != 0 || c.Table != (Digest{}) || c.Counts != (Counts{}) {
			return ErrTable.with("the command has no blobs, but describes a table")
		}
		return nil
	}
	if digest() != c.Table {
		return ErrTable.with("its digest is not %v", c.Table)
	}
	r, err := sstable.NewMemReader(table, sstable.ReaderOptions{})
	if err != nil {
		return ErrTable.with("%v", err)
	}
	defer r.Close()
	if f, err := r.TableFormat(); err != nil || f != tableFormat {
		return ErrTable.with("its format is %v, not %v", f, tableFormat)
	}
	if err := checkKeys(c, epoch, r, each); err != nil {
		return err
	}
	return checkNoRanges(r)
}

func checkKeys(c *PutBatch, epoch uint64, r *sstable.Reader, each func(key, blob []byte)) error {
	var buffers block.BufferPool // without it, each block would get new memory
	buffers.Init(4)
	defer buffers.Release()
	iter, err := r.NewPointIter(context.Background(), sstable.IterOptions{
		Env:            sstable.ReadEnv{Block: block.ReadEnv{BufferPool: &buffers}},
		ReaderProvider: sstable.MakeTrivialReaderProvider(r), BlobContext: sstable.AssertNoBlobHandles,
	})
	if err != nil {
		return ErrTable.with("%v", err)
	}
	defer iter.Close()
	prefix, count, next := epochPrefix(epoch), uint32(0), c.From
	for kv := iter.First(); kv != nil; kv = iter.Next() {
		key := kv.K.UserKey
		if len(key) != len(prefix)+8 || !bytes.HasPrefix(key, prefix) || kv.K.Kind() != sstable.InternalKeyKindSet || kv.K.SeqNum() != 0 {
			return ErrTable.with("it has records that are not blobs of epoch %d", epoch)
		}
		n := binary.BigEndian.Uint64(key[len(prefix):])
		switch {
		case n < c.From || n >= c.To:
			return ErrTable.with("blob %d is outside %d to %d", n, c.From, c.To-1)
		case n+1 == next:
			return ErrTable.with("blob %d is repeated", n)
		case n < next:
			return ErrTable.with("blob %d is out of order: it follows blob %d", n, next-1)
		}
		blob, _, err := kv.Value(nil)
		if err != nil || len(blob) == 0 || len(blob) > MaxBlobSize {
			return ErrTable.with("blob %d has %d bytes, not 1 to %d (error: %v)", n, len(blob), MaxBlobSize, err)
		}
		each(key, blob)
		count, next = count+1, n+1
	}
	if err := iter.Error(); err != nil {
		return ErrTable.with("%v", err)
	}
	if count != c.Count || c.Counts.Total() != uint64(count) {
		return ErrTable.with("it has %d blobs, the command says %d", count, c.Count)
	}
	return nil
}

// checkNoRanges returns ErrTable if the table deletes or sets ranges of keys. It reads the blocks
// of the table, because the properties of a forged table can be wrong.
func checkNoRanges(r *sstable.Reader) error {
	deletions, err := r.NewRawRangeDelIter(context.Background(), sstable.NoFragmentTransforms, sstable.NoReadEnv)
	if err != nil {
		return ErrTable.with("%v", err)
	}
	if deletions != nil {
		deletions.Close()
		return ErrTable.with("it deletes a range of keys")
	}
	keys, err := r.NewRawRangeKeyIter(context.Background(), sstable.NoFragmentTransforms, sstable.NoReadEnv)
	if err != nil {
		return ErrTable.with("%v", err)
	}
	if keys != nil {
		keys.Close()
		return ErrTable.with("it sets a range of keys")
	}
	return nil
}

// tableDigest returns the SHA-256 of the table of a log entry.
func (s *Store) tableDigest(log *raft.Log) Digest {
	if s.config.TableDigest != nil {
		if digest, known := s.config.TableDigest(log.Index, log.Term); known {
			return digest
		}
	}
	return sha256.Sum256(log.Extensions)
}

// ingest adds the tables of the log entries to the store. If the log has a table in a file of its
// own, ingest links this file. Otherwise it writes a new one.
func (s *Store) ingest(logs []*raft.Log) error {
	files := s.config.FS
	var paths []string
	for _, log := range logs {
		path := filepath.Join(s.config.Dir, fmt.Sprintf("ingest-%d.sst", log.Index))
		if err := files.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		linked := false
		if s.config.TablePath != nil {
			linked = failpoint.Step("store-table-link", func() error { return files.Link(s.config.TablePath(log.Index, log.Term), path) }) == nil
		}
		if !linked {
			if err := writeFileSync(files, path, bytes.NewReader(log.Extensions)); err != nil {
				return err
			}
		}
		paths = append(paths, path)
	}
	s.records.noteRangeChange(prefixBlob, s.applied)
	s.pacer.Suspend() // Ingest waits for a flush if the tables overlap what is in memory
	defer s.pacer.Resume()
	if err := failpoint.Step("store-ingest", func() error { return s.db.Ingest(context.Background(), paths) }); err != nil {
		return fmt.Errorf("adding %d tables of rewrapped keys to the store in %s: %w", len(paths), s.config.Dir, err)
	}
	return nil
}
