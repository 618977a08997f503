package kms_test

import (
	"slices"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

func (c *testService) mustDelete(key string) {
	c.t.Helper()
	c.must(errorOf(c.service.Delete(c.t.Context(), c.manager, key, true)))
}

func TestAliases(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key, other := c.mustCreate(kms.NewKey{Aliases: []string{"a1"}}), c.mustCreate(kms.NewKey{})
	for _, alias := range []string{"a2", "a3", "a4", "a5"} {
		c.must(errorOf(c.service.CreateAlias(ctx, c.writer, "a1", alias)))
	}
	if event := c.auditLog.last(); event.Target != key.ID || event.Detail != "alias a5" {
		t.Errorf("the audit log has %+v", event)
	}
	wantError(t, errorOf(c.service.CreateAlias(ctx, c.writer, key.ID, "a6")), kms.ErrTooManyAliases)
	wantError(t, errorOf(c.service.CreateAlias(ctx, c.writer, other.ID, "a5")), kms.ErrAliasTaken)
	wantError(t, errorOf(c.service.CreateAlias(ctx, c.writer, other.ID, "registrations")), kms.ErrInvalidField)
	wantError(t, c.service.DeleteAlias(ctx, c.writer, other.ID, "a5"), kms.ErrAliasNotFound)
	c.must(c.service.DeleteAlias(ctx, c.writer, key.ID, "a5"))
	wantError(t, errorOf(c.service.Metadata(ctx, c.reader, "a5")), kms.ErrKeyNotFound)
	c.beforeNextCommand(func() { c.mustCreate(kms.NewKey{Aliases: []string{"a5"}}) })
	wantError(t, errorOf(c.service.CreateAlias(ctx, c.writer, other.ID, "a5")), kms.ErrAliasTaken)
}

// TestAliasesOfADeletedKeyAreFree gives an alias of a deleted key to another key. No restore or
// purge of the first key may take it away again.
func TestAliasesOfADeletedKeyAreFree(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	first := c.mustCreate(kms.NewKey{Aliases: []string{"taken", "kept"}})
	c.mustDelete(first.ID)
	wantError(t, errorOf(c.service.Get(ctx, c.writer, "taken")), kms.ErrKeyNotFound)
	second := c.mustCreate(kms.NewKey{Aliases: []string{"taken"}})
	c.advance(time.Minute)
	restored, err := c.service.Restore(ctx, c.manager, "kept")
	if err != nil || !slices.Equal(restored.Metadata.Aliases, []string{"kept"}) || c.metadata("kept").ID != first.ID || c.metadata("taken").ID != second.ID {
		t.Fatalf("the restored key has the aliases %v, error %v", restored.Metadata.Aliases, err)
	}
	c.mustDelete(first.ID)
	c.advance(time.Minute)
	var third kms.Key
	c.beforeNextCommand(func() { third = c.mustCreate(kms.NewKey{Aliases: []string{"kept"}}) })
	wantError(t, errorOf(c.service.Restore(ctx, c.manager, first.ID)), kms.ErrAliasTaken)
	c.advance(5 * time.Hour)
	c.must(errorOf(c.service.Purge(ctx, c.signIn(kms.RoleKeyPurge), first.ID)))
	if c.reader = c.signIn(kms.RoleReader); c.metadata("kept").ID != third.ID {
		t.Error("the purge has removed the alias of another key")
	}
}

func TestConcurrentUpdatesAreAllMadeOnce(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{})
	repeating := as(c.manager, "1")
	c.beforeNextCommand(func() { c.must(errorOf(c.service.CreateAlias(ctx, c.writer, key.ID, "first"))) })
	c.must(errorOf(c.service.CreateAlias(ctx, repeating, key.ID, "second")))
	c.beforeNextCommand(func() { c.must(c.service.CreateKeyRing(ctx, c.writer, "first")) })
	c.must(c.service.CreateKeyRing(ctx, repeating, "second"))
	if rings, err := c.service.KeyRings(ctx, c.reader); len(rings) != 3 || len(c.metadata(key.ID).Metadata.Aliases) != 2 {
		t.Fatalf("the key rings are %v, error %v; the key is %+v", rings, err, c.metadata(key.ID))
	}
	c.must(c.service.DeleteAlias(ctx, c.writer, key.ID, "second"))
	c.must(c.service.DeleteKeyRing(ctx, c.manager, "second", false))
	c.must(errorOf(c.service.CreateAlias(ctx, repeating, key.ID, "second")))
	c.must(c.service.CreateKeyRing(ctx, repeating, "second"))
	if rings, _ := c.service.KeyRings(ctx, c.reader); len(rings) != 2 || len(c.metadata(key.ID).Metadata.Aliases) != 1 {
		t.Errorf("repeated requests have made their changes again: %v, %+v", rings, c.metadata(key.ID))
	}
}

