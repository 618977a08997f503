package audit

import (
	"bytes"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	"tumbler/cryptounit/order"
)

// maxLineSize is the largest size of a line in bytes. A line with the ids of all keys that one call
// can create fits.
const maxLineSize = 256 << 10

// Line is one line of a file: a JSON object with these fields in this order, without spaces.
type Line struct {
	Number uint64 `json:"line"` // position in the file, from 1
	// PreviousHash is the SHA-256 of the previous line without its line break. In the first line of
	// a file it is the hash of the last line of the previous file, or zero if there is no previous
	// file.
	PreviousHash order.Digest `json:"previous"`
	Time         time.Time    `json:"time"` // cluster's time in UTC
	// MachineTime reports that Time is the time of this machine, since the cluster's time was not
	// known.
	MachineTime bool `json:"machine_time,omitempty"`

	// A line has one of the first four fields, or only a signature.
	File            *FileHeader `json:"file,omitempty"` // the first line of a file describes the file
	Call            *Event      `json:"call,omitempty"`
	Unauthenticated *Summary    `json:"unauthenticated,omitempty"`
	End             bool        `json:"end,omitempty"` // this is the last line of a file that was closed
	Signed          *Signed     `json:"signed,omitempty"`
}

// FileHeader describes a file of the audit log. It is in the first line of the file.
type FileHeader struct {
	Number       uint64        `json:"number"`   // number of the file. Each crypto unit numbers its files from 1
	Node         uint32        `json:"node"`     // number of the node
	Instance     string        `json:"instance"` // UUID of the instance
	Version      string        `json:"version"`  // release of Tumbler on the node
	PreviousFile *PreviousFile `json:"previous_file,omitempty"`
	PreviousUnit *PreviousUnit `json:"previous_unit,omitempty"`
	MissingCalls uint64        `json:"missing,omitempty"` // number of calls since the previous file that have no entry, since the log could not be written
	Error        string        `json:"error,omitempty"`   // why the node could not write the log before this file
}

// PreviousUnit describes the log that the node wrote before its crypto unit was zeroized. A
// zeroized unit has a new identity, and begins a new log. PreviousUnit is only in the first file of
// that log.
type PreviousUnit struct {
	Unit     order.Identity `json:"unit"`  // identity of the unit before it was zeroized
	LastFile uint64         `json:"files"` // number of the last file that this identity signed
}

// PreviousFile says how the previous file of the same crypto unit ended.
type PreviousFile struct {
	Number uint64 `json:"number"` // number of the previous file
	Lines  uint64 `json:"lines"`  // number of its lines
	// Known is the number of the last line whose hash the node itself knew. After a crash, the node
	// finds later lines on the disk, where somebody else may have written them. Only the signatures
	// in the previous file prove those lines.
	Known uint64 `json:"known"`
	// MayHaveMore reports that the file may have more lines than Lines, because a sync failed, or
	// because the file was missing or changed after a crash. If MayHaveMore is false, the node
	// wrote no further line.
	MayHaveMore bool `json:"more,omitempty"`
	// Torn is the number of bytes after the last complete line. A crash or a failed write can leave
	// such bytes. They belong to no call that was answered.
	Torn int64 `json:"torn,omitempty"`
	// Open reports that the file has no last line with End, because the node crashed or could not
	// write it.
	Open bool `json:"open,omitempty"`
	// Problem says how the file differed from what the node had written, or is empty. If it is not
	// empty, Lines is equal to Known.
	Problem string `json:"problem,omitempty"`
}

// Signed is the signature of a crypto unit. It covers the line without this field (see
// order.AuditHead), and all previous lines, whose hashes are chained.
type Signed struct {
	Unit      order.Identity `json:"unit"`
	Signature []byte         `json:"signature"`
}

// Outcome says how a call ended, or that it began.
type Outcome string

// Values of Outcome.
const (
	Started  Outcome = "started"  // the node is about to make the change; a later entry with the same correlation id has the result
	Done     Outcome = "done"     // the call succeeded
	Rejected Outcome = "rejected" // nothing was changed
	Failed   Outcome = "failed"   // the change may have been made, completely or in part
)

