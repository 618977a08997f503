package main

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// This file has the clients of vaults, and the invariants of managed keys. The key-encryption key
// (KEK) of a vault is one of clientKeys, so the invariants of all blobs apply to it too.

const managedKeyIsKept = "a managed key has every acknowledged version"

// managedKeys records the managed keys of all clients, from the accepted commands in the log.
type managedKeys struct {
	keys     []*managedKey
	proposed map[string]managedVersion // by the body of the record that has it as its last version
	ids      uint64                    // number of ids that clients gave to vaults and managed keys
}

// managedKey is a managed key of a client. The body of its record has the sealed versions, one
// after the other.
type managedKey struct {
	id, vault fsm.ID
	versions  []managedVersion
	deleted   uint64 // index of the log entry that deleted it, or 0
}

// managedVersion is a version of a managed key. Its value never leaves a unit, so a ciphertext
// under it shows whether the value is the same.
type managedVersion struct {
	cryptounit.ManagedKey
	index          uint64 // index of its log entry
	iv, ciphertext []byte
}

func (ms *managedKeys) newID() (id fsm.ID) {
	ms.ids++
	binary.BigEndian.PutUint64(id[:], 1<<63|ms.ids) // no key of makeClientCall has this bit
	return id
}

// recordEntry records an accepted log entry.
func (ms *managedKeys) recordEntry(e *entry) {
	command, ok := e.command.(*fsm.ChangeVaults)
	if !ok {
		return
	}
	for _, r := range command.Put {
		if r.Kind != fsm.KindManagedKey {
			continue
		}
		i := slices.IndexFunc(ms.keys, func(k *managedKey) bool { return k.id == r.ID })
		if i < 0 {
			i, ms.keys = len(ms.keys), append(ms.keys, &managedKey{id: r.ID, vault: r.Vault})
		}
		v := ms.proposed[string(r.Body)]
		v.index = e.log.Index
		ms.keys[i].versions = append(ms.keys[i].versions, v)
	}
	for _, k := range ms.keys {
		if slices.ContainsFunc(command.Delete, func(r fsm.RecordRevision) bool { return r.ID == k.id }) {
			k.deleted = e.log.Index
		}
	}
}

// versionsAt returns the versions that the key has after the log entry with an index. It returns
// none if the key does not exist then.
func (k *managedKey) versionsAt(index uint64) []managedVersion {
	return slices.DeleteFunc(slices.Clone(k.versions), func(v managedVersion) bool { return v.index > index || k.deleted != 0 && k.deleted <= index })
}

// checkRecords checks that a replica has exactly the acknowledged versions of each managed key, and
// the KEK of its vault.
func (ms *managedKeys) checkRecords(view *fsm.View) error {
	for _, k := range ms.keys {
		var want []byte
		for _, v := range k.versionsAt(view.Index()) {
			want = append(want, v.Sealed...)
		}
		r, err := view.VaultRecord(k.id)
		if err != nil && !errors.Is(err, fsm.ErrNotFound) {
			return err
		}
		if !bytes.Equal(r.Body, want) {
			return violated(managedKeyIsKept, "entry %d: key %x has revision %d with %d bytes, not %d", view.Index(), k.id[:8], r.Revision, len(r.Body), len(want))
		}
		if _, err := readKEK(view, k.vault); err != nil && want != nil {
			return violated("a KEK is kept while a managed key needs it", "entry %d: vault %x of key %x: %v", view.Index(), k.vault[:8], k.id[:8], err)
		}
	}
	return nil
}

// checkManagedKeys checks that the unit of a serving node opens each version of each managed key
// with the KEK in the node's own replica, and gets the value that the version had when it was
// generated.
func (n *node) checkManagedKeys(view *fsm.View) error {
	if !n.mustHaveMasterKey(view) {
		return nil
	}
	for _, k := range n.cluster.managedKeys.keys {
		for _, v := range k.versionsAt(view.Index()) {
			root, err := n.openAsRootKey(view, k.vault, v.ManagedKey)
			if err == nil {
				_, err = n.unit.Unwrap(root, v.iv, v.ciphertext, nil)
			}
			if err != nil {
				return violated("a managed key has the same value on every unit", "node %d at entry %d: version %d of key %x: %v", n.number, view.Index(), v.Version, k.id[:8], err)
			}
		}
	}
	return nil
}

// readKEK returns the blob of a vault's KEK in the current epoch.
func readKEK(view *fsm.View, vault fsm.ID) (cryptounit.KeyBlob, error) {
	metadata, err := view.Key(vault)
	if err != nil {
		return cryptounit.KeyBlob{}, err
	}
	stored, err := view.Blob(view.CurrentEpoch(), metadata.CurrentVersion().BlobNumber)
	return cryptounit.KeyBlob{Blob: stored.Blob, Key: vault, Version: 1}, err
}

