// Package keystore says what the orchestrator needs from a place where applications use managed
// keys. Each package below it connects to one kind of such places.
//
// The orchestrator describes how a key should be, and a Keystore compares its copy with that, or
// makes it so. A Keystore never sees a key in the clear: the crypto unit encrypts the key for the
// keystore's own public key.
package keystore

import (
	"context"
	"crypto"
	"crypto/rsa"
	"errors"
	"fmt"
	"io"
	"time"
)

// Keystore is a connection to one keystore. Its methods are safe for concurrent use, for different
// keys. They return soon after ctx ends.
//
// A process can die at any moment of Apply, and another node then calls Inspect and Apply again,
// perhaps with an older Key.Memo. So both must recognize what an interrupted Apply has left. Apply
// never creates a key twice, and never changes a key that it has not created.
type Keystore interface {
	// Ping returns an error unless the keystore answers, and accepts the credentials. It changes
	// nothing.
	Ping(ctx context.Context) error
	// Inspect returns what the keystore has of a key. It changes nothing.
	Inspect(ctx context.Context, key Key) (Holding, error)
	// Apply makes the keystore's copy what key describes, and returns what the keystore has
	// afterwards. That is not in sync if a foreign key is in the way.
	Apply(ctx context.Context, key Key) (Holding, error)
	// Close ends the connection. No other method may run at that time.
	Close() error
}

// Prober is a Keystore that can find out whether it is able to keep managed keys.
type Prober interface {
	// Probe returns an error that names what the keystore lacks. It leaves nothing behind.
	Probe(ctx context.Context) error
}

// ErrUnreachable is in the errors that are not about one key: the keystore does not answer, or
// fails as a whole. ErrConfiguration is in those that say that the address or the credentials are
// wrong. After either, the orchestrator tries one key at a time until the keystore works again.
var (
	ErrUnreachable   = errors.New("the keystore does not answer")
	ErrConfiguration = errors.New("the keystore's settings do not work")
)

// WaitError says that a keystore works, but needs time: it does not show a change yet, or a quota
// is used up. That is no failure. The orchestrator calls Inspect and Apply again after Pause.
type WaitError struct {
	Reason  string // one sentence, for people
	Pause   time.Duration
	IsQuota bool // the keystore has not taken a call
}

func (e *WaitError) Error() string { return e.Reason }

// Key describes how a keystore should have a managed AES key.
type Key struct {
	ID   string // UUID of the managed key. A keystore marks its copy with it
	Name string // the name under which applications find the version in use: 2 to 90 letters, digits, - and _. It never changes
	Bits int    // 128, 192 or 256

	Versions []Version // all versions, the oldest first. Version n is Versions[n-1]
	// InUse is the number of the version with which applications encrypt. Versions may have one
	// newer version, which is being distributed. If a keystore cannot have a version without using
	// it, it leaves that version out, and gets it when InUse has its number. If it has that version
	// already, it keeps it.
	InUse uint32
	// IsDestroyed means that the vault no longer has the material. A key can also be absent only
	// from this keystore, and may then come back.
	IsDestroyed bool

	// IsChanged means that the keystore has not been in sync since the key was changed. If the key
	// is not active, a keystore whose answers can be outdated then revokes it whatever they say.
	IsChanged bool
	// OthersUntil is the last time at which an earlier connection, of this node or another one, may
	// have changed the key in the keystore. It is zero if there was none.
	OthersUntil time.Time

	Memo []byte // the last Holding.Memo that the orchestrator has stored; nil: none
}

// Current returns the version in use. Its state is that of the whole key.
func (k Key) Current() Version { return k.Versions[k.InUse-1] }

// Version is one version of a managed key.
type Version struct {
	Number   uint32
	State    State
	Check    [3]byte  // the first bytes of a block of zeros, encrypted with the version (ENC-ZERO; CKA_CHECK_VALUE in PKCS #11)
	Material Material // nil unless State is Active
	// Mark is a random word that nobody knows before a keystore shows it. So an object that
	// alone has it is the orchestrator's. Versions that were made below feature level 9 have none.
	Mark string
}

// State says how a keystore should have a version.
type State uint8

// Values of State.
const (
	Absent   State = iota // the keystore must not have it
	Inactive              // if the keystore has it, it must not be usable
	Active                // the keystore must have it, and it must be usable
)

