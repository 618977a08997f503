package core

import (
	"cmp"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// KeyRing returns the name of the key ring in which the call creates keys.
func (k KeyCall) KeyRing() string { return k.call.keyRingOfNewKeys() }

// AuthorizeKeyRing is like Settings. It returns an error unless KeyRing exists, and the caller's
// roles allow the action of the call in all of it.
func (k KeyCall) AuthorizeKeyRing() (*fsm.InstanceSettings, error) {
	return settingsOf(k.call.authorizedKeyRing(k.KeyRing()))
}

// NewMetadata checks the description of a new key, and returns its metadata without policies.
func (k KeyCall) NewMetadata(want NewKey) (fsm.KeyMetadata, error) {
	return want.checkedMetadata(k.KeyRing())
}

// CheckAliasesAreFree returns ErrAliasTaken for the first of these aliases that a key has.
func (k KeyCall) CheckAliasesAreFree(aliases []string) error {
	if i := slices.IndexFunc(aliases, k.call.isAliasTaken); i >= 0 {
		return aliasTaken(aliases[i])
	}
	return nil
}

// AdmitKey checks that the instance allows a new key in a key ring. It returns the policies of the
// key, and the revision of the settings that it has checked.
func (k KeyCall) AdmitKey(ring string, want NewKey, created fsm.Change) (p KeyPolicies, revision uint64, err error) {
	i, err := k.call.instanceWithKeyRing(ring)
	if err != nil {
		return p, 0, err
	}
	p, err = k.call.policiesOfNewKey(i, want, created)
	return p, i.Revision, err
}

// NewHeader returns the header of the blobs for a new version of a key.
func (k KeyCall) NewHeader(key fsm.ID, version uint32, use cryptounit.Use) cryptounit.Header {
	return k.call.newBlobHeader(key, version, use)
}

// NewMaterial describes the first version of a key for ProposeKey. payload is the material in the
// clear, or nil if the crypto unit generates it. The caller must erase the field Hidden.
func (k KeyCall) NewMaterial(key fsm.ID, m *fsm.KeyMetadata, payload []byte) (cryptounit.KeySpec, error) {
	return k.call.materialOf(k.NewHeader(key, 1, useOf(m.Extractable)), m, payload, nil)
}

// ProposeKey lets the crypto unit make the versions of a new key, and proposes the command that
// build returns for them. build must admit the key, and also returns the command's field Tag. If
// the master key or the settings of the instance change meanwhile, ProposeKey starts over. The
// caller must erase the material in versions.
func (k KeyCall) ProposeKey(versions []cryptounit.KeySpec, build func([]fsm.Material) (fsm.KeyCommand, *fsm.AuthTag, error)) error {
	return k.call.makeKeysAndPropose(versions, func(state fsm.ServiceState, blobs [][][]byte) (fsm.Command, error) {
		made := make([]fsm.Material, len(versions))
		for i, v := range versions {
			made[i] = newMaterial(v.Header, state, blobs[i])
		}
		command, tag, err := build(made)
		if err == nil {
			_, err = k.call.applyAndTag(fsm.Key{}, command, tag)
		}
		return command, err
	})
}

// ChangeOnce calls change, unless the same request has changed the key before. Either way it
// returns the new record. content is all else in the request. If another call changes the key at
// the same time, ChangeOnce calls change again. request is the value for the command's field
// Request.
func (k KeyCall) ChangeOnce(key fsm.Key, content [][]byte, change func(key fsm.Key, request uint64) (fsm.Key, error)) (fsm.Key, error) {
	return k.call.changeOnce(k.call.event.Action, key, content, change)
}

// Update proposes a change of a key, and returns the new record. Call it inside ChangeOnce.
func (k KeyCall) Update(key fsm.Key, update *fsm.UpdateKey) (fsm.Key, error) {
	return k.call.proposeChange(key, update, &update.Tag)
}

// CheckMinVersion returns an error unless number can become the lowest version of a key.
func (k KeyCall) CheckMinVersion(key fsm.Key, number uint32) error {
	return k.call.checkMinVersion(key, number)
}

// Rotate gives a key a generated version, and returns the new record. Call it inside ChangeOnce.
func (k KeyCall) Rotate(key fsm.Key, request uint64) (fsm.Key, error) {
	if err := k.call.checkRotatable(key, nil); err != nil {
		return key, err
	}
	return k.call.proposeVersion(key, nil, nil, fsm.Change{By: k.Author(), Request: request})
}

// ImportVersion is like Rotate, for material that has arrived encrypted. open decrypts it.
func (k KeyCall) ImportVersion(key fsm.Key, request uint64, open func(cryptounit.Header, *fsm.KeyMetadata) (cryptounit.KeySpec, error)) (fsm.Key, error) {
	c := k.call
	if err := cmp.Or(c.checkHasRoomForVersion(key), c.recordDetail("imported")); err != nil {
		return key, err
	}
	material, err := open(c.nextBlobHeader(key), &key.Metadata)
	if err != nil {
		return key, err
	}
	return c.proposeVersionWith(key, material, []byte{}, &Encryption{}, fsm.Change{By: k.Author(), Request: request})
}

// ChangedKey returns the record of a key after the call has changed it.
func (k KeyCall) ChangedKey(id fsm.ID) (key fsm.Key, err error) {
	c := k.call
	if err = c.refresh(); err == nil {
		key, err = c.lookupKey(FormatID(id))
	}
	c.event.Target = FormatID(id)
	return key, OutcomeUnknown(err)
}

// NewNamedKEK lets the crypto unit make a key-encryption key, and returns the command that creates
// it as a system internal key. Call it inside Retry.
func (k KeyCall) NewNamedKEK(id fsm.ID, name string, by fsm.Change) (*fsm.CreateKey, error) {
	return k.call.newOwnedKey(id, name, cryptounit.UseKEK, cryptounit.KeySpec{Size: cryptounit.KEKSize}, by)
}

// ProposeCommand proposes a command that needs no tag. If the state rejects it, the error is a
// *fsm.CommandError.
func (k KeyCall) ProposeCommand(command fsm.Command) error { return k.call.propose(command) }
