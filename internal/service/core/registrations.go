package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"

	"tumbler/fsm"
	"tumbler/label"
)

// MaxRegistrations is the largest number of registrations in the record of a key. It is the limit
// below fsm.IndexLevel, and for CopyKey.
const MaxRegistrations = 100

// RegistrationLimit is the largest number of registrations of a key from fsm.IndexLevel on.
const RegistrationLimit = 10_000

const maxCRNSize = 512 // in bytes

// A resource is named by a CRN: "crn" and nine more segments, separated by colons. The last segment
// may have colons itself.
const crnSegments = 10

var crnPattern = regexp.MustCompile(`^crn(:[!-)+-9;-~]*){8}:[!-)+-~]*$`) // visible ASCII characters but *

// Registration says that a root key protects a resource. A key with registrations is not deleted
// by mistake: see Service.Delete.
type Registration struct {
	fsm.Registration
	KeyID, KeyName, KeyRing string
	KeyVersion              Version // the version that the resource uses
}

func (c *call) registrationOf(key *fsm.Key, r fsm.Registration) Registration {
	out := Registration{Registration: r, KeyID: FormatID(key.ID), KeyName: key.Metadata.Name, KeyRing: key.Metadata.KeyRing}
	if v, found := c.view.VersionByID(key, r.Version); found {
		out.KeyVersion = versionOf(v)
	}
	return out
}

// NewRegistration describes a registration to create or replace.
type NewRegistration struct {
	Resource           string // a CRN of at most 512 bytes
	Description        string // at most 240 characters
	Metadata           string // any text of at most 256 characters
	PreventKeyDeletion bool
	Version            string // id of the version of the key that the resource uses; "": the current one
}

// CheckRegistration returns an error unless a key can have this registration.
func CheckRegistration(n NewRegistration) error {
	if len(n.Resource) > maxCRNSize || !crnPattern.MatchString(n.Resource) {
		return ErrInvalidField.WithDetail("%q is not a CRN such as crn:v1:example:private:postgres:eu:::database:orders: "+
			"want 10 segments, no spaces, no *, and at most 512 characters", Printable(n.Resource))
	}
	for _, text := range []struct {
		field, value string
		most         int
	}{{"description", n.Description, 240}, {"registrationMetadata", n.Metadata, 256}} {
		if text.value == "" {
			continue
		}
		if err := checkLabel(text.field, text.value, 1, text.most, label.CheckText); err != nil {
			return err
		}
	}
	return nil
}

// CreateRegistration registers a resource with a root key.
func (s *Service) CreateRegistration(ctx context.Context, caller Caller, idOrAlias string, want NewRegistration) (Registration, error) {
	return s.register(ctx, caller, ActionCreateRegistration, idOrAlias, want)
}

// ReplaceRegistration replaces the registration of a resource.
func (s *Service) ReplaceRegistration(ctx context.Context, caller Caller, idOrAlias string, want NewRegistration) (Registration, error) {
	return s.register(ctx, caller, ActionReplaceRegistration, idOrAlias, want)
}

func (s *Service) register(ctx context.Context, caller Caller, action Action, idOrAlias string, want NewRegistration) (Registration, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return Registration{}, err
	}
	defer c.end()
	var made fsm.Registration
	detail := fmt.Sprintf("%s, preventKeyDeletion: %t", want.Resource, want.PreventKeyDeletion)
	key, err = c.changeRegistration(key, detail, want, func(c *call, key fsm.Key, u *fsm.UpdateKey) (err error) {
		made, err = c.putRegistration(&key, want, u)
		return err
	})
	if err == nil && made.Resource == "" { // the request is a repeated one
		_, made, err = c.findRegistration(&key, want.Resource)
		made.Resource, err = want.Resource, OutcomeUnknown(err) // somebody may have deleted the registration meanwhile
	}
	if err != nil {
		return Registration{}, err
	}
	return c.registrationOf(&key, made), nil
}

// changeRegistration is like call.updateKey for a change that many callers make at the same time.
func (c *call) changeRegistration(key fsm.Key, detail string, request any, change keyUpdate) (after fsm.Key, err error) {
	err = c.service.turns.inTurn(c.ctx, key.ID, func(hasWaited bool) (err error) {
		if hasWaited {
			if err = c.refresh(); err == nil {
				key, err = c.authorizedKey(FormatID(key.ID))
			}
		}
		if err == nil {
			after, err = c.updateKey(key, detail, request, change)
		}
		return err
	})
	return after, err
}

// putRegistration fills in the update that creates or replaces a registration.
func (c *call) putRegistration(key *fsm.Key, want NewRegistration, u *fsm.UpdateKey) (none fsm.Registration, _ error) {
	if err := cmp.Or(CheckRegistration(want), c.checkNotDeleted(*key)); err != nil {
		return none, err
	}
	change := fsm.Change{At: u.At, By: u.By}
	r := fsm.Registration{
		Resource: want.Resource, Description: want.Description, Metadata: want.Metadata, PreventKeyDeletion: want.PreventKeyDeletion,
		Version: key.CurrentVersion().ID, Updated: change,
	}
	if want.Version != "" {
		r.Version, _ = ParseID(want.Version)
	}
	before, earlier, err := c.findRegistration(key, want.Resource)
	if err := cmp.Or(err, c.checkMayRegister(key, want, r.Version, earlier.Resource != "")); err != nil {
		return none, err
	}
	r.Created = cmp.Or(earlier.Created, change)
	if !c.hasRegistrationRecords() || key.RegistrationIndex(r.Resource) >= 0 {
		u.Register = &r
		return r, nil
	}
	after := key.RegistrationRecord(r)
	tags, err := c.recordTags(after.AuthenticatedData())
	if err != nil {
		return none, err
	}
	after.Tag = tags[0]
	u.Registered = &fsm.RegistrationChange{
		Totals: key.Registered.Replace(&before, &after), Old: fsm.RecordRevision{ID: before.ID, Revision: before.Revision}, New: &after,
	}
	return r, nil
}

