package admin

import (
	"fmt"

	"tumbler/fsm"
)

// ep11Use returns whether programs may hold blobs of GREP11, and the number of PKCS #11 tokens.
func ep11Use(v *fsm.View) (heldBlobs bool, tokenCount int, err error) {
	subkeys, err := v.VaultRecords(fsm.KindSubkey, fsm.ID{})
	if err != nil {
		return false, 0, err
	}
	tokens, err := v.VaultRecords(fsm.KindToken, fsm.ID{})
	// A restored cluster does not know whether the lost one gave out blobs after the backup.
	return len(subkeys) > 0 || v.Cluster().Epochs.CurrentIsRestored(), len(tokens), err
}

// purposeOf says what a key of GREP11 or PKCS #11 is for. It returns "" for all other keys.
func purposeOf(v *fsm.View, key fsm.ID) string {
	record, _ := v.VaultRecord(key) // most keys have no such record
	if record.Kind == fsm.KindSubkey {
		return "the key that decrypts the GREP11 blobs which programs got under the master key " + record.Name
	}
	if token, err := v.VaultRecord(record.Vault); err == nil && record.Kind == fsm.KindObject {
		return fmt.Sprintf("an object of the PKCS #11 token %q", token.Name)
	}
	return ""
}