// openAsRootKey makes a root key from a version of a managed key, as the internal keystore does.
func (n *node) openAsRootKey(view *fsm.View, vault fsm.ID, key cryptounit.ManagedKey) (root cryptounit.KeyBlob, err error) {
	kek, err := readKEK(view, vault)
	if err != nil {
		return root, err
	}
	hidden, err := n.unit.OpenManagedKey(kek, key)
	if err != nil {
		return root, err
	}
	defer hidden.Erase()
	h := cryptounit.Header{Use: cryptounit.UseRoot, Class: order.KMS, Instance: instanceID, Key: key.Key, Version: key.Version}
	blobs, err := n.unit.MakeKeys([]cryptounit.KeySpec{{Header: h, Hidden: hidden}}, view.Cluster().Pattern)
	if err != nil {
		return root, err
	}
	return cryptounit.KeyBlob{Blob: blobs[0][0], Key: key.Key, Version: key.Version}, nil
}

const (
	vaultNames = 2 // so few that clients often change the same vault
	vaultCalls = 5 // calls of one worker
)

// makeVaultCalls creates and deletes vaults, and creates, rotates and deletes managed keys. arg
// determines the calls. Each call relies on this node's replica, which may be old, and so only the
// state machine can keep a KEK that is needed.
func (n *node) makeVaultCalls(arg uint64) {
	rng := rand.New(rand.NewPCG(n.cluster.seed, arg))
	for range vaultCalls {
		name := fmt.Sprint("vault ", rng.IntN(vaultNames))
		command, err := n.chooseVaultChange(name, rng)
		switch {
		case errors.Is(err, errNoVault):
			n.createVault(name)
		case err == nil:
			command.At = n.cluster.fsmTime()
			_ = n.proposeUntilAnswered(command)
		}
	}
}

var errNoVault = errors.New("no vault has the name")

func (n *node) createVault(name string) {
	id := n.cluster.managedKeys.newID()
	h := cryptounit.Header{Use: cryptounit.UseKEK, Class: order.SystemInternal, Instance: instanceID, Key: id, Version: 1}
	n.encryptAndPropose(h, false, func(m fsm.Material) fsm.Command {
		at := n.cluster.fsmTime()
		kek := &fsm.CreateKey{Key: id, Class: fsm.ClassSystem, State: fsm.KeyActive, Material: m, At: at}
		return &fsm.ChangeVaults{Put: []fsm.VaultRecord{{ID: id, Kind: fsm.KindVault, Name: name, Revision: 1}}, Keys: []*fsm.CreateKey{kek}, At: at}
	})
}

// chooseVaultChange returns a random change of the vault with a name, or errNoVault.
func (n *node) chooseVaultChange(name string, rng *rand.Rand) (*fsm.ChangeVaults, error) {
	view, err := n.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	vault, err := view.VaultRecordByName(fsm.KindVault, fsm.ID{}, name)
	if err != nil {
		return nil, errNoVault
	}
	ids, err := view.VaultRecords(fsm.KindManagedKey, vault)
	if err != nil {
		return nil, err
	}
	var key fsm.VaultRecord // a random one of the vault
	var all []fsm.RecordRevision
	for i, id := range ids {
		r, err := view.VaultRecord(id)
		if err != nil {
			return nil, err
		}
		if all = append(all, fsm.RecordRevision{ID: id, Revision: r.Revision}); rng.IntN(i+1) == 0 {
			key = r
		}
	}
	switch action := rng.IntN(8); {
	case action == 0: // the vault alone, even if it has keys
		return &fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: vault, Revision: 1}}}, nil
	case action == 1:
		return &fsm.ChangeVaults{Delete: append(all, fsm.RecordRevision{ID: vault, Revision: 1})}, nil
	case action < 5 || len(ids) == 0:
		id := n.cluster.managedKeys.newID()
		return n.addManagedVersion(view, fsm.VaultRecord{ID: id, Kind: fsm.KindManagedKey, Vault: vault, Name: id.String()})
	case action < 7:
		return n.addManagedVersion(view, key)
	}
	return &fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: key.ID, Revision: key.Revision}}}, nil
}

// addManagedVersion returns the command that gives a managed key its next version.
func (n *node) addManagedVersion(view *fsm.View, r fsm.VaultRecord) (*fsm.ChangeVaults, error) {
	kek, err := readKEK(view, r.Vault)
	if err != nil {
		return nil, err
	}
	r.Revision++
	var v managedVersion
	if v.ManagedKey, _, err = n.unit.GenerateManagedKey(kek, r.ID, uint32(r.Revision), 32); err != nil {
		return nil, err
	}
	root, err := n.openAsRootKey(view, r.Vault, v.ManagedKey)
	if err != nil {
		return nil, err
	}
	if v.iv, v.ciphertext, err = n.unit.Wrap(root, r.ID[:], nil); err != nil {
		return nil, err
	}
	r.Body = slices.Concat(r.Body, v.Sealed)
	n.cluster.managedKeys.proposed[string(r.Body)] = v
	return &fsm.ChangeVaults{Put: []fsm.VaultRecord{r}}, nil
}
