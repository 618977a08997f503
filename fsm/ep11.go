package fsm

import (
	"encoding/hex"
	"fmt"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Package ep11 stores PKCS #11 tokens, their objects, and the EP11 subkeys. An object that is a key
// has a blob. Any other object has its value in the body, so each change of it counts as new key
// material. The PINs of a token are hashed with the record key.

// checkTokenRevision returns ErrRecordChanged unless the token of a taken object is as the proposer
// has read it. A reset may have given the token to somebody else.
func checkTokenRevision(t *tx, c *TakeKey) error {
	_, err := t.vaultRecord(RecordRevision{c.Find.Record.Vault, c.TokenRevision})
	return err
}

// SubkeyName returns the name of the record for the EP11 subkey of a master key, which encrypts the
// blobs that programs hold. The state keeps that key, so that those blobs can still be decrypted
// after a rotation.
func SubkeyName(p [masterkey.ShortPatternSize]byte) string { return hex.EncodeToString(p[:]) }

// createSubkey stores an EP11 subkey, also during a restricted rotation: RewrapKeyBlob needs it.
func createSubkey(t *tx, r *VaultRecord, key *CreateKey) error {
	if r.Name != SubkeyName(t.control.cluster.Pattern.Short()) {
		t.mutableCluster().BackupNeeded = t.index
	}
	return key.applyInAnyRotation(t)
}

// retireSubkeys applies the rules of a rotation to the blobs that programs hold, at its cutover.
// After a restricted rotation they must be rewrapped before they are used. A rotation that destroys
// the replaced master key also destroys all earlier EP11 subkeys.
func (t *tx) retireSubkeys(o *order.Order, at Time) error {
	cluster := t.mutableCluster()
	if o.Policy == order.Restricted {
		cluster.Epochs.Restricted = cluster.Epochs.Current
	}
	if o.RetiredKey == order.Keep {
		return nil
	}
	return scanPrefix(t.from, namePrefix(KindSubkey, ID{}), func(_, id []byte) (bool, error) {
		var r VaultRecord
		err := getRecord(t.from, dbKey(prefixVaultRecord, id), &r)
		if err == nil && r.Name != SubkeyName(cluster.Pattern.Short()) {
			err = t.removeRecord(&r, Change{At: at, By: fmt.Sprint(byOrder, o.Number)})
		}
		return true, err
	})
}
