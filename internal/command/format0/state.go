package format0

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// state is the replicated state of format 0. The store of a node has no write-ahead log, so even
// after a clean stop the newest keys are only in Raft's log. The log also has commands that the
// cluster rejected. So state applies commands by the rules of format 0, as far as they decide which
// keys and API keys exist.
type state struct {
	records
	db      *pebble.DB
	applied uint64 // log index of the last command
	cluster cluster

	// The requests that were answered: a command that is proposed twice is applied once.
	answered  map[requestID]bool
	recent    []answer // the oldest first
	forgotten uint64   // log index of the last answer that was removed from recent

	rotation  rotation                      // the open or the last order with several steps
	submitted map[order.Digest]*order.Order // orders in the log that may have begun a rotation

	lastAdministration uint64 // number of the last order in the log that changes the administrators

	generations map[order.Identity]uint64 // of each unit's last statement

	// rejected has the versions whose material a rotation did not accept, and that no later attempt
	// has brought in. state must infer whether it did, so a conversion reports them.
	rejected map[attempt]bool
}

// attempt names the version of a key for which a command has material.
type attempt struct {
	key, version order.ID
	replaces     uint32
}

type answer struct {
	index   uint64
	request requestID
}

// maxRecent is how many answers the state remembers.
const maxRecent = 8192

// openState opens a store or a checkpoint, and changes nothing in it. If dir is "", the state is
// empty.
func openState(dir string) (*state, error) {
	options := &pebble.Options{
		ReadOnly: true, DisableWAL: true, FS: noLockFS{vfs.Default}, CacheSize: 64 << 20, MaxOpenFiles: 200,
		Logger: silentLogger{}, EventListener: &pebble.EventListener{DataCorruption: func(pebble.DataCorruptionInfo) {}},
	}
	if dir == "" {
		options.ReadOnly, options.FS = false, vfs.NewMem()
	}
	db, err := pebble.Open(dir, options)
	if err != nil {
		return nil, openError("the store in "+dir, err)
	}
	s := &state{
		records: records{changes: db.NewIndexedBatch()}, db: db, answered: map[requestID]bool{},
		submitted: map[order.Digest]*order.Order{}, generations: map[order.Identity]uint64{},
		rejected: map[attempt]bool{},
	}
	if value, found := s.bytes(dbKey(prefixMeta, []byte("applied"))); found {
		if s.applied = s.number(value); len(value) != 8 {
			s.fail(errNotFormat0)
		}
	}
	if value, found := s.bytes(dbKey(prefixMeta, []byte("forgotten"))); found {
		s.forgotten = s.number(value)
	}
	s.get([]byte{prefixCluster}, &s.cluster)
	s.scan([]byte{prefixResult}, func(key, value []byte) {
		var r result
		s.decode(value, &r)
		s.remember(s.number(key), r.Request)
	})
	s.loadRotation()
	if s.err != nil {
		s.close()
		return nil, fmt.Errorf("%s: %w", dir, s.err)
	}
	return s, nil
}

func (s *state) close() { _, _ = s.changes.Close(), s.db.Close() } // the store was only read

// noLockFS opens a store without writing its lock file.
type noLockFS struct{ vfs.FS }

