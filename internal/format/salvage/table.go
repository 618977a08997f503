package salvage

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/bits"
	"slices"
	"syscall"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/sstable/colblk"
	"github.com/cockroachdb/pebble/v2/sstable/rowblk"
	"github.com/cockroachdb/pebble/v2/vfs"
)

// CheckTable reads every block of a table from the disk, and returns the size of its file. The
// error is ErrDamaged, unless the machine is the cause, for instance with too little memory.
func CheckTable(path string) (size int64, err error) {
	file, err := vfs.Default.Open(path)
	if err == nil {
		defer func() { _ = file.Close() }() // it was only read
		dropFromPageCache(file.Fd())
		err = WithoutCrash(func() error {
			readable, err := sstable.NewSimpleReadable(file)
			if err != nil {
				return err
			}
			size = readable.Size()
			r, err := newReader(readable)
			if err != nil {
				return err
			}
			return r.ValidateBlockChecksums()
		})
	}
	if _, isSystem := errors.AsType[syscall.Errno](err); isSystem && !IsLostFile(err) {
		return 0, err
	}
	if err != nil {
		return size, fmt.Errorf("%w: %s: %w", ErrDamaged, path, err)
	}
	return size, nil
}

// newReader also checks the format in the footer, which has no checksum. The result needs no Close.
func newReader(file objstorage.Readable) (*sstable.Reader, error) {
	r, err := sstable.NewReader(context.Background(), file, sstable.ReaderOptions{})
	if err != nil {
		return nil, err
	}
	properties, err := r.ReadPropertiesBlock(context.Background(), nil)
	if format, _ := r.TableFormat(); err == nil && format.BlockColumnar() != (properties.KeySchemaName != "") {
		err = errors.New("its footer has the wrong format")
	}
	return r, err
}

// table is the readable part of a file.
type table struct {
	records         []record // ascending. One without a key marks damaged blocks
	deletions       []sstable.Span
	hasAllDeletions bool
	filter          []byte // nil: there is none, or it is damaged
}

type record struct {
	key   sstable.InternalKey
	value []byte
}

func readTable(data []byte) (t table) {
	file := content(data)
	var layout *sstable.Layout
	err := WithoutCrash(func() error {
		r, err := newReader(file)
		if err == nil {
			t.hasAllDeletions = t.readDeletions(r) == nil
			layout, err = r.Layout()
		}
		return err
	})
	if err != nil {
		t.readWithoutIndex(file)
		return t
	}
	for _, filter := range layout.Filter {
		t.filter = file.block(filter.Handle)
	}
	for _, data := range layout.Data {
		if !t.addBlock(file.block(data.Handle), layout.Format.BlockColumnar()) {
			t.records = append(t.records, record{})
		}
	}
	return t
}

func (t *table) readDeletions(r *sstable.Reader) error {
	iter, err := r.NewRawRangeDelIter(context.Background(), sstable.NoFragmentTransforms, sstable.NoReadEnv)
	if iter == nil || err != nil {
		return err
	}
	defer iter.Close()
	span, err := iter.First()
	for ; span != nil; span, err = iter.Next() {
		t.deletions = append(t.deletions, sstable.Span{Start: slices.Clone(span.Start), End: slices.Clone(span.End), Keys: slices.Clone(span.Keys)})
	}
	return err
}

// readWithoutIndex reads the data blocks, with which a file begins, up to the first damaged one. A
// block ends where its checksum follows.
func (t *table) readWithoutIndex(file content) {
	start, sum, isColumnar := 0, uint32(0), true
	for at := 0; at+block.TrailerLen <= len(file); at++ {
		if sum = crc32.Update(sum, castagnoli, file[at:at+1]); file[at] != 0 || mask(sum) != lastWord(file[:at+block.TrailerLen]) {
			continue
		}
		data := file[start:at]
		if start == 0 { // only a block of rows ends with its offsets, of which the first is 0
			first := len(data) - 4 - 4*int(lastWord(data))
			isColumnar = data[0] != 0 || first < 0 || first == len(data)-4 || lastWord(data[:first+4]) != 0
		}
		if !t.addBlock(data, isColumnar) {
			break
		}
		start, sum = at+block.TrailerLen, 0
		at = start - 1
	}
	t.records = append(t.records, record{}) // this is no hole if the last record is the table's largest
}

