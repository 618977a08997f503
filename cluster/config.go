package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/cluster/reads"
)

// Config is what Open needs. Fields without a default must be set.
type Config struct {
	// Number is the number of this node's crypto unit, from 1.
	Number uint32

	// Dir is the directory for the log, its tables and the snapshots. Open creates it if it does
	// not exist. No other process may use it.
	Dir string

	// AcceptCopy lets the node start although Dir is a copy. Set it for one start, and only for the
	// newest copy of the node's data. No other copy may ever run.
	AcceptCopy bool

	// Address is the host:port at which other nodes reach this one, for Raft and for calls. Port 0
	// chooses a free port.
	Address string

	// Listen is the host:port to bind, for instance 0.0.0.0:8444. Default: Address.
	Listen string

	// TLS names this node's certificate, its private key, and the CA.
	TLS TLSFiles

	// HeartbeatTimeout is how long a follower waits for a message of its leader before it starts an
	// election. Default 600 ms. So a killed leader is replaced after one to two times
	// HeartbeatTimeout and an election.
	HeartbeatTimeout time.Duration

	// ElectionTimeout is how long a candidate waits for votes, at least HeartbeatTimeout. Default
	// 600 ms, or HeartbeatTimeout if that is longer.
	ElectionTimeout time.Duration

	// SnapshotBytes is how many bytes the log may grow before the next snapshot. Default 64 MiB.
	// A large state waits up to a minute longer, see snapshotDelay.
	// After a snapshot, the newest entries stay in the log, together about this size, so that a
	// node that was away for a short time does not need the snapshot. Tables (see StateMachine)
	// that wait for the state machine may have up to half of this size.
	SnapshotBytes int64

	// ReadLeases lets this node read under leases: see package reads. LeaseClock is
	// reads.Config.Clock.
	ReadLeases bool
	LeaseClock func() time.Duration

	// Sites is for clusters that may span several sites. Default: none.
	Sites Sites

	// FSM is the replicated state. Close does not close it.
	FSM StateMachine

	// Recover is called once before Raft starts, if it is set. It compares the state machine with
	// the log and the newest snapshot, and restores the snapshot if the state machine is behind it.
	// If it returns an error, so does Open.
	Recover func(PersistedState) error

	// CompareSnapshot is called before a received snapshot, which ends at an index, replaces the
	// state. It returns storage.ErrEntriesLost if the snapshot lacks what the state machine has
	// applied. Otherwise it returns those of the commands that the snapshot lacks, and this node
	// sets them aside. They are in the log, but not applied. Default: it returns all commands.
	CompareSnapshot func(checkpoint string, index uint64, commands []*raft.Log) ([]*raft.Log, error)

	// Admit decides on the leader whether a node may join. If it is nil, no node can join. A node
	// that has used a token must be able to use it again, because an interrupted join is repeated.
	Admit func(ctx context.Context, number uint32, token string) error

	// MayRemove returns an error if a member must not be removed. If it is nil, every member may be
	// removed. The leader calls it for every removal, because a member whose host is compromised
	// can ask for one without the checks of the admin API. Other voters call it too, because the
	// host of the leader can be compromised.
	MayRemove func(ctx context.Context, number uint32) error

	// VerifyProposal checks each command on the leader before it enters the log, if it is set. from
	// is the node that proposed the command. If VerifyProposal returns an answer, that node gets
	// it, and the command is dropped. If it returns an error, the command is tried again, here or
	// on the next leader.
	VerifyProposal func(ctx context.Context, from uint32, data []byte) (answer []byte, err error)

	// IsRevoked reports whether the key of a certificate is revoked (see certificate.Fingerprint).
	// This node makes and accepts no connection with such a certificate. CloseRejected closes those
	// that are open. Default: no key is revoked.
	IsRevoked func(key [32]byte) bool

	// ClientLatency returns the longest time that a client of this node waited recently, or 0 if
	// there are no clients. Backpressure reports it.
	ClientLatency func() time.Duration

	// Logger gets the log messages of this package, Raft and memberlist. Default: none.
	Logger hclog.Logger

	// Only tests set the following fields.

	network       network
	callTimeout   time.Duration // for a new connection, for a short call between nodes, and for a snapshot that stalls while other messages wait
	commitTimeout time.Duration // Raft tells an idle follower what is committed after one to two times this. Commit notices are faster
	trailingBytes int64         // size of the entries that stay in the log below a snapshot
}

// TLSFiles are PEM files. They are read again when they change, so a renewed certificate needs no
// restart.
type TLSFiles struct {
	Certificate string // this node's chain, for servers and clients, with the URI tumbler://node/<number> as its subject alternative name
	Key         string // the private key of the certificate
	CA          string // issues the certificates of all nodes
}

const (
	minHeartbeatTimeout = 50 * time.Millisecond
	defaultTimeout      = 600 * time.Millisecond // for heartbeats and elections

	// maxAppendEntries is how many entries Raft sends in one message and writes with one disk sync.
	// A follower that is behind holds that many tables in memory. Nodes reject larger messages, so
	// a higher number needs a feature level.
	maxAppendEntries = 32
)

