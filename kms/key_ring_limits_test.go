package kms_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

func (c *testService) limitKeyRing(ring string, rate, keys int) {
	c.t.Helper()
	c.must(c.service.SetKeyRingLimits(c.t.Context(), c.manager, ring, kms.KeyRingLimitChanges{CallsPerSecond: &rate, MaxKeys: &keys}))
}

func bulkOf(n int) []kms.BulkKey {
	return slices.Repeat([]kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}}}, n)
}

// doorsInto returns the calls that put one more key into a key ring.
func (c *testService) doorsInto(ring string) map[string]func() error {
	ctx, s, by, other := c.t.Context(), c.service, in(ring, c.manager), c.mustCreate(kms.NewKey{}).ID
	mover := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: ring}, fsm.Grant{Role: "Manager", KeyRing: kms.DefaultKeyRing})
	aes := kms.NewTransitKey{Type: "aes256-gcm96"}
	return map[string]func() error{
		"create":  func() error { return errorOf(s.Create(ctx, by, kms.NewKey{Name: "key"})) },
		"import":  func() error { return errorOf(s.Create(ctx, by, kms.NewKey{Name: "key", Payload: make([]byte, 32)})) },
		"bulk":    func() error { return errorOf(s.CreateMany(ctx, by, bulkOf(1))) },
		"transit": func() error { return errorOf(s.CreateTransitKey(ctx, by, "named", aes)) },
		"upsert":  func() error { return errorOf(s.UpsertTransitKey(ctx, by, "missing", aes)) },
		"copy":    func() error { return s.CopyKey(ctx, by, oldRootKey()) },
		"move":    func() error { return errorOf(s.SetKeyRing(ctx, mover, other, ring)) },
	}
}

func TestNoDoorPassesTheKeyLimitOfAKeyRing(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	deleted, doors := c.mustCreateIn("shop"), c.doorsInto("shop")
	doors["restore"] = func() error { return errorOf(c.service.Restore(ctx, c.manager, deleted)) }
	c.must(errorOf(c.service.Delete(ctx, c.manager, deleted, false)))
	c.advance(time.Minute)
	keys := 1
	c.limitKeyRing("shop", 0, keys)
	wantError(t, errorOf(c.service.CreateMany(ctx, in("shop", c.manager), bulkOf(2))), kms.ErrKeyRingFull)
	c.beforeNextCommand(func() { c.must(doors["import"]()) })
	wantError(t, doors["create"](), kms.ErrKeyRingFull)
	for name, enter := range doors {
		require.ErrorIs(t, enter(), kms.ErrKeyRingFull, name)
		keys++
		c.limitKeyRing("shop", 0, keys)
		require.NoError(t, enter(), name)
	}

	c.limitKeyRing("shop", 0, 1)
	c.must(c.service.Rotate(ctx, c.manager, deleted, nil, nil))
	c.must(c.service.Disable(ctx, c.manager, deleted))
	status, err := c.service.KeyRingStatus(ctx, c.reader, "shop")
	c.must(err)
	require.EqualValues(t, keys, status.Keys)
}

