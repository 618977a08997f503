package rewrap

import (
	"context"
	"errors"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// Unit is the part of the crypto unit that a rewrap needs. *cryptounit.Unit implements it, and
// documents the methods.
type Unit interface {
	BeginPartition(digest order.Digest, partition, pass uint32) error
	Rewrap(digest order.Digest, partition, pass uint32, blobs [][]byte) (cryptounit.RewrapResult, error)
	NewVerifier(digest order.Digest, last uint64, partition, pass uint32) (*cryptounit.Verifier, error)
	Check(blob []byte) error
}

// Proposer appends commands to the Raft log.
type Proposer interface {
	// ProposeTable returns when this node has applied the command. table is the file that goes with
	// the command, or nil. It must not be changed afterwards. The error is an *fsm.CommandError if
	// the state rejects the command. After any other error the command may still be applied.
	ProposeTable(ctx context.Context, command fsm.Command, table []byte) (fsm.Result, error)
}

// StatementSubmitter submits statements of this node's unit. *reconcile.StatementSubmitter
// implements it.
type StatementSubmitter interface {
	// Submit calls sign and proposes the statement that it returns. It returns the errors of sign,
	// and those of Proposer.
	Submit(ctx context.Context, sign func() (order.SignedStatement, error)) error
}

// Store is this node's copy of the replicated state. *fsm.Store implements it.
type Store interface {
	View() (*fsm.View, error)
	// Watch returns a channel that is closed at the next change of the rotation.
	Watch() (version uint64, changed <-chan struct{})
}

// Reporter receives the problems that this node cannot solve alone. While a problem lasts, the
// Runner reports it again and again, with growing pauses. So a report may fail or get lost.
type Reporter interface {
	// CannotDecrypt reports blobs of the current epoch that this unit cannot decrypt, in the order
	// of their numbers.
	CannotDecrypt(ctx context.Context, digest fsm.Digest, blobs []fsm.BlobRecord) error
	// VerifyFailed must bring the failure to Planner.AddFailure on the leader.
	VerifyFailed(ctx context.Context, failure VerifyFailure) error
}

// VerifyFailureKind says why a partition could not be verified. Nodes send the numbers to each
// other, so they must not change.
type VerifyFailureKind uint8

// Values of VerifyFailureKind.
const (
	WrittenByVerifier VerifyFailureKind = 1 // the unit rewrapped the partition itself: another unit must verify it
	CorruptPartition  VerifyFailureKind = 2 // rewrapped blobs are wrong, missing or too many: the partition must be rewrapped again
)

// VerifyFailure is a failed attempt to verify a partition.
type VerifyFailure struct {
	Kind      VerifyFailureKind `json:"kind"`
	Order     fsm.Digest        `json:"order"`
	Partition uint32            `json:"partition"`
	Pass      uint32            `json:"pass"`
	Unit      uint32            `json:"unit"`   // number of the verifier
	Detail    string            `json:"detail"` // text for the log
}

const (
	// MaxConcurrentPartitions is how many partitions a unit rewraps at the same time, and how many
	// it verifies at the same time.
	MaxConcurrentPartitions = 3
	// MaxReplicationLag is the number of log entries from which on a live voter is too far behind
	// the leader. Then all units wait before they propose the next batch.
	MaxReplicationLag = 64
)

// Backpressure says how busy the cluster is.
type Backpressure struct {
	ReplicationLag uint64        // how many log entries the slowest live voter is behind the leader
	ClientLatency  time.Duration // the longest time that a client of any node waited recently; 0: no client called
}

// Config has what a Runner needs.
type Config struct {
	Number    uint32 // number of this node's crypto unit
	Unit      Unit
	Proposer  Proposer
	Submitter StatementSubmitter
	Store     Store
	Reporter  Reporter

	OnUnitError      func(error)                                     // called if Unit.BeginPartition fails; nil: nothing
	Backpressure     func(ctx context.Context) (Backpressure, error) // called before each batch; nil: the cluster is never busy
	MaxClientLatency time.Duration                                   // if clients wait longer than this, the unit goes slower; default 20 ms
	RetryDelay       time.Duration                                   // pause after the first failure of a job; later ones double it, up to 5 times; default 200 ms
	MaxBatchBlobs    int                                             // default fsm.MaxTableCount
	Now              func() time.Time                                // returns the time for commands; nil: time.Now
	Logger           hclog.Logger                                    // nil: none
}

func (c *Config) setDefaults() error {
	if c.Number == 0 || c.Unit == nil || c.Proposer == nil || c.Submitter == nil || c.Store == nil || c.Reporter == nil {
		return errors.New("rewrap.Config needs Number, Unit, Proposer, Submitter, Store and Reporter")
	}
	if c.OnUnitError == nil {
		c.OnUnitError = func(error) {}
	}
	if c.Backpressure == nil {
		c.Backpressure = func(context.Context) (Backpressure, error) { return Backpressure{}, nil }
	}
	if c.MaxClientLatency <= 0 {
		c.MaxClientLatency = 20 * time.Millisecond
	}
	if c.RetryDelay <= 0 {
		c.RetryDelay = 200 * time.Millisecond
	}
	if c.MaxBatchBlobs <= 0 {
		c.MaxBatchBlobs = fsm.MaxTableCount
	}
	if c.Now == nil {
		c.Now = time.Now
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	return nil
}
