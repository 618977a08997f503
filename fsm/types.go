package fsm

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Types that the state shares with orders and crypto units.
type (
	ID       = order.ID
	Digest   = order.Digest
	Identity = order.Identity
	Role     = order.Role
	Class    = order.Class
	Counts   = order.Counts
	Pattern  = masterkey.Pattern
)

// Values of Role and Class.
const (
	RoleOperational = order.Operational
	RoleRecovery    = order.Recovery
	ClassSystem     = order.SystemInternal
	ClassKMS        = order.KMS
	ClassEP11       = order.EP11
)

// Time is a time in nanoseconds since the Unix epoch. 0 means none.
type Time int64

// TimeOf converts t. The zero time gives 0.
func TimeOf(t time.Time) Time {
	if t.IsZero() {
		return 0
	}
	return Time(t.UnixNano())
}

// Time converts t to a time.Time in UTC. 0 gives the zero time.
func (t Time) Time() time.Time {
	if t == 0 {
		return time.Time{}
	}
	return time.Unix(0, int64(t)).UTC()
}

// KeyState is the state of a key, with the numbers of the IBM KMS API (NIST SP 800-57, section 7).
type KeyState uint8

// Values of KeyState. The API has no state 4.
const (
	KeyPreActive   KeyState = 0
	KeyActive      KeyState = 1
	KeySuspended   KeyState = 2
	KeyDeactivated KeyState = 3
	KeyDestroyed   KeyState = 5
)

// RotationState is the state of an init, a rotation or a recovery.
type RotationState uint8

// Values of RotationState. Without a cancel, a rotation has the states from StatePreparing to
// StateComplete, one after another. An init and a recovery skip the states of the rewrap.
const (
	StateNone       RotationState = 0
	StatePreparing  RotationState = 1 // units check the order, and make a key pair for the envelope
	StateGenerating RotationState = 2 // one unit generates the new master key
	StateLoading    RotationState = 3 // the other units load the new master key
	StateCommitting RotationState = 4 // units get ready to encrypt keys under the new master key
	StateRewrapping RotationState = 5 // units encrypt all keys again
	StateVerifying  RotationState = 6 // units compare the rewrapped keys with the old ones
	StateRewrapped  RotationState = 7 // administrators must approve the activation, or the second site must return
	StateActivating RotationState = 8 // after the cutover: units make the new master key their current one
	StateComplete   RotationState = 9
	StateCancelling RotationState = 10 // units erase the new master key
	StateCancelled  RotationState = 11
	StateBlocked    RotationState = 12 // no reachable unit can decrypt the suspect blobs
)

var stateNames = [...]string{"none", "preparing", "generating", "loading", "committing", "rewrapping",
	"verifying", "rewrapped", "activating", "complete", "cancelling", "cancelled", "blocked"}

func (s RotationState) String() string {
	if int(s) < len(stateNames) {
		return stateNames[s]
	}
	return fmt.Sprintf("state %d", uint8(s))
}

// Open reports whether the order is neither complete nor cancelled.
func (s RotationState) Open() bool {
	return s != StateNone && s != StateComplete && s != StateCancelled
}

// RequestID identifies a request. It stays the same when a command is proposed again, so that the
// state applies it once. The first 8 bytes are the applied index of the proposer when it made
// the request: they show whether the state may have forgotten the result. The rest is random.
type RequestID [24]byte

// NewRequestID returns a new id. applied is Store.AppliedIndex of the proposer.
func NewRequestID(applied uint64) RequestID {
	var r RequestID
	binary.BigEndian.PutUint64(r[:], applied)
	rand.Read(r[8:])
	return r
}

// AppliedIndex returns the index that NewRequestID got.
func (r RequestID) AppliedIndex() uint64 { return binary.BigEndian.Uint64(r[:]) }

func (r RequestID) String() string { return hex.EncodeToString(r[:]) }

