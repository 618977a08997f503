package kms_test

import (
	"fmt"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func (c *testService) register(key, name string, prevents bool) {
	c.t.Helper()
	c.must(errorOf(c.service.CreateRegistration(c.t.Context(), c.writer, key, kms.NewRegistration{Resource: resource(name), PreventKeyDeletion: prevents})))
}

func (c *testService) keyRecord(key string) *fsm.Key {
	id, _ := kms.ParseID(key)
	view := c.cluster.View()
	defer view.Close()
	k, err := view.Key(id)
	c.must(err)
	return &k
}

// wantRegistered compares the count, the pages by offset and the pages by cursor with the names.
func (c *testService) wantRegistered(caller kms.Caller, key string, o kms.RegistrationOptions, names ...string) {
	c.t.Helper()
	var byOffset, byCursor []string
	add := func(to *[]string) kms.RegistrationPage {
		page, err := c.service.RegistrationPage(c.t.Context(), caller, key, o)
		c.must(err)
		for _, r := range page.Registrations {
			*to = append(*to, r.Resource[len(resource("")):])
		}
		return page
	}
	for o.Limit, o.Cursor = 2+len(names)/3, "start"; o.Cursor != ""; {
		o.Cursor = add(&byCursor).Next
	}
	for o.Count = true; o.Offset <= len(names); o.Offset += o.Limit {
		require.Equal(c.t, len(names), add(&byOffset).Total)
	}
	require.ElementsMatch(c.t, names, byOffset)
	require.ElementsMatch(c.t, names, byCursor)
}

func TestRegistrationsOfTwoReleasesAndTwoTeams(t *testing.T) {
	c, ctx := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1}, kms.Config{}), t.Context()
	c.manager = c.signIn(kms.RoleManager)
	c.writer = c.manager
	c.must(c.service.CreateKeyRing(ctx, c.manager, "team"))
	theirs := c.mustCreate(kms.NewKey{}).ID
	c.writer.KeyRing = "team"
	mine, team := c.mustCreate(kms.NewKey{}).ID, c.signInWith(fsm.Grant{Role: "Reader", KeyRing: "team"})
	c.writer = c.manager
	c.register(theirs, "a-theirs", true)
	names, all := []string{}, kms.RegistrationOptions{}
	add := func(more ...string) {
		for _, name := range more {
			c.register(mine, name, name[0] == 'a')
		}
		names = append(names, more...)
		preventing := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return name[0] != 'a' })
		c.wantRegistered(c.manager, "", all, append(slices.Clone(names), "a-theirs")...)
		for _, key := range []string{mine, ""} {
			c.wantRegistered(team, key, all, names...)
			c.wantRegistered(team, key, kms.RegistrationOptions{Resource: resource("a*")}, preventing...)
			c.wantRegistered(team, key, kms.RegistrationOptions{PreventKeyDeletion: new(true)}, preventing...)
		}
	}
	add("z", "a2", "m", "a1")
	require.Zero(t, c.keyRecord(mine).Registered)
	c.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
	for i := 0; c.cluster.MustPropose(&fsm.BuildIndexes{Limit: 1}).Count > 0; i++ {
		add(fmt.Sprint("a0", i), fmt.Sprint("b", i))
	}
	wantError(t, errorOf(c.service.CreateRegistration(ctx, c.writer, mine, kms.NewRegistration{Resource: resource("z")})), kms.ErrRegistrationExists)
	c.must(errorOf(c.service.ReplaceRegistration(ctx, c.writer, mine, kms.NewRegistration{Resource: resource("z")})))
	add()
	c.must(errorOf(c.service.SetKeyRing(ctx, c.manager, mine, "default")))
	c.wantRegistered(team, "", all)
	for _, name := range names {
		c.must(c.service.DeleteRegistration(ctx, c.writer, mine, resource(name)))
	}
	c.wantRegistered(c.manager, "", all, "a-theirs")
	c.must(errorOf(c.service.Delete(ctx, c.manager, mine, false)))
}

