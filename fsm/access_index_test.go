package fsm

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

// randomAccessCommand returns a command for a few ids and names. The state rejects many of them.
func randomAccessCommand(r *rand.Rand) Command {
	id, token, issuer := ID{byte(1 + r.IntN(12))}, ID{byte(1 + r.IntN(4))}, fmt.Sprint("issuer-", r.IntN(3))
	record := SignInRecord{Name: issuer, Serial: ID{1}, Issuer: new(Issuer)}
	if r.IntN(4) > 0 {
		record = SignInRecord{Name: fmt.Sprint("rule-", r.IntN(20)), Serial: ID{1}, Rule: &SignInRule{Issuer: issuer, Subject: "s", APIKey: id}}
	}
	switch n := r.IntN(20); {
	case n < 5:
		k := APIKeyRecord{ID: id, Name: fmt.Sprint("key-", r.IntN(5)), Hash: [32]byte{1}, Sponsor: ID{byte(r.IntN(3))}, Created: Change{Request: r.Uint64N(12)}}
		for range 1 + r.IntN(2) {
			k.Grants = append(k.Grants, Grant{Role: "Manager", KeyRing: []string{"", "a", "a", "ab", "c"}[r.IntN(5)]})
		}
		return &CreateAPIKey{APIKey: k, Replaces: token}
	case n < 11:
		return &PutSignIn{Record: record, Replaces: ID{byte(r.IntN(3) / 2)}}
	case n < 16:
		return &NoteBearerToken{Token: KnownToken{APIKey: id, ID: token, Expires: Time(1 + r.IntN(9)), Revoked: r.IntN(5) == 0, At: Time(expiredTokenMargin) + 3}}
	case n < 17:
		return &RevokeBearerTokens{APIKey: id}
	case n < 18:
		return &DeleteAPIKey{ID: id}
	}
	return &DeleteSignIn{ID: record.ID(), Serial: ID{1}}
}

// visibleAccess returns the positions of what a scope has. It reads all records, and no index.
func visibleAccess(v *View, s AccessScope) map[AccessKind][]string {
	all := map[AccessKind][]string{}
	add := func(when bool, i AccessItem) {
		if when {
			all[i.kind()] = append(all[i.kind()], i.position())
			slices.Sort(all[i.kind()])
		}
	}
	for _, r := range must(v.Issuers()) {
		add(true, AccessItem{SignIn: r})
	}
	for _, k := range must(v.APIKeys()) {
		sees := s.All || k.ID == s.APIKey || !slices.ContainsFunc(k.Grants, func(g Grant) bool { return !slices.Contains(s.KeyRings, g.KeyRing) })
		add(sees, AccessItem{APIKey: k})
		for _, r := range must(v.SignInRules()) {
			add(sees && r.Rule.APIKey == k.ID, AccessItem{SignIn: r})
		}
		for _, token := range must(v.KnownTokens(k.ID)) {
			add(sees && !token.Revoked && token.Expires > s.Now, AccessItem{Session: token})
		}
	}
	return all
}

var accessKinds = []AccessKind{AccessAPIKeys, AccessRules, AccessIssuers, AccessSessions}

func checkAccessLists(t *testing.T, v, reference *View) {
	t.Helper()
	for _, s := range []AccessScope{{All: true, Now: 4}, {KeyRings: []string{"a"}, APIKey: ID{1}}, {KeyRings: []string{"c", "a", "c"}, APIKey: ID{2}}} {
		want := visibleAccess(reference, s)
		for _, kind := range accessKinds {
			var got []string
			for page := (AccessPage{Next: "start"}); page.Next != ""; {
				page = must(v.AccessPage(s, AccessQuery{Kind: kind, Cursor: page.Next, Limit: 3}))
				require.True(t, kind == AccessSessions || page.Total == len(want[kind]), "the total of %c", kind)
				for _, i := range page.Items {
					require.Zero(t, i.APIKey.Hash)
					got = append(got, i.position())
				}
			}
			require.Equal(t, want[kind], got, "%c in %+v", kind, s)
		}
	}
}

// TestAccessIsTheSameWithAndWithoutTheIndex gives two stores the same commands. One of them builds
// the index meanwhile.
func TestAccessIsTheSameWithAndWithoutTheIndex(t *testing.T) {
	plain, indexed, r := newTestStore(t), newTestStore(t), rand.New(rand.NewPCG(1, 2))
	plain.expect(nil, &RaiseFeatureLevel{Level: IndexLevel - 1})
	indexed.expect(nil, &RaiseFeatureLevel{Level: IndexLevel})
	for step := range 1200 {
		if step > 200 && step%10 == 0 {
			indexed.expect(nil, &BuildIndexes{Limit: 1})
			plain.index++
		}
		c := randomAccessCommand(r)
		want, _ := plain.proposeWithID(NewRequestID(plain.index), c)
		got, _ := indexed.proposeWithID(NewRequestID(indexed.index), c)
		require.Equal(t, want.Code, got.Code, "%T", c)
		if step%50 == 0 {
			func() {
				v, reference := must(indexed.store.View()), must(plain.store.View())
				defer v.Close()
				defer reference.Close()
				checkAccessLists(t, v, reference)
			}()
		}
	}
	stored := func(s *testStore) map[string][]byte {
		all := map[string][]byte{}
		require.NoError(t, scanRange(s.store.db, dbKey(prefixAccessList), dbKey(prefixAccessCount+1), func(key, value []byte) (bool, error) {
			all[string(key)] = slices.Clone(value)
			return true, nil
		}))
		return all
	}
	want, reference := map[string][]byte{}, must(plain.store.View())
	defer reference.Close()
	for _, kind := range accessKinds {
		maps.Copy(want, reference.accessReader(kind, AccessScope{All: true}).computed)
	}
	require.True(t, indexed.store.control.hasIndex(indexOfSessions))
	require.Equal(t, want, stored(indexed))
	require.Empty(t, stored(plain))
}