// Cluster is the record of the cluster.
type Cluster struct {
	ID             ID           `cbor:"1,keyasint"`
	Incarnation    uint32       `cbor:"2,keyasint"` // grows when the cluster is restored from a backup
	Instance       ID           `cbor:"3,keyasint"` // id of the crypto units that share one master key
	FeatureLevel   uint32       `cbor:"4,keyasint"` // see the constant FeatureLevel
	LastOrder      uint64       `cbor:"5,keyasint"` // the next order needs a higher number
	Administrators []byte       `cbor:"6,keyasint"` // order.Administrators, DER; empty before the first init
	Pattern        Pattern      `cbor:"7,keyasint"` // pattern of the current master key; zero before the first init
	Epochs         Epochs       `cbor:"8,keyasint"`
	NextBlob       uint64       `cbor:"9,keyasint"`            // number of the next blob, from 1
	KeyCounts      Counts       `cbor:"10,keyasint"`           // number of blobs in the current epoch, by class
	PurgedKeys     uint64       `cbor:"11,keyasint"`           // purged and trimmed keys whose material SweepPurged has not removed yet
	Version        uint64       `cbor:"12,keyasint"`           // index of the last log entry that Store.Watch reported
	Retired        []RetiredKey `cbor:"13,keyasint,omitempty"` // the oldest first
	KeyStates      KeyStates    `cbor:"14,keyasint"`

	LastNotification uint64 `cbor:"15,keyasint,omitempty"` // number of the newest notification; 0: there was none
	// Practice is set if the cluster was restored while the original one stays in use. Its nodes
	// then write no scheduled backups and call no webhooks, since people would take those for the
	// original's.
	Practice bool `cbor:"16,keyasint,omitempty"`
	// BackupNeeded is the index of the last log entry that stored the EP11 subkey of a master key
	// before its cutover. Programs then move their blobs to that master key, and no earlier backup
	// can decrypt them, even if the rotation is cancelled. The cutover after a break-in, the
	// replacement of the own keys then, and the lockout set it too.
	BackupNeeded uint64 `cbor:"17,keyasint,omitempty"`

	DataKeys     uint64 `cbor:"18,keyasint,omitzero"` // how many the bridges have remembered
	DataKeyLimit uint64 `cbor:"19,keyasint,omitzero"` // 0: DefaultDataKeyLimit

	// SiteChanges counts the changes that were accepted while the site policy asked for a second
	// site. See IsChange.
	SiteChanges uint64 `cbor:"20,keyasint,omitzero"`
}

// KeyStates has the number of KMS keys in each state, by KeyState. Keys that have expired count as
// active, and purged keys do not count.
type KeyStates [KeyDestroyed + 1]uint64

// NotDestroyed returns the number of keys in all states but KeyDestroyed.
func (s KeyStates) NotDestroyed() (n uint64) {
	for _, keys := range s[:KeyDestroyed] {
		n += keys
	}
	return n
}

// RetiredKey is a replaced master key that recovery units keep.
type RetiredKey struct {
	Pattern      Pattern  `cbor:"1,keyasint"`
	Since        Time     `cbor:"2,keyasint"` // when the key was replaced
	Units        []uint32 `cbor:"3,keyasint"` // numbers of the units that have the key
	DestroyOrder uint64   `cbor:"4,keyasint"` // number of the order that destroys the key; 0: none
}

// Epochs has the numbers of the epochs that have blobs; 0: none. A number is never used again.
type Epochs struct {
	Current uint64 `cbor:"1,keyasint"`
	Next    uint64 `cbor:"2,keyasint"` // from the start of a rewrap until the cutover
	Old     uint64 `cbor:"3,keyasint"` // from the cutover until the rotation is complete
	Last    uint64 `cbor:"4,keyasint"` // the highest number so far
	// Restricted is the epoch that the last rotation with the policy restricted has begun. Blobs
	// that programs hold from before are stale.
	Restricted uint64 `cbor:"5,keyasint,omitempty"`
	// Restored is the epoch of the backup from which the cluster was last restored. Programs may
	// hold blobs of that epoch which are newer than the backup.
	Restored uint64 `cbor:"6,keyasint,omitempty"`
}

