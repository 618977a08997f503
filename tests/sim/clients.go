package main

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// clientKeys records the keys of all clients, from the accepted commands in the log. The invariants
// compare the replicated state with it.
type clientKeys struct {
	keys     []*key
	nextBlob uint64 // number of the next new blob
	created  int    // number of keys that clients tried to create
}

// key is a key of a client.
type key struct {
	id       fsm.ID
	isKEK    bool // of the vault with the same id
	versions []version
	changes  []keyChange
}

// version is a version of a key.
type version struct {
	index     uint64 // index of its log entry
	blob      uint64 // number of its blob
	plaintext []byte
	pair      bool // created during a rewrap, with a second blob under the new master key
}

// keyChange is a change of a key's status in a log entry.
type keyChange struct {
	index uint64
	to    keyStatus
}

type keyStatus uint8

const (
	keyActive keyStatus = iota
	keyDeleted
	keyPurged
	keySwept // the blobs are removed too
)

func newClientKeys() *clientKeys { return &clientKeys{nextBlob: 1} }

func (ks *clientKeys) clone() *clientKeys {
	c := &clientKeys{nextBlob: ks.nextBlob, created: ks.created}
	for _, k := range ks.keys {
		c.keys = append(c.keys, &key{k.id, k.isKEK, slices.Clone(k.versions), slices.Clone(k.changes)})
	}
	return c
}

// find returns the key with an id, or nil.
func (ks *clientKeys) find(id fsm.ID) *key {
	if i := slices.IndexFunc(ks.keys, func(k *key) bool { return k.id == id }); i >= 0 {
		return ks.keys[i]
	}
	return nil
}

// statusAt returns the status of the key after the log entry with an index.
func (k *key) statusAt(index uint64) (status keyStatus) {
	for _, c := range k.changes {
		if c.index <= index {
			status = c.to
		}
	}
	return status
}

// plaintextOf returns the plaintext of a version of a key. Each version has a different one.
func plaintextOf(id fsm.ID, version uint32) []byte {
	sum := sha256.Sum256(binary.BigEndian.AppendUint32(id[:], version))
	return sum[:]
}

// recordEntry records an accepted log entry.
func (ks *clientKeys) recordEntry(e *entry) error {
	index := e.log.Index
	change := func(id fsm.ID, to keyStatus) {
		if k := ks.find(id); k != nil {
			k.changes = append(k.changes, keyChange{index, to})
		}
	}
	switch command := e.command.(type) {
	case *fsm.CreateKey:
		return ks.recordKey(&key{id: command.Key}, e)
	case *fsm.ChangeVaults:
		for _, r := range command.Delete {
			change(r.ID, keyPurged) // if it is a vault
		}
		if len(command.Keys) > 0 {
			return ks.recordKey(&key{id: command.Keys[0].Key, isKEK: true}, e)
		}
	case *fsm.AddKeyVersion:
		return ks.recordVersion(ks.find(command.Key), e)
	case *fsm.DeleteKey:
		change(command.Key, keyDeleted)
	case *fsm.RestoreKey:
		change(command.Key, keyActive)
	case *fsm.PurgeKey:
		change(command.Key, keyPurged)
	case *fsm.SweepPurged:
		for _, k := range ks.keys {
			if k.statusAt(index) == keyPurged {
				change(k.id, keySwept)
			}
		}
	}
	return nil
}

func (ks *clientKeys) recordKey(k *key, e *entry) error {
	if ks.find(k.id) != nil {
		return violated("a key is created once", "entry %d creates key %x again", e.log.Index, k.id[:8])
	}
	ks.keys = append(ks.keys, k)
	return ks.recordVersion(k, e)
}

func (ks *clientKeys) recordVersion(k *key, e *entry) error {
	if e.result.BlobNumber != ks.nextBlob {
		return violated("new blobs get consecutive numbers", "entry %d: the new blob has number %d, not %d", e.log.Index, e.result.BlobNumber, ks.nextBlob)
	}
	k.versions = append(k.versions, version{e.log.Index, ks.nextBlob, plaintextOf(k.id, uint32(len(k.versions)+1)), len(newMaterial(e.command).Blobs) == 2})
	ks.nextBlob++
	return nil
}

// blobsAt returns the blobs that the current epoch must have after the log entry with an index, by
// number. It includes quarantined blobs.
func (ks *clientKeys) blobsAt(index uint64) map[uint64]version {
	all := map[uint64]version{}
	for _, k := range ks.keys {
		for _, v := range k.versions {
			if v.index <= index && k.statusAt(index) != keySwept {
				all[v.blob] = v
			}
		}
	}
	return all
}

// maxKeys limits the number of keys in a cluster.
const maxKeys = 14

