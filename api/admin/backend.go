package admin

import (
	"context"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"io"
	"time"

	"github.com/google/uuid"
	"github.com/hashicorp/go-hclog"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/overload"
)

// State is this node's copy of the replicated state. The caller must close each view.
type State interface {
	// Read returns a view that has every change that was committed before the call. Backend.Now
	// returns the time only after Read has returned once. Errors wrap ErrNoLeader or ErrNotReady.
	// Without a majority, Read fails after some seconds.
	Read(ctx context.Context) (*fsm.View, error)
	// LocalView returns a view of what this node has applied so far. It also works without a
	// leader.
	LocalView() (*fsm.View, error)
	// Watch returns a number that grows with each change of a record about the cluster, a unit or a
	// rotation, and a channel that is closed at the next such change.
	Watch() (version uint64, changed <-chan struct{})
}

// Proposer appends commands to the Raft log.
type Proposer interface {
	// Propose returns when this node has applied the command. If the state rejects the command, the
	// error is a *fsm.CommandError. Other errors wrap ErrNoLeader or ErrNotReady if the command was
	// not proposed, and ErrOutcomeUnknown if it may have been.
	Propose(ctx context.Context, command fsm.Command) (fsm.Result, error)
}

// Node is the node that runs this server.
type Node interface {
	// Status returns the status of this node. It calls no other node.
	Status() client.NodeStatus
	// Bootstrap makes this node the only member of a new cluster, and creates the first API key. by
	// is the name in the client's certificate. If the node already belongs to a cluster, the error
	// is fsm.ErrAlreadyBootstrapped.
	Bootstrap(ctx context.Context, by string) (client.BootstrapResult, error)
	// Log returns up to limit entries of this node's log, beginning at index from. 0 is the first
	// entry that the node has.
	Log(ctx context.Context, from uint64, limit int) (client.Log, error)
	// FinalizeUpgrade raises the cluster's feature level. The error is ErrUpgradeIncomplete unless
	// every member answers, and supports the level.
	FinalizeUpgrade(ctx context.Context, level uint32) error
	// Webhooks asks the leader for the status of the webhooks in its configuration.
	Webhooks(ctx context.Context) ([]client.Webhook, error)
	// PrepareRotation stores what must survive the current master key. See
	// ep11.Service.PrepareRotation.
	PrepareRotation(ctx context.Context) error
	// TagGrant returns the tag for the record of an API key that the administrators make with an
	// order. The crypto unit verifies the order first. See kms.Service.TagGrant.
	TagGrant(ctx context.Context, signed order.SignedOrder, at fsm.Time) (fsm.AuthTag, error)
}

// Cluster knows the members of the cluster, and changes them.
type Cluster interface {
	// Members returns the members that this node knows, by number. It calls no other node.
	Members() []client.Member
	// HasLostLog asks the node of a member whether it runs without the Raft log that it had as this
	// member. It returns false if the node does not answer.
	HasLostLog(ctx context.Context, number uint32) bool
	// RemovedMembers returns the numbers of the removed members that this node knows.
	RemovedMembers() []uint32
	// MembersInOtherCluster returns the members whose nodes belong to another cluster now. It
	// returns none while this node's cluster has a leader.
	MembersInOtherCluster() []uint32
	// Join lets this node join the cluster of the member with this Raft address. token is the text
	// of a join token.
	Join(ctx context.Context, address, token string) error
	// Leave removes this node from its cluster. It returns ErrAlreadyRemoved if the node has left
	// already.
	Leave(ctx context.Context) error
	// Remove removes another member, whether it runs or not. It returns ErrAlreadyRemoved if the
	// member has left already.
	Remove(ctx context.Context, number uint32) error
	// TransferLeadership makes another member the leader. If number is 0, the cluster chooses the
	// member with the most complete log.
	TransferLeadership(ctx context.Context, number uint32) error
}

// Units calls crypto units, also those of other nodes. The error is ErrUnitUnreachable if the
// unit's node does not answer.
type Units interface {
	// Report returns a new report that the unit has signed (order.SignedStatement, DER).
	Report(ctx context.Context, number uint32) ([]byte, error)
	// SetAdministrators gives a unit in imprint mode its administrators (order.Administrators, DER)
	// and their signatures (order.SignatureThreshold, DER). The unit verifies them.
	SetAdministrators(ctx context.Context, number uint32, administrators []byte, signatures [][]byte) error
	// Zeroize erases a unit, and returns its first report with the new identity. The unit verifies
	// approval (order.SignedApproval, DER), which is empty in imprint mode. If no other unit that
	// answers has the master key, the error is ErrLastMasterKeyCopy, unless masterKey is the
	// verification pattern of this key.
	Zeroize(ctx context.Context, number uint32, approval []byte, masterKey string) ([]byte, error)
	// LoadPart gives a unit a key part of the open order (order.Envelope, DER). It returns the
	// unit's reply to the custodian (order.SignedPartReply, DER), and whether the unit has all
	// parts now. The reply is nil if the unit had all parts before.
	LoadPart(ctx context.Context, number uint32, envelope []byte) (reply []byte, loaded bool, err error)
	// Refresh lets the units with these numbers submit new reports to the state, which compares
	// orders with the reports. It returns the units whose disk has too little free space for a
	// rotation. The error names the units that did not answer.
	Refresh(ctx context.Context, units []uint32) (lowDisk []uint32, err error)
}