// CurrentIsRestored reports whether the cluster was restored from a backup, and has not replaced
// its master key since.
func (e Epochs) CurrentIsRestored() bool { return e.Restored != 0 && e.Restored == e.Current }

// Unit is the record of a crypto unit.
type Unit struct {
	Number       uint32   `cbor:"1,keyasint"`
	Role         Role     `cbor:"2,keyasint"`
	Identity     Identity `cbor:"3,keyasint"`
	Location     string   `cbor:"4,keyasint"`  // for people: [region].[zone].[nn].[nn]
	APIAddress   string   `cbor:"5,keyasint"`  // host:port
	Report       []byte   `cbor:"6,keyasint"`  // last report of the unit: order.SignedStatement, DER
	Generation   uint64   `cbor:"7,keyasint"`  // generation in the last report or statement of the unit
	EnrolledBy   Digest   `cbor:"8,keyasint"`  // the order that enrolled the unit; zero: none did
	UnenrolledBy Digest   `cbor:"9,keyasint"`  // the order that unenrolled the unit; zero: none did
	FencedBy     Digest   `cbor:"10,keyasint"` // the order that fenced the unit; zero: it is not fenced
	// GenerationProof is the report or statement (DER) that has this generation. The state has not
	// checked its signature. The unit's own node checks it before it believes that an older copy of
	// the unit's file was restored.
	GenerationProof []byte `cbor:"11,keyasint,omitempty"`
	// ClearApproval is the approval (order.SignedApproval, DER) with which the unit will clear its
	// current register. Empty: none.
	ClearApproval []byte `cbor:"12,keyasint,omitempty"`
	// Down is set while the unit's node does not answer the leader. See SetUnitDown.
	Down bool `cbor:"13,keyasint,omitempty"`
	// AnnouncedExpiry and AnnouncedCAExpiry are the last expiries of the node's certificate and of
	// its CA that were announced. See AnnounceExpiry.
	AnnouncedExpiry   Time `cbor:"14,keyasint,omitempty"`
	AnnouncedCAExpiry Time `cbor:"15,keyasint,omitempty"`
	// Site is where the unit's node says that it runs; "": it names no site.
	Site string `cbor:"16,keyasint,omitempty"`
}

// IsEnrolled reports whether the unit is part of the instance.
func (u Unit) IsEnrolled() bool { return u.EnrolledBy != Digest{} && u.UnenrolledBy == Digest{} }

// IsFenced reports whether the unit is fenced.
func (u Unit) IsFenced() bool { return u.FencedBy != Digest{} }

// KeyMetadata describes a key. Package kms decides what it means.
type KeyMetadata struct {
	Name        string   `cbor:"1,keyasint"`
	Description string   `cbor:"2,keyasint"`
	KeyRing     string   `cbor:"3,keyasint"`
	Aliases     []string `cbor:"4,keyasint,omitempty"` // unique among the keys that are not destroyed
	Tags        []string `cbor:"5,keyasint,omitempty"`
	Extractable bool     `cbor:"6,keyasint"`
	Expires     Time     `cbor:"7,keyasint"`
	Extra       []byte   `cbor:"8,keyasint,omitempty"`

	Policies KeyPolicies `cbor:"9,keyasint,omitzero"`

	Algorithm string `cbor:"10,keyasint,omitempty"` // type of a signing key or a transit key, such as ecdsa-p256; "": a root key or a standard key

	Transit TransitSettings `cbor:"11,keyasint,omitzero"` // needs TransitLevel
}

