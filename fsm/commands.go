package fsm

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"reflect"

	"github.com/fxamacker/cbor/v2"
)

// A Command is a change of the state: one entry of Raft's log. The proposer has chosen everything that could differ between nodes: times, ids, ciphertext.
//
// The comment of commandTypes says how to add a command.
type Command interface {
	// apply checks the command and changes the state through t. A *CommandError rejects the command, and the state stays as it was. Any other error stops the
	// node.
	apply(t *tx) error
}

// commandTypes has all commands. The index is the command's number in the log: once a release has the command, never change its number, and never give the
// number to another command.
//
// To add a command:
//
//   - Write a struct with a method apply, and add it here with the next number. Add a sample with every field set to sampleCommands (commands_test.go).
//   - If the command has signatures, or a time on which something depends, set verify. Add a case to checkSignatures or checkTime of
//     reconcile.ProposalVerifier.
//   - If only the leader may propose it, name it in reconcile.ProposalVerifier.Verify.
//   - If it is small and changes the record of one key, set canGroup, so that it can share a log entry with commands of other callers.
//   - If it brings tags of records, embed TagVersion.
//   - If a program can cause it, add a case to changedKeyIDs (package node), so that the audit log names the keys that it changes.
//   - Set level to the number of a feature level that no release has yet (see FeatureLevel), and run
//     `go test ./tests/formats -update`. That test fails without the level, because nodes of an earlier
//     release would stop when they read the command in the log.
var commandTypes = [...]struct {
	command  Command
	verify   bool   // the leader must check signatures or a time before the command enters the log
	canGroup bool   // the command changes one key, and can be part of a Group
	level    uint32 // lowest feature level of a cluster that can use the command; 0: any
}{
	1:  {command: &Bootstrap{}},
	2:  {command: &RegisterUnit{}, verify: true},
	3:  {command: &SubmitOrder{}, verify: true},
	4:  {command: &SubmitStatement{}, verify: true},
	5:  {command: &SubmitApproval{}, verify: true},
	6:  {command: &AssignPartitions{}},
	7:  {command: &PutBatch{}},
	8:  {command: &FenceUnit{}},
	9:  {command: &RepairBlob{}},
	10: {command: &CreateKey{}, canGroup: true},
	11: {command: &AddKeyVersion{}, canGroup: true},
	12: {command: &CreateKeys{}},
	13: {command: &DeleteKey{}, canGroup: true, verify: true},
	14: {command: &RestoreKey{}, canGroup: true, verify: true},
	15: {command: &PurgeKey{}, canGroup: true, verify: true},
	16: {command: &SweepPurged{}},
	17: {command: &CreateAPIKey{}},
	18: {command: &DeleteAPIKey{}},
	19: {command: &CreateToken{}, verify: true},
	20: {command: &UseToken{}, verify: true},
	21: {command: &RevokeToken{}},
	22: {command: &DigestState{}},
	23: {command: &RaiseFeatureLevel{}},
	24: {command: &RemoveUnit{}},
	25: {command: &SetThrottle{}},
	26: {command: &ClearCurrent{}, verify: true},
	27: {command: &DiscardForgedStatement{}, verify: true},
	28: {command: &Group{}, verify: true},
	29: {command: &SetUnitDown{}},
	30: {command: &DismissNotifications{}},
	31: {command: &AdvanceWebhook{}},
	32: {command: &AnnounceExpiry{}},
	33: {command: &UpdateKey{}, canGroup: true, verify: true},
	34: {command: &UpdateInstance{}, verify: true},
	35: {command: &ChangeVaults{}, canGroup: true, verify: true},
	36: {command: &ReplaceOwnKey{}, level: 2},
	37: {command: &RemoveOwnVersions{}, level: 2},
	38: {command: &StartCleanup{}, level: 2},
	39: {command: &FinishCleanup{}, level: 2},
	40: {command: &StartStandingRotation{}, level: 2},
	41: {command: &CancelStandingRotation{}, level: 2},
	42: {command: &ExpireStandingOrder{}, level: 2},
	43: {command: &ReportStall{}, level: 2},
	44: {command: &CountEncryptions{}, level: 2},
	45: {command: &NoteBackup{}, level: 2},
	46: {command: &Retag{}, level: 2},
	47: {command: &FinishReplacement{}, level: 2},
}

var commandNumbers = func() map[reflect.Type]uint8 {
	numbers := map[reflect.Type]uint8{}
	for number, t := range commandTypes {
		if t.command != nil {
			numbers[reflect.TypeOf(t.command)] = uint8(number)
		}
	}
	return numbers
}()

// CommandNumber returns the number of the command's type in the log.
func CommandNumber(c Command) uint8 { return commandNumbers[reflect.TypeOf(c)] }

// CanGroup reports whether the command can be part of a Group.
func CanGroup(c Command) bool {
	if change, ok := c.(*ChangeVaults); ok && !change.isSmall() {
		return false
	}
	return commandTypes[CommandNumber(c)].canGroup
}

// newCommand returns an empty command of the type with that number, or nil if there is no such type.
func newCommand(number uint8) Command {
	if int(number) >= len(commandTypes) || commandTypes[number].command == nil {
		return nil
	}
	return reflect.New(reflect.TypeOf(commandTypes[number].command).Elem()).Interface().(Command)
}

// MaxCommandSize is the maximum size of an encoded command in bytes, without its table.
const MaxCommandSize = 4 << 20

// logCommandFormat is the format of a command in the log.
const logCommandFormat = 1

// logCommand is a command as the log has it: deterministic CBOR (RFC 8949, section 4.2). Checksum is the first 8 bytes of the SHA-256 of number, request id and
// payload.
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

// NeedsVerification reports whether the leader must check an encoded command before it enters the log, even if the leader itself proposes it. NeedsVerification
// reads only the first bytes: the rest may be invalid.
func NeedsVerification(data []byte) bool {
	if len(data) < 4 || data[0] != 0x85 || data[1] != logCommandFormat { // a CBOR array of five elements
		return false
	}
	number := data[2]
	if number == 0x18 { // CBOR has numbers from 24 on in the next byte
		number = data[3]
	}
	return int(number) < len(commandTypes) && commandTypes[number].verify
}

// Decode returns the command that Encode encoded, and its request id. For all other data it returns ErrUndecodable.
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
	again, err := Encode(command, request)
	if err != nil || !bytes.Equal(again, data) {
		return nil, request, fmt.Errorf("%w: command %d is not in its canonical form", ErrUndecodable, c.Number)
	}
	return command, request, nil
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

// DecodeResult returns the result that ApplyBatch encoded. The error is a *CommandError if the command was rejected.
func DecodeResult(answer []byte) (Result, error) {
	var r Result
	if err := decMode.Unmarshal(answer, &r); err != nil {
		return r, fmt.Errorf("decoding the result of a command: %w", err)
	}
	return r, r.Err()
}

// EncodeCommandError returns the encoded result of a command that the leader rejects before it enters the log.
func EncodeCommandError(e *CommandError) ([]byte, error) { return encMode.Marshal(e.result(0)) }