func TestTheRateOfAKeyRingIsOnlyForItsTeam(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key, bank, doors := c.mustCreateIn("shop"), c.mustCreateIn("bank"), c.doorsInto("shop")
	team, outsider := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "shop"}), c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "bank"})
	wrap := func(by kms.Caller) error { return errorOf(c.service.Wrap(ctx, by, key, nil, nil)) }
	c.must(c.service.EnableMount(ctx, in("shop", team), "cards", kms.MountChanges{}))
	doors["tune"] = func() error { return c.service.TuneMount(ctx, team, "cards", kms.MountChanges{}) }
	c.limitKeyRing("shop", 2, 0)
	for range 3 {
		wantError(t, wrap(outsider), kms.ErrKeyNotFound)
		wantError(t, errorOf(c.service.Create(ctx, in("shop", outsider), kms.NewKey{Name: "key"})), kms.ErrForbidden)
	}
	for _, pause := range []time.Duration{0, time.Second, time.Minute} {
		c.advance(pause)
		c.must(wrap(team))
		c.must(wrap(c.manager))
		wantError(t, wrap(team), kms.ErrKeyRingRate)
	}
	for name, enter := range doors {
		require.ErrorIs(t, enter(), kms.ErrKeyRingRate, name)
	}
	wantError(t, errorOf(c.service.Metadata(ctx, c.reader, key)), kms.ErrKeyRingRate)
	wantError(t, c.service.Rotate(ctx, team, key, nil, nil), kms.ErrKeyRingRate)
	wantError(t, errorOf(c.service.ConfigureTransitKey(ctx, team, key, kms.TransitChanges{DeletionAllowed: new(false)})), kms.ErrKeyRingRate)
	wantError(t, c.service.SetKeyRingLimits(ctx, team, "shop", kms.KeyRingLimitChanges{CallsPerSecond: new(0)}), kms.ErrForbidden)
	wantError(t, errorOf(c.service.KeyRingStatus(ctx, outsider, "shop")), kms.ErrKeyRingNotFound)
	c.mustWrap(bank, nil)

	c.must(c.service.Rotate(ctx, c.manager, key, nil, nil))
	c.must(errorOf(c.service.Metadata(ctx, team, key)))
	c.must(c.service.Disable(ctx, team, key))
	c.limitKeyRing("shop", 3, 0)
	c.must(errorOf(c.service.CreateMany(ctx, in("shop", c.manager), bulkOf(6))))
	c.advance(time.Second)
	wantError(t, doors["create"](), kms.ErrKeyRingRate)
}

func TestTheRateOfAKeyRingProtectsTheOldService(t *testing.T) {
	b := newBridged(t)
	b.limitKeyRing(kms.DefaultKeyRing, 1, 0)
	b.opens("first", 1)
	b.fails(oldCiphertext("second"), kms.ErrKeyRingRate, 0)
}

func TestRefusalsNameAKeyRingOnlyWithThePolicy(t *testing.T) {
	var seen []string
	c := newServiceWithoutCallers(t, testcluster.Options{}, kms.Config{OnKeyRingLimit: func(ring, limit string) { seen = append(seen, ring+":"+limit) }})
	c.manager = c.signIn(kms.RoleManager)
	c.limitKeyRing(kms.DefaultKeyRing, 1, 1)
	wantError(t, errorOf(c.service.CreateMany(t.Context(), c.manager, bulkOf(2))), kms.ErrKeyRingFull)
	c.must(c.service.SetInstancePolicies(t.Context(), c.manager, kms.InstancePolicyChanges{Metrics: new(true)}))
	wantError(t, errorOf(c.service.CreateMany(t.Context(), c.manager, bulkOf(2))), kms.ErrKeyRingRate)
	require.Equal(t, []string{":keys", "default:rate"}, seen)
}

func TestAKeyRingThatWasChangedOnDiskIsRefused(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreateIn("shop")
	c.limitKeyRing("shop", 1, 0)
	view := c.cluster.View()
	id, err := view.VaultRecordByName(fsm.KindKeyRing, fsm.ID{}, "shop")
	view.Close()
	c.must(err)
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { r.Body = []byte{0xa0} })
	wantError(t, errorOf(c.service.Wrap(t.Context(), c.reader, key, nil, nil)), kms.ErrRecordNotAuthentic)
}