// network makes the connections of this node, without TLS.
type network interface {
	Listen(ctx context.Context, address string) (net.Listener, error)
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// tcp is the network of this machine.
type tcp struct{}

func (tcp) Listen(ctx context.Context, address string) (net.Listener, error) {
	return (&net.ListenConfig{KeepAlive: 15 * time.Second}).Listen(ctx, "tcp", address)
}

func (tcp) Dial(ctx context.Context, address string) (net.Conn, error) {
	return (&net.Dialer{KeepAlive: 15 * time.Second}).DialContext(ctx, "tcp", address)
}

// withDefaults returns the configuration with its defaults, or an error if it is not valid.
func (c Config) withDefaults() (Config, error) {
	c.HeartbeatTimeout = cmp.Or(c.HeartbeatTimeout, defaultTimeout)
	c.ElectionTimeout = cmp.Or(c.ElectionTimeout, max(c.HeartbeatTimeout, defaultTimeout))
	c.SnapshotBytes = cmp.Or(c.SnapshotBytes, 64<<20)
	c.Listen = cmp.Or(c.Listen, c.Address)
	c.callTimeout = cmp.Or(c.callTimeout, 5*time.Second)
	c.commitTimeout = cmp.Or(c.commitTimeout, c.HeartbeatTimeout/2)
	c.trailingBytes = cmp.Or(c.trailingBytes, c.SnapshotBytes)
	if c.VerifyProposal == nil {
		c.VerifyProposal = func(context.Context, uint32, []byte) ([]byte, error) { return nil, nil }
	}
	if c.CompareSnapshot == nil {
		c.CompareSnapshot = func(_ string, _ uint64, commands []*raft.Log) ([]*raft.Log, error) { return commands, nil }
	}
	if c.IsRevoked == nil {
		c.IsRevoked = func([32]byte) bool { return false }
	}
	if c.ClientLatency == nil {
		c.ClientLatency = func() time.Duration { return 0 }
	}
	if c.Logger == nil {
		c.Logger = hclog.NewNullLogger()
	}
	if c.network == nil {
		c.network = tcp{}
	}
	return c, c.check()
}

func (c Config) check() error {
	wrong := func(key string, value any, err, hint string) error {
		return &ConfigError{Key: key, Value: fmt.Sprint(value), Err: errors.New(err), Hint: hint}
	}
	switch {
	case c.Number == 0:
		return wrong("number", c.Number, "the number of a crypto unit is at least 1", "give each node its own number")
	case c.Dir == "":
		return wrong("data_dir", c.Dir, "no directory", "name a directory on a disk of this machine")
	case c.FSM == nil:
		return errors.New("cluster: Config.FSM is not set")
	case c.HeartbeatTimeout < minHeartbeatTimeout:
		return wrong("timeouts.heartbeat", c.HeartbeatTimeout, "shorter than 50ms", "remove it to use the default")
	case c.ElectionTimeout < c.HeartbeatTimeout:
		return wrong("timeouts.election", c.ElectionTimeout, "shorter than timeouts.heartbeat", "make it at least as long, or remove it")
	}
	for _, address := range []struct{ key, value string }{{"listen.advertise", c.Address}, {"listen", c.Listen}} {
		if _, _, err := net.SplitHostPort(address.value); err != nil {
			return &ConfigError{Key: address.key, Value: address.value, Err: err, Hint: "write host:port, for instance 127.0.0.1:8444"}
		}
	}
	if host, _, _ := net.SplitHostPort(c.Address); isUnspecified(host) {
		return wrong("listen.advertise", c.Address, "other nodes cannot connect to this address",
			"give the name of this host. To bind all addresses, set listen.host")
	}
	if err := os.MkdirAll(c.Dir, 0o700); err != nil {
		return &ConfigError{Key: "data_dir", Value: c.Dir, Err: err, Hint: "name a directory that this process may write to"}
	}
	return nil
}

func isUnspecified(host string) bool {
	ip := net.ParseIP(host)
	return host == "" || ip != nil && ip.IsUnspecified()
}

// StateMachine is what a cluster replicates. Raft calls ApplyBatch, Snapshot and Restore from one
// goroutine.
//
// A table is large data that belongs to a command. It is in raft.Log.Extensions. Unless it is
// small, it is also in the file storage.TablePath(dir, index, term). The state machine may read or
// link that file, but must not change it. The log deletes the file together with the entry.
//
// ApplyBatch answers each command with a []byte, which Propose returns, or with an error. An error
// means that this node can no longer follow the log: the cluster stops, calls the state machine no
// more, and closes the channel of Failed. After a restart Raft repeats the entries after its newest
// snapshot. The state machine must skip the entries that it has already applied.
//
// Snapshot must create the checkpoint before it returns, in a directory on the same file system as
// Config.Dir. Persist then passes on that directory:
//
//	sink.(interface{ AdoptDir(path string) error }).AdoptDir(dir)
//
// Restore reads a tar of a checkpoint directory. The innermost reader (see raft.ReadCloserWrapper)
// also has the method Dir() string. It returns the directory of the same checkpoint on this
// machine's disk, so that the state machine can link its files. They must not be changed, and can
// disappear after Restore returns.
type StateMachine interface {
	raft.BatchingFSM
	reads.State

	// Flush writes the applied state to disk while further entries are applied. It is called before
	// Snapshot, during which no entry can be applied, so that Snapshot is fast. Flush must be safe
	// for concurrent use.
	Flush() error
}

// PersistedState describes the log and the newest snapshot of this node before Raft starts. See
// Config.Recover.
type PersistedState struct {
	// Snapshot is the checkpoint directory of the newest snapshot, or "" if there is none. Its
	// files may be linked or copied, but not changed.
	Snapshot string

	// SnapshotIndex is the index of that snapshot in Raft. It can be higher than that of the last
	// command in the snapshot, because not all entries are commands.
	SnapshotIndex uint64

	// LastIndex is the index of the last entry of the log, or 0 if the log is empty.
	LastIndex uint64

	// Entry returns an entry of the log without its table, or nil if it is not in the log.
	Entry func(index uint64) (*raft.Log, error)
}