func TestRegistrationsOfManyKeys(t *testing.T) {
	c := newTestService(t)
	var names []string
	for i := range 70 {
		names = append(names, fmt.Sprint(i))
		c.register(c.mustCreate(kms.NewKey{}).ID, names[i], false)
	}
	c.wantRegistered(c.reader, "", kms.RegistrationOptions{Resource: "crn:*"}, names...)
	for _, o := range []kms.RegistrationOptions{{Cursor: "AAAA"}, {Cursor: "?"}, {Cursor: "start", Count: true}} {
		wantError(t, errorOf(c.registrations(c.reader, "", o)), kms.ErrBadQuery)
	}
}

func TestConcurrentRegistrationsSucceedUpToTheLimit(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{}).ID
	c.cluster.RewriteKey(key, func(k *fsm.Key) { k.Registered.All.Count = kms.RegistrationLimit - 64 })
	create := func(i int) error {
		return errorOf(c.service.CreateRegistration(t.Context(), as(c.writer, "same"), key, kms.NewRegistration{Resource: resource(fmt.Sprint(i))}))
	}
	var commands atomic.Int32
	c.node.BeforePropose.Set(func(fsm.Command) error { commands.Add(1); return nil })
	var group errgroup.Group
	for i := range 63 {
		group.Go(func() error { return create(i) })
	}
	c.must(group.Wait())
	require.Less(t, commands.Load(), int32(2*63))
	c.must(create(63))
	c.must(create(63)) // a repeated request
	wantError(t, create(64), kms.ErrTooManyRegistrations)
}

// trimToCurrent trims all versions of a key but the current one.
func (c *testService) trimToCurrent(key string) error {
	n := c.metadata(key).Version.Number
	c.must(errorOf(c.service.ConfigureTransitKey(c.t.Context(), c.manager, key, kms.TransitChanges{MinDecryption: &n, MinEncryption: &n})))
	return errorOf(c.service.TrimTransitKey(c.t.Context(), c.manager, key, n))
}

func TestALostRegistrationStillGuardsItsKey(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	c.register(key, "orders", true)
	c.must(c.service.Rotate(ctx, c.writer, key, nil, nil))
	require.ErrorContains(t, c.trimToCurrent(key), resource("orders"))
	wantError(t, c.service.DeleteRegistration(ctx, c.writer, key, "lost"), kms.ErrRegistrationNotFound)
	id := c.keyRecord(key).RegistrationID(resource("orders"))
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { r.Revision++ })
	wantError(t, errorOf(c.registrations(c.reader, key, kms.RegistrationOptions{})), kms.ErrRecordNotAuthentic)
	for _, n := range c.cluster.Nodes {
		n.EditStore(func(db *pebble.DB) error { return db.Delete(append([]byte{'v'}, id[:]...), pebble.NoSync) })
	}
	wantError(t, errorOf(c.service.Delete(ctx, c.manager, key, true)), kms.ErrDeletionPrevented)
	require.ErrorContains(t, c.trimToCurrent(key), "registration delete "+key+" lost")
	c.register(key, "other", false)
	require.Len(t, c.metadata(key).Registrations, 2)
	c.must(c.service.DeleteRegistration(ctx, c.writer, key, "lost"))
	c.must(c.trimToCurrent(key))
	wantError(t, errorOf(c.service.Delete(ctx, c.manager, key, false)), kms.ErrProtectedResource)
}

func TestAnOlderRegistrationAllowsNoTrim(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	c.must(c.service.Rotate(ctx, c.writer, key, nil, nil))
	c.register(key, "orders", false)
	id, older := c.keyRecord(key).RegistrationID(resource("orders")), fsm.VaultRecord{}
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { older = *r })
	c.must(errorOf(c.service.ReplaceRegistration(ctx, c.writer, key, kms.NewRegistration{Resource: resource("orders"), Version: key})))
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { *r = older })
	wantError(t, c.trimToCurrent(key), kms.ErrKeyState)
}

func TestARegistrationWithAWrongTagCanBeDeleted(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{}).ID
	c.register(key, "orders", true)
	id := c.keyRecord(key).RegistrationID(resource("orders"))
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { r.Revision++; r.Tag[0]++ })
	wantError(t, c.service.DeleteRegistration(t.Context(), c.writer, key, resource("orders")), kms.ErrRecordNotAuthentic)
	editRecord(c, 'v', id, func(r *fsm.VaultRecord) { r.Revision-- })
	c.must(c.service.DeleteRegistration(t.Context(), c.writer, key, resource("orders")))
}
