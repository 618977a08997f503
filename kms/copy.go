package kms

import (
	"cmp"
	"context"
	"slices"

	"tumbler/fsm"
)

// OldKey describes a key of an old service. A standard key has its payload. A root key has none,
// and gets new material.
type OldKey struct {
	NewKey
	ID, From      string // UUIDs of the key, and of the old service's instance
	State         State  // Active, Suspended or Deactivated
	Registrations []NewRegistration
	DryRun        bool // only check the key. Its key ring may be missing
}

// CopyKey creates a key of an old service in the caller's key ring: all of it, or nothing. The
// caller must be a Manager of the instance, since the bridge opens every old ciphertext of a root
// key for those who have a role for the copy.
func (s *Service) CopyKey(ctx context.Context, caller Caller, want OldKey) error {
	defer clear(want.Payload)
	c, err := s.begin(ctx, caller, ActionCopyKey, want.ID)
	if err != nil {
		return err
	}
	defer c.end()
	detail := "from instance " + printable(want.From) + ", in key ring " + printable(c.keyRingOfNewKeys())
	if want.DryRun {
		detail = "dry run, " + detail
	}
	if err := c.recordDetail(detail); err != nil {
		return err
	}
	command, err := c.prepareCopy(want)
	if err != nil {
		return err
	}
	create := &command.Create
	if want.DryRun {
		return c.checkCopy(want, create)
	}
	header := c.newBlobHeader(create.Key, 1, useOf(want.Extractable))
	err = c.makeKeyAndPropose(header, nil, want.Payload, nil, func(m fsm.Material) (fsm.Command, error) {
		instance, err := c.instanceWithKeyRing(create.Metadata.KeyRing)
		if err == nil {
			create.Metadata.Policies, err = c.policiesOfNewKey(instance, want.NewKey, fsm.Change{At: create.At, By: create.By})
		}
		if err != nil {
			return nil, err
		}
		create.Material, create.InstanceRevision = m, instance.Revision
		_, err = c.applyAndTag(fsm.Key{}, command, &create.Tag)
		return command, err
	})
	return c.explainTakenAlias(err, want.Aliases)
}

// prepareCopy checks a copy whatever the state is, and returns its command without material and
// policies.
func (c *call) prepareCopy(want OldKey) (*fsm.CopyKey, error) {
	from, badInstance := c.oldInstance(want.From)
	metadata, badMetadata := want.checkedMetadata(c.keyRingOfNewKeys())
	id, badID := parseKeyID(cmp.Or(want.ID, "none")) // the old service may be a Tumbler, with derived ids
	switch err := cmp.Or(badInstance, badMetadata, badID); {
	case err != nil:
		return nil, err
	case !slices.Contains([]State{Active, Suspended, Deactivated}, want.State):
		return nil, ErrInvalidField.WithDetail("state: %d; want 1, 2 or 3", want.State)
	case want.Extractable != (want.Payload != nil) || want.Encryption != nil || want.Algorithm != "":
		return nil, ErrInvalidField.WithDetail("payload: give that of a standard key in the clear, and none for a root key")
	case len(want.Registrations) > MaxRegistrations || want.Extractable && len(want.Registrations) > 0:
		return nil, ErrInvalidField.WithDetail("registrations: a root key can have %d, and a standard key none", MaxRegistrations)
	}
	made := fsm.Change{At: fsm.TimeOf(c.now()), By: c.apiKeyID()}
	if want.State == Deactivated && metadata.Expires != 0 && metadata.Expires <= made.At {
		want.State = Active // as for every key that has expired here
	}
	command := &fsm.CopyKey{From: from, Create: fsm.CreateKey{
		Key: id, Class: fsm.ClassKMS, Metadata: metadata, State: want.State, Imported: want.Extractable, By: made.By, At: made.At,
	}}
	for i, r := range want.Registrations {
		if err := r.check(); err != nil {
			return nil, err
		}
		if slices.ContainsFunc(want.Registrations[:i], func(other NewRegistration) bool { return other.Resource == r.Resource }) {
			return nil, ErrInvalidField.WithDetail("registrations: %s appears twice", r.Resource)
		}
		command.Registrations = append(command.Registrations, fsm.Registration{
			Resource: r.Resource, Description: r.Description, Metadata: r.Metadata, PreventKeyDeletion: r.PreventKeyDeletion, Created: made, Updated: made,
		})
	}
	return command, nil
}

// checkCopy returns the error with which the state or a policy would reject a copy now.
func (c *call) checkCopy(want OldKey, create *fsm.CreateKey) error {
	if isPurged, _ := c.view.IsPurged(create.Key); isPurged {
		return translateError(fsm.ErrKeyExists)
	}
	if _, err := c.view.Key(create.Key); !isNotFound(err) {
		return translateError(cmp.Or(err, error(fsm.ErrKeyExists)))
	}
	if i := slices.IndexFunc(want.Aliases, c.isAliasTaken); i >= 0 {
		return aliasTaken(want.Aliases[i])
	}
	instance, err := c.instance()
	if err == nil {
		_, err = c.policiesOfNewKey(instance, want.NewKey, fsm.Change{At: create.At, By: create.By})
	}
	return err
}

// oldInstance parses the id of an old service's instance, for a call that needs fsm.MigrationLevel.
func (c *call) oldInstance(text string) (fsm.ID, error) {
	switch id, ok := ParseID(text); {
	case !ok || id == fsm.ID{}:
		return id, ErrInvalidField.WithDetail("%q is not the UUID of the old service's instance", printable(text))
	case id == c.view.Cluster().Instance:
		return id, ErrInvalidField.WithDetail("%s is this instance, and not that of an old service", FormatID(id))
	default:
		return id, c.checkMigrationLevel()
	}
}

func (c *call) checkMigrationLevel() error {
	if c.view.Cluster().FeatureLevel < fsm.MigrationLevel {
		return upgradeNotFinal("keys can move in from another service")
	}
	return nil
}