// makeClientCall creates or changes a key. arg determines the change and the key.
func (n *node) makeClientCall(ctx context.Context, arg uint64) {
	c, ks := n.cluster, n.cluster.clientKeys
	action, which := arg%16, arg/16
	var k *key
	status := keyActive
	if keys := slices.DeleteFunc(slices.Clone(ks.keys), func(k *key) bool { return k.isKEK }); len(keys) > 0 {
		k = keys[which%uint64(len(keys))]
		status = k.statusAt(c.lastIndex())
	}
	switch {
	case action < 6 || k == nil:
		if ks.created < maxKeys-6 || ks.created < maxKeys && n.hasOpenOrder() { // the last keys are created during orders
			n.createKey(which%16 == 7)
		}
	case action < 8:
		n.addVersion(k)
	case action == 8:
		_, _ = n.Propose(ctx, &fsm.DigestState{})
	case status >= keyPurged: // a client that read the key before it was purged
		_, _ = n.Propose(ctx, &fsm.RestoreKey{Key: k.id, At: c.fsmTime()})
	case status == keyActive && action < 13:
		n.changeKey(k, func(revision uint64) fsm.Command {
			return &fsm.DeleteKey{Key: k.id, ExpectedRevision: revision, At: c.fsmTime()}
		})
	case status == keyDeleted && action < 13:
		n.changeKey(k, func(revision uint64) fsm.Command {
			return &fsm.RestoreKey{Key: k.id, ExpectedRevision: revision, At: c.fsmTime()}
		})
	case status == keyDeleted:
		n.changeKey(k, func(revision uint64) fsm.Command {
			return &fsm.PurgeKey{Key: k.id, ExpectedRevision: revision, At: c.fsmTime()}
		})
	}
}

// hasOpenOrder reports whether an order is open in this node's replica.
func (n *node) hasOpenOrder() bool {
	view, err := n.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	r, ok := view.Rotation()
	return ok && r.State.Open()
}

// readKey reads the metadata of a key from this node's replica.
func (n *node) readKey(k *key) (fsm.Key, error) {
	view, err := n.store.View()
	if err != nil {
		return fsm.Key{}, err
	}
	defer view.Close()
	return view.Key(k.id)
}

// changeKey proposes a change of the key's current revision.
func (n *node) changeKey(k *key, command func(revision uint64) fsm.Command) {
	if metadata, err := n.readKey(k); err == nil {
		_ = n.proposeUntilAnswered(command(metadata.Revision))
	}
}

// proposeUntilAnswered proposes a command up to three times, with the same request id. It returns
// errNoAnswer if all answers are lost.
func (n *node) proposeUntilAnswered(command fsm.Command) error {
	data, err := fsm.Encode(command, n.cluster.newRequestID(n.store.AppliedIndex()))
	if err != nil {
		return err
	}
	for range 3 {
		if _, err = n.proposeAndWait(data, nil); !errors.Is(err, errNoAnswer) {
			return err
		}
	}
	return errNoAnswer
}

// createKey creates a key. If undecryptable is set, no unit can decrypt it.
func (n *node) createKey(undecryptable bool) {
	ks := n.cluster.clientKeys
	ks.created++
	var id fsm.ID
	binary.BigEndian.PutUint64(id[:], uint64(ks.created))
	n.encryptAndPropose(standardHeader(id, 1), undecryptable, func(m fsm.Material) fsm.Command {
		return &fsm.CreateKey{Key: id, Class: fsm.ClassKMS, State: fsm.KeyActive, Material: m, Imported: true, At: n.cluster.fsmTime()}
	})
}

// addVersion adds a version to a key, unless it has three already.
func (n *node) addVersion(k *key) {
	metadata, err := n.readKey(k)
	if err != nil || len(metadata.Versions) > 2 {
		return
	}
	next := metadata.CurrentVersion().Number + 1
	n.encryptAndPropose(standardHeader(k.id, next), false, func(m fsm.Material) fsm.Command {
		return &fsm.AddKeyVersion{Key: k.id, ExpectedRevision: metadata.Revision, Version: fsm.ID{byte(next)}, Material: m, Imported: true, At: n.cluster.fsmTime()}
	})
}

func standardHeader(id fsm.ID, version uint32) cryptounit.Header {
	return cryptounit.Header{Use: cryptounit.UseStandard, Class: order.KMS, Instance: instanceID, Key: id, Version: version}
}

// undecryptableSuffix replaces the end of a blob that no unit shall decrypt.
var undecryptableSuffix = []byte("garbage")

// encryptAndPropose encrypts a version of a key under all master keys that this node's replica asks
// for, and proposes the command with the result. It tries again if the master key has changed
// meanwhile.
func (n *node) encryptAndPropose(h cryptounit.Header, undecryptable bool, command func(fsm.Material) fsm.Command) {
	for range 3 {
		view, err := n.store.View()
		if err != nil {
			return
		}
		state := view.ServiceState()
		view.Close()
		if state.MasterKeyRotationInProgress || len(state.Patterns) == 0 {
			return
		}
		blobs, err := n.unit.ImportKey(h, plaintextOf(h.Key, h.Version), state.Patterns...)
		if err != nil {
			return
		}
		m := fsm.Material{Order: state.Order}
		for i, b := range blobs {
			if undecryptable {
				copy(b[len(b)-len(undecryptableSuffix):], undecryptableSuffix)
			}
			m.Blobs = append(m.Blobs, fsm.PatternBlob{Pattern: state.Patterns[i], Blob: b})
		}
		if err := n.proposeUntilAnswered(command(m)); !errors.Is(err, fsm.ErrMasterKeyChanged) {
			return
		}
	}
}