func (c *call) hasRegistrationRecords() bool { return c.view.Cluster().FeatureLevel >= fsm.IndexLevel }

func (c *call) checkMayRegister(key *fsm.Key, want NewRegistration, version fsm.ID, exists bool) error {
	_, hasVersion := c.view.VersionByID(key, version)
	count, _ := key.RegistrationCounts()
	switch replaces := c.event.Action == ActionReplaceRegistration; {
	case key.Metadata.Extractable:
		return ErrRootKeyRequired.WithDetail("key %s is a standard key; only a root key can have registrations", FormatID(key.ID))
	case !hasVersion:
		return ErrInvalidField.WithDetail("keyVersionId: key %s has no version %q", FormatID(key.ID), Printable(want.Version))
	case replaces && !exists:
		return registrationNotFound(*key, want.Resource)
	case replaces:
	case exists:
		return ErrRegistrationExists.WithDetail("%s is registered with key %s already", want.Resource, FormatID(key.ID))
	case count >= RegistrationLimit:
		return ErrTooManyRegistrations.WithDetail("key %s has %d registrations, and cannot have more", FormatID(key.ID), count)
	case count >= MaxRegistrations && !c.hasRegistrationRecords():
		return ErrTooManyRegistrations.WithDetail("key %s has %d registrations, and cannot have more until an operator runs "+
			"`tumbler cluster upgrade finalize`", FormatID(key.ID), count)
	}
	return nil
}

func isRegistration(kind fsm.RecordKind) bool { return kind == fsm.KindRegistration }

// readRegistration returns the record of a registration, which the caller must authenticate, and
// its body. Both are empty if there is no such record.
func (c *call) readRegistration(key *fsm.Key, resource string) (record fsm.VaultRecord, r fsm.Registration, err error) {
	id := key.RegistrationID(resource)
	switch record, err = c.view.VaultRecord(id); {
	case IsNotFound(err):
		return record, r, nil
	case err != nil:
		return record, r, err
	}
	if r, err = record.Registration(); err != nil || record.ID != id || !isRegistration(record.Kind) || record.Revision == 0 {
		return record, r, ChangedOnDisk("registration", id)
	}
	return record, r, nil
}

// findRegistration returns an authentic registration, and its record if it has one of its own. Both
// are empty if the resource is not registered.
func (c *call) findRegistration(key *fsm.Key, resource string) (record fsm.VaultRecord, r fsm.Registration, err error) {
	if i := key.RegistrationIndex(resource); i >= 0 {
		return record, key.Registrations[i], nil
	}
	if record, r, err = c.readRegistration(key, resource); err == nil && record.Revision != 0 {
		err = (&Call{c}).Authenticate(record)
	}
	if errors.Is(err, ErrRecordNotAuthentic) && record.Revision != 0 { // if only its tag is wrong, a Writer can replace or delete it
		if all, totals, _ := c.storedRegistrations(key); totals == key.Registered && r.Resource == resource && slices.Contains(all, r) {
			err = nil
		}
	}
	return record, r, err
}

// DeleteRegistration removes the registration of a resource. The resource "lost" means all
// registrations whose records a restore has lost.
func (s *Service) DeleteRegistration(ctx context.Context, caller Caller, idOrAlias, resource string) error {
	c, key, err := s.beginWithKey(ctx, caller, ActionDeleteRegistration, idOrAlias)
	if err != nil {
		return err
	}
	defer c.end()
	_, err = c.changeRegistration(key, resource, resource, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if resource == lostRegistrations {
			return c.giveUpLostRegistrations(&key, u)
		}
		switch record, r, err := c.findRegistration(&key, resource); {
		case err != nil:
			return err
		case r.Resource == "":
			return registrationNotFound(key, resource)
		case record.Revision == 0:
			u.Unregister = resource
		default:
			u.Registered = &fsm.RegistrationChange{
				Totals: key.Registered.Replace(&record, &fsm.VaultRecord{}), Old: fsm.RecordRevision{ID: record.ID, Revision: record.Revision},
			}
		}
		return nil
	})
	return err
}

func registrationNotFound(key fsm.Key, resource string) error {
	return ErrRegistrationNotFound.WithDetail("%q is not registered with key %s", Printable(resource), FormatID(key.ID))
}

// Sync asks the resources that are registered with a key to read its state and version again. It
// makes a notification, which webhooks receive. If the key has no registrations, it does nothing.
func (s *Service) Sync(ctx context.Context, caller Caller, idOrAlias string) error {
	_, err := s.updateKey(ctx, caller, ActionSync, idOrAlias, "", nil, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if all, _ := key.RegistrationCounts(); all == 0 {
			return errUnchanged
		}
		u.Sync = true
		return c.view.CheckSync(key.ID, u.At) // so that a caller who goes on does not keep every node busy
	})
	return err
}