func TestDisabledKeyCannotBeUsed(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	create := kms.NewKey{Name: "standard", Extractable: true}
	standard, err := c.service.Create(ctx, as(c.writer, "1"), create)
	c.must(err)
	root := c.mustCreate(kms.NewKey{})
	wrapped := c.mustWrap(root.ID, nil)
	wantError(t, c.service.Enable(ctx, c.manager, root.ID), kms.ErrKeyState)
	c.must(c.service.Disable(ctx, c.manager, root.ID))
	c.must(c.service.Disable(ctx, c.manager, standard.ID))
	wantError(t, c.service.Enable(ctx, c.manager, root.ID), kms.ErrTooEarly)
	c.mustDelete(root.ID)
	c.advance(time.Minute)
	wantError(t, c.service.Enable(ctx, c.manager, root.ID), kms.ErrKeyState)
	c.must(errorOf(c.service.Restore(ctx, c.manager, root.ID))) // the key is disabled again
	for _, err := range []error{
		errorOf(c.service.Wrap(ctx, c.reader, root.ID, nil, nil)), errorOf(c.service.Unwrap(ctx, c.reader, root.ID, wrapped.Ciphertext, nil)),
		errorOf(c.service.Rewrap(ctx, c.reader, root.ID, wrapped.Ciphertext, nil)), c.service.Rotate(ctx, c.writer, root.ID, nil, nil),
		errorOf(c.service.Get(ctx, c.writer, standard.ID)), c.service.Disable(ctx, c.manager, root.ID),
	} {
		wantError(t, err, kms.ErrKeyState)
	}
	if again, err := c.service.Create(ctx, as(c.writer, "1"), create); err != nil || again.ID != standard.ID || again.Payload != nil {
		t.Errorf("a repeated request for a key that is disabled now returns %+v, error %v", again, err)
	}
	c.must(c.service.Enable(ctx, c.manager, root.ID))
	c.mustUnwrap(root.ID, wrapped.Ciphertext)
}

func TestDualAuthorizationNeedsTwoUsers(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	remove := func(caller kms.Caller) error { return errorOf(c.service.Delete(ctx, caller, key, true)) }
	wantError(t, c.service.SetKeyForDeletion(ctx, c.writer, key), kms.ErrNotDualAuth)
	c.must(errorOf(c.service.SetKeyPolicies(ctx, c.manager, key, kms.KeyPolicyChanges{DualAuthDelete: new(true)})))
	wantError(t, errorOf(c.service.SetKeyPolicies(ctx, c.manager, key, kms.KeyPolicyChanges{DualAuthDelete: new(false)})), kms.ErrKeyState)
	wantError(t, remove(c.manager), kms.ErrAuthorizationsNotMet)

	group, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
	otherGroup, _ := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
	person := func(id string, apiKey fsm.APIKeyRecord) kms.Caller {
		token, err := c.service.IssuePersonSession(ctx, kms.Person{ID: id, Name: "Kim"}, []string{kms.FormatID(apiKey.ID)}, kms.Caller{})
		c.must(err)
		return kms.Caller{Token: token.AccessToken, Instance: c.manager.Instance}
	}
	for name, test := range map[string]struct {
		first, second kms.Caller
		between       func()
	}{
		"two tokens of an API key":         {c.signInWithSecret(secret), c.signInWithSecret(secret), func() {}},
		"a person in two groups":           {person("1", group), person("1", otherGroup), func() {}},
		"a person who also has the secret": {person("1", group), c.signInWithSecret(secret), func() {}},
		"the first is taken back":          {c.writer, c.manager, func() { c.must(c.service.UnsetKeyForDeletion(ctx, c.manager, key)) }},
	} {
		c.must(c.service.SetKeyForDeletion(ctx, test.first, key))
		test.between()
		if err := remove(test.second); err == nil {
			t.Fatalf("%s: the key was deleted", name)
		}
		_ = c.service.UnsetKeyForDeletion(ctx, c.manager, key) // the next round fails if the key is still set for deletion
	}
	c.must(c.service.SetKeyForDeletion(ctx, person("1", otherGroup), key))
	c.cluster.MustPropose(&fsm.DeleteAPIKey{ID: otherGroup.ID})
	wantError(t, remove(c.manager), kms.ErrAuthorizationsNotMet)
	c.must(c.service.SetKeyForDeletion(ctx, c.signInWith(fsm.Grant{Role: "Writer", Expires: fsm.TimeOf(c.cluster.Now().Add(time.Second))}), key))
	c.advance(time.Second)
	wantError(t, remove(c.manager), kms.ErrAuthorizationsNotMet)
	c.must(c.service.SetKeyForDeletion(ctx, c.writer, key))
	c.advance(kms.AuthorizationLifetime)
	wantError(t, remove(c.signIn(kms.RoleManager)), kms.ErrAuthorizationsNotMet)

	c.must(c.service.SetKeyForDeletion(ctx, person("1", group), key))
	c.must(remove(person("2", group)))
	c.advance(time.Minute)
	c.must(errorOf(c.service.Restore(ctx, person("2", group), key)))
	wantError(t, remove(person("2", group)), kms.ErrAuthorizationsNotMet)
}

