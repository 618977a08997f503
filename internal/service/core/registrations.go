package core

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/label"
)

// MaxRegistrations is the largest number of registrations of a key. They are in the key's record,
// which every call that uses the key reads.
const MaxRegistrations = 100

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

func registrationOf(key fsm.Key, r fsm.Registration) Registration {
	out := Registration{Registration: r, KeyID: FormatID(key.ID), KeyName: key.Metadata.Name, KeyRing: key.Metadata.KeyRing}
	if i := slices.IndexFunc(key.Versions, func(v fsm.KeyVersion) bool { return v.ID == r.Version }); i >= 0 {
		out.KeyVersion = versionOf(key.Versions[i])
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
	if len(n.Resource) > 512 || !crnPattern.MatchString(n.Resource) {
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
	detail := fmt.Sprintf("%s, preventKeyDeletion: %t", want.Resource, want.PreventKeyDeletion)
	key, err := s.updateKey(ctx, caller, action, idOrAlias, detail, want, func(c *call, key fsm.Key, u *fsm.UpdateKey) error {
		if err := cmp.Or(CheckRegistration(want), c.checkNotDeleted(key)); err != nil {
			return err
		}
		change := fsm.Change{At: u.At, By: u.By}
		u.Register = &fsm.Registration{
			Resource: want.Resource, Description: want.Description, Metadata: want.Metadata, PreventKeyDeletion: want.PreventKeyDeletion,
			Version: key.CurrentVersion().ID, Created: change, Updated: change,
		}
		if want.Version != "" {
			u.Register.Version, _ = ParseID(want.Version)
		}
		switch earlier := key.RegistrationIndex(want.Resource); {
		case key.Metadata.Extractable:
			return ErrRootKeyRequired.WithDetail("key %s is a standard key; only a root key can have registrations", FormatID(key.ID))
		case !slices.ContainsFunc(key.Versions, func(v fsm.KeyVersion) bool { return v.ID == u.Register.Version }):
			return ErrInvalidField.WithDetail("keyVersionId: key %s has no version %q", FormatID(key.ID), Printable(want.Version))
		case action == ActionReplaceRegistration && earlier < 0:
			return registrationNotFound(key, want.Resource)
		case action == ActionReplaceRegistration:
			u.Register.Created = key.Registrations[earlier].Created
		case earlier >= 0:
			return ErrRegistrationExists.WithDetail("%s is registered with key %s already", want.Resource, FormatID(key.ID))
		case len(key.Registrations) >= MaxRegistrations:
			return ErrTooManyRegistrations.WithDetail("key %s has %d registrations, and cannot have more", FormatID(key.ID), len(key.Registrations))
		}
		return nil
	})
	if err != nil {
		return Registration{}, err
	}
	for _, r := range key.Registrations {
		if r.Resource == want.Resource {
			return r, nil
		}
	}
	// The request is a repeated one, and somebody has deleted the registration meanwhile.
	return Registration{Registration: fsm.Registration{Resource: want.Resource}, KeyID: key.ID, KeyName: key.Metadata.Name, KeyRing: key.Metadata.KeyRing}, nil
}

// DeleteRegistration removes the registration of a resource.
func (s *Service) DeleteRegistration(ctx context.Context, caller Caller, idOrAlias, resource string) error {
	_, err := s.updateKey(ctx, caller, ActionDeleteRegistration, idOrAlias, resource, resource, func(_ *call, key fsm.Key, u *fsm.UpdateKey) error {
		if key.RegistrationIndex(resource) < 0 {
			return registrationNotFound(key, resource)
		}
		u.Unregister = resource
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
		if len(key.Registrations) == 0 {
			return errUnchanged
		}
		u.Sync = true
		return c.view.CheckSync(key.ID, u.At) // so that a caller who goes on does not keep every node busy
	})
	return err
}

// RegistrationOptions select registrations. The zero value selects the first 200.
type RegistrationOptions struct {
	Limit, Offset      int    // as in ListOptions
	Resource           string // a CRN, in which * at the end of a segment stands for any text; segments that are left out after a * match too. "": all
	PreventKeyDeletion *bool  // nil: all
	Count              bool   // count the selected registrations on all pages
}

// selects reports whether the options select a registration, on any page.
func (o RegistrationOptions) selects(r fsm.Registration) bool {
	if o.PreventKeyDeletion != nil && r.PreventKeyDeletion != *o.PreventKeyDeletion {
		return false
	}
	patterns, segments := strings.SplitN(cmp.Or(o.Resource, "*"), ":", crnSegments), strings.SplitN(r.Resource, ":", crnSegments)
	isOpen := false
	for i, pattern := range patterns {
		pattern, isOpen = strings.CutSuffix(pattern, "*")
		if i >= len(segments) || segments[i] != pattern && !(isOpen && strings.HasPrefix(segments[i], pattern)) {
			return false
		}
	}
	return isOpen || len(patterns) == len(segments)
}

// Registrations returns a page of the registrations of a key. If idOrAlias is "", they are those of
// all keys that the caller may see and that are not deleted. With o.Count, total is their number on
// all pages.
func (s *Service) Registrations(ctx context.Context, caller Caller, idOrAlias string, o RegistrationOptions) (page []Registration, total int, err error) {
	action := ActionListRegistrations
	if idOrAlias == "" {
		action = ActionListAllRegistrations
	}
	c, err := s.begin(ctx, caller, action, idOrAlias)
	if err != nil {
		return nil, 0, err
	}
	defer c.end()
	limit, err := checkPage(o.Limit, o.Offset)
	if err != nil {
		return nil, 0, err
	}
	add := func(key fsm.Key) {
		for _, r := range key.Registrations {
			if !o.selects(r) {
				continue
			}
			if total++; total > o.Offset && len(page) < limit {
				page = append(page, registrationOf(key, r))
			}
		}
	}
	if idOrAlias != "" {
		key, err := c.authorizedKey(idOrAlias)
		add(key)
		return page, total, err
	}
	ids, err := c.view.RegisteredKeys()
	for i := 0; err == nil && i < len(ids) && (len(page) < limit || o.Count); i++ {
		key, failed := c.authorizedKey(FormatID(ids[i]))
		if failed == nil && key.State != Destroyed {
			add(key)
		} else if !errors.Is(failed, ErrKeyNotFound) && !errors.Is(failed, ErrForbidden) {
			err = failed
		}
		err = cmp.Or(err, ctx.Err())
	}
	return page, total, TranslateError(err)
}
