package core

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/fair"
)

// Call is a call of a service, such as orchestrator or ep11. It has the same API keys, audit log,
// tags and retries as the methods of Service. It is not safe for concurrent use. Each method that
// uses the crypto unit may replace the view with a newer one.
type Call struct{ call *call }

// Begin reads the state, authenticates the caller, checks that one of its roles allows the action
// somewhere, and passes the decision to the audit log. If it returns no error, the caller must call
// End.
func (s *Service) Begin(ctx context.Context, caller Caller, action Action, target string) (*Call, error) {
	c, err := s.begin(ctx, caller, action, target)
	if err != nil {
		return nil, err
	}
	return &Call{c}, nil
}

// BeginOwn begins a call that the node makes by itself, and that has no caller. Unless current is
// true, its view has only what this node has applied so far.
func (s *Service) BeginOwn(ctx context.Context, current bool) (_ *Call, err error) {
	c := &call{service: s, ctx: ctx}
	if current {
		err = c.refresh()
	} else {
		c.view, err = s.cfg.Reader.LocalView()
	}
	if err != nil {
		return nil, TranslateError(err)
	}
	return &Call{c}, nil
}

// MayDoInVault does what MayDo does, for an action in a vault. With a zero vault, the role must be
// for the instance.
func (s *Service) MayDoInVault(ctx context.Context, caller Caller, action Action, vault fsm.ID) bool {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	var err error
	c.view, err = s.cfg.Reader.LocalView()
	return err == nil && c.checkAccess(action) == nil && c.isAllowed(action, coversVault(vault))
}

// End closes the view. It may be called twice.
func (c *Call) End() { c.call.end() }

// View returns the state that the call works with.
func (c *Call) View() *fsm.View { return c.call.view }

// Refresh replaces the view with one of the current state.
func (c *Call) Refresh() error { return c.call.refresh() }

// Now returns the cluster's time.
func (c *Call) Now() time.Time { return c.call.now() }

// Unit returns this node's crypto unit.
func (c *Call) Unit() *cryptounit.Unit { return c.call.service.cfg.Unit }

// User is somebody who has made a call.
type User struct {
	APIKey fsm.ID `cbor:"1,keyasint"`
	Person string `cbor:"2,keyasint,omitempty"` // the OpenID provider's id for the person; "": the user has the secret of the API key
	Name   string `cbor:"3,keyasint"`           // of the person, or else of the API key
}

// User returns the caller.
func (c *Call) User() User { return User{c.call.apiKey.ID, c.call.person.ID, c.call.event.Name} }

// IsCaller reports whether u is the caller, in the same way as dual authorization does.
func (c *Call) IsCaller(u User) bool {
	return c.call.isByCaller(&fsm.DeletionAuthorization{APIKey: u.APIKey, Person: u.Person})
}

// Allows reports whether the caller's roles allow the action in a vault. With a zero vault, the
// role must be for the instance.
func (c *Call) Allows(action Action, vault fsm.ID) bool {
	return c.call.isAllowed(action, coversVault(vault))
}

// Authorize returns ErrForbidden unless Allows reports true.
func (c *Call) Authorize(action Action, vault fsm.ID) error {
	if !c.Allows(action, vault) {
		return c.call.forbidden(action, "")
	}
	return nil
}

// StillAllows reports whether another user's API key exists, and has a role that allows the action
// in a vault.
func (c *Call) StillAllows(u User, action Action, vault fsm.ID) (bool, error) {
	return c.call.apiKeyAllows(u.APIKey, action, coversVault(vault))
}

// StillAllowsImports is like StillAllows, for imports into a key ring.
func (c *Call) StillAllowsImports(u User, keyRing string) (bool, error) {
	return c.call.apiKeyAllows(u.APIKey, ActionImport, coversKeyRing(keyRing))
}

// AuthorizeImports returns an error unless the key ring exists, and the caller may import keys into
// it.
func (c *Call) AuthorizeImports(keyRing string) error {
	if !c.call.isAllowed(ActionImport, coversKeyRing(keyRing)) {
		return ErrForbidden.WithDetail("an internal keystore puts keys into the key ring %q, so you also need the role Writer for that key ring", Printable(keyRing))
	}
	_, err := c.call.instanceWithKeyRing(keyRing)
	return err
}

// Audit says in the call's entry in the audit log what the call is about. target may be zero.
func (c *Call) Audit(target fsm.ID, detail string) error {
	if target != (fsm.ID{}) {
		c.call.event.Target = FormatID(target)
	}
	return c.call.recordDetail(detail)
}