// Key is the record of a key. Its material is in blobs.
type Key struct {
	ID            ID           `cbor:"1,keyasint"`
	Class         Class        `cbor:"2,keyasint"`
	Metadata      KeyMetadata  `cbor:"3,keyasint"`
	State         KeyState     `cbor:"4,keyasint"`
	Versions      []KeyVersion `cbor:"5,keyasint"` // the last is the current one
	Revision      uint64       `cbor:"6,keyasint"` // grows with each change, from 1
	Created       Change       `cbor:"7,keyasint"`
	Updated       Change       `cbor:"8,keyasint"`
	Deleted       Change       `cbor:"9,keyasint"`  // zero unless the state is KeyDestroyed
	PreviousState KeyState     `cbor:"10,keyasint"` // state before the key was deleted
	Purged        bool         `cbor:"11,keyasint"` // the key is hidden for good, see PurgeKey
	Tag           AuthTag      `cbor:"12,keyasint"` // authenticates the record, see AuthTag
	// RecentChanges has the changes before Updated that a client may still repeat, the oldest
	// first. It leaves out the changes that Created and Versions have.
	RecentChanges []Change `cbor:"13,keyasint,omitempty"`

	DisabledAt            Time                  `cbor:"14,keyasint,omitempty"` // when the key got state KeySuspended
	DeletionAuthorization DeletionAuthorization `cbor:"15,keyasint,omitzero"`
	Registrations         []Registration        `cbor:"16,keyasint,omitempty"` // without a record of their own, the oldest first

	// MinVersion is the number of the lowest version that calls may use; 0 or 1: they may use all.
	MinVersion uint32 `cbor:"17,keyasint,omitzero"`
	// Trimmed has the versions that TrimKey has removed, until SweepPurged deletes their material.
	// No call uses them, and the tag does not cover them.
	Trimmed []KeyVersion `cbor:"18,keyasint,omitempty"`
	// CopiedFrom is the instance of the old service that has this key too, see CopyKey; zero: none.
	CopiedFrom ID `cbor:"19,keyasint,omitzero"`
	// Registered describes the other registrations. It needs IndexLevel.
	Registered RegistrationTotals `cbor:"20,keyasint,omitzero"`
}

// CurrentVersion returns the last version.
func (k *Key) CurrentVersion() KeyVersion {
	if len(k.Versions) == 0 {
		return KeyVersion{}
	}
	return k.Versions[len(k.Versions)-1]
}

// Change says who changed something, and when.
type Change struct {
	At      Time   `cbor:"1,keyasint"`
	By      string `cbor:"2,keyasint"`           // an API key, an operator or an order
	Request uint64 `cbor:"3,keyasint,omitempty"` // identifies the client's request, so that the state recognizes a repetition; 0: it cannot be repeated
}

// KeyVersion is the record of one version of a key.
type KeyVersion struct {
	Number     uint32 `cbor:"1,keyasint"` // from 1
	ID         ID     `cbor:"2,keyasint"` // version 1 has the id of the key
	BlobNumber uint64 `cbor:"3,keyasint"`
	Imported   bool   `cbor:"4,keyasint"`
	Created    Change `cbor:"5,keyasint"`
	MaterialID ID     `cbor:"6,keyasint"` // random; the blob contains it too
	// Retired is the time of the first cutover after a version of the token key, or a wrapping key,
	// was made.
	Retired Time `cbor:"7,keyasint,omitzero"`
	// KeptUntil is when a trimmed version is removed; 0: it is not trimmed. Until then
	// UpdateKey.MinVersion restores it.
	KeptUntil Time `cbor:"8,keyasint,omitzero"`
}

// BlobRecord is a blob with its number.
type BlobRecord struct {
	Number uint64
	Blob   []byte
}

// APIKeyRecord is an API key. The state does not have its secret.
type APIKeyRecord struct {
	ID      ID       `cbor:"1,keyasint"`
	Name    string   `cbor:"2,keyasint"`
	Grants  []Grant  `cbor:"3,keyasint"`
	Hash    [32]byte `cbor:"4,keyasint"` // hash of the secret
	Created Change   `cbor:"5,keyasint"`
	Tag     AuthTag  `cbor:"6,keyasint"` // zero if the API key is older than the first master key
	// Sponsor is set if the Manager of a key ring has made the API key. It is that Manager's API
	// key, or its own Sponsor. The API keys of one sponsor count as one user.
	Sponsor ID `cbor:"7,keyasint,omitzero"`
}