func (noLockFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

type silentLogger struct{}

func (silentLogger) Infof(string, ...any)              {}
func (silentLogger) Errorf(string, ...any)             {}
func (silentLogger) Fatalf(format string, args ...any) { panic(fmt.Errorf(format, args...)) }

// Numbers of the commands. Those that are missing below lastCommand change no key.
const (
	cmdBootstrap        = 1
	cmdRegisterUnit     = 2
	cmdSubmitOrder      = 3
	cmdSubmitStatement  = 4
	cmdSubmitApproval   = 5
	cmdAssignPartitions = 6
	cmdPutBatch         = 7
	cmdFenceUnit        = 8
	cmdRepairBlob       = 9
	cmdCreateKey        = 10
	cmdAddKeyVersion    = 11
	cmdUpdateKey        = 12 // no interface proposed it
	cmdDeleteKey        = 13
	cmdRestoreKey       = 14
	cmdPurgeKey         = 15
	cmdCreateAPIKey     = 17
	cmdDeleteAPIKey     = 18
	cmdCreateKeys       = 26
	cmdDisownStatement  = 27
	cmdGroup            = 28
	lastCommand         = 29
)

// entry is a command in the log.
type entry struct {
	_        struct{} `cbor:",toarray"`
	Format   uint8
	Command  uint8
	Request  requestID
	Payload  []byte
	Checksum []byte
}

func (e *entry) checksum() []byte {
	sum := sha256.Sum256(slices.Concat([]byte{e.Command}, e.Request[:], e.Payload))
	return sum[:8]
}

// applyEntry applies a command of the log. table reads the table that comes with it.
func (s *state) applyEntry(index uint64, data []byte, table func() ([]byte, error)) error {
	var e entry
	if s.decode(data, &e) && (e.Format != 1 || !bytes.Equal(e.Checksum, e.checksum())) {
		s.fail(fmt.Errorf("%w: its checksum is wrong", errDamaged))
	}
	s.applied = index
	switch {
	case s.err != nil, s.answered[e.Request], s.number(e.Request[:8]) < s.forgotten:
	case e.Command == cmdPutBatch: // the state does not remember its answer
		s.putBatch(e.Payload, table)
	default:
		s.apply(e.Command, e.Payload)
		s.remember(index, e.Request)
	}
	return s.err
}

func (s *state) remember(index uint64, request requestID) {
	s.answered[request], s.recent = true, append(s.recent, answer{index, request})
	if len(s.recent) > maxRecent {
		delete(s.answered, s.recent[0].request)
		s.forgotten, s.recent = s.recent[0].index, s.recent[1:]
	}
}

// apply applies a command, unless the cluster has rejected it.
func (s *state) apply(command uint8, payload []byte) {
	if (command == cmdBootstrap) != s.cluster.ID.IsZero() {
		return
	}
	switch command {
	case cmdBootstrap:
		s.bootstrap(payload)
	case cmdRegisterUnit:
		s.registerUnit(payload)
	case cmdDisownStatement:
		s.disownStatement(payload)
	case cmdSubmitOrder:
		s.submitOrder(payload)
	case cmdSubmitStatement:
		s.submitStatement(payload)
	case cmdSubmitApproval:
		s.submitApproval(payload)
	case cmdAssignPartitions:
		s.assignPartitions(payload)
	case cmdFenceUnit:
		s.fenceUnit(payload)
	case cmdRepairBlob:
		s.repairBlob(payload)
	case cmdCreateKey:
		s.createKey(payload)
	case cmdCreateKeys:
		s.createKeys(payload)
	case cmdAddKeyVersion:
		s.addKeyVersion(payload)
	case cmdDeleteKey, cmdRestoreKey, cmdPurgeKey:
		s.changeKeyState(command, payload)
	case cmdCreateAPIKey, cmdDeleteAPIKey:
		s.changeAPIKey(command, payload)
	case cmdGroup:
		s.applyGroup(payload)
	default:
		if command == cmdUpdateKey || command > lastCommand {
			s.fail(fmt.Errorf("%w: it has command %d", errNotFormat0, command))
		}
	}
}

func (s *state) bootstrap(payload []byte) {
	var c struct {
		Cluster     order.ID `cbor:"1,keyasint"`
		Incarnation uint32   `cbor:"2,keyasint"`
		Instance    order.ID `cbor:"3,keyasint"`
		APIKey      *apiKey  `cbor:"6,keyasint"`
	}
	s.decode(payload, &c)
	s.cluster = cluster{ID: c.Cluster, Incarnation: c.Incarnation, Instance: c.Instance, NextBlob: 1}
	if c.APIKey != nil {
		s.put(dbKey(prefixAPIKey, c.APIKey.ID[:]), c.APIKey)
	}
}

func (s *state) applyGroup(payload []byte) {
	var c struct {
		Commands []struct {
			_       struct{} `cbor:",toarray"`
			Command uint8
			Payload cbor.RawMessage
		} `cbor:"1,keyasint"`
	}
	s.decode(payload, &c)
	for _, each := range c.Commands {
		if each.Command < cmdCreateKey || each.Command > cmdPurgeKey {
			s.fail(fmt.Errorf("%w: command %d is in a group", errDamaged, each.Command))
			return
		}
		s.apply(each.Command, each.Payload)
	}
}

func (s *state) changeAPIKey(command uint8, payload []byte) {
	var create struct {
		Key apiKey `cbor:"1,keyasint"`
	}
	var remove struct {
		ID order.ID `cbor:"1,keyasint"`
	}
	switch {
	case command == cmdDeleteAPIKey && s.decode(payload, &remove):
		s.remove(dbKey(prefixAPIKey, remove.ID[:]))
	case command == cmdCreateAPIKey && s.decode(payload, &create):
		if at := dbKey(prefixAPIKey, create.Key.ID[:]); !s.has(at) {
			s.put(at, create.Key)
		}
	}
}

// patterns returns the master keys under which the state wants new material, and the order that
// asks for two of them. It returns none if the state accepts no material.
func (s *state) patterns() (order.Digest, []masterkey.Pattern) {
	r := &s.rotation
	switch {
	case s.cluster.Pattern.IsZero(), r.isOpen() && r.Rewrap.Epoch != 0 && r.Plan.Policy != order.Online.String():
		return order.Digest{}, nil
	case s.cluster.Epochs.Next != 0:
		return r.Order, []masterkey.Pattern{s.cluster.Pattern, r.NewPattern}
	}
	return order.Digest{}, []masterkey.Pattern{s.cluster.Pattern}
}

// errLostTrack means that a later entry of the log contradicts what state has made of earlier ones.
var errLostTrack = errors.New("the log has a rotation whose steps do not fit together. " +
	"Start the cluster with the program of commit " + commit + ", save a backup, and convert that")
