package orchestrator

import (
	"cmp"
	"errors"
	"slices"

	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
)

// ResealFound moves the values in an authentic managed key or keystore of another history to a
// newer version of its vault's KEK. The record then needs a new tag.
func ResealFound(unit *cryptounit.Unit, r *fsm.VaultRecord, from, to cryptounit.KeyBlob) (err error) {
	var body sealedRecord = new(Key)
	if r.Kind == fsm.KindKeystore {
		body = new(Keystore)
	}
	if err := cbor.Unmarshal(r.Body, body); err != nil {
		return err
	}
	body.entry().ID = r.ID
	if err := body.reseal(unit, from, to); err != nil {
		return err
	}
	r.Body, err = cbor.Marshal(body)
	return err
}

// CheckReplaces returns an error unless a managed key of another history has only continued this
// cluster's record. Its record would otherwise undo a change, such as a deactivation.
func CheckReplaces(found, own *fsm.VaultRecord) error {
	var key Key
	if err := cbor.Unmarshal(own.Body, &key); err != nil {
		return err
	}
	theirs, ours := VersionsOf(found), VersionsOf(own)
	switch {
	case len(theirs) <= len(ours) || !slices.Equal(theirs[:len(ours)], ours):
		return errors.New("the key has other versions")
	case key.Updated.At >= theirs[len(ours)]:
		return errors.New("the cluster has changed the key since, and the backup's record would undo that")
	}
	return nil
}

// JoinVersions implements fsm.KeyTaker.JoinVersions. If the found record would undo a change, such
// as a deactivation, the own record gets only its versions.
func JoinVersions(found, own *fsm.VaultRecord) (joined fsm.VaultRecord, err error) {
	var theirs, ours Key
	if err := errors.Join(cbor.Unmarshal(found.Body, &theirs), cbor.Unmarshal(own.Body, &ours)); err != nil {
		return joined, err
	}
	switch {
	case CheckReplaces(found, own) == nil && (ours.State != Deactivated || theirs.State == Deactivated):
		return *found, nil
	case found.KeyVersion != own.KeyVersion || len(theirs.Versions) < len(ours.Versions):
		return joined, errors.New("both histories have changed the key")
	}
	joined, ours.Versions = *own, append(ours.Versions, theirs.Versions[len(ours.Versions):]...)
	joined.Revision++
	joined.Body, err = cbor.Marshal(&ours)
	return joined, err
}

// KeyRingOf returns the key ring of an internal keystore, and when the keystore was created for it.
// For other records the name is empty.
func KeyRingOf(r *fsm.VaultRecord) (name string, since fsm.Time) {
	store, err := kindFor[Keystore]().Peek(*r)
	if err != nil || !store.Connection.IsInternal() {
		return "", 0
	}
	return cmp.Or(store.Connection.KeyRing, kms.DefaultKeyRing), store.Created.At
}