// Grant is a role for a key, for the keys of a key ring, for a vault, or for the whole instance.
type Grant struct {
	Role    string `cbor:"1,keyasint"` // name of a kms.Role
	KeyRing string `cbor:"2,keyasint,omitempty"`
	Key     ID     `cbor:"3,keyasint"` // zero: not for a single key
	Expires Time   `cbor:"4,keyasint,omitempty"`
	Vault   ID     `cbor:"5,keyasint,omitzero"` // zero: not for a single vault
	Token   ID     `cbor:"6,keyasint,omitzero"` // zero: not for a single PKCS #11 token
}

// TokenRecord is a join token. The state does not have its secret.
type TokenRecord struct {
	ID      ID       `cbor:"1,keyasint"`
	Hash    [32]byte `cbor:"2,keyasint"` // hash of the secret
	Unit    uint32   `cbor:"3,keyasint"` // number of the only unit that may use the token; 0: any unit may
	Expires Time     `cbor:"4,keyasint"`
	Created Change   `cbor:"5,keyasint"`
	Used    Time     `cbor:"6,keyasint"`           // when the token was used; 0: it is unused
	UsedBy  uint32   `cbor:"7,keyasint"`           // number of the unit that used the token
	Spent   bool     `cbor:"8,keyasint,omitempty"` // that unit has joined, so it cannot use the token again either
}

// Rotation is the record of an order that stays open: an init, a rotation or a recovery.
type Rotation struct {
	Order        Digest         `cbor:"1,keyasint"`
	Number       uint64         `cbor:"2,keyasint"` // number of the order
	State        RotationState  `cbor:"3,keyasint"`
	ResumeState  RotationState  `cbor:"4,keyasint"` // the state before StateBlocked
	Params       RotationParams `cbor:"5,keyasint"`
	OldPattern   Pattern        `cbor:"6,keyasint"`           // pattern of the master key when the order was accepted
	NewPattern   Pattern        `cbor:"7,keyasint"`           // pattern of the new master key; zero until a unit has generated or loaded it
	Unreachable  []uint32       `cbor:"8,keyasint,omitempty"` // units that the leader cannot reach
	SuspectBlobs []SuspectBlob  `cbor:"9,keyasint,omitempty"` // ascending numbers
	Rewrapped    Counts         `cbor:"10,keyasint"`          // how many keys are rewrapped, by class
	Verified     Counts         `cbor:"11,keyasint"`          // how many rewrapped keys are verified, by class
	Opened       Time           `cbor:"12,keyasint"`
	CutoverAt    Time           `cbor:"13,keyasint"`
	Closed       Time           `cbor:"14,keyasint"`
	Cancel       Digest         `cbor:"15,keyasint"` // the order that cancelled this one; zero: none
	Rewrap       Rewrap         `cbor:"16,keyasint"`
	Throttle     *Throttle      `cbor:"17,keyasint,omitempty"` // nil: no limit was set
	Steps        []StateTime    `cbor:"18,keyasint,omitempty"` // every change of State, in order; at most maxSteps
}

// StateTime says when a rotation entered a state.
type StateTime struct {
	State RotationState `cbor:"1,keyasint"`
	At    Time          `cbor:"2,keyasint"`
}

// CurrentThrottle returns the limit that an operator has set; zero: none.
func (r *Rotation) CurrentThrottle() Throttle {
	if r.Throttle == nil {
		return Throttle{}
	}
	return *r.Throttle
}

// undecryptable reports whether every reachable unit failed to decrypt the blob.
func (r *Rotation) undecryptable(suspect SuspectBlob) bool {
	return !slices.ContainsFunc(r.Params.Units, func(n uint32) bool {
		return !slices.Contains(suspect.Units, n) && !slices.Contains(r.Unreachable, n)
	})
}