// separatorSeqNum is the sequence number of a shortened key in an index block.
const separatorSeqNum = 1<<56 - 1

var keySchema = colblk.DefaultKeySchema(pebble.DefaultComparer, 16)

// addBlock adds the records of a data block, and reports whether data is one. It leaves out those
// that the same table replaces, perhaps in a damaged block.
func (t *table) addBlock(data []byte, isColumnar bool) bool {
	return data != nil && WithoutCrash(func() (err error) {
		var iter block.DataBlockIterator
		c, newest := pebble.DefaultComparer, block.IterTransforms{HideObsoletePoints: true}
		if data = bytes.Clone(data); isColumnar { // the decoder needs aligned memory
			decoder, columns := new(colblk.DataBlockDecoder), new(colblk.DataBlockIter)
			decoder.Init(&keySchema, data)
			columns.InitOnce(&keySchema, c, nil)
			iter, err = columns, columns.Init(decoder, newest)
		} else {
			rows := new(rowblk.Iter)
			rows.SetHasValuePrefix(true)
			iter, err = rows, rows.Init(c.Compare, c.ComparePointSuffixes, c.Split, data, newest)
		}
		if err != nil {
			return err
		}
		records := t.records
		for kv := iter.First(); kv != nil; kv = iter.Next() {
			if kv.K.SeqNum() == separatorSeqNum || len(records) > 0 && bytes.Compare(kv.K.UserKey, records[len(records)-1].key.UserKey) <= 0 {
				return errors.New("it is an index block")
			}
			records = append(records, record{kv.K.Clone(), kv.InPlaceValue()})
		}
		t.records = records
		return nil
	}) == nil
}

// content is the file of a table. It implements objstorage.Readable.
type content []byte

func (c content) Size() int64  { return int64(len(c)) }
func (c content) Close() error { return nil }

func (c content) NewReadHandle(objstorage.ReadBeforeSize) objstorage.ReadHandle {
	return new(objstorage.MakeNoopReadHandle(c))
}

// ReadAt reads the footer, or one block with its trailer.
func (c content) ReadAt(_ context.Context, to []byte, at int64) error {
	if copy(to, c[at:]) < len(to) || at+int64(len(to)) < c.Size() && !correct(to) {
		return ErrDamaged
	}
	return nil
}

// block returns a block, or nil if it is damaged.
func (c content) block(h block.Handle) []byte {
	if end := h.Offset + h.Length + block.TrailerLen; end > uint64(len(c)) || !correct(c[h.Offset:end]) {
		return nil
	}
	return c[h.Offset:][:h.Length]
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// mask returns a CRC as Pebble stores it.
func mask(sum uint32) uint32 { return bits.RotateLeft32(sum, 17) + 0xa282ead8 }

// lastWord returns the number in the last four bytes.
func lastWord(data []byte) uint32 { return binary.LittleEndian.Uint32(data[len(data)-4:]) }

// correct reports whether a block matches the checksum in its trailer, after it has corrected at
// most one bit. A CRC is linear: each flipped bit changes it by a value that depends only on the
// bit's distance from the end. Two flipped bits never look like one. Random damage to 4 KiB does so
// once in 130,000 cases, and then the tags of records and blobs still show it.
func correct(withTrailer []byte) bool {
	data, stored := withTrailer[:len(withTrailer)-4], lastWord(withTrailer)
	sum := crc32.Checksum(data, castagnoli)
	if bits.OnesCount32(mask(sum)^stored) <= 1 {
		binary.LittleEndian.PutUint32(withTrailer[len(data):], mask(sum))
		return true
	}
	for bit, change := 8*len(data)-1, uint32(1); bit >= 0; bit-- {
		if change = change>>1 ^ (change&1)*crc32.Castagnoli; mask(sum^change) == stored {
			data[bit/8] ^= 1 << (bit % 8)
			return true
		}
	}
	return false
}
