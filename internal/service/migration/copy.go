package migration

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/service/core"
)

// OldKey describes a key of an old service. A standard key has its payload. A root key has none,
// and gets new material.
type OldKey struct {
	core.NewKey
	ID, From      string     // UUIDs of the key, and of the old service's instance
	State         core.State // Active, Suspended or Deactivated
	Registrations []core.NewRegistration
	DryRun        bool // only check the key. Its key ring may be missing
}

// CopyKey creates a key of an old service in the caller's key ring: all of it, or nothing. The
// caller must be a Manager of the instance, since the bridge opens every old ciphertext of a root
// key for those who have a role for the copy.
func (s *Service) CopyKey(ctx context.Context, caller core.Caller, want OldKey) error {
	defer clear(want.Payload)
	c, err := s.begin(ctx, caller, ActionCopyKey, want.ID)
	if err != nil {
		return err
	}
	defer c.End()
	detail := "from instance " + core.Printable(want.From) + ", in key ring " + core.Printable(c.KeyRing())
	if want.DryRun {
		detail = "dry run, " + detail
	}
	if err := c.SetDetail(detail); err != nil {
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
	if err := c.SpendRate(c.KeyRing()); err != nil {
		return err
	}
	material, err := c.NewMaterial(create.Key, &create.Metadata, want.Payload)
	if err != nil {
		return err
	}
	defer material.Hidden.Erase()
	err = c.ProposeKey([]cryptounit.KeySpec{material}, func(made []fsm.Material) (_ fsm.KeyCommand, _ *fsm.AuthTag, err error) {
		create.Material = made[0]
		create.Metadata.Policies, create.InstanceRevision, err = c.AdmitKey(create.Metadata.KeyRing, want.NewKey, fsm.Change{At: create.At, By: create.By})
		return command, &create.Tag, err
	})
	if errors.Is(err, core.ErrAliasTaken) && c.Refresh() == nil {
		return cmp.Or(c.CheckAliasesAreFree(want.Aliases), err) // it names the alias
	}
	return err
}

// prepareCopy checks a copy whatever the state is, and returns its command without material and
// policies.
func (c call) prepareCopy(want OldKey) (*fsm.CopyKey, error) {
	from, badInstance := c.oldInstance(want.From)
	metadata, badMetadata := c.NewMetadata(want.NewKey)
	id, badID := core.ParseKeyID(cmp.Or(want.ID, "none")) // the old service may be a Tumbler, with derived ids
	switch err := cmp.Or(badInstance, badMetadata, badID); {
	case err != nil:
		return nil, err
	case !slices.Contains([]core.State{core.Active, core.Suspended, core.Deactivated}, want.State):
		return nil, core.ErrInvalidField.WithDetail("state: %d; want 1, 2 or 3", want.State)
	case want.Extractable != (want.Payload != nil) || want.Encryption != nil || want.Algorithm != "":
		return nil, core.ErrInvalidField.WithDetail("payload: give that of a standard key in the clear, and none for a root key")
	case len(want.Registrations) > core.MaxRegistrations || want.Extractable && len(want.Registrations) > 0:
		return nil, core.ErrInvalidField.WithDetail("registrations: a root key can have %d, and a standard key none", core.MaxRegistrations)
	}
	made := fsm.Change{At: fsm.TimeOf(c.Now()), By: c.Author()}
	if want.State == core.Deactivated && metadata.Expires != 0 && metadata.Expires <= made.At {
		want.State = core.Active // as for every key that has expired here
	}
	command := &fsm.CopyKey{From: from, Create: fsm.CreateKey{
		Key: id, Class: fsm.ClassKMS, Metadata: metadata, State: want.State, Imported: want.Extractable, By: made.By, At: made.At,
	}}
	for i, r := range want.Registrations {
		if err := core.CheckRegistration(r); err != nil {
			return nil, err
		}
		if slices.ContainsFunc(want.Registrations[:i], func(other core.NewRegistration) bool { return other.Resource == r.Resource }) {
			return nil, core.ErrInvalidField.WithDetail("registrations: %s appears twice", r.Resource)
		}
		command.Registrations = append(command.Registrations, fsm.Registration{
			Resource: r.Resource, Description: r.Description, Metadata: r.Metadata, PreventKeyDeletion: r.PreventKeyDeletion, Created: made, Updated: made,
		})
	}
	return command, nil
}

// checkCopy returns the error with which the state or a policy would reject a copy now.
func (c call) checkCopy(want OldKey, create *fsm.CreateKey) error {
	if isPurged, _ := c.View().IsPurged(create.Key); isPurged {
		return core.TranslateError(fsm.ErrKeyExists)
	}
	if _, err := c.View().Key(create.Key); !core.IsNotFound(err) {
		return core.TranslateError(cmp.Or(err, error(fsm.ErrKeyExists)))
	}
	if err := c.CheckAliasesAreFree(want.Aliases); err != nil {
		return err
	}
	// Only the policies matter here. The key's own key ring may not have been copied yet.
	_, _, err := c.AdmitKey(core.DefaultKeyRing, want.NewKey, fsm.Change{At: create.At, By: create.By})
	return err
}

// oldInstance parses the id of an old service's instance, for a call that needs fsm.MigrationLevel.
func (c call) oldInstance(text string) (fsm.ID, error) {
	switch id, ok := core.ParseID(text); {
	case !ok || id == fsm.ID{}:
		return id, core.ErrInvalidField.WithDetail("%q is not the UUID of the old service's instance", core.Printable(text))
	case id == c.View().Cluster().Instance:
		return id, core.ErrInvalidField.WithDetail("%s is this instance, and not that of an old service", core.FormatID(id))
	default:
		return id, c.checkMigrationLevel()
	}
}

func (c call) checkMigrationLevel() error {
	if c.View().Cluster().FeatureLevel < fsm.MigrationLevel {
		return core.UpgradeNotFinal("keys can move in from another service")
	}
	return nil
}