func newIndexedAccessStore(t *testing.T, keys ...APIKeyRecord) *testStore {
	s := &testStore{t: t, store: openStore(t, t.TempDir())}
	s.expect(nil, &Bootstrap{Cluster: ID{1}, Instance: ID{2}, Incarnation: 1, FeatureLevel: IndexLevel})
	for _, k := range keys {
		s.expect(nil, &CreateAPIKey{APIKey: k})
	}
	return s
}

func apiKeyIn(ring string, n int) APIKeyRecord {
	return APIKeyRecord{ID: ID{0xab, byte(n >> 8), byte(n), 15: byte(n)}, Name: "job", Hash: [32]byte{1}, Grants: []Grant{{Role: "Manager", KeyRing: ring}}}
}

func TestATeamFindsNoAPIKeyOfAnother(t *testing.T) {
	own, other := apiKeyIn("shop", 1), apiKeyIn("bank", 2)
	s, forged := newIndexedAccessStore(t, own, other, apiKeyIn("", 3)), AccessItem{APIKey: other}
	_, record := forged.storeKey()
	require.NoError(t, s.store.db.Set(accessEntry{AccessAPIKeys.list(groupTeam, "shop,"), forged.position()}.key(), record, pebble.NoSync))
	v, shop := must(s.store.View()), AccessScope{KeyRings: []string{"shop"}}
	defer v.Close()
	for word, want := range map[string]int{"": 1, "job": 1, "jo": 0, own.ID.String(): 1, "AB000100...": 1, "ab00010": 0, other.ID.String(): 0} {
		require.Len(t, must(v.AccessPage(shop, AccessQuery{Kind: AccessAPIKeys, Find: word})).Items, want, word)
	}
	require.Empty(t, must(v.AccessPage(shop, AccessQuery{Kind: AccessAPIKeys, Managers: true})).Items)
}

func TestADamagedAPIKeyCanBeDeletedWithItsRules(t *testing.T) {
	k := apiKeyIn("shop", 1)
	s, issuer := newIndexedAccessStore(t, k), SignInRecord{Name: "ca", Serial: ID{1}, Issuer: new(Issuer)}
	s.expect(nil, &PutSignIn{Record: issuer})
	require.NoError(t, s.store.db.Set(dbKey(prefixAPIKey, k.ID[:]), []byte{0xff}, pebble.NoSync))
	s.expect(nil, &PutSignIn{Record: SignInRecord{Name: "rule", Serial: ID{1}, Rule: &SignInRule{Issuer: "ca", APIKey: k.ID}}})
	s.expect(nil, &DeleteAPIKey{ID: k.ID})
	s.expect(nil, &DeleteSignIn{ID: issuer.ID(), Serial: ID{1}})
}

func TestALongListOfAPIKeysNeedsACursor(t *testing.T) {
	level.CI(t)
	s := newIndexedAccessStore(t)
	for n := range maxAccessReads + 1 {
		s.expect(nil, &CreateAPIKey{APIKey: apiKeyIn("shop", n)})
	}
	v, all := must(s.store.View()), AccessScope{All: true}
	defer v.Close()
	for _, q := range []AccessQuery{{}, {Cursor: "?"}, {Cursor: "cng"}, {Cursor: "start", Limit: 1001}, {Find: "a", Limit: 1}, {Find: "a", Managers: true}} {
		q.Kind = AccessAPIKeys
		_, err := v.AccessPage(all, q)
		require.ErrorAs(t, err, new(AccessQueryError), "%+v", q)
	}
	looks := 0
	search := AccessQuery{Kind: AccessAPIKeys, Cursor: "start", Keep: func(AccessItem) bool { looks++; return false }}
	for _, want := range []int{maxAccessReads, maxAccessReads + 1} {
		search.Cursor = must(v.AccessPage(all, search)).Next
		require.Equal(t, want, looks)
	}
	require.Empty(t, search.Cursor)
}

func TestAnAccessStampEndsWithItsOwnRecords(t *testing.T) {
	own := apiKeyIn("shop", 1)
	s, rule := newIndexedAccessStore(t, own), SignInRecord{Name: "rule", Serial: ID{1}, Rule: &SignInRule{Issuer: "ca", APIKey: own.ID}}
	for _, step := range []struct {
		Command
		isSameKey, areSameIssuers bool
	}{
		{&CreateAPIKey{APIKey: apiKeyIn("shop", 2)}, true, true},
		{&PutSignIn{Record: SignInRecord{Name: "ca", Serial: ID{1}, Issuer: new(Issuer)}}, true, false},
		{&PutSignIn{Record: rule}, false, true},
		{&DeleteSignIn{ID: rule.ID(), Serial: ID{1}}, false, true},
		{&NoteBearerToken{Token: KnownToken{APIKey: own.ID, ID: ID{1}, Expires: 1, Revoked: true}}, false, true},
		{&RenewBearerToken{APIKey: own.ID}, false, true},
		{&RevokeBearerTokens{APIKey: own.ID}, false, true},
		{&DeleteAPIKey{ID: own.ID}, false, true},
	} {
		before := must(s.store.View())
		s.expect(nil, step.Command)
		after := must(s.store.View())
		for v, stamp := range map[*View]AccessStamp{before: after.AccessStamp(), after: before.AccessStamp()} {
			if v.HasSameAPIKey(stamp, own.ID, rule.Name) != step.isSameKey || v.HasSameIssuers(stamp) != step.areSameIssuers {
				t.Errorf("the view at %d is wrong about %T", v.Index(), step.Command)
			}
			v.Close()
		}
	}
}
