package kms

import (
	"cmp"
	"context"
	"crypto/subtle"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

const (
	// MaxGrants is the largest number of roles of an API key.
	MaxGrants = 20
	// MaxAPIKeys is the largest number of API keys that programs can make in an instance, since
	// some calls read all of them. An order of the administrators can make more.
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
	digest, err := c.digestRequest(ActionCreateAPIKey, fsm.ID{}, fmt.Appendf(nil, "%q %q", name, want))
	if err != nil {
		return record, "", err
	}
	created := c.newChange(digest)
	earlier, err := c.apiKeyOfSameRequest(created)
	if err != nil {
		return record, "", translateError(err)
	}
	grants, err := c.checkGrants(want, cmp.Or(earlier.Created.At, created.At).Time()) // a role may have expired since the request was first sent
	if err != nil {
		return record, "", err
	}
	if record, secret, err = NewAPIKey(name, grants, c.apiKeyID(), c.now()); err != nil {
		return record, "", err
	}
	record.Created = created
	tags, err := c.recordTags(record.AuthenticatedData())
	if err != nil {
		return record, "", translateError(err)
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
	return record, secret, translateError(c.propose(&fsm.CreateAPIKey{APIKey: record, Replaces: earlier.ID}))
}

// apiKeyOfSameRequest returns the API key that the same request has made before. If there is none,
// it returns an empty record, and ErrTooManyAPIKeys if the instance cannot have another API key.
func (c *call) apiKeyOfSameRequest(created fsm.Change) (none fsm.APIKeyRecord, err error) {
	all, err := c.view.APIKeys()
	if err != nil {
		return none, err
	}
	for _, record := range all {
		if record.Created.SameRequest(created) {
			return record, c.checkAPIKey(record, record.ID)
		}
	}
	if len(all) >= MaxAPIKeys {
		err = ErrTooManyAPIKeys.WithDetail("the instance has %d API keys, and cannot have more", len(all))
	}
	return none, err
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
		return false, false, ErrInvalidField.WithDetail("%q is not the id of an API key", printable(id))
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
	return true, last, translateError(err)
}

// checkAPIKeyDeletion returns ErrForbidden if the API key has a role that ends later than the
// caller's own. A caller may not give such a role either. Every caller may delete its own API key.
//
// If the caller's role ends, and this node has no record of the API key, checkAPIKeyDeletion
// returns fsm.ErrAPIKeyNotFound, so that no deletion is proposed. Somebody may have removed the
// record from this node's disk to avoid the check above, and the other nodes would still delete the
// API key.
func (c *call) checkAPIKeyDeletion(id fsm.ID) error {
	if c.managerRoleEnd() == 0 || id == c.apiKey.ID {
		return nil
	}
	record, err := c.view.APIKey(id)
	if isNotFound(err) {
		return fsm.ErrAPIKeyNotFound
	}
	if err == nil {
		err = c.checkAPIKey(record, id)
	}
	if err == nil && slices.ContainsFunc(record.Grants, c.grantOutlastsCaller) {
		err = ErrForbidden.WithDetail("cannot delete API key %s: it has the roles %s, and the caller's own role ends earlier, at %s",
			FormatID(id), FormatGrants(record.Grants), c.managerRoleEnd().Time().UTC().Format(time.RFC3339))
	}
	return err
}

// isLastManager reports whether the API key with this id is the only one that may make API keys.
func (c *call) isLastManager(id fsm.ID) (bool, error) {
	all, err := c.view.APIKeys()
	is := false
	for _, record := range all {
		if !slices.ContainsFunc(record.Grants, func(g fsm.Grant) bool {
			return Role(g.Role).Allows(ActionCreateAPIKey) && ScopeInstance.satisfiedBy(g) && !isExpired(g, c.now())
		}) {
			continue
		}
		if record.ID != id {
			return false, err
		}
		is = true
	}
	return is, err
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
		return tag, translateError(err)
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
	return tag, translateError(err)
}

// checkGrants checks the roles of a new API key, and returns them as the state stores them. sent is
// when the request was first sent: each role must end later.
func (c *call) checkGrants(want []Grant, sent time.Time) ([]fsm.Grant, error) {
	if len(want) == 0 || len(want) > MaxGrants {
		return nil, ErrInvalidField.WithDetail("grants: %d roles; want 1 to %d", len(want), MaxGrants)
	}
	grants := make([]fsm.Grant, len(want))
	for i, w := range want {
		if !w.Role.Valid() {
			return nil, ErrInvalidField.WithDetail("role: there is no role %q; the roles are %v", printable(string(w.Role)), Roles())
		}
		if _, err := c.instanceWithKeyRing(w.KeyRing); err != nil {
			return nil, err
		}
		if w.Key != "" && w.KeyRing != "" {
			return nil, ErrInvalidField.WithDetail("grants: a role is for a key or for a key ring, not for both")
		}
		vault, err := c.vaultOfGrant(w)
		if err != nil {
			return nil, err
		}
		token, err := c.tokenOfGrant(w)
		if err != nil {
			return nil, err
		}
		if err := cmp.Or(checkYear("expires", w.Expires), checkInFuture("expires", w.Expires, sent)); err != nil {
			return nil, err
		}
		grants[i] = fsm.Grant{Role: string(w.Role), KeyRing: w.KeyRing, Vault: vault, Token: token, Expires: fsm.TimeOf(w.Expires)}
		if c.grantOutlastsCaller(grants[i]) {
			end := c.managerRoleEnd().Time().UTC().Format(time.RFC3339)
			return nil, ErrForbidden.WithDetail("expires: the caller's own role ends at %s, and no new role may end later", end)
		}
		if w.Key == "" {
			continue
		}
		key, err := c.authorizedKey(w.Key)
		if err != nil {
			return nil, err
		}
		grants[i].Key = key.ID
	}
	return grants, nil
}

// vaultOfGrant returns the id of the vault that a role is for, or zero. It returns an error if
// there is no such vault, or if the role does not fit its resource.
func (c *call) vaultOfGrant(g Grant) (fsm.ID, error) {
	isForKeys := g.Key != "" || g.KeyRing != ""
	isVaultRole := g.Role.Allows(ActionReadVault) && !g.Role.Allows(ActionList)
	switch {
	case isForKeys && (g.Vault != "" || isVaultRole):
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: a role for vaults cannot be for a key or a key ring")
	case g.Vault == "":
		return fsm.ID{}, nil
	case !isVaultRole && g.Role != RoleManager && g.Role != RoleReader:
		return fsm.ID{}, ErrInvalidField.WithDetail("grants: the role %s cannot be for a vault", g.Role)
	}
	id, _ := ParseID(g.Vault)
	if record, err := c.view.VaultRecord(id); err != nil || record.Kind != fsm.KindVault {
		return id, ErrInvalidField.WithDetail("vault: there is no vault with the id %q", printable(g.Vault))
	}
	return id, nil
}

// grantOutlastsCaller reports whether the role g ends later than the caller's right to make API
// keys.
func (c *call) grantOutlastsCaller(g fsm.Grant) bool {
	end := c.managerRoleEnd()
	return end != 0 && (g.Expires == 0 || g.Expires > end)
}

// managerRoleEnd returns the time when the caller's right to make API keys ends, or 0 if it does
// not end.
func (c *call) managerRoleEnd() (end fsm.Time) {
	for _, g := range c.apiKey.Grants {
		if !Role(g.Role).Allows(ActionCreateAPIKey) || !ScopeInstance.satisfiedBy(g) {
			continue
		}
		if g.Expires == 0 {
			return 0
		}
		end = max(end, g.Expires)
	}
	return end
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
