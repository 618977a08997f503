package fsm

import (
	"cmp"
	"errors"
	"math"
	"slices"
	"strings"
)

// This file keeps the index of API keys, sign-in rules, issuers and sessions. The index consists of
// sorted lists. Some lists have a counter. access_lists.go reads both.

// AccessKind is a kind of records that View.AccessPage lists. The state contains the values.
type AccessKind byte

// Values of AccessKind.
const (
	AccessAPIKeys  AccessKind = 'k'
	AccessRules    AccessKind = 'r'
	AccessIssuers  AccessKind = 'i'
	AccessSessions AccessKind = 's'
)

// accessGroup says what the records in a list have in common. The state contains the values.
type accessGroup byte

const (
	groupAll      accessGroup = 'a'
	groupTeam     accessGroup = 't' // see teamOf
	groupAPIKey   accessGroup = 'k'
	groupSponsor  accessGroup = 's' // it has only a counter
	groupRequest  accessGroup = 'q' // Change.Request
	groupManagers accessGroup = 'm' // of the instance
	groupIssuer   accessGroup = 'i'
)

// list returns the name of a list. No name is the beginning of another.
func (k AccessKind) list(group accessGroup, value string) string {
	return string([]byte{byte(k), byte(group)}) + value + "\x00"
}

// accessEntry is the place of a record in one list. It is stored with the record's key as value.
type accessEntry struct{ list, position string }

func (e accessEntry) key() []byte { return dbKey(prefixAccessList, []byte(e.list+e.position)) }

func accessCountKey(list string) []byte { return dbKey(prefixAccessCount, []byte(list)) }

// AccessItem is an API key, an issuer, or a rule or a session with its API key. Nothing has
// authenticated the records.
type AccessItem struct {
	APIKey   APIKeyRecord
	SignIn   SignInRecord
	Session  KnownToken
	LastUsed Time // only in a list of API keys
}

func (i *AccessItem) kind() AccessKind {
	switch {
	case i.SignIn.Rule != nil:
		return AccessRules
	case i.SignIn.Issuer != nil:
		return AccessIssuers
	case i.Session.ID != ID{}:
		return AccessSessions
	}
	return AccessAPIKeys
}

// storeKey returns the key of the item's record, and the index that covers it.
func (i *AccessItem) storeKey() (indexID, []byte) {
	switch i.kind() {
	case AccessAPIKeys:
		return indexOfAPIKeys, dbKey(prefixAPIKey, i.APIKey.ID[:])
	case AccessSessions:
		return indexOfSessions, knownTokenKey(i.Session.APIKey, i.Session.ID)
	case AccessRules, AccessIssuers:
	}
	return indexOfSignIns, signInKey(i.SignIn.ID())
}

func descending(n uint64) string { return string(u64(^n)) }

// position sorts by name. Of sessions, the one that ends last comes first.
func (i *AccessItem) position() string {
	switch i.kind() {
	case AccessAPIKeys:
		return i.APIKey.Name + "\x00" + string(i.APIKey.ID[:])
	case AccessSessions:
		return descending(uint64(i.Session.Expires)) + descending(i.Session.Index) + string(i.Session.ID[:])
	case AccessRules, AccessIssuers:
	}
	return i.SignIn.Name
}

// teamOf returns the sorted key rings of an API key's roles, each followed by a comma. Only who
// manages all of them sees the API key. It returns "" if a role names no key ring.
func teamOf(k *APIKeyRecord) string {
	var rings []string
	for _, g := range k.Grants {
		if g.KeyRing == "" {
			return ""
		}
		rings = append(rings, g.KeyRing+",")
	}
	slices.Sort(rings)
	return strings.Join(slices.Compact(rings), "")
}

// managesUntil returns when an API key stops being a Manager of the instance, or 0 if it is none.
func managesUntil(k *APIKeyRecord) (end Time) {
	for _, g := range k.Grants {
		if g == (Grant{Role: "Manager", Expires: g.Expires}) {
			end = max(end, cmp.Or(g.Expires, math.MaxInt64))
		}
	}
	return end
}

