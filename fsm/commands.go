package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"

	"github.com/fxamacker/cbor/v2"
)

// A Command is a change of the state: one entry of Raft's log. The proposer has chosen everything
// that could differ between nodes: times, ids, ciphertext.
//
// The comment of commandTypes says how to add a command.
type Command interface {
	// apply checks the command and changes the state through t. A *CommandError rejects the
	// command, and the state stays as it was. Any other error stops the node.
	apply(t *tx) error
}

// MaxCommandSize is the maximum size of an encoded command in bytes, without its table.
const MaxCommandSize = 4 << 20

// logCommandFormat is the format of a command in the log.
const logCommandFormat = 1

// logCommand is a command as the log has it: deterministic CBOR (RFC 8949, section 4.2). Checksum
// is the first 8 bytes of the SHA-256 of number, request id and payload.
type logCommand struct {
	_        struct{} `cbor:",toarray"`
	Format   uint8
	Number   uint8
	Request  []byte
	Payload  []byte
	Checksum []byte
}

func (c *logCommand) sum() []byte {
	h := sha256.New()
	h.Write([]byte{c.Number})
	h.Write(c.Request)
	h.Write(c.Payload)
	return h.Sum(nil)[:8]
}

// checksum is the checksum of an encoded command.
type checksum [8]byte

// checksumOf returns the last 8 bytes of data, which are the checksum of an encoded command.
func checksumOf(data []byte) (sum checksum) {
	copy(sum[:], data[max(0, len(data)-len(sum)):])
	return sum
}

var (
	encMode = must(cbor.CoreDetEncOptions().EncMode())
	decMode = must(cbor.DecOptions{
		DupMapKey:         cbor.DupMapKeyEnforcedAPF,
		ExtraReturnErrors: cbor.ExtraDecErrorUnknownField,
		IndefLength:       cbor.IndefLengthForbidden,
		TagsMd:            cbor.TagsForbidden,
		MaxArrayElements:  1 << 20,
	}.DecMode())
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err) // the arguments are constants
	}
	return v
}

// Encode returns the command as the log has it.
func Encode(command Command, request RequestID) ([]byte, error) {
	payload, err := encMode.Marshal(command)
	if err != nil {
		return nil, fmt.Errorf("encoding %T: %w", command, err)
	}
	c := logCommand{Format: logCommandFormat, Number: CommandNumber(command), Request: request[:], Payload: payload}
	c.Checksum = c.sum()
	data, err := encMode.Marshal(&c)
	if err == nil && len(data) > MaxCommandSize {
		err = fmt.Errorf("encoding %T: it has %d bytes, the maximum is %d", command, len(data), MaxCommandSize)
	}
	return data, err
}

// NeedsVerification reports whether the leader must check an encoded command before it enters the
// log, even if the leader itself proposes it. NeedsVerification reads only the first bytes: the
// rest may be invalid.
func NeedsVerification(data []byte) bool {
	if len(data) < 4 || data[0] != 0x85 || data[1] != logCommandFormat { // a CBOR array of five elements
		return false
	}
	number := data[2]
	if number == 0x18 { // CBOR has numbers from 24 on in the next byte
		number = data[3]
	}
	return int(number) < len(commandTypes) && commandTypes[number].needsVerification()
}

// Decode returns the command that Encode encoded, and its request id. For all other data it returns
// ErrUndecodable.
func Decode(data []byte) (Command, RequestID, error) {
	var c logCommand
	var request RequestID
	if len(data) > MaxCommandSize {
		return nil, request, fmt.Errorf("%w: a command of %d bytes, the maximum is %d", ErrUndecodable, len(data), MaxCommandSize)
	}
	if err := decMode.Unmarshal(data, &c); err != nil {
		return nil, request, fmt.Errorf("%w: %w", ErrUndecodable, err)
	}
	command := newCommand(c.Number)
	switch {
	case c.Format != logCommandFormat:
		return nil, request, fmt.Errorf("%w: unknown format %d: install a newer release", ErrUndecodable, c.Format)
	case command == nil:
		return nil, request, fmt.Errorf("%w: unknown command %d: install a newer release", ErrUndecodable, c.Number)
	case len(c.Request) != len(request):
		return nil, request, fmt.Errorf("%w: a request id of %d bytes, not %d", ErrUndecodable, len(c.Request), len(request))
	case !bytes.Equal(c.Checksum, c.sum()):
		return nil, request, fmt.Errorf("%w: wrong checksum", ErrUndecodable)
	}
	copy(request[:], c.Request)
	if err := decMode.Unmarshal(c.Payload, command); err != nil {
		return nil, request, fmt.Errorf("%w: command %d: %w", ErrUndecodable, c.Number, err)
	}
	if CommandNumber(command) != c.Number || !encodesTo(command, c.Payload) || !encodesTo(&c, data) {
		return nil, request, fmt.Errorf("%w: command %d is not in its canonical form", ErrUndecodable, c.Number)
	}
	return command, request, nil
}

func encodesTo(value any, want []byte) bool {
	encoded, err := encMode.Marshal(value)
	return err == nil && bytes.Equal(encoded, want)
}

// Result is the answer to a command.
type Result struct {
	Index      uint64    `cbor:"1,keyasint"` // index of the log entry
	BlobNumber uint64    `cbor:"2,keyasint"` // number of the new blob; of several new blobs: the first number
	Revision   uint64    `cbor:"3,keyasint"` // new revision of the key's record
	Count      uint64    `cbor:"4,keyasint"` // how many keys were created or removed, or how many notifications were dismissed
	Cursor     uint64    `cbor:"5,keyasint"` // cursor of the partition, after a PutBatch
	Code       ErrorCode `cbor:"6,keyasint"` // why the command was rejected; 0: it was accepted
	Detail     string    `cbor:"7,keyasint"` // CommandError.Detail
	// GroupResults has the result of each command of a Group.
	GroupResults []Result `cbor:"8,keyasint,omitempty"`
}

// Err returns a *CommandError if the command was rejected.
func (r *Result) Err() error {
	if r.Code == 0 {
		return nil
	}
	return &CommandError{Code: r.Code, Detail: r.Detail}
}

// DecodeResult returns the result that ApplyBatch encoded. The error is a *CommandError if the
// command was rejected.
func DecodeResult(answer []byte) (Result, error) {
	var r Result
	if err := decMode.Unmarshal(answer, &r); err != nil {
		return r, fmt.Errorf("decoding the result of a command: %w", err)
	}
	return r, r.Err()
}

// EncodeCommandError returns the encoded result of a command that the leader rejects before it
// enters the log.
func EncodeCommandError(e *CommandError) ([]byte, error) { return encMode.Marshal(e.result(0)) }
