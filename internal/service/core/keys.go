package core

import (
	"cmp"
	"context"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// State is the state of a key, with the number that IBM's interface gives it.
type State = fsm.KeyState

// Change says who has changed something, and when.
type Change = fsm.Change

// States that calls of this package can lead to.
const (
	Active      = fsm.KeyActive
	Suspended   = fsm.KeySuspended
	Deactivated = fsm.KeyDeactivated
	Destroyed   = fsm.KeyDestroyed
)

// Key is a key as callers see it.
type Key struct {
	ID       string
	Metadata fsm.KeyMetadata
	State    State   // Deactivated if the key has expired
	Version  Version // the current version
	Versions int     // number of versions
	Imported bool    // no crypto unit of this cluster has made the current version
	Payload  []byte  // material of a standard key; only Create and Get return it
	Created  fsm.Change
	Updated  fsm.Change
	Rotated  time.Time // when the key was last rotated; zero: never
	Deletion *Deletion // nil if the key is not deleted
	Instance string

	NextRotation time.Time // when the rotation policy gives the key its next version; zero: it does not
	EnableFrom   time.Time // the earliest time to enable the key; zero unless it is disabled
	// Authorization is the first of two authorizations to delete the key; nil: there is none, or it
	// has ended.
	Authorization      *fsm.DeletionAuthorization
	AuthorizedByCaller bool           // the caller has given Authorization, so another user must delete the key
	Registrations      []Registration // empty with Config.OmitsRegistrations
	MinVersion         uint32         // number of the lowest version that is not switched off
	NeedsMaterial      bool           // only the owner can bring the next version
	CopiedFrom         string         // id of the old service's instance; "" unless CopyKey has made the key

	RegistrationCount       int    // of all registrations
	PreventingRegistrations int    // how many of them prevent the deletion of the key
	VersionLimit            string // what to do if the key has too many versions for a rotation, or ""
}

// Version is a version of a key. Each version has its own material.
type Version struct {
	ID       string
	Created  time.Time
	Number   uint32 // from 1, with a gap after a restore of the cluster
	Disabled bool   // the version is below Key.MinVersion. Only Versions sets this field and the next
	// Encryptions is about how many messages count towards fsm.EncryptionLimit.
	Encryptions uint64
	// RestoreUntil is when a trimmed version is removed; zero: it is not trimmed.
	RestoreUntil time.Time
}

func versionOf(v fsm.KeyVersion) Version {
	return Version{ID: FormatID(v.ID), Created: v.Created.At.Time(), Number: v.Number}
}

// keyStateError returns ErrKeyState for an action that the state of a key does not allow.
func (c *call) keyStateError(key fsm.Key) error {
	state := key.StateAt(fsm.TimeOf(c.now()))
	switch state {
	case fsm.KeyDestroyed:
		return ErrKeyState.WithDetail("key %s was deleted; it must be restored first", FormatID(key.ID))
	case fsm.KeyDeactivated:
		return ErrKeyState.WithDetail("key %s %s; it can still unwrap and rewrap, but no longer wrap or be rotated", FormatID(key.ID), ExpiredKeyDetail)
	case fsm.KeySuspended:
		return ErrKeyState.WithDetail("key %s is disabled; a Manager must enable it first", FormatID(key.ID))
	case fsm.KeyPreActive, fsm.KeyActive:
	}
	return ErrKeyState.WithDetail("the state of key %s (%d) does not allow this action", FormatID(key.ID), state)
}

// toKey returns a key as callers see it now.
func (c *call) toKey(k fsm.Key) Key {
	now := c.now()
	current := k.CurrentVersion()
	out := Key{
		ID: FormatID(k.ID), Metadata: k.Metadata, State: k.StateAt(fsm.TimeOf(now)), Version: versionOf(current),
		Imported: current.Imported, Created: k.Created, Updated: k.Updated, Instance: FormatID(c.view.Cluster().Instance),
		MinVersion: max(k.MinVersion, 1), NeedsMaterial: NeedsMaterial(k), VersionLimit: fullKeyAdvice(&k),
	}
	out.RegistrationCount, out.PreventingRegistrations = k.RegistrationCounts()
	if out.Versions = len(k.Versions); current.Number > 1 {
		out.Rotated = current.Created.At.Time()
	}
	out.Deletion, out.NextRotation, out.Authorization = c.deletionOf(k), c.nextRotation(k), c.authorizationOf(k)
	out.AuthorizedByCaller = out.Authorization != nil && c.isByCaller(out.Authorization)
	if k.CopiedFrom != (fsm.ID{}) {
		out.CopiedFrom = FormatID(k.CopiedFrom)
	}
	if k.State == Suspended {
		out.EnableFrom = k.DisabledAt.Time().Add(c.service.cfg.EnableAfter)
	}
	if out.RegistrationCount > 0 && !c.service.cfg.OmitsRegistrations {
		out.Registrations = (&Call{c}).Registrations(k)
	}
	return out
}

// Get returns a key, and the payload of a standard key. A deleted key has no payload. For a
// disabled standard key Get returns ErrKeyState, so that no program takes the missing payload for
// an empty one.
func (s *Service) Get(ctx context.Context, caller Caller, idOrAlias string) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionGet, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	out := c.toKey(key)
	switch {
	case !key.Metadata.Extractable || key.State == Destroyed:
	case key.State == Suspended:
		return Key{}, c.keyStateError(key)
	default:
		out.Payload, err = c.exportPayload(key)
	}
	return out, err
}

