package storage

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"hash/crc32"
	"sync"

	"github.com/hashicorp/raft"
)

// On processors without SHA instructions, the digest is the largest cost of a table. So followers
// do not compute it for a large table. The leader sends them the digest with a CRC-32C, by which
// they find damage. Whoever reads a table from its file checks the SHA-256.

// tableDigest describes the table of one entry.
type tableDigest struct {
	Index, Term uint64
	Size        uint32
	CRC         uint32 // of the table, followed by SHA256
	SHA256      [sha256.Size]byte
}

// digestsMagic begins the result of EncodeDigests. A tableDigest follows for each table, with
// numbers in big endian.
const digestsMagic = "DIG\x01"

// digestCache has the digests of the newest tables. Its methods are safe for concurrent use.
type digestCache struct {
	mu   sync.Mutex
	last [256]tableDigest // by index modulo 256
}

func (d *digestCache) add(t tableDigest) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.last[t.Index%uint64(len(d.last))] = t
}

func (d *digestCache) get(index, term uint64) (tableDigest, bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	t := d.last[index%uint64(len(d.last))]
	return t, t.Index == index && t.Term == term && index != 0
}

// digestTable returns the SHA-256 of the table of an entry that the log is storing.
func (s *Log) digestTable(entry *raft.Log) [sha256.Size]byte {
	table, castagnoli := entry.Extensions, crc32.MakeTable(crc32.Castagnoli)
	ofTable := crc32.Checksum(table, castagnoli)
	describe := func(digest [sha256.Size]byte) tableDigest {
		return tableDigest{entry.Index, entry.Term, uint32(len(table)), crc32.Update(ofTable, castagnoli, digest[:]), digest}
	}
	own, _ := s.offered.get(entry.Index, entry.Term)
	if len(table) < MinTableFileSize || own != describe(own.SHA256) {
		own = describe(sha256.Sum256(table))
	}
	s.digests.add(own)
	return own.SHA256
}

// TableDigest returns the SHA-256 of the table of an entry, if the entry was stored recently.
func (s *Log) TableDigest(index, term uint64) ([sha256.Size]byte, bool) {
	t, ok := s.digests.get(index, term)
	return t.SHA256, ok
}

// EncodeDigests returns the digests that this log knows of the tables of entries, for OfferDigests
// on another node. It returns nil if it knows none.
func (s *Log) EncodeDigests(entries []*raft.Log) (encoded []byte) {
	for _, entry := range entries {
		if t, ok := s.digests.get(entry.Index, entry.Term); ok {
			if encoded == nil {
				encoded = []byte(digestsMagic)
			}
			encoded, _ = binary.Append(encoded, binary.BigEndian, t) // the type has a fixed size
		}
	}
	return encoded
}

// OfferDigests gives this log the leader's digests of the entries, so that StoreLogs need not
// compute them. encoded comes from EncodeDigests. Other bytes, and digests of other entries, are
// ignored.
func (s *Log) OfferDigests(entries []*raft.Log, encoded []byte) {
	rest, ok := bytes.CutPrefix(encoded, []byte(digestsMagic))
	for i := 0; ok && i < len(entries); i++ {
		var t tableDigest
		size, err := binary.Decode(rest, binary.BigEndian, &t)
		if err == nil && t.Index == entries[i].Index && t.Term == entries[i].Term {
			s.offered.add(t)
			rest = rest[size:]
		}
	}
}