// RotationParams is what the order asks for.
type RotationParams struct {
	Kind             string   `cbor:"1,keyasint"` // order.Kind
	Policy           string   `cbor:"2,keyasint"` // order.Policy
	Generator        uint32   `cbor:"3,keyasint"` // the unit that generates the master key; 0: it comes from key parts
	Units            []uint32 `cbor:"4,keyasint"` // numbers of the units that take part
	Targets          []uint32 `cbor:"5,keyasint"` // numbers of the units that get the master key
	SignedCommit     bool     `cbor:"6,keyasint"` // administrators must approve the commit
	SignedActivation bool     `cbor:"7,keyasint"` // administrators must approve the activation

	Derived bool `cbor:"8,keyasint,omitzero"` // the order is derived from a standing order
}

// Rewrap says which blobs a rotation rewraps: all that existed when the rewrap started. Newer keys
// get a blob in both epochs at once.
type Rewrap struct {
	LastBlob   uint64      `cbor:"1,keyasint"` // highest number of a blob that is rewrapped
	Epoch      uint64      `cbor:"2,keyasint"` // the epoch that gets the rewrapped blobs
	KeyCounts  Counts      `cbor:"3,keyasint"` // how many blobs are rewrapped, by class, without those that were quarantined since
	Partitions []Partition `cbor:"4,keyasint,omitempty"`
	Started    Time        `cbor:"5,keyasint"`
}

// Partition is a range of blobs that one unit rewraps and another one verifies.
type Partition struct {
	Index      uint32   `cbor:"1,keyasint"`
	From       uint64   `cbor:"2,keyasint"`            // number of the first blob
	End        uint64   `cbor:"3,keyasint"`            // the number after the last blob
	Cursor     uint64   `cbor:"4,keyasint"`            // number of the next blob to rewrap
	Pass       uint32   `cbor:"5,keyasint"`            // grows when the partition starts over, from 1
	Lease      uint64   `cbor:"6,keyasint"`            // grows when the partition changes its owner; 0: no owner yet
	Owner      uint32   `cbor:"7,keyasint"`            // number of the unit that rewraps the partition
	Verifier   uint32   `cbor:"8,keyasint"`            // number of the unit that should verify the partition; 0: none yet
	VerifiedBy uint32   `cbor:"9,keyasint"`            // number of the unit that has verified this pass; 0: none yet
	Rewrapped  Counts   `cbor:"10,keyasint"`           // how many keys are rewrapped in this pass, by class
	Writers    []uint32 `cbor:"11,keyasint,omitempty"` // numbers of the units that rewrapped some of this pass
}

// Written reports whether all blobs of the partition are rewrapped.
func (p Partition) Written() bool { return p.Cursor == p.End }

// SuspectBlob is a blob that at least one unit failed to decrypt.
type SuspectBlob struct {
	Number uint64   `cbor:"1,keyasint"`
	Units  []uint32 `cbor:"2,keyasint"` // numbers of these units, ascending
}

// OrderRecord is an accepted order.
type OrderRecord struct {
	Number         uint64   `cbor:"1,keyasint"`
	Digest         Digest   `cbor:"2,keyasint"`
	Kind           string   `cbor:"3,keyasint"` // order.Kind
	Order          []byte   `cbor:"4,keyasint"` // order.SignedOrder, DER
	At             Time     `cbor:"5,keyasint"`
	Administrators []byte   `cbor:"6,keyasint"`           // the administrators whose signatures the order needed: order.Administrators, DER
	Related        []Digest `cbor:"7,keyasint,omitempty"` // orders that change this one: quarantines, and a cancel or a restore
}

// Receipt is an order with all its evidence. Everything is DER. Statements, approvals and
// quarantines are in the order of the log.
type Receipt struct {
	Order          []byte
	Administrators []byte
	Statements     [][]byte
	Approvals      [][]byte
	Quarantines    [][]byte
	Cancel         []byte // empty: the order was not cancelled
}