// exportPayload returns the current material of a standard key.
func (c *call) exportPayload(key fsm.Key) (payload []byte, err error) {
	err = c.withMaterial(key, key.CurrentVersion(), func(material cryptounit.KeyBlob) (err error) {
		payload, err = c.service.cfg.Unit.Export(material)
		return err
	})
	return payload, TranslateError(err)
}

// Metadata returns a key without its payload, even if it was deleted.
func (s *Service) Metadata(ctx context.Context, caller Caller, idOrAlias string) (Key, error) {
	return s.describeKey(ctx, caller, ActionMetadata, idOrAlias)
}

// describeKey is a call that returns a key without its payload.
func (s *Service) describeKey(ctx context.Context, caller Caller, action Action, idOrAlias string) (Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	return c.toKey(key), nil
}

// Versions returns at most limit versions of a key from offset on, the newest first, and the number
// of all versions.
func (s *Service) Versions(ctx context.Context, caller Caller, idOrAlias string, limit, offset int) ([]Version, int, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionVersions, idOrAlias)
	if err != nil {
		return nil, 0, err
	}
	defer c.end()
	if limit, err = checkPage(limit, offset); err != nil {
		return nil, 0, err
	}
	out := []Version{}
	for i := len(key.Versions) - 1 - offset; i >= 0 && len(out) < limit; i-- {
		v := versionOf(key.Versions[i])
		saved, err := c.view.Encryptions(key.ID, v.Number)
		if err != nil {
			return nil, 0, TranslateError(err)
		}
		v.Disabled, v.Encryptions = v.Number < key.MinVersion, saved+s.encryptions.of(key.ID, v.Number)
		if until := key.Versions[i].KeptUntil; until != 0 {
			v.RestoreUntil = until.Time()
		}
		out = append(out, v)
	}
	return out, len(key.Versions), nil
}

// Rotate gives a root key a new version with new material. If the key was imported, payload is this
// material. Otherwise payload must be nil, and the crypto unit makes the material. The key can
// still unwrap ciphertexts of its earlier versions. e is nil unless the payload is encrypted for
// the import token.
func (s *Service) Rotate(ctx context.Context, caller Caller, idOrAlias string, payload []byte, e *Encryption) error {
	defer clear(payload)
	c, key, err := s.beginWithKey(ctx, caller, ActionRotate, idOrAlias)
	if err != nil {
		return err
	}
	defer c.end()
	_, err = c.changeOnce(ActionRotate, key, [][]byte{payload, EncodeRequest(e)}, func(key fsm.Key, request uint64) (fsm.Key, error) {
		if err := cmp.Or(c.checkRotatable(key, payload), checkPayload(payload, e, false)); err != nil {
			return key, err
		}
		return c.proposeVersion(key, payload, e, fsm.Change{By: c.apiKeyID(), Request: request})
	})
	return err
}

// proposeVersion proposes a new version of a root key, and returns the new record. by has the
// author and the request of the version.
func (c *call) proposeVersion(key fsm.Key, payload []byte, e *Encryption, by fsm.Change) (fsm.Key, error) {
	spec, err := c.materialOf(c.nextBlobHeader(key), &key.Metadata, payload, e)
	if err != nil {
		return key, err
	}
	return c.proposeVersionWith(key, spec, payload, e, by)
}