// Checks reads the whole state, and changes nothing.
type Checks interface {
	// Digest compares the state of all nodes at one index.
	Digest(ctx context.Context) (client.DigestReport, error)
	// DryRun decrypts every key, and fills the fields of the result that are about this. The caller
	// fills the others.
	DryRun(ctx context.Context) (client.DryRun, error)
	// Backup makes a backup of the state, which the caller must close. If unit is not 0, the backup
	// includes the sealed file of this crypto unit.
	Backup(ctx context.Context, unit uint32) (*Backup, error)
}

// Backup is a backup that a node has prepared.
type Backup struct {
	Size  int64                 // bytes that Write writes
	Write func(io.Writer) error // writes the backup
	Close func() error          // deletes the snapshot that the backup is made from

	SealingProblem string // see client.Backup
}

// Backend has what Server needs from the node.
type Backend struct {
	State    State
	Proposer Proposer
	Node     Node
	Cluster  Cluster
	Units    Units
	Checks   Checks

	// Errors has the codes of errors in the packages cluster, cryptounit, reconcile and kms, which
	// this package does not import. errorTable must have a row for each code. If several errors
	// match, the first one counts.
	Errors []ErrorCode

	// BlobKeyID returns the id of the key that a blob belongs to, or "" if the blob is too damaged
	// to tell. BlobKeyID may be nil.
	BlobKeyID func(blob []byte) string

	// KeptBackups asks all members for the backups in their directories and buckets. It may be nil.
	KeptBackups func(context.Context) client.KeptBackups

	// Findings returns what the faults of earlier releases have left in the state. It may be nil.
	Findings func() (warnings, advisories []string)

	// Rescue is like Checks.Backup, but uses only the files of this node, and needs no leader.
	// It may be nil.
	Rescue func(ctx context.Context, unit uint32) (*Backup, error)

	// TakeKeys verifies a batch of keys from a backup, and adds them to the state. It may be nil.
	TakeKeys func(context.Context, client.TakeKeysRequest) (client.TakenKeys, error)

	// TakeoverStatus and TakeOver let the site of this node take over. They may be nil.
	TakeoverStatus func() (client.TakeoverStatus, error)
	TakeOver       func(client.TakeoverRequest) error

	// PlanJoin makes a new node try to join until the cluster admits it. It may be nil.
	PlanJoin func(client.JoinPlan) error

	// Authorities returns the CAs of the node. nil: only administrators can revoke certificates.
	Authorities func() *x509.CertPool

	// EnforceRevocations returns when the members have applied the log up to an index, and closed
	// the connections of revoked certificates. It returns those that do not answer. It may be nil.
	EnforceRevocations func(ctx context.Context, index uint64) (unconfirmed []uint32)

	// AuditLogs reads the audit logs of all members. It may be nil.
	AuditLogs AuditLogs

	MaxMasterKeyAge time.Duration // the status warns of an older master key; 0: no limit

	Audit    *audit.Log
	Requests *overload.RequestLimiter // limits requests that run at the same time; nil: a new limiter

	// Now returns the cluster's time, or the zero time until State.Read has returned once. nil:
	// time.Now.
	Now    func() time.Time
	Logger hclog.Logger // for internal errors; nil: none
}

// ErrorCode says which code a client gets for an error of another package.
type ErrorCode struct {
	Err  error
	Code client.Code
}

// Errors that the methods of Backend return. They wrap the cause.
var (
	ErrNotReady          = errors.New("this node is not ready")    // nothing was done
	ErrNoLeader          = errors.New("the cluster has no leader") // nothing was done
	ErrOutcomeUnknown    = errors.New("the outcome is unknown")    // the change may have been made
	ErrUnitUnreachable   = errors.New("the crypto unit's node does not answer")
	ErrNotAccepted       = errors.New("this node does not accept the request now")
	ErrLastMasterKeyCopy = errors.New("no other crypto unit that answers holds the master key")
	ErrAlreadyRemoved    = errors.New("the node is not a member of the cluster")
	ErrUpgradeIncomplete = errors.New("the upgrade was not finalized")
	ErrInvalidJoin       = errors.New("the address or token is not valid")
)

// viewLinearizable calls f with a view that has every change that was committed before the call.
func (s *Server) viewLinearizable(ctx context.Context, f func(*fsm.View) error) error {
	v, err := s.backend.State.Read(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = v.Close() }()
	if caller, _ := ctx.Value(callerKey{}).(callerContext); v.IsRevoked(caller.key) { // this node was behind when the request came
		return errRevoked
	}
	return f(v)
}

// viewLocal calls f with a view of what this node has applied so far, which may be old. It also
// works without a leader.
func (s *Server) viewLocal(f func(*fsm.View) error) error {
	v, err := s.backend.State.LocalView()
	if err != nil {
		return err
	}
	defer func() { _ = v.Close() }()
	return f(v)
}

func uuidText(id fsm.ID) string {
	if id == (fsm.ID{}) {
		return ""
	}
	return uuid.UUID(id).String()
}

// hexText returns b in hex, or "" if b is zero. b is a verification pattern, a digest or an
// identity.
func hexText(b [32]byte) string {
	if b == ([32]byte{}) {
		return ""
	}
	return hex.EncodeToString(b[:])
}

func optionalTime(t fsm.Time) *time.Time {
	if t == 0 {
		return nil
	}
	at := t.Time()
	return &at
}

func keyCounts(c fsm.Counts) client.KeyCounts {
	return client.KeyCounts{SystemInternal: c[0], KMS: c[1], EP11: c[2]}
}