// Material is the value of a version, which stays in the crypto unit.
type Material interface {
	// Wrap encrypts the value with RSA-OAEP (RFC 8017, section 7.1) without a label, for a key of
	// at least 2,048 bits. hash is crypto.SHA256 or crypto.SHA1.
	Wrap(public *rsa.PublicKey, hash crypto.Hash) ([]byte, error)
	// EncryptNonce encrypts the nonce of an import token with the value and a random iv: with
	// AES-GCM, or with AES-CBC and the padding of PKCS #7.
	EncryptNonce(nonce []byte, cbc bool) (encrypted, iv []byte, err error)
}

// Holding is what a keystore has of a managed key.
type Holding struct {
	Status  Status // of the key that applications find under Key.Name
	InSync  bool   // the keystore has every version as Key describes it
	Detail  string // if not InSync: one sentence that says what differs
	Version uint32 // number of the newest version that the keystore has; 0: none
	ID      string // the keystore's own id for the key in use, for people; "": none
	Memo    []byte // what the Keystore wants to get in the next Key, at most MaxMemo bytes. It has no secrets
}

// MaxMemo is the largest size of Holding.Memo, in bytes.
const MaxMemo = 512

// Status says whether applications can use a key in a keystore. The values are those of the
// interface /api/v4.
type Status string

// Values of Status.
const (
	StatusActive     Status = "active"
	StatusNotActive  Status = "not_active"
	StatusNotPresent Status = "not_present"
	StatusWrongKey   Status = "wrong_key" // the name leads to a foreign key, or to other material
)

// Type is a kind of keystore. The values are those of the interface /api/v4, which does not have
// the last.
type Type string

// Values of Type.
const (
	TypeKMS    Type = "ibm_cloud_kms" // this cluster's own keys, or another service with the interface /api/v2
	TypeAWS    Type = "aws_kms"
	TypePKCS11 Type = "pkcs11"
)

// Values of Connection.Variant for TypeKMS.
const (
	VariantInternal   = "internal"    // this cluster
	VariantKeyProtect = "key_protect" // another Tumbler, or Key Protect: imports with RSA-OAEP-SHA-256 and AES-GCM
	VariantHPCS       = "hpcs"        // Hyper Protect Crypto Services: imports with RSA-OAEP-SHA-1 and AES-CBC
)

// Connection says where a keystore is. Each type uses only some of the fields. The state contains
// the numbers: never use one again for something else.
type Connection struct {
	Type     Type   `cbor:"1,keyasint"`
	Variant  string `cbor:"2,keyasint,omitempty"` // TypeKMS
	Endpoint string `cbor:"3,keyasint,omitempty"` // TypeKMS: https://HOST:PORT. TypeAWS: another one than the region's; "": none
	CA       string `cbor:"4,keyasint,omitempty"` // PEM certificates with which the endpoints are verified; "": those of the node

	TokenEndpoint string `cbor:"5,keyasint,omitempty"` // TypeKMS: where the API key gets a token. Without a path: /identity/token
	Instance      string `cbor:"6,keyasint,omitempty"` // TypeKMS
	KeyRing       string `cbor:"7,keyasint,omitempty"` // TypeKMS; "": default

	Region string `cbor:"8,keyasint,omitempty"` // TypeAWS

	Module string `cbor:"9,keyasint,omitempty"`  // TypePKCS11: the name of a module in the node's configuration. Never a path: a module runs inside the node
	Token  string `cbor:"10,keyasint,omitempty"` // TypePKCS11: label of the token
}

// IsInternal reports whether the keystore is this cluster.
func (c Connection) IsInternal() bool { return c.Type == TypeKMS && c.Variant == VariantInternal }

// Credentials are what a keystore demands from the orchestrator.
type Credentials struct {
	ID     string `cbor:"1,keyasint,omitempty"` // TypeAWS: the id of the access key
	Secret string `cbor:"2,keyasint,omitempty"` // an API key, a secret access key, or a PIN
}

// Format writes [redacted], whatever the verb is.
func (Credentials) Format(f fmt.State, _ rune) { _, _ = io.WriteString(f, "[redacted]") }

// Opener connects to a keystore. It need not use the network yet. If the connection is not valid,
// its error has ErrConfiguration.
type Opener func(Connection, Credentials) (Keystore, error)