// entries returns the item's places in the index, and the lists whose counters count it. Of an API
// key only the tag ever changes, so the entries of its rules and sessions stay right.
func (i *AccessItem) entries() (entries []accessEntry, counted []string) {
	if i.Session.Revoked {
		return nil, nil
	}
	kind, k, position := i.kind(), &i.APIKey, i.position()
	id, sponsor := string(k.ID[:]), k.Sponsor
	add := func(group accessGroup, value, position string) {
		entries = append(entries, accessEntry{kind.list(group, value), position})
		if (group == groupAll || group == groupTeam) && kind != AccessSessions { // sessions end without a command
			counted = append(counted, kind.list(group, value))
		}
	}
	if add(groupAll, "", position); kind == AccessIssuers {
		return entries, counted
	}
	add(groupAPIKey, id, position)
	if team := teamOf(k); team != "" {
		add(groupTeam, team, position)
	}
	switch kind {
	case AccessAPIKeys:
		if k.Created.Request != 0 {
			add(groupRequest, string(u64(k.Created.Request)), id)
		}
		if end := managesUntil(k); end != 0 {
			add(groupManagers, "", descending(uint64(end))+id)
		}
	case AccessRules:
		add(groupIssuer, i.SignIn.Rule.Issuer, i.SignIn.Rule.Subject+"\x00"+position)
		sponsor = cmp.Or(sponsor, k.ID)
	case AccessIssuers, AccessSessions:
		return entries, counted
	}
	if sponsor != (ID{}) {
		counted = append(counted, kind.list(groupSponsor, string(sponsor[:])))
	}
	return entries, counted
}

// isLostRecord reports whether a record is missing or damaged. That must not stop the node. Its
// entries and counts then differ from those of other nodes, which the digest of the state shows.
func isLostRecord(err error) bool {
	return errors.Is(err, ErrNotFound) || errors.Is(err, ErrUndecodable)
}

// apiKeyOrID returns an API key. If damage has cost its record, the result has only the id.
func apiKeyOrID(from reader, id ID) (k APIKeyRecord, err error) {
	if err = getRecord(from, dbKey(prefixAPIKey, id[:]), &k); isLostRecord(err) {
		k, err = APIKeyRecord{}, nil
	}
	k.ID = id
	return k, err
}

// decodeAccess returns the item of a record, or ErrNotFound if the record does not belong under
// that key. Only a changed disk has such a record.
func decodeAccess(from reader, key, value []byte) (i AccessItem, err error) {
	switch key[0] {
	case prefixAPIKey:
		err = decodeRecord(key, value, &i.APIKey)
	case prefixSignIn:
		if err = decodeRecord(key, value, &i.SignIn); err == nil && i.SignIn.Rule != nil {
			i.APIKey, err = apiKeyOrID(from, i.SignIn.Rule.APIKey)
		}
	case prefixKnownToken:
		if err = decodeRecord(key, value, &i.Session); err == nil {
			i.APIKey, err = apiKeyOrID(from, i.Session.APIKey)
		}
	}
	if _, own := i.storeKey(); err == nil && !slices.Equal(key, own) {
		err = ErrNotFound
	}
	return i, err
}

// indexAccessRecord is an onlineIndex.add.
func (t *tx) indexAccessRecord(key, value []byte) error {
	i, err := decodeAccess(t.from, key, value)
	if err == nil {
		t.changeAccessEntries(i, +1)
	} else if !isLostRecord(err) {
		return err
	}
	return nil
}

// changeAccessEntries adds (+1) or removes (-1) the entries and counts of an item.
func (t *tx) changeAccessEntries(i AccessItem, change int) {
	_, key := i.storeKey()
	entries, counted := i.entries()
	for _, e := range entries {
		if change > 0 {
			t.putBytes(e.key(), key)
		} else {
			t.remove(e.key())
		}
	}
	for _, list := range counted {
		t.addCount(accessCountKey(list), change)
	}
}

// putAccess stores a new record, which is part of the item, and indexes it.
func (t *tx) putAccess(i AccessItem, record any) {
	index, key := i.storeKey()
	if t.put(key, record); t.isIndexed(index, key) {
		t.changeAccessEntries(i, +1)
	}
}

