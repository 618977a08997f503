// Package auditcopy is the format in which lines of an audit log leave their node, and the reader
// of what a collector has stored of them.
//
// A record is one JSON object. It has the bytes of a line unchanged, since a signature covers them,
// and it names the file of the line:
//
//	{"tumbler_audit":"4436a614-00000001","node":1,"entry":{"line":7,"previous":"9f86…",…}}
//
// A line that is too long for its receiver travels in several records, in base64:
//
//	{"tumbler_audit":"4436a614-00000001","node":1,"line":7,"part":1,"parts":3,"data":"eyJs…"}
//
// A copy is a text file with a record in some of its lines. Any text may stand before and after a
// record. Records may be of several nodes, in any order, and repeated.
package auditcopy

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"regexp"
	"strconv"
)

// Name identifies a file of an audit log.
type Name struct {
	Unit   string // the first 8 digits of the fingerprint of the crypto unit that signs the file
	Number uint64
}

func (n Name) String() string { return fmt.Sprintf("%s-%08d", n.Unit, n.Number) }

// FileName returns the name that the file has on its node.
func (n Name) FileName() string { return "audit-" + n.String() + ".jsonl" }

var fileName = regexp.MustCompile(`^audit-([0-9a-f]{8})-([0-9]{8})\.jsonl`)

// ParseFileName parses the result of Name.FileName. ending is what follows it, such as ".gz".
func ParseFileName(text string) (name Name, ending string, ok bool) {
	match := fileName.FindStringSubmatch(text)
	if match == nil {
		return name, "", false
	}
	number, _ := strconv.ParseUint(match[2], 10, 64) // it has eight digits
	return Name{match[1], number}, text[len(match[0]):], number > 0
}

const (
	// MaxShortRecord is the size in bytes of the longest record that Encoder.EachShort makes. With
	// the header of a syslog message it fits into the 8,096 bytes that rsyslog takes by default.
	MaxShortRecord = 7500

	partSize = 5400 // bytes of a line in one part
	maxParts = 64   // enough for the longest line of a log

	// marker begins a record. No line of a log contains it, because JSON escapes quotation marks.
	marker = `{"tumbler_audit":"`
)

// record is a line of a log, or a part of one.
type record struct {
	File  string          `json:"tumbler_audit"` // Name.String
	Node  uint32          `json:"node"`
	Entry json.RawMessage `json:"entry,omitempty"` // the whole line. If it is missing, the fields below are there
	Line  uint64          `json:"line,omitempty"`
	Part  int             `json:"part,omitempty"` // from 1
	Parts int             `json:"parts,omitempty"`
	Data  []byte          `json:"data,omitempty"`
}

// Encoder makes the records for the lines of one file. It only copies bytes, and parses no JSON.
type Encoder struct{ head string }

// NewEncoder returns the Encoder for a file that a node has written.
func NewEncoder(name Name, node uint32) Encoder {
	return Encoder{fmt.Sprintf(`%s%v","node":%d,`, marker, name, node)}
}

// Append appends the record of a line to a buffer. Neither has a line break.
func (e Encoder) Append(to, line []byte) []byte {
	return append(append(append(append(to, e.head...), `"entry":`...), line...), '}')
}

// EachShort calls use with each record of a line. It has several if one would be longer than
// MaxShortRecord. The records are made in scratch, which should have that capacity.
func (e Encoder) EachShort(scratch, line []byte, use func(record []byte)) {
	if len(e.head)+len(`"entry":}`)+len(line) <= MaxShortRecord {
		use(e.Append(scratch[:0], line))
		return
	}
	number, parts := LineNumber(line), (len(line)+partSize-1)/partSize
	for i := range parts {
		use(e.appendPart(scratch[:0], number, i+1, parts, line[i*partSize:min(len(line), (i+1)*partSize)]))
	}
}

func (e Encoder) appendPart(to []byte, line uint64, part, parts int, data []byte) []byte {
	to = fmt.Appendf(to, `%s"line":%d,"part":%d,"parts":%d,"data":"`, e.head, line, part, parts)
	return append(base64.StdEncoding.AppendEncode(to, data), `"}`...)
}

// errNoRecord means that a text has no record, or one that was cut off.
var errNoRecord = errors.New("there is no whole record")

// decodeRecord returns the last record in a line of a copy. A collector that is killed can leave
// the beginning of a record without a line break, and then writes the next record behind it.
// decodeRecord accepts a record only if an Encoder would make the same bytes.
func decodeRecord(text []byte) (r record, name Name, _ error) {
	start := bytes.LastIndex(text, []byte(marker))
	if start < 0 {
		return r, name, errNoRecord
	}
	decoder := json.NewDecoder(bytes.NewReader(text[start:]))
	err := decoder.Decode(&r)
	if decoder.InputOffset() == 0 { // it is not JSON
		return r, name, errNoRecord
	}
	name, _, ok := ParseFileName("audit-" + r.File + ".jsonl")
	encoder := NewEncoder(name, r.Node)
	var again []byte
	if r.Entry != nil {
		again, r.Line = encoder.Append(nil, r.Entry), LineNumber(r.Entry)
	} else if 1 <= r.Part && r.Part <= r.Parts && r.Parts <= maxParts && len(r.Data) <= partSize {
		again = encoder.appendPart(nil, r.Line, r.Part, r.Parts, r.Data)
	}
	if err != nil || !ok || r.Line == 0 || !bytes.Equal(again, text[start:start+int(decoder.InputOffset())]) {
		return r, name, errors.New("the record is not in the form that nodes send: it was changed, perhaps by the collector")
	}
	return r, name, nil
}