func (c *call) nextBlobHeader(key fsm.Key) cryptounit.Header {
	return c.newBlobHeader(key.ID, c.view.NextVersion(&key), cryptounit.UseRoot)
}

// proposeVersionWith is like proposeVersion for material that the caller has prepared. payload and
// e only say how it has arrived.
func (c *call) proposeVersionWith(key fsm.Key, spec cryptounit.KeySpec, payload []byte, e *Encryption, by fsm.Change) (after fsm.Key, err error) {
	err = c.proposeMaterialWith(spec, func(m fsm.Material) (_ fsm.Command, err error) {
		rotate := &fsm.AddKeyVersion{
			Key: key.ID, ExpectedRevision: key.Revision, Version: NewID(), Material: m, Imported: payload != nil,
			By: by.By, At: fsm.TimeOf(c.now()), Request: by.Request,
		}
		rotate.SetNumber(&key, spec.Header.Version)
		if rotate.InstanceRevision, err = c.checkNewMaterial(key, payload, e); err == nil {
			after, err = c.applyAndTag(key, rotate, &rotate.Tag)
		}
		return rotate, err
	})
	return after, err
}

// checkNewMaterial returns an error if the instance does not allow the import of this payload for
// an existing key. Material that the crypto unit makes is always allowed. It returns the revision
// of the settings that it has checked.
func (c *call) checkNewMaterial(key fsm.Key, payload []byte, e *Encryption) (revision uint64, err error) {
	i, err := c.instance()
	if err != nil {
		return 0, err
	}
	if payload != nil {
		err = i.checkAccessPolicy(key.Metadata.Extractable, true, e != nil)
	}
	return i.Revision, err
}

// checkRotatable returns an error if the key cannot be rotated now, or if it needs a payload and
// has none, or vice versa.
func (c *call) checkRotatable(key fsm.Key, payload []byte) error {
	switch err := c.checkHasRoomForVersion(key); {
	case err != nil:
		return err
	case key.Metadata.Transit.IsTransitKey && (payload != nil || NeedsMaterial(key)):
		return ErrInvalidField.WithDetail("key %s is a transit key: only import_version takes its material, "+
			"and an imported one gets a generated version only if it has allow_rotation", FormatID(key.ID))
	case NeedsMaterial(key) && payload == nil:
		return ErrPayloadRequired.WithDetail("payload: key %s was imported, so give its new material", FormatID(key.ID))
	case !NeedsMaterial(key) && payload != nil:
		return ErrInvalidField.WithDetail("payload: omit it, since the crypto unit makes the material of key %s", FormatID(key.ID))
	}
	return nil
}

// checkHasRoomForVersion returns an error if the key can get no version now, from whatever source.
func (c *call) checkHasRoomForVersion(key fsm.Key) error {
	switch {
	case key.Metadata.Extractable:
		return ErrRootKeyRequired.WithDetail("key %s is a standard key; only a root key can be rotated", FormatID(key.ID))
	case key.StateAt(fsm.TimeOf(c.now())) != fsm.KeyActive:
		return c.keyStateError(key)
	}
	if advice := fullKeyAdvice(&key); advice != "" {
		return ErrKeyState.WithDetail("%s", advice)
	}
	return nil
}

// earliestTime returns at plus after, as text, rounded up to a whole second.
func earliestTime(at fsm.Time, after time.Duration) string {
	return at.Time().Add(after + time.Second - 1).Truncate(time.Second).UTC().Format(time.RFC3339)
}

// proposeChange proposes a change of a key, and returns the new record. before is the current
// record, and tag points to the field Tag of change.
func (c *call) proposeChange(before fsm.Key, change fsm.KeyCommand, tag *fsm.AuthTag) (fsm.Key, error) {
	after, err := c.applyAndTag(before, change, tag)
	if err == nil {
		err = c.propose(change)
	}
	return after, err
}

// toKeyOrError returns err if it is not nil, and otherwise the key as callers see it.
func (c *call) toKeyOrError(key fsm.Key, err error) (Key, error) {
	if err != nil {
		return Key{}, err
	}
	return c.toKey(key), nil
}
