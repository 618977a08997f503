// Package cryptoki has the vocabulary of PKCS #11, whose interface is called Cryptoki: return
// codes, attributes, templates, and mechanisms with their parameters. The crypto unit, GREP11 and
// the PKCS #11 module all use it. It does no cryptography.
//
// Constants have the names and numbers of OASIS PKCS #11 3.2. Those with IBM in their names come
// from IBM's Enterprise PKCS #11 (EP11).
package cryptoki

import (
	"errors"
	"fmt"
)

//go:generate go tool -modfile=../scripts/tools.mod stringer -type=Code,Attribute,Class,KeyType -output=names.go

// Error is a return code with a text that says what is wrong.
type Error struct {
	Code   Code
	Detail string
}

func (e *Error) Error() string { return e.Code.String() + ": " + e.Detail }

// Unwrap returns the code, so that errors.Is compares it.
func (e *Error) Unwrap() error { return e.Code }

func (c Code) Error() string { return c.String() }

// With returns an *Error with this code.
func (c Code) With(format string, args ...any) error { return &Error{c, fmt.Sprintf(format, args...)} }

// CodeOf returns the return code of an error: CKR_OK for nil, and CKR_GENERAL_ERROR if it has none.
func CodeOf(err error) Code {
	if err == nil {
		return CKR_OK
	}
	if code, ok := errors.AsType[Code](err); ok {
		return code
	}
	return CKR_GENERAL_ERROR
}

// Mechanism names an algorithm, and has its parameters. The parameter structures of all mechanisms
// share these fields. Unused ones are zero.
type Mechanism struct {
	Type  uint64 // CKM_…; package cryptounit/mechanism has the numbers
	Value []byte // iv, counter block, the other party's public key, ciphertext of ML-KEM, or context of ML-DSA
	Data  []byte // additional data of GCM, label of OAEP, or shared data of ECDH
	Size  uint64 // bits of GCM's tag or of CTR's counter; bytes of the salt of PSS or of a shortened HMAC. In the module also the handle of the MAC key of a wrap
	Hash  uint64 // CKM_… of the hash function of OAEP or PSS
	MGF   uint64 // CKG_… of OAEP or PSS
	KDF   uint64 // CKD_… of ECDH
}

// Function is a set of things that a mechanism can do. Its values are the flags of
// CK_MECHANISM_INFO.
type Function uint64

// Values of Function.
const (
	Encrypt         Function = 0x100
	Decrypt         Function = 0x200
	Digest          Function = 0x400
	Sign            Function = 0x800
	Verify          Function = 0x2000
	Generate        Function = 0x8000
	GenerateKeyPair Function = 0x10000
	Wrap            Function = 0x20000
	Unwrap          Function = 0x40000
	Derive          Function = 0x80000
)

var functionNames = map[Function]string{
	Encrypt: "encrypt", Decrypt: "decrypt", Digest: "digest", Sign: "sign", Verify: "verify", Generate: "generate a key", GenerateKeyPair: "generate a key pair",
	Wrap: "wrap", Unwrap: "unwrap", Derive: "derive",
}

// String returns a single function as a verb.
func (f Function) String() string { return functionNames[f] }

// User is who logs in to a token (CK_USER_TYPE).
type User uint64

// Values of User.
const (
	SecurityOfficer User = 0 // initializes a token and sets the user's PIN, and sees only public objects
	NormalUser      User = 1 // uses private objects
)

func (u User) String() string {
	if u == SecurityOfficer {
		return "security officer"
	}
	return "user"
}

// The limits of a token's PINs.
const (
	MinPINSize     = 4   // bytes
	MaxPINSize     = 255 // bytes
	MaxPINAttempts = 10  // so many wrong PINs in a row lock the PIN
)

// ReferenceMark is the first byte of a reference. No blob begins with it.
const ReferenceMark = 'R'

// Reference returns what a call of GREP11 takes instead of a blob, to use a key that a token
// stores. ticket proves a login, and may be empty.
func Reference(object [16]byte, ticket []byte) []byte {
	return append(append([]byte{ReferenceMark}, object[:]...), ticket...)
}

// ParseReference returns the arguments of Reference. ok is false if key is no reference.
func ParseReference(key []byte) (object [16]byte, ticket []byte, ok bool) {
	if len(key) <= len(object) || key[0] != ReferenceMark {
		return object, nil, false
	}
	return [16]byte(key[1:]), key[1+len(object):], true
}

// IsReference reports whether key is a reference.
func IsReference(key []byte) bool {
	_, _, ok := ParseReference(key)
	return ok
}
