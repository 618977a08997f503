package module

import (
	"maps"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/pkcs11/client"
)

// Buffer is the application's room for an output (PKCS #11, section 5.2).
type Buffer struct {
	Room []byte // nil: the application only asks for the size
	Size int    // of the output, or an upper limit for it
}

func (b *Buffer) isQuery() bool { return b != nil && b.Room == nil }

// Fill copies an output into the room, or returns CKR_BUFFER_TOO_SMALL. b may be nil if the
// function has no output.
func (b *Buffer) Fill(output []byte) error {
	if b == nil {
		return nil
	}
	if b.Size = len(output); b.Room != nil && len(output) > len(b.Room) {
		return ck.CKR_BUFFER_TOO_SMALL
	}
	copy(b.Room, output)
	return nil
}

// operation is an encryption, decryption, digest, signature or verification. The cluster hears of
// it only with the first data, so an operation with a single part takes one call.
type operation struct {
	mechanism.Operation
	key         *object // empty for a digest
	confirmedIn *login  // during which the user has given the PIN for this operation; may be nil

	state   []byte // from the cluster; nil before the first part
	pending int    // how many bytes more have gone in than have come out
}

// Init is C_EncryptInit, C_DecryptInit, C_DigestInit, C_SignInit or C_VerifyInit.
func (s *Session) Init(f ck.Function, m ck.Mechanism, key uint64) (err error) {
	if s.operations[f] != nil {
		return ck.CKR_OPERATION_ACTIVE
	}
	o := &operation{Operation: mechanism.Operation{Function: f, Mechanism: m}, key: new(object)}
	if f != ck.Digest {
		if o.key, err = s.object(s.access(), key, ck.CKR_KEY_HANDLE_INVALID); err != nil {
			return err
		}
	}
	if _, err = mechanism.Check(f, m, o.key.attributes); err == nil {
		s.operations[f] = o
	}
	return err
}

// Cancel is C_SessionCancel. flags has the functions whose operations end.
func (s *Session) Cancel(flags uint64) error {
	const findObjects = 0x40 // CKF_FIND_OBJECTS
	maps.DeleteFunc(s.operations, func(f ck.Function, _ *operation) bool { return flags&uint64(f) != 0 })
	if flags&findObjects != 0 {
		s.found = nil
	}
	return nil
}

// Part is a part of an operation's data.
type Part struct {
	Data      []byte
	Signature []byte  // in the last part of a verification
	More      bool    // this is not the last part
	Whole     bool    // this must be the only part, as for C_Sign
	Output    *Buffer // nil if the function has no output
}

// Process is each function that continues an operation, such as C_Sign, C_SignUpdate and
// C_SignFinal. The operation ends with its last part and with an error, but not with a question for
// the size, and not with CKR_BUFFER_TOO_SMALL.
func (s *Session) Process(f ck.Function, p Part) error {
	o := s.operations[f]
	if o == nil {
		return ck.CKR_OPERATION_NOT_INITIALIZED
	}
	if p.Whole && o.state != nil {
		delete(s.operations, f)
		return ck.CKR_OPERATION_ACTIVE.With("an operation with several parts must end with its final function, such as C_SignFinal")
	}
	if p.Output.isQuery() {
		p.Output.Size = o.OutputSize(o.key.attributes, o.pending+len(p.Data))
		return nil
	}
	if !p.More && len(p.Data) == 0 && o.hasNothingLeft() {
		delete(s.operations, f)
		return p.Output.Fill(nil)
	}
	if o.state == nil && p.More {
		s.access().renewIfOld()
	}
	state, output, err := o.send(s.access(), p)
	if isRenewed(err) { // the operation stays for the second attempt
		return err
	}
	if err == nil {
		if err := p.Output.Fill(output); err != nil { // the operation keeps its state, so the application can repeat this part
			return err
		}
		o.state, o.pending = state, o.pending+len(p.Data)-len(output)
	}
	if err != nil || !p.More {
		delete(s.operations, f)
	}
	return err
}

// hasNothingLeft reports whether a cipher without padding or tag has given all its output. Its end
// needs neither the cluster nor the key. Some libraries end such an operation only when they
// collect garbage, and panic if that fails because the key was destroyed meanwhile.
func (o *operation) hasNothingLeft() bool {
	isCipher := o.Function == ck.Encrypt || o.Function == ck.Decrypt
	encryption := mechanism.Operation{Function: ck.Encrypt, Mechanism: o.Mechanism}
	return isCipher && o.state != nil && o.pending == 0 && encryption.OutputSize(o.key.attributes, 0) == 0
}

// send has the cluster process a part, in several calls if it is large.
func (o *operation) send(a access, p Part) (state, output []byte, err error) {
	const smallPart = 16 << 10
	operate := a.Operate
	if o.lacksPIN(a) {
		return nil, nil, ck.CKR_USER_NOT_LOGGED_IN.With("the key has CKA_ALWAYS_AUTHENTICATE: begin the operation, and then call C_Login with CKU_CONTEXT_SPECIFIC")
	} else if o.key.attributes.Is(ck.CKA_ALWAYS_AUTHENTICATE) {
		operate = a.operateWithPIN
	}
	for state = o.state; ; {
		n := min(len(p.Data), max(mechanism.MaxData-len(state), smallPart)) // the state of GCM has all earlier parts, and shares the message with this one
		step := &wire.Operation{Function: uint64(o.Function), Mech: wire.MechanismOf(o.Mechanism), State: state, Data: p.Data[:n], More: p.More || n < len(p.Data)}
		if !step.More {
			step.Signature = p.Signature
		}
		if state != nil {
			step.Mech = &wire.Mechanism{Mechanism: o.Mechanism.Type} // for the audit log
		} else if o.Function != ck.Digest {
			step.Key = o.key.key(a)
		}
		result, err := operate(step)
		if o.state != nil && ck.CodeOf(err) == ck.CKR_IBM_WKID_MISMATCH { // a new key would not bring the earlier parts back
			return nil, nil, errStale
		}
		if err != nil {
			return nil, nil, o.key.importIfStale(a, a.renewIfRejected(err))
		}
		if state, output, p.Data = result.State, append(output, result.Output...), p.Data[n:]; len(p.Data) == 0 {
			return state, output, nil
		}
	}
}

// DigestKey is C_DigestKey.
func (s *Session) DigestKey(handle uint64) error {
	if err := s.Process(ck.Digest, Part{More: true}); err != nil { // so that the operation has a state
		return err
	}
	a, o := s.access(), s.operations[ck.Digest]
	var out wire.DigestKeyResponse
	key, err := s.object(a, handle, ck.CKR_KEY_HANDLE_INVALID)
	if err == nil {
		err = a.call(client.Crypto+"DigestKey", &wire.DigestKeyRequest{State: o.state, KeyBytes: key.key(a)}, &out)
	}
	if isRenewed(err) {
		return err
	}
	if o.state = out.State; err != nil {
		delete(s.operations, ck.Digest)
	}
	return err
}
