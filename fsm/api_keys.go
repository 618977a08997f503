package fsm

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"tumbler/cryptounit/order"
)

// CreateAPIKey adds an API key.
type CreateAPIKey struct {
	TagVersion
	APIKey APIKeyRecord `cbor:"1,keyasint"`
	// Replaces is the API key that an earlier attempt of the same request created. It is removed,
	// because nobody has its secret. Zero: none.
	Replaces ID `cbor:"2,keyasint,omitzero"`
}

func (c *CreateAPIKey) changedKeys() []ID { return []ID{c.APIKey.ID} }

func (c *CreateAPIKey) apply(t *tx) error {
	if err := t.addAPIKey(c.APIKey); err != nil {
		return err
	}
	replaced, err := t.replaceAPIKey(c)
	if err != nil {
		return err
	}
	t.advanceLockout(func(l *lockoutChange) {
		l.inherit(c.APIKey)
		l.forget(replaced)
	})
	return t.checkCaller(c.APIKey.Created.By)
}

func (t *tx) addAPIKey(k APIKeyRecord) error {
	if err := k.validate(); err != nil {
		return err
	}
	if k.Sponsor != (ID{}) && t.control.cluster.FeatureLevel < AccessLevel {
		return ErrFeatureLevel
	}
	if found, err := t.exists(dbKey(prefixAPIKey, k.ID[:])); err != nil {
		return err
	} else if found {
		return ErrAPIKeyExists
	}
	t.putAccess(AccessItem{APIKey: k}, k)
	return nil
}

// replaceAPIKey removes the API key c.Replaces, which an earlier attempt of the same request
// created. It returns ErrAPIKeyExists if the request has created an API key that the proposer did
// not know: then another node has handled the same request, and the caller may have the secret of
// that API key.
func (t *tx) replaceAPIKey(c *CreateAPIKey) (removed ID, err error) {
	if c.APIKey.Created.Request == 0 {
		return ID{}, nil
	}
	all, err := apiKeysOfRequest(t.from, t.control, c.APIKey.Created.Request)
	if err != nil {
		return ID{}, err
	}
	for _, other := range all {
		if !other.Created.SameRequest(c.APIKey.Created) {
			continue
		}
		if other.ID != c.Replaces {
			return ID{}, ErrAPIKeyExists.with("the same request has already created API key %s", other.ID)
		}
		if err := t.removeAPIKey(other.ID); err != nil {
			return ID{}, err
		}
		removed = other.ID
	}
	return removed, nil
}

// removeAPIKey removes an API key with its sign-in rules, and what the state knows of its tokens.
func (t *tx) removeAPIKey(id ID) error {
	t.removeAccess(indexOfAPIKeys, dbKey(prefixAPIKey, id[:]))
	if t.control.cluster.FeatureLevel < AccessLevel {
		return nil
	}
	t.remove(dbKey(prefixAPIKeyState, id[:]))
	rules, err := t.listedRules(AccessRules.list(groupAPIKey, string(id[:])), math.MaxInt, func(rule *SignInRule) bool { return rule.APIKey == id })
	for _, r := range rules {
		t.removeAccess(indexOfSignIns, signInKey(r.ID()))
	}
	return cmp.Or(err, t.forgetTokens(id))
}

// DeleteAPIKey removes an API key, and its sign-in rules.
type DeleteAPIKey struct {
	ID ID     `cbor:"1,keyasint"`
	By string `cbor:"2,keyasint"` // id of the API key with which the caller deletes this one
}

func (c *DeleteAPIKey) changedKeys() []ID { return []ID{c.ID} }

func (c *DeleteAPIKey) apply(t *tx) error {
	if found, err := t.exists(dbKey(prefixAPIKey, c.ID[:])); err != nil {
		return err
	} else if !found {
		return ErrAPIKeyNotFound
	}
	t.advanceLockout(func(l *lockoutChange) { l.forget(c.ID) })
	return cmp.Or(t.removeAPIKey(c.ID), t.checkCaller(c.By))
}

// checkCaller returns ErrCallerDeleted if by is the id of an API key that does not exist. The
// proposing node may still accept a deleted API key, if somebody has restored an older copy of that
// node's disk. If by is no id, an operator or an order made the change, and there is nothing to
// check.
func (t *tx) checkCaller(by string) error {
	id, err := order.ParseID(by)
	if err != nil || t.checkedCaller == by {
		return nil
	}
	found, err := t.exists(dbKey(prefixAPIKey, id[:]))
	if err == nil && !found {
		return ErrCallerDeleted.with("%s", by)
	}
	t.checkedCaller = by
	return err
}

// checkAPIKeys compares the API keys of the proposing node with the state. It returns ErrInvalid if
// the proposer has an API key that the state does not have, or has none although the state
// has some: somebody may have changed the proposer's disk. If digests is nil, there is nothing to
// compare.
//
// The state may have API keys that the proposer does not have. Otherwise, if somebody adds an API
// key to the disk of a node, this node would reject older commands when it applies them again after
// a restart, and its state would differ from that of the other nodes.
func (t *tx) checkAPIKeys(digests []Digest) error {
	if digests == nil {
		return nil
	}
	all, err := getRecords[APIKeyRecord](t.from, dbKey(prefixAPIKey))
	isMissing := len(digests) == 0 && len(all) > 0
	isStored := make(map[Digest]bool, len(all))
	for _, r := range all {
		isStored[r.Digest()] = true
	}
	for _, digest := range digests {
		isMissing = isMissing || !isStored[digest]
	}
	if err == nil && isMissing {
		err = ErrInvalid.with("the proposing node has other API keys than the state")
	}
	return err
}