// removeAccess removes an API key, a rule, an issuer or a token, if it exists, with its entries.
func (t *tx) removeAccess(index indexID, key []byte) {
	if t.remove(key); !t.isIndexed(index, key) {
		return
	}
	switch i, err := readAccess(t.from, key); {
	case err == nil:
		t.changeAccessEntries(i, -1)
	case !isLostRecord(err):
		t.err = errors.Join(t.err, err)
	}
}

func readAccess(from reader, key []byte) (AccessItem, error) {
	value, err := getBytes(from, key)
	if err != nil || len(key) == 0 {
		return AccessItem{}, cmp.Or(err, ErrNotFound)
	}
	return decodeAccess(from, key, value)
}

// readListed returns the item that an entry proposes. isListed is false unless the record itself
// says that it belongs there.
func readListed(from reader, e accessEntry, key []byte) (i AccessItem, isListed bool, err error) {
	if i, err = readAccess(from, key); errors.Is(err, ErrNotFound) {
		return i, false, nil
	}
	entries, _ := i.entries()
	return i, err == nil && slices.Contains(entries, e), err
}

// eachListed calls f for the items of a list whose positions have a prefix, until f returns false
// or an error. The index must be complete.
func eachListed(from reader, list, prefix string, f func(AccessItem) (bool, error)) error {
	return scanPrefix(from, accessEntry{list, prefix}.key(), func(key, value []byte) (bool, error) {
		i, isListed, err := readListed(from, accessEntry{list, string(key[1+len(list):])}, value)
		if !isListed {
			return true, err
		}
		return f(i)
	})
}

// apiKeysOfRequest returns at least the API keys that a request has created, by id.
func apiKeysOfRequest(from reader, c *controlState, request uint64) (found []APIKeyRecord, err error) {
	if !c.hasIndex(indexOfAPIKeys) {
		return getRecords[APIKeyRecord](from, dbKey(prefixAPIKey))
	}
	err = eachListed(from, AccessAPIKeys.list(groupRequest, string(u64(request))), "", func(i AccessItem) (bool, error) {
		found = append(found, i.APIKey)
		return true, nil
	})
	return found, err
}

// APIKeyOfRequest returns the API key that the same request has created, or ErrNotFound.
func (v *View) APIKeyOfRequest(created Change) (APIKeyRecord, error) {
	candidates, err := apiKeysOfRequest(v.snap.get(), v.control, created.Request)
	for _, k := range candidates {
		if k.Created.SameRequest(created) {
			return k, err
		}
	}
	return APIKeyRecord{}, cmp.Or(err, ErrNotFound)
}

// listedRules returns the first rules of a list, at most limit. Without the index it returns all
// that match.
func (t *tx) listedRules(list string, limit int, matches func(*SignInRule) bool) (found []SignInRecord, err error) {
	if !t.hasIndex(indexOfSignIns) {
		return t.rulesWhere(matches)
	}
	err = eachListed(t.from, list, "", func(i AccessItem) (bool, error) {
		found = append(found, i.SignIn)
		return len(found) < limit, nil
	})
	return found, err
}

// RulesOfIssuer calls f for each rule of an issuer that has one of these different subjects (nil:
// any), until f returns an error.
func (v *View) RulesOfIssuer(issuer string, subjects []string, f func(SignInRecord) error) error {
	if !v.hasIndex(indexOfSignIns) {
		all, err := v.SignInRules()
		for _, r := range all {
			if err == nil && r.Rule.Issuer == issuer && (subjects == nil || slices.Contains(subjects, r.Rule.Subject)) {
				err = f(r)
			}
		}
		return err
	}
	list, visit := AccessRules.list(groupIssuer, issuer), func(i AccessItem) (bool, error) { return true, f(i.SignIn) }
	if subjects == nil {
		return eachListed(v.snap.get(), list, "", visit)
	}
	for _, subject := range subjects {
		if err := eachListed(v.snap.get(), list, subject+"\x00", visit); err != nil {
			return err
		}
	}
	return nil
}
