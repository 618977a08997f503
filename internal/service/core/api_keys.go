package core

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

const (
	// MaxGrants is the largest number of roles of an API key.
	MaxGrants = 20
	// MaxAPIKeys is the largest number of API keys that programs can make in an instance without
	// their index (fsm.View.HasAccessIndex). With it the limit is 50,000. An order of the
	// administrators can make more. Sign-in rules have the same limits.
	MaxAPIKeys = 2000
)

// Grant gives an API key a role. The role is for one key if Key is set, for one key ring if KeyRing
// is set, for one vault if Vault is set, for one PKCS #11 token if Token is set, and otherwise for
// the whole instance.
type Grant struct {
	Role    Role
	KeyRing string
	Key     string    // id or alias of a key. An alias is replaced with the id when the API key is made
	Vault   string    // id of a vault
	Token   string    // id or label of a PKCS #11 token
	Expires time.Time // when the role ends; zero: never
}

// CreateAPIKey makes an API key, and returns its record and its secret. The cluster keeps only a
// hash of the secret. If the same request has made an API key before, the new one replaces it,
// since the secret of the first one cannot be returned again.
func (s *Service) CreateAPIKey(ctx context.Context, caller Caller, name string, want []Grant) (record fsm.APIKeyRecord, secret string, err error) {
	c, err := s.begin(ctx, caller, ActionCreateAPIKey, "")
	if err != nil {
		return record, "", err
	}
	defer c.end()
	if !c.managesInstance() && !c.hasAccessLevel() {
		return record, "", UpgradeNotFinal("the Manager of a key ring can make API keys")
	}
	digest, err := c.digestRequest(ActionCreateAPIKey, fsm.ID{}, fmt.Appendf(nil, "%q %q", name, want))
	if err != nil {
		return record, "", err
	}
	created := c.newChange(digest)
	earlier, err := c.apiKeyOfSameRequest(created)
	if err != nil {
		return record, "", TranslateError(err)
	}
	grants, err := c.checkGrants(want, cmp.Or(earlier.Created.At, created.At).Time()) // a role may have expired since the request was first sent
	if err != nil {
		return record, "", err
	}
	if record, secret, err = NewAPIKey(name, grants, c.apiKeyID(), c.now()); err != nil {
		return record, "", err
	}
	record.Created, record.Sponsor = created, c.sponsor()
	tags, err := c.recordTags(record.AuthenticatedData())
	if err != nil {
		return record, "", TranslateError(err)
	}
	record.Tag = tags[0]
	c.event.Detail = fmt.Sprintf("API key %s %q", FormatID(record.ID), name)
	if earlier.ID != (fsm.ID{}) {
		c.event.Detail += fmt.Sprintf(" replaces API key %s, which is deleted", FormatID(earlier.ID))
	}
	for _, g := range grants {
		c.event.Grants = append(c.event.Grants, FormatGrants([]fsm.Grant{g}))
	}
	if err := c.recordEvent(); err != nil {
		return record, "", err
	}
	return record, secret, TranslateError(c.propose(&fsm.CreateAPIKey{APIKey: record, Replaces: earlier.ID}))
}

// apiKeyOfSameRequest returns the API key that the same request has made before. If there is none,
// it returns an empty record, and ErrTooManyAPIKeys if the instance cannot have another API key.
func (c *call) apiKeyOfSameRequest(created fsm.Change) (none fsm.APIKeyRecord, err error) {
	record, err := c.view.APIKeyOfRequest(created)
	switch {
	case IsNotFound(err):
		return none, c.checkQuota(ErrTooManyAPIKeys, "API keys", fsm.AccessAPIKeys)
	case err != nil:
		return none, err
	}
	return record, c.checkAPIKey(record, record.ID)
}

// APIKey is an API key in a list. Its record has no hash.
type APIKey struct {
	fsm.APIKeyRecord
	// LastUsed is the time of the last call or sign-in that was allowed. If another node has served
	// that, it may be up to 10 minutes too early. Zero: none is known.
	LastUsed time.Time
}