func resource(name string) string { return "crn:v1:example:private:postgres:eu:::database:" + name }

func TestRegistrationsGuardAKey(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	remove := func(force bool) error { return errorOf(c.service.Delete(ctx, c.manager, key, force)) }
	orders := kms.NewRegistration{Resource: resource("orders"), PreventKeyDeletion: true}
	wantError(t, errorOf(c.service.ReplaceRegistration(ctx, c.writer, key, orders)), kms.ErrRegistrationNotFound)
	c.beforeNextCommand(func() { c.must(errorOf(c.service.CreateRegistration(ctx, c.writer, key, orders))) })
	wantError(t, remove(true), kms.ErrDeletionPrevented)
	wantError(t, errorOf(c.service.CreateRegistration(ctx, c.writer, key, orders)), kms.ErrRegistrationExists)
	wantError(t, errorOf(c.service.CreateRegistration(ctx, c.writer, key, kms.NewRegistration{Resource: "crn:v1:*"})), kms.ErrInvalidField)
	wantError(t, remove(true), kms.ErrDeletionPrevented)
	orders.PreventKeyDeletion = false
	c.must(errorOf(c.service.ReplaceRegistration(ctx, c.writer, key, orders)))
	wantError(t, remove(false), kms.ErrProtectedResource)
	c.must(remove(true))
	if all, err := c.registrations(c.reader, "", kms.RegistrationOptions{}); err != nil || all != nil {
		t.Errorf("after the deletion the instance has the registrations %v, error %v", all, err)
	}
}

func TestListOfRegistrations(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	mine, other := c.mustCreate(kms.NewKey{}).ID, c.mustCreate(kms.NewKey{}).ID
	for _, r := range [][2]string{{mine, "orders"}, {mine, "offers"}, {other, "other"}} {
		c.must(errorOf(c.service.CreateRegistration(ctx, c.writer, r[0], kms.NewRegistration{Resource: resource(r[1]), PreventKeyDeletion: r[1] == "offers"})))
	}
	id, _ := kms.ParseID(mine)
	caller := c.signInWith(fsm.Grant{Role: "Reader", Key: id})
	for _, test := range []struct {
		o    kms.RegistrationOptions
		want int
	}{
		{kms.RegistrationOptions{}, 2}, {kms.RegistrationOptions{Limit: 1}, 1}, {kms.RegistrationOptions{Offset: 2}, 0},
		{kms.RegistrationOptions{PreventKeyDeletion: new(true)}, 1}, {kms.RegistrationOptions{Resource: resource("or*")}, 1},
		{kms.RegistrationOptions{Resource: "crn:v1:*:*:postgres:*"}, 2}, {kms.RegistrationOptions{Resource: "crn:v1:*:*:redis:*"}, 0},
		{kms.RegistrationOptions{Resource: "crn:v1"}, 0},
	} {
		if got, err := c.registrations(caller, "", test.o); err != nil || len(got) != test.want {
			t.Errorf("%+v selects %v, error %v; want %d", test.o, got, err, test.want)
		}
	}
}

// TestSyncsCannotReplaceOtherNotifications also checks that a sync of a key without registrations
// makes no notification.
func TestSyncsCannotReplaceOtherNotifications(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	key := c.mustCreate(kms.NewKey{}).ID
	c.must(c.service.Sync(ctx, c.writer, key))
	for keys := range fsm.MaxSyncsPerDay/fsm.MaxSyncsOfAKeyPerDay + 1 {
		key = c.mustCreate(kms.NewKey{}).ID
		c.must(errorOf(c.service.CreateRegistration(ctx, c.writer, key, kms.NewRegistration{Resource: resource("orders")})))
		for range min(fsm.MaxSyncsOfAKeyPerDay, fsm.MaxSyncsPerDay-keys*fsm.MaxSyncsOfAKeyPerDay) {
			c.must(c.service.Sync(ctx, c.writer, key))
		}
		wantError(t, c.service.Sync(ctx, c.writer, key), kms.ErrTooEarly)
	}
	c.advance(24 * time.Hour)
	c.must(c.service.Sync(ctx, c.signIn(kms.RoleWriter), key))
}