func (r *APIKeyRecord) validate() error {
	if r.ID == (ID{}) || r.Hash == ([32]byte{}) || len(r.Grants) == 0 || slices.ContainsFunc(r.Grants, func(g Grant) bool { return g.Role == "" }) {
		return ErrInvalid.with("an API key needs an id, a role and a hash")
	}
	return nil
}

// AuthenticatedData returns the bytes that the tag of the record covers: all other fields.
func (r APIKeyRecord) AuthenticatedData() []byte {
	r.Tag = AuthTag{}
	return append([]byte("tumbler/v1/api-key-record\x00"), must(encMode.Marshal(&r))...)
}

// Digest returns the SHA-256 of all fields but the tag.
func (r APIKeyRecord) Digest() Digest { return sha256.Sum256(r.AuthenticatedData()) }

// GrantedAPIKey returns the API key that an order of kind grant-api-key creates, without its tag.
// It has the role Manager.
func GrantedAPIKey(o *order.Order, at Time) (APIKeyRecord, error) {
	k, err := order.DecodeAPIKey(o.Subject.APIKey)
	if err != nil {
		return APIKeyRecord{}, ErrOrderMalformed.with("%v", err)
	}
	return APIKeyRecord{
		ID: k.ID, Name: k.Name, Hash: k.Hash, Grants: []Grant{{Role: "Manager"}}, Created: Change{At: at, By: fmt.Sprint(byOrder, o.Number)},
	}, nil
}

// byOrder is the beginning of APIKeyRecord.Created.By if administrators have ordered the API key.
// The number of the order follows.
const byOrder = "order "

// IsOrdered reports whether administrators have made the API key with an order.
func (r APIKeyRecord) IsOrdered() bool { return strings.HasPrefix(r.Created.By, byOrder) }

// grantAPIKey applies an order of kind grant-api-key.
func (t *tx) grantAPIKey(o *order.Order, digest Digest, c *SubmitOrder) error {
	if t.control.cluster.Pattern == (Pattern{}) {
		return ErrNoMasterKey
	}
	k, err := GrantedAPIKey(o, c.At)
	if err != nil {
		return err
	}
	if err := t.checkTagVersion(TagVersion{c.RecordKey}); err != nil {
		return err
	}
	k.Tag = c.Tag
	t.recordOrder(o, digest, c, t.control.cluster.Administrators)
	return t.addAPIKey(k)
}

// CreateToken adds a join token.
type CreateToken struct {
	Token TokenRecord `cbor:"1,keyasint"`
}

func (c *CreateToken) proposedAt() Time { return c.Token.Created.At }

func (c *CreateToken) apply(t *tx) error {
	key := dbKey(prefixToken, c.Token.ID[:])
	if found, err := t.exists(key); err != nil {
		return err
	} else if found {
		return ErrTokenExists
	}
	if c.Token.ID == (ID{}) || c.Token.Hash == ([32]byte{}) || c.Token.Expires == 0 || c.Token.Used != 0 {
		return ErrInvalid.with("a join token needs an id, a hash and an expiration time")
	}
	t.put(key, c.Token)
	return nil
}

// UseToken marks a join token as used by a unit. The same unit can use it again until it has joined
// or the token expires: its join may have been interrupted.
type UseToken struct {
	ID   ID       `cbor:"1,keyasint"`
	Hash [32]byte `cbor:"2,keyasint"` // hash of the token's secret
	Unit uint32   `cbor:"3,keyasint"`
	At   Time     `cbor:"4,keyasint"`
}

func (c *UseToken) proposedAt() Time { return c.At }

func (c *UseToken) apply(t *tx) error {
	var k TokenRecord
	err := getRecord(t.from, dbKey(prefixToken, c.ID[:]), &k)
	switch {
	case errors.Is(err, ErrNotFound):
		return ErrTokenUnknown
	case err != nil:
		return err
	case c.Unit == 0 || c.At <= 0: // a zero in the record means that the token is unused
		return ErrInvalid.with("unit and time are required")
	case k.Hash != c.Hash || k.Unit != 0 && k.Unit != c.Unit:
		return ErrTokenUnknown
	case k.Used != 0 && (k.UsedBy != c.Unit || k.Spent):
		return ErrTokenUsed
	case c.At > k.Expires:
		return ErrTokenExpired
	case k.Used != 0:
		return nil
	}
	k.Used, k.UsedBy = c.At, c.Unit
	t.put(dbKey(prefixToken, c.ID[:]), k)
	return nil
}

// spendTokens ends the tokens with which a unit has joined. Otherwise its node, or a copy of its
// invitation, could join again after it was removed.
func (t *tx) spendTokens(unit uint32) error {
	tokens, err := getRecords[TokenRecord](t.from, dbKey(prefixToken))
	for _, k := range tokens {
		if k.UsedBy == unit && !k.Spent {
			k.Spent = true
			t.put(dbKey(prefixToken, k.ID[:]), k)
		}
	}
	return err
}

// RevokeToken removes a join token, used or not.
type RevokeToken struct {
	ID ID `cbor:"1,keyasint"`
}

func (c *RevokeToken) apply(t *tx) error {
	key := dbKey(prefixToken, c.ID[:])
	if found, err := t.exists(key); err != nil {
		return err
	} else if !found {
		return ErrTokenUnknown
	}
	t.remove(key)
	return nil
}