// Event describes a call of the interface for programs or of the administration interface.
type Event struct {
	Action  string  `json:"action"` // such as keys.wrap. For an administration call: method and path
	Outcome Outcome `json:"outcome"`
	Code    string  `json:"code,omitempty"` // error code, if the call failed

	Caller string `json:"caller"`           // id of the API key, or URI in the operator's certificate
	Name   string `json:"name"`             // name of the API key or the operator, or of the person who signed in with an OpenID provider
	Role   string `json:"role,omitempty"`   // roles of the caller
	Person string `json:"person,omitempty"` // the OpenID provider's id for that person

	Key      string   `json:"key,omitempty"`      // id of the key. If there is no such key: the text that the caller gave
	Keys     []string `json:"keys,omitempty"`     // ids of the keys, if the call creates several
	Alias    string   `json:"alias,omitempty"`    // alias that the caller used for the key. For a new key: all its aliases, separated by commas
	Detail   string   `json:"detail,omitempty"`   // more about the call
	Grants   []string `json:"grants,omitempty"`   // roles of a new API key
	Networks []string `json:"networks,omitempty"` // the networks of the policy allowedIP

	// Administrators has the administrators that the call adds: their names, and the first digits
	// of their key identifiers.
	Administrators []string `json:"administrators,omitempty"`

	// Certificate is the fingerprint of an operator's or auditor's certificate, from feature level
	// 5 on. A revocation names it.
	Certificate string `json:"certificate,omitempty"`

	CorrelationID string `json:"correlation"`            // the same in all entries of a call, and in its answer
	Address       string `json:"address"`                // IP address and port of the caller
	Microseconds  int64  `json:"microseconds,omitempty"` // from the start of the call to this entry
}

// Summary counts the calls from one address that had no valid credentials.
type Summary struct {
	Address string         `json:"address"` // an IPv4 address, an IPv6 network of 64 bits, or "others" for the rest
	Since   time.Time      `json:"since"`   // time of the first call
	Calls   int            `json:"calls"`   // number of calls
	Actions map[string]int `json:"actions"` // number of calls for each action
}

// lineRate remembers when the last lines came.
type lineRate struct {
	times  [32]time.Time
	oldest int // index in times
}

func (r *lineRate) add() { r.times[r.oldest], r.oldest = time.Now(), (r.oldest+1)%len(r.times) }

// isHigh reports whether more than 2,000 lines a second come.
func (r *lineRate) isHigh() bool {
	return time.Since(r.times[r.oldest]) < time.Duration(len(r.times))*time.Second/2000
}

// codec encodes lines. It decodes a line only if it would encode the line to the same bytes. It is
// not safe for concurrent use.
type codec struct {
	text    bytes.Buffer // the encoded line
	encoder *json.Encoder
}

func newCodec() *codec {
	c := &codec{}
	c.encoder = json.NewEncoder(&c.text)
	c.encoder.SetEscapeHTML(false)
	return c
}

// encode returns a line without its line break. The bytes are valid until the next call.
func (c *codec) encode(line *Line) ([]byte, error) {
	c.text.Reset()
	if err := c.encoder.Encode(line); err != nil {
		return nil, err
	}
	text := c.text.Bytes()
	if len(text) > maxLineSize {
		return nil, fmt.Errorf("the audit log entry has %d bytes, and at most %d are allowed", len(text), maxLineSize)
	}
	return text[:len(text)-1], nil
}

// decode parses a line without its line break.
func (c *codec) decode(text []byte) (*Line, error) {
	line := new(Line)
	if err := json.Unmarshal(text, line); err != nil {
		return nil, err
	}
	if again, err := c.encode(line); err != nil || !bytes.Equal(again, text) {
		return nil, errors.New("it is not in the form that nodes write. If a newer release wrote the file, use that release")
	}
	return line, nil
}

// head returns what the signature of a line covers: the number of its file, its own number, and its
// hash without the signature.
func (c *codec) head(file uint64, line Line) (order.AuditHead, error) {
	line.Signed = nil
	text, err := c.encode(&line)
	return order.AuditHead{File: file, Line: line.Number, Hash: sha256.Sum256(text)}, err
}
