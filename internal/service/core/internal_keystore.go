package core

import (
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// The methods in this file are the internal keystore: they change KMS keys with the authority of
// the orchestrator. The policies of the instance apply to it too.

// ByOrchestrator is the author of the changes that the orchestrator makes.
const ByOrchestrator = "orchestrator"

// Key returns the authentic record of a KMS key, or ErrKeyNotFound.
func (c *Call) Key(idOrAlias string) (fsm.Key, error) { return c.call.lookupKey(idOrAlias) }

// PutRootKey creates the root key with this id if key is empty, and otherwise gives key a new
// version. The version has the material and the material id.
func (c *Call) PutRootKey(key fsm.Key, id fsm.ID, metadata fsm.KeyMetadata, material *cryptounit.HiddenMaterial, materialID fsm.ID) (after fsm.Key, err error) {
	spec := cryptounit.KeySpec{Header: c.call.newBlobHeader(id, c.View().NextVersion(&key), cryptounit.UseRoot), Hidden: material}
	spec.Header.Attributes = materialID[:]
	err = c.call.makeKeysAndPropose([]cryptounit.KeySpec{spec}, func(state fsm.ServiceState, blobs [][][]byte) (fsm.Command, error) {
		m, by := newMaterial(spec.Header, state, blobs[0]), fsm.Change{At: fsm.TimeOf(c.Now()), By: ByOrchestrator}
		i, err := c.call.instanceWithKeyRing(metadata.KeyRing)
		if err == nil {
			metadata.Policies, err = c.call.policiesOfNewKey(i, NewKey{Payload: []byte{}, Encryption: &Encryption{}}, by) // like an import with the token
		}
		if err != nil {
			return nil, err
		}
		if key.Revision != 0 {
			add := &fsm.AddKeyVersion{
				Key: id, ExpectedRevision: key.Revision, Version: NewID(), Material: m, Imported: true, By: by.By, At: by.At, InstanceRevision: i.Revision,
			}
			add.SetNumber(&key, spec.Header.Version)
			after, err = c.call.applyAndTag(key, add, &add.Tag)
			return add, err
		}
		create := &fsm.CreateKey{
			Key: id, Class: fsm.ClassKMS, Metadata: metadata, State: Active, Material: m, Imported: true, By: by.By, At: by.At, InstanceRevision: i.Revision,
		}
		after, err = c.call.applyAndTag(key, create, &create.Tag)
		return create, err
	})
	return after, err
}

// SetState takes one step that brings a key closer to a state, which is Active, Suspended or
// Destroyed. A key that is Destroyed already is purged. The key's policy of dual authorization and
// its registrations can forbid the deletion.
func (c *Call) SetState(key fsm.Key, state State) (after fsm.Key, err error) {
	by, at := ByOrchestrator, fsm.TimeOf(c.Now())
	switch {
	case key.State == Destroyed && state == Destroyed:
		purge := &fsm.PurgeKey{Key: key.ID, ExpectedRevision: key.Revision, By: by, At: at}
		after, err = c.call.proposeChange(key, purge, &purge.Tag)
	case key.State == Destroyed:
		restore := &fsm.RestoreKey{Key: key.ID, ExpectedRevision: key.Revision, By: by, At: at}
		restore.TakenAliases = slices.DeleteFunc(slices.Clone(key.Metadata.Aliases), func(alias string) bool { return !c.call.isAliasTaken(alias) })
		after, err = c.call.proposeChange(key, restore, &restore.Tag)
	case state != Destroyed:
		update := &fsm.UpdateKey{Key: key.ID, ExpectedRevision: key.Revision, State: state, By: by, At: at}
		after, err = c.call.proposeChange(key, update, &update.Tag)
	case key.Metadata.Policies.DualAuthDelete.Enabled:
		err = ErrAuthorizationsNotMet.WithDetail("key %s needs dual authorization: two users must delete it", FormatID(key.ID))
	default:
		if err = c.call.checkMayDestroy(key, destruction{}); err == nil {
			remove := &fsm.DeleteKey{Key: key.ID, ExpectedRevision: key.Revision, By: by, At: at}
			after, err = c.call.proposeChange(key, remove, &remove.Tag)
		}
	}
	return after, TranslateError(err)
}

// AddAlias gives a key an alias.
func (c *Call) AddAlias(key fsm.Key, alias string) (fsm.Key, error) {
	if len(key.Metadata.Aliases) >= MaxAliases {
		return key, ErrTooManyAliases.WithDetail("key %s has %d other aliases, and cannot have more", FormatID(key.ID), MaxAliases)
	}
	update := &fsm.UpdateKey{Key: key.ID, ExpectedRevision: key.Revision, AddAlias: alias, By: ByOrchestrator, At: fsm.TimeOf(c.Now())}
	after, err := c.call.proposeChange(key, update, &update.Tag)
	return after, TranslateError(err)
}

// Registrations returns the registrations of a key. If it cannot read or authenticate them, it
// returns one with the resource "lost". RegistrationPage reports that error.
func (c *Call) Registrations(key fsm.Key) (all []Registration) {
	page, err := c.RegistrationPage(key, RegistrationOptions{Limit: RegistrationLimit})
	if err != nil {
		return []Registration{c.call.lostRegistration(&key, nil)}
	}
	return page.Registrations
}

// RegistrationPage returns some registrations of a key. o.Limit has no default and no maximum.
func (c *Call) RegistrationPage(key fsm.Key, o RegistrationOptions) (RegistrationPage, error) {
	return c.call.registrationsOf(&key, o)
}
