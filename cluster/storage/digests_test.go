package storage

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"hash/crc32"
	"slices"
	"testing"

	"github.com/hashicorp/raft"
)

// TestOfferedDigestCountsOnlyForTheSameTable offers a wrong SHA-256, which shows whose digest the
// follower has taken.
func TestOfferedDigestCountsOnlyForTheSameTable(t *testing.T) {
	leader, table := openTestLog(t, t.TempDir()), bigTable()
	sent := []*raft.Log{testEntry(1, 1, nil), testEntry(2, 1, table)}
	wrong := [sha256.Size]byte{1}
	crc := crc32.Checksum(slices.Concat(table, wrong[:]), crc32.MakeTable(crc32.Castagnoli))
	leader.digests.add(tableDigest{2, 1, uint32(len(table)), crc, wrong})
	offer := leader.EncodeDigests(sent)
	damaged := bytes.Clone(table)
	damaged[1000] ^= 1
	for name, c := range map[string]struct {
		entry   *raft.Log
		offer   []byte
		isTaken bool
	}{
		"the same table":       {sent[1], offer, true},
		"one bit has changed":  {testEntry(2, 1, damaged), offer, false},
		"a damaged digest":     {sent[1], append(slices.Clone(offer[:len(offer)-1]), 9), false},
		"another term":         {testEntry(2, 2, table), offer, false},
		"the offer is cut off": {sent[1], offer[:len(offer)-1], false},
		"an earlier release":   {sent[1], []byte("1-f1183b0df93bf9344a2275e622b23da7"), false},
	} {
		follower, received := openTestLog(t, t.TempDir()), []*raft.Log{sent[0], c.entry}
		follower.OfferDigests(received, c.offer)
		if _, known := follower.TableDigest(2, c.entry.Term); known {
			t.Errorf("%s: the log knows the digest of a table that it has not stored", name)
		}
		check(follower.StoreLogs(received))
		digest, known := follower.TableDigest(2, c.entry.Term)
		if isTaken := digest != sha256.Sum256(c.entry.Extensions); !known || isTaken != c.isTaken {
			t.Errorf("%s: known %t, the offer was taken: %t", name, known, isTaken)
		}
		if err := follower.GetLog(2, new(raft.Log)); errors.Is(err, ErrDamaged) != c.isTaken {
			t.Errorf("%s: reading the table again: %v", name, err)
		}
	}
}

// FuzzDigests checks that a log takes only what EncodeDigests writes.
func FuzzDigests(f *testing.F) {
	leader, entries := openTestLog(f, f.TempDir()), []*raft.Log{testEntry(1, 1, []byte("a")), testEntry(2, 1, []byte("b"))}
	check(leader.StoreLogs(entries))
	f.Add(leader.EncodeDigests(entries))
	f.Fuzz(func(t *testing.T, offer []byte) {
		var follower Log
		follower.OfferDigests(entries, offer)
		follower.digests.last = follower.offered.last
		if again := follower.EncodeDigests(entries); !bytes.HasPrefix(offer, again) {
			t.Errorf("%x is taken as %x", offer, again)
		}
	})
}