// DeleteAPIKey deletes an API key. Its bearer tokens become invalid at once. existed is false if
// there was no such API key. last is true if none of the remaining API keys may make API keys. Then
// only an order of the administrators can make one.
func (s *Service) DeleteAPIKey(ctx context.Context, caller Caller, id string) (existed, last bool, err error) {
	c, err := s.begin(ctx, caller, ActionDeleteAPIKey, id)
	if err != nil {
		return false, false, err
	}
	defer c.end()
	parsed, ok := ParseID(id)
	if !ok {
		return false, false, ErrInvalidField.WithDetail("%q is not the id of an API key", Printable(id))
	}
	if err = c.checkAPIKeyDeletion(parsed); err == nil {
		last, err = c.isLastManager(parsed)
	}
	if err == nil {
		err = c.propose(&fsm.DeleteAPIKey{ID: parsed, By: c.apiKeyID()})
	}
	if errors.Is(err, fsm.ErrAPIKeyNotFound) {
		return false, false, nil
	}
	return true, last, TranslateError(err)
}

// checkAPIKeyDeletion returns ErrForbidden unless the caller could give all roles of the API key.
// Every Manager may delete its own API key.
//
// If the caller's rights are limited, and this node has no record of the API key,
// checkAPIKeyDeletion returns fsm.ErrAPIKeyNotFound, so that no deletion is proposed. Somebody may
// have removed the record from this node's disk to avoid the check, and the other nodes would still
// delete the API key.
func (c *call) checkAPIKeyDeletion(id fsm.ID) error {
	if c.mayGive(fsm.Grant{}) || id == c.apiKey.ID {
		return nil
	}
	record, err := c.authenticAPIKey(id)
	if IsNotFound(err) {
		return fsm.ErrAPIKeyNotFound
	}
	if err != nil {
		return err
	}
	return c.checkManages(record, "delete")
}

// isLastManager reports whether the API key with this id is the only one that may make API keys.
func (c *call) isLastManager(id fsm.ID) (bool, error) {
	if k, err := c.view.APIKey(id); err == nil && !grantsAllow(k.Grants, ActionCreateAPIKey, ScopeInstance.satisfiedBy, c.now()) {
		return false, nil
	}
	all := fsm.AccessScope{All: true, Now: fsm.TimeOf(c.now())}
	page, err := c.view.AccessPage(all, fsm.AccessQuery{Kind: fsm.AccessAPIKeys, Managers: true, Cursor: "start", Limit: 1})
	return page.Next == "" && len(page.Items) == 1 && page.Items[0].APIKey.ID == id, err
}

// TagGrant returns the tag for the record of an API key that the administrators make with an order.
// fsm.GrantedAPIKey returns this record for the order and at, the time when the order is submitted.
// The crypto unit itself verifies the signatures of the order: this node's copy of the
// administrators may have been changed on its disk.
func (s *Service) TagGrant(ctx context.Context, signed order.SignedOrder, at fsm.Time) (tag fsm.AuthTag, err error) {
	c := &call{service: s, ctx: ctx}
	defer c.end()
	if err := c.refresh(); err != nil {
		return tag, err
	}
	if len(c.view.ServiceState().Patterns) == 0 {
		return tag, ErrNoMasterKey
	}
	if err := c.prepareSystemKeys(); err != nil {
		return tag, TranslateError(err)
	}
	err = c.retryWithFreshView(func() error {
		_, key, err := c.lookupSystemKey(recordAuthenticationKey, currentVersion)
		if err != nil {
			return err
		}
		mac, err := s.cfg.Unit.TagGrant(key, signed, func(o *order.Order) ([]byte, error) {
			record, err := fsm.GrantedAPIKey(o, at)
			return record.AuthenticatedData(), err
		})
		if err == nil {
			tag = fsm.AuthTag(mac)
		}
		return err
	})
	return tag, TranslateError(err)
}

// NewAPIKey returns the record and the secret of a new API key. The record has a hash of the
// secret, and no tag yet. by is the id or name of whoever makes the API key.
func NewAPIKey(name string, grants []fsm.Grant, by string, now time.Time) (record fsm.APIKeyRecord, secret string, err error) {
	key, secret, err := order.NewAPIKey(name)
	if err != nil {
		return record, "", ErrInvalidField.WithDetail("%v", err)
	}
	return fsm.APIKeyRecord{ID: key.ID, Name: name, Grants: grants, Hash: key.Hash, Created: fsm.Change{At: fsm.TimeOf(now), By: by}}, secret, nil
}

func sameHash(a, b [32]byte) bool { return subtle.ConstantTimeCompare(a[:], b[:]) == 1 }