func TestKeyRingsAndMountsOfEarlierLevelsKeepWorking(t *testing.T) {
	c, ctx := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1}, kms.Config{}), t.Context()
	s, want := c.service, []string{kms.DefaultKeyRing}
	c.manager = c.signIn(kms.RoleManager)
	for i := range kms.MaxKeyRings {
		want = append(want, fmt.Sprint("old-", i))
		c.must(s.CreateKeyRing(ctx, c.manager, want[i+1]))
		c.advance(time.Second)
	}
	c.must(s.EnableMount(ctx, in("old-7", c.manager), "a/b", kms.MountChanges{}))
	c.must(errorOf(s.CreateMany(ctx, in("old-7", c.manager), bulkOf(2))))
	wantError(t, s.CreateKeyRing(ctx, c.manager, "new"), kms.ErrTooManyKeyRings)
	wantError(t, s.SetKeyRingLimits(ctx, c.manager, "old-7", kms.KeyRingLimitChanges{CallsPerSecond: new(1)}), kms.ErrTooEarly)

	c.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
	c.cluster.MustPropose(&fsm.BuildIndexes{Limit: 1000})
	c.must(s.CreateKeyRing(ctx, c.manager, "new"))
	c.limitKeyRing("old-7", 0, 2)
	wantError(t, errorOf(s.CreateMany(ctx, in("old-7", c.manager), bulkOf(1))), kms.ErrKeyRingFull)
	wantError(t, s.CreateKeyRing(ctx, c.manager, "old-8"), kms.ErrKeyRingExists)
	c.must(s.DeleteKeyRing(ctx, c.manager, "old-0", false))
	require.ErrorContains(t, s.EnableMount(ctx, c.manager, "a", kms.MountChanges{}), "in use at a/b/")
	c.must(s.EnableMount(ctx, in("old-8", c.manager), "a/c", kms.MountChanges{}))
	for ring, path := range map[string]string{"old-7": "a/b", "old-8": "a/c"} {
		require.ErrorContains(t, s.DeleteKeyRing(ctx, c.manager, ring, true), "has the mount "+path)
		c.must(s.DisableMount(ctx, c.manager, path))
	}

	var got []string
	for q := (kms.KeyRingQuery{Limit: 7, Cursor: "start"}); q.Cursor != ""; {
		page, err := s.ListKeyRings(ctx, c.manager, q)
		c.must(err)
		require.Equal(t, len(want), page.Total)
		for _, r := range page.KeyRings {
			got = append(got, r.Name)
		}
		q.Cursor = page.Next
	}
	require.Equal(t, append(slices.Delete(want, 1, 2), "new"), got)
}

func TestAKeyRingCostsTheSameAtTheLimit(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t) // it makes pools drop items, which changes the allocations
	c, ctx := newTestService(t), t.Context()
	s, key, rings := c.service, c.mustCreateIn("shop"), 1
	team := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "shop"})
	add := func() {
		rings++
		name := fmt.Sprint("ring-", rings)
		c.must(s.CreateKeyRing(ctx, c.manager, name))
		if rings%10 == 0 {
			c.must(s.EnableMount(ctx, in(name, c.manager), name, kms.MountChanges{}))
		}
	}
	costsAt := func(count int) map[string]float64 {
		for rings < count {
			add()
		}
		costs := map[string]float64{}
		for name, do := range map[string]func(){
			"add":    add,
			"wrap":   func() { c.must(errorOf(s.Wrap(ctx, in("shop", team), key, nil, nil))) },
			"team":   func() { c.must(errorOf(s.KeyRings(ctx, team))) },
			"mounts": func() { c.must(errorOf(s.Mounts(ctx, team))) },
			"page":   func() { c.must(errorOf(s.ListKeyRings(ctx, c.manager, kms.KeyRingQuery{Limit: 10}))) },
			"hints":  func() { require.True(t, s.Hints(ctx, c.manager, kms.ActionCreate).MoreKeyRings) },
		} {
			costs[name] = testing.AllocsPerRun(49, do)
		}
		return costs
	}
	few := costsAt(100)
	for name, cost := range costsAt(kms.MaxIndexedKeyRings - 50) {
		require.LessOrEqual(t, cost, 1.25*few[name], name)
	}
	wantError(t, s.CreateKeyRing(ctx, c.manager, "more"), kms.ErrTooManyKeyRings)
	all, err := s.KeyRings(ctx, c.manager)
	c.must(err)
	require.Len(t, all, 1+kms.MaxIndexedKeyRings)
	c.must(s.DeleteKeyRing(ctx, c.manager, "ring-2", false))
	c.must(s.CreateKeyRing(ctx, c.manager, "more"))
}