// Authenticate returns ErrRecordNotAuthentic unless every record has its correct tag.
func (c *Call) Authenticate(records ...fsm.VaultRecord) error {
	if len(records) == 1 && records[0].Kind.Traits().IsReadOften {
		r := &records[0] // it is worth the cache
		isValid, err := c.call.isAuthentic(r.AuthenticatedData(), r.Tag)
		if err == nil && !isValid {
			err = ChangedOnDisk(entryName(r.Kind), r.ID)
		}
		return TranslateError(err)
	}
	_ = fair.Yield(c.call.ctx) // as in hasValidTag
	valid, err := c.call.checkTags(dataAndTags(records))
	if i := slices.Index(valid, false); i >= 0 {
		return ChangedOnDisk(entryName(records[i].Kind), records[i].ID)
	}
	return TranslateError(err)
}

func dataAndTags(records []fsm.VaultRecord) (data [][]byte, tags []fsm.AuthTag) {
	for _, r := range records {
		data, tags = append(data, r.AuthenticatedData()), append(tags, r.Tag)
	}
	return data, tags
}

// Propose gives the records of a command their tags, and proposes it. If the state rejects it, the
// error is a *fsm.CommandError.
func (c *Call) Propose(change *fsm.ChangeVaults) error {
	data, _ := dataAndTags(change.Put)
	tags, err := c.call.recordTags(data...)
	if err != nil {
		return err
	}
	for i := range tags {
		change.Put[i].Tag = tags[i]
	}
	return c.call.propose(change)
}

// Retry runs step. While step fails because a record or the master key has changed meanwhile, Retry
// refreshes the view and runs it again, for at most Config.RetryTimeout. Its error is nil, or wraps
// an *Error.
func (c *Call) Retry(step func() error) error {
	return TranslateError(c.call.retryWithFreshView(func() error {
		c.call.tagsEnded = false // step reads its records again
		return step()
	}))
}

// NewKEK lets the crypto unit make the key-encryption key of a new vault, and returns the command
// that creates it. Call it inside Retry.
func (c *Call) NewKEK(vault fsm.ID, by fsm.Change) (*fsm.CreateKey, error) {
	if c.View().ServiceState().MasterKeyRotationInProgress {
		return nil, ErrRotationInProgress.WithDetail("the master key is being rotated, and no vault can be created meanwhile")
	}
	return c.call.newOwnedKey(vault, "vault-key-encryption-key", cryptounit.UseKEK, cryptounit.KeySpec{Size: cryptounit.KEKSize}, by)
}

// WithKEK calls use with the blob of a vault's key-encryption key. If the master key changes
// meanwhile, it calls use again with the new blob.
func (c *Call) WithKEK(vault fsm.ID, use func(cryptounit.KeyBlob) error) error {
	return c.WithKEKVersions(vault, []uint32{currentVersion}, func(keks []cryptounit.KeyBlob) error { return use(keks[0]) })
}

// WithKEKVersions is like WithKEK, for the versions with these numbers. If one was removed, the
// caller's record is outdated, and the error makes Retry start over.
func (c *Call) WithKEKVersions(vault fsm.ID, numbers []uint32, use func([]cryptounit.KeyBlob) error) error {
	isRemoved := false
	err := c.call.retryWithFreshView(func() error {
		// The record of this key has no tag. It needs none: the crypto unit checks that the blob
		// has the vault's id, and that it is a key-encryption key.
		record, err := c.View().Key(vault)
		if err != nil {
			return err
		}
		versions, keks := make([]fsm.KeyVersion, len(numbers)), make([]cryptounit.KeyBlob, len(numbers))
		for i, number := range numbers {
			var found bool
			if versions[i], found = record.Version(cmp.Or(number, record.CurrentVersion().Number)); !found {
				isRemoved = true
				return nil
			}
			if keks[i], err = c.call.currentBlob(vault, versions[i]); err != nil {
				return err
			}
		}
		err = use(keks)
		for _, version := range versions {
			err = c.call.reportDamage(version, err)
		}
		return err
	})
	if isRemoved {
		err = fsm.ErrOwnKeyChanged
	}
	if errors.Is(err, fsm.ErrQuarantined) {
		return ErrQuarantined.WithDetail("the key-encryption key of vault %s is quarantined, so nothing in the vault can be decrypted", FormatID(vault))
	}
	return TranslateError(err)
}
