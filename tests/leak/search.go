package leak

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// searcher looks for many needles at the same time.
type searcher struct {
	starts  [1 << 16]bool        // whether a needle starts with these two bytes
	needles map[[2]byte][]needle // by their first two bytes
	longest int                  // length of the longest needle, in bytes
}

func newSearcher(all []needle) *searcher {
	s := &searcher{needles: map[[2]byte][]needle{}}
	for _, p := range all {
		start := [2]byte(p.bytes)
		s.starts[uint16(start[0])<<8|uint16(start[1])] = true
		s.needles[start] = append(s.needles[start], p)
		s.longest = max(s.longest, len(p.bytes))
	}
	return s
}

// match returns the needle that b starts with, or nil if there is none.
func (s *searcher) match(b []byte) *needle {
	for i, p := range s.needles[[2]byte(b)] {
		if bytes.HasPrefix(b, p.bytes) {
			return &s.needles[[2]byte(b)][i]
		}
	}
	return nil
}

// forEachMatch calls found for every needle that starts in the first n bytes of b. at is the offset
// in b.
func (s *searcher) forEachMatch(b []byte, n int, found func(at int, p *needle)) {
	for i := range min(n, len(b)-1) {
		if s.starts[uint16(b[i])<<8|uint16(b[i+1])] {
			if p := s.match(b[i:]); p != nil {
				found(i, p)
			}
		}
	}
}

// searchResult has the findings in one place, such as the snapshots of all nodes.
type searchResult struct {
	name     string    // name of the place
	bytes    int64     // number of bytes that were searched
	found    int       // number of needles that were found
	findings []finding // one for each kind of secret and encoding
}

// finding counts the needles of one kind of secret in one encoding.
type finding struct {
	what  string // kind of secret, and encoding
	count int
	first string // file and offset of the first needle
}

// add counts a needle that was found. where is its file and offset.
func (p *searchResult) add(what, where string) {
	p.found++
	for i := range p.findings {
		if p.findings[i].what == what {
			p.findings[i].count++
			return
		}
	}
	p.findings = append(p.findings, finding{what, 1, where})
}

// searchBytes searches b, and adds the findings to p. source names b in the findings.
func (s *searcher) searchBytes(p *searchResult, source string, b []byte) {
	_ = s.searchReader(p, source, bytes.NewReader(b)) // reading from memory cannot fail
}

// searchReader searches everything that r returns, and adds the findings to p. source names r in
// the findings.
func (s *searcher) searchReader(p *searchResult, source string, r io.Reader) error {
	buffer := make([]byte, 1<<20)
	var held, offset int
	for {
		n, err := io.ReadFull(r, buffer[held:])
		ended := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if err != nil && !ended {
			return fmt.Errorf("searching %s: %w", source, err)
		}
		whole := buffer[:held+n]
		p.bytes += int64(n)
		begin := len(whole)
		if !ended { // a needle that starts after this may be cut off at the end of the buffer
			begin -= s.longest - 1
		}
		s.forEachMatch(whole, begin, func(at int, what *needle) {
			p.add(what.what, fmt.Sprintf("%s at %d", source, offset+at))
		})
		if ended {
			return nil
		}
		held = copy(buffer, whole[begin:])
		offset += begin
	}
}

// searchFiles searches files, and all files below directories. name is the name of the result.
// Findings name files relative to base.
func (s *searcher) searchFiles(name, base string, paths ...string) (*searchResult, error) {
	p := &searchResult{name: name}
	for _, path := range paths {
		err := filepath.WalkDir(path, func(path string, entry fs.DirEntry, err error) error {
			if err != nil || !entry.Type().IsRegular() {
				return err
			}
			file, err := os.Open(path)
			if err != nil {
				return err
			}
			defer file.Close()
			return s.searchReader(p, strings.TrimPrefix(path, base+"/"), file)
		})
		if err != nil {
			return p, err
		}
	}
	return p, nil
}

// secretKind is a kind of secret that test builds plant: they generate it from a seed, so that the
// test recognizes it.
type secretKind struct {
	number int
	name   string
}

// plantedKinds returns the kinds of secrets that crypto units of test builds plant. The numbers are
// the same as in package cryptounit.
func plantedKinds() []secretKind {
	return []secretKind{{1, "master key"}, {2, "key made in a unit"}, {3, "payload of a standard key"}, {4, "identity"}, {5, "importer key"}}
}

// halfSize is how many bytes of each 16-byte half are the same in all planted secrets of a kind.
const halfSize = 12

// halves returns the first halfSize bytes of both halves, which all planted secrets of the kind
// share.
func (k secretKind) halves(seed string) [2][]byte {
	mark := sha256.Sum256(fmt.Appendf(nil, "planted %d %s", k.number, seed))
	return [2][]byte{mark[:halfSize], mark[halfSize : 2*halfSize]}
}

// needle is a text that the search looks for: half a secret in one encoding.
type needle struct {
	bytes []byte
	what  string // kind of secret, and encoding
}

// needles returns the needles for planted secrets: both halves of each kind, in all encodings.
func needles(seed string, kinds []secretKind) (all []needle) {
	for _, k := range kinds {
		for _, half := range k.halves(seed) {
			for _, w := range encodings(half) {
				all = append(all, needle{w.bytes, k.name + ", " + w.what})
			}
		}
	}
	return all
}

// encodings returns b in all encodings. Each result contains only characters that do not depend on
// the bytes before and after b.
func encodings(b []byte) []needle {
	lower := hex.EncodeToString(b)
	list := []needle{
		{bytes.Clone(b), "raw"}, {[]byte(lower), "hex"}, {[]byte(strings.ToUpper(lower)), "hex in capitals"},
		{decimal(b, " "), "decimal"}, {decimal(b, ","), "decimal"},
	}
	for before := range 3 {
		standard, url := base64At(base64.RawStdEncoding, b, before), base64At(base64.RawURLEncoding, b, before)
		list = append(list, needle{standard, "base64"})
		for outer := range 3 {
			list = append(list, needle{base64At(base64.RawStdEncoding, standard, outer), "base64 in base64"})
		}
		if !bytes.Equal(standard, url) {
			list = append(list, needle{url, "base64url"})
		}
	}
	return list
}

func decimal(b []byte, separator string) []byte {
	numbers := make([]string, len(b))
	for i, n := range b {
		numbers[i] = fmt.Sprint(n)
	}
	return []byte(strings.Join(numbers, separator))
}

// base64At returns the part of the base64 text that depends only on b, if b follows after some
// other bytes. before is the number of these bytes, modulo 3.
func base64At(encoding *base64.Encoding, b []byte, before int) []byte {
	digits := encoding.EncodeToString(append(make([]byte, before), b...))
	return []byte(digits[(before*8+5)/6 : (before+len(b))*8/6])
}
