package kms_test

import (
	"strings"
	"testing"

	"tumbler/fsm"
	"tumbler/kms"
)

func in(ring string, caller kms.Caller) kms.Caller {
	caller.KeyRing = ring
	return caller
}

// mustCreateIn creates a key ring, and a key in it.
func (c *testService) mustCreateIn(ring string) string {
	c.t.Helper()
	c.must(c.service.CreateKeyRing(c.t.Context(), c.writer, ring))
	key, err := c.service.Create(c.t.Context(), in(ring, c.writer), kms.NewKey{Name: "key", Aliases: []string{ring}})
	c.must(err)
	return key.ID
}

func TestARoleForAKeyRingEndsAtItsBorder(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	mine, theirs := c.mustCreateIn("mine"), c.mustCreateIn("theirs")
	caller := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "mine"})
	want := kms.NewKey{Name: "key"}
	c.must(errorOf(c.service.Create(ctx, in("mine", caller), want)))
	for _, ring := range []string{"", "theirs", "missing"} {
		wantError(t, errorOf(c.service.Create(ctx, in(ring, caller), want)), kms.ErrForbidden)
		wantError(t, errorOf(c.service.CreateMany(ctx, in(ring, caller), []kms.BulkKey{{NewKey: want}})), kms.ErrForbidden)
	}
	wantError(t, errorOf(c.service.SetKeyRing(ctx, caller, mine, "theirs")), kms.ErrForbidden)
	wantError(t, errorOf(c.service.SetKeyRing(ctx, caller, theirs, "mine")), kms.ErrKeyNotFound)
	id, _ := kms.ParseID(theirs)
	ofKey := c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "mine"}, fsm.Grant{Role: "Manager", Key: id})
	wantError(t, errorOf(c.service.SetKeyRing(ctx, ofKey, theirs, "mine")), kms.ErrForbidden)

	existing, missing := errorOf(c.service.Wrap(ctx, caller, "theirs", nil, nil)), errorOf(c.service.Wrap(ctx, caller, "missing", nil, nil))
	if wantError(t, existing, kms.ErrKeyNotFound); strings.ReplaceAll(existing.Error(), "theirs", "missing") != missing.Error() {
		t.Errorf("the errors reveal which key exists:\n%v\n%v", existing, missing)
	}
	keys, err := c.list(caller, kms.ListOptions{})
	if rings, _ := c.service.KeyRings(ctx, caller); err != nil || len(keys) != 2 || len(rings) != 1 {
		t.Errorf("the caller sees %d keys and the key rings %v, error %v", len(keys), rings, err)
	}
	wantError(t, errorOf(c.service.Metadata(ctx, in("mine", c.reader), theirs)), kms.ErrKeyNotFound)
	c.must(errorOf(c.service.SetKeyRing(ctx, c.manager, theirs, "mine")))
	c.must(errorOf(c.service.Wrap(ctx, caller, theirs, nil, nil)))
}

func TestARepeatedCreateRevealsNothingOfAMovedKey(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	c.mustCreateIn("other")
	caller, want := as(c.signInWith(fsm.Grant{Role: "Writer", KeyRing: kms.DefaultKeyRing}), "1"), kms.NewKey{Name: "key", Extractable: true}
	key, err := c.service.Create(ctx, caller, want)
	c.must(err)
	c.must(errorOf(c.service.SetKeyRing(ctx, c.manager, key.ID, "other")))
	if again, err := c.service.Create(ctx, caller, want); err != nil || again.ID != key.ID || again.Payload != nil || again.Metadata.KeyRing == "other" {
		t.Errorf("got %+v, error %v", again, err)
	}
}

// TestNoKeyIsInADeletedKeyRing deletes key rings while other calls put keys into them.
func TestNoKeyIsInADeletedKeyRing(t *testing.T) {
	c, ctx := newTestService(t), t.Context()
	remove := func(force bool) error { return c.service.DeleteKeyRing(ctx, c.manager, "ring", force) }
	create := func() error { return errorOf(c.service.Create(ctx, in("ring", c.writer), kms.NewKey{Name: "key"})) }
	key := c.mustCreateIn("ring")
	wantError(t, c.service.CreateKeyRing(ctx, c.writer, "ring"), kms.ErrKeyRingExists)
	wantError(t, remove(true), kms.ErrKeyRingNotEmpty)
	c.mustDelete(key)
	wantError(t, remove(false), kms.ErrKeyRingNotEmpty)
	c.beforeNextCommand(func() { c.must(remove(true)) })
	wantError(t, create(), kms.ErrKeyRingNotFound)
	if ring := c.metadata(key).Metadata.KeyRing; ring != kms.DefaultKeyRing {
		t.Errorf("the deleted key is in the key ring %q", ring)
	}

	c.must(c.service.CreateKeyRing(ctx, c.writer, "ring"))
	c.beforeNextCommand(func() { c.must(remove(false)) })
	wantError(t, errorOf(c.service.SetKeyRing(ctx, c.manager, key, "ring")), kms.ErrKeyRingNotFound)

	c.must(c.service.CreateKeyRing(ctx, c.writer, "ring"))
	c.beforeNextCommand(func() { c.must(create()) })
	wantError(t, remove(true), kms.ErrKeyRingNotEmpty)
}
