package kms_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

// TestARepeatedRequestIsDoneOnce sends requests again, as a client does that got no answer.
func TestARepeatedRequestIsDoneOnce(t *testing.T) {
	c := newTestService(t)
	ctx := t.Context()
	create := func(caller kms.Caller, name string) string {
		t.Helper()
		key, err := c.service.Create(ctx, caller, kms.NewKey{Name: name})
		if err != nil {
			t.Fatal(err)
		}
		return key.ID
	}
	first := create(as(c.writer, "1"), "key")
	if again := create(as(c.writer, "1"), "key"); again != first {
		t.Error("a repeated create made another key")
	}
	for what, other := range map[string]string{
		"caller":         create(as(c.manager, "1"), "key"),
		"correlation id": create(as(c.writer, "2"), "key"),
		"body":           create(as(c.writer, "1"), "other"),
	} {
		if other == first {
			t.Errorf("a request with another %s counts as the same request", what)
		}
	}

	bulk := []kms.BulkKey{{ID: "5d4c2a1e-1111-4222-8333-444455556666", NewKey: kms.NewKey{Name: "own id"}}, {NewKey: kms.NewKey{Name: "made id"}}}
	made, err := c.service.CreateMany(ctx, as(c.writer, "bulk"), slices.Clone(bulk))
	if err != nil {
		t.Fatal(err)
	}
	if again, err := c.service.CreateMany(ctx, as(c.writer, "bulk"), slices.Clone(bulk)); err != nil || !slices.Equal(again, made) {
		t.Errorf("a repeated call has ids %v, not %v: %v", again, made, err)
	}

	versions := func() int {
		t.Helper()
		_, n, err := c.service.Versions(ctx, c.reader, first, 0, 0)
		if err != nil {
			t.Fatal(err)
		}
		return n
	}
	for _, step := range []struct {
		correlation string
		versions    int
	}{{"1", 2}, {"1", 2}, {"2", 3}, {"1", 3}} {
		if err := c.service.Rotate(ctx, as(c.writer, step.correlation), first, nil, nil); err != nil {
			t.Fatal(err)
		}
		if n := versions(); n != step.versions {
			t.Errorf("after a rotation with correlation id %s the key has %d versions, want %d", step.correlation, n, step.versions)
		}
	}

	for range 2 {
		if deleted, err := c.service.Delete(ctx, as(c.manager, "1"), first, false); err != nil || deleted.State != kms.Destroyed {
			t.Errorf("a delete returns a key in state %d, and the error %v", deleted.State, err)
		}
	}
	_, err = c.service.Delete(ctx, as(c.manager, "2"), first, false)
	wantError(t, err, kms.ErrKeyDeleted)

	c.advance(time.Minute)
	if _, err := c.service.Restore(ctx, as(c.manager, "3"), first); err != nil {
		t.Fatal(err)
	}
	if key, err := c.service.Delete(ctx, as(c.manager, "1"), first, false); err != nil || key.State == kms.Destroyed {
		t.Errorf("after a restore, the first delete was sent again: the key is in state %d, error %v", key.State, err)
	}

	late := create(as(c.writer, "late"), "key")
	c.advance(4 * time.Minute)
	if create(as(c.writer, "late"), "key") != late {
		t.Error("after 4 minutes a request is not recognized")
	}
	c.advance(2 * time.Minute)
	if create(as(c.writer, "late"), "key") == late {
		t.Error("after 6 minutes a request is still recognized")
	}
}

// TestARepeatedRequestIsRecognizedBeforeItIsChecked sends a request again when the expiration date
// in it has passed.
func TestARepeatedRequestIsRecognizedBeforeItIsChecked(t *testing.T) {
	c := newTestService(t)
	caller := c.manager
	caller.CorrelationID = "1"
	want := kms.NewKey{Name: "key", Expires: time.Unix(0, c.clock.Load()).Add(3 * time.Second)}
	create := func() (kms.Key, error) { return c.service.Create(t.Context(), caller, want) }
	createMany := func() ([]string, error) {
		return c.service.CreateMany(t.Context(), caller, []kms.BulkKey{{NewKey: want}})
	}
	createAPIKey := func() error {
		_, _, err := c.service.CreateAPIKey(t.Context(), caller, "shop", []kms.Grant{{Role: kms.RoleReader, Expires: want.Expires}, {Role: kms.RoleKeyPurge}})
		return err
	}
	key, err := create()
	if err != nil {
		t.Fatal(err)
	}
	if err := createAPIKey(); err != nil {
		t.Fatal(err)
	}
	ids, err := createMany()
	if err != nil {
		t.Fatal(err)
	}
	c.advance(4 * time.Second)
	if again, err := create(); err != nil || again.ID != key.ID {
		t.Errorf("a repeated create returns key %s, not %s: %v", again.ID, key.ID, err)
	}
	if again, err := createMany(); err != nil || !slices.Equal(again, ids) {
		t.Errorf("a repeated bulk create returns keys %s, not %s: %v", again, ids, err)
	}
	if err := createAPIKey(); err != nil {
		t.Error(err)
	}
	caller.CorrelationID = "2"
	wantError(t, createAPIKey(), kms.ErrInvalidField)
	_, err = create()
	wantError(t, err, kms.ErrInvalidField)
	_, err = createMany()
	wantError(t, err, kms.ErrInvalidField)
}

// TestARepeatedRequestReplacesItsAPIKey: the secret of the first API key is stored nowhere, so the
// repeated request makes a new API key and deletes the first one.
func TestARepeatedRequestReplacesItsAPIKey(t *testing.T) {
	c := newTestService(t)
	caller := c.manager
	create := func(correlation string) (record fsm.APIKeyRecord, secret string) {
		t.Helper()
		caller.CorrelationID = correlation
		record, secret, err := c.service.CreateAPIKey(t.Context(), caller, "shop", []kms.Grant{{Role: kms.RoleReader}})
		if err != nil {
			t.Fatal(err)
		}
		return record, secret
	}
	replaced, first := create("1")
	_, again := create("1")
	if detail := c.auditLog.last().Detail; !strings.Contains(detail, "API key "+kms.FormatID(replaced.ID)) {
		t.Errorf("the audit log does not say which API key was deleted: %s", detail)
	}
	last, other := create("2")
	for secret, isThere := range map[string]bool{first: false, again: true, other: true} {
		if _, err := c.service.IssueToken(t.Context(), secret, kms.Caller{}); (err == nil) != isThere {
			t.Errorf("a token for an API key that exists (%v): error %v", isThere, err)
		}
	}
	editRecord(c, 'i', last.ID, func(record *fsm.APIKeyRecord) { record.Name = "changed on the disk" })
	_, _, err := c.service.CreateAPIKey(t.Context(), caller, "shop", []kms.Grant{{Role: kms.RoleReader}})
	wantError(t, err, kms.ErrRecordNotAuthentic)
}

// TestRequestSentToTwoNodesIsDoneOnce sends the same request to two nodes at the same time.
func TestRequestSentToTwoNodesIsDoneOnce(t *testing.T) {
	c := newTestService(t)
	caller := c.manager
	caller.CorrelationID = "1"
	var inner error
	beforeNextCommand := func(do func() error) { c.beforeNextCommand(func() { inner = do() }) }
	var ids [2]string
	create := func(i int) error {
		key, err := c.service.Create(t.Context(), caller, kms.NewKey{Name: "key"})
		ids[i] = key.ID
		return err
	}
	beforeNextCommand(func() error { return create(0) })
	if err := create(1); err != nil || inner != nil || ids[0] != ids[1] {
		t.Errorf("two nodes created the keys %v, with the errors %v and %v", ids, inner, err)
	}
	rotate := func() error { return c.service.Rotate(t.Context(), caller, ids[0], nil, nil) }
	beforeNextCommand(rotate)
	if err := rotate(); err != nil || inner != nil {
		t.Errorf("two nodes rotated the key with the errors %v and %v", inner, err)
	}
	if _, n, err := c.service.Versions(t.Context(), c.reader, ids[0], 0, 0); n != 2 || err != nil {
		t.Errorf("the key has %d versions, want 2; error %v", n, err)
	}

	var secrets [3]string
	createAPIKey := func(i int) (err error) {
		_, secrets[i], err = c.service.CreateAPIKey(t.Context(), caller, "shop", []kms.Grant{{Role: kms.RoleReader}})
		return err
	}
	beforeNextCommand(func() error { return createAPIKey(0) })
	wantError(t, createAPIKey(1), kms.ErrOutcomeUnknown) // the caller may have got the secret of the first API key
	for sent, isThere := range []bool{true, false} {
		if _, err := c.service.IssueToken(t.Context(), secrets[0], kms.Caller{}); inner != nil || (err == nil) != isThere {
			t.Errorf("after %d more requests, the first API key exists: want %v; errors %v and %v", sent, isThere, inner, err)
		}
		if err := createAPIKey(2); err != nil {
			t.Fatal(err)
		}
	}
}

// TestRequestSentToTwoNodesInTwoPeriodsIsDoneOnce: the ids of new keys depend on the period of
// fsm.RepeatTime in which the request comes. Two nodes get the same request in different periods.
func TestRequestSentToTwoNodesInTwoPeriodsIsDoneOnce(t *testing.T) {
	for _, aliases := range [][]string{nil, {"shop"}} {
		for name, create := range map[string]func(c *testService, caller kms.Caller) (ids []string, err error){
			"one key": func(c *testService, caller kms.Caller) ([]string, error) {
				key, err := c.service.Create(t.Context(), caller, kms.NewKey{Name: "key", Aliases: aliases})
				return []string{key.ID}, err
			},
			"many keys": func(c *testService, caller kms.Caller) ([]string, error) {
				own := kms.BulkKey{ID: "5d4c2a1e-1111-4222-8333-444455556666", NewKey: kms.NewKey{Name: "own id"}}
				return c.service.CreateMany(t.Context(), caller, []kms.BulkKey{own, {NewKey: kms.NewKey{Name: "key", Aliases: aliases}}})
			},
			"many keys without own ids": func(c *testService, caller kms.Caller) ([]string, error) {
				return c.service.CreateMany(t.Context(), caller, []kms.BulkKey{{NewKey: kms.NewKey{Name: "key"}},
					{NewKey: kms.NewKey{Name: "key", Aliases: aliases}}})
			},
		} {
			for _, later := range []time.Duration{2 * time.Second, -2 * time.Second} {
				c := newTestService(t)
				c.clock.Store(time.Unix(0, c.clock.Load()).Truncate(fsm.RepeatTime).Add(fsm.RepeatTime - later/2).UnixNano())
				caller := c.writer
				caller.CorrelationID = "1"
				var first []string
				var inner error
				c.beforeNextCommand(func() {
					c.advance(later)
					first, inner = create(c, caller)
					c.advance(-later)
				})
				second, err := create(c, caller)
				if err != nil || inner != nil || !slices.Equal(first, second) {
					t.Errorf("%s, aliases %q, first node %v ahead: the nodes return the keys %v and %v, and the errors %v and %v", name, aliases, later, first,
						second, inner, err)
				}
				if keys, err := c.list(c.reader, kms.ListOptions{}); err != nil || len(keys) != len(first) {
					t.Errorf("%s, aliases %q, first node %v ahead: there are %d keys, error %v", name, aliases, later, len(keys), err)
				}
			}
		}
	}
}

// TestPayloadOfRejectedKeyIsNotReturned: before this node proposes a key, another node creates a
// key for the same request, and that key is deleted. This node must not return the payload of the
// key that it could not create.
func TestPayloadOfRejectedKeyIsNotReturned(t *testing.T) {
	c := newTestService(t)
	caller := c.manager
	caller.CorrelationID = "1"
	create := func() (kms.Key, error) {
		return c.service.Create(t.Context(), caller, kms.NewKey{Name: "key", Extractable: true})
	}
	var inner error
	c.beforeNextCommand(func() {
		first, err := create()
		_, deleted := c.service.Delete(t.Context(), c.manager, first.ID, false)
		inner = errors.Join(err, deleted)
	})
	if key, err := create(); err != nil || inner != nil || key.State != fsm.KeyDestroyed || key.Payload != nil {
		t.Errorf("create returns a key in state %d with a payload of %d bytes; errors %v and %v", key.State, len(key.Payload), inner, err)
	}
}

// TestCompletedChangeIsNotReportedAsRejected lets a role expire, or cancels the call, while a
// change is made. If the change was made, no error may say that nothing was done.
func TestCompletedChangeIsNotReportedAsRejected(t *testing.T) {
	for name, change := range map[string]func(ctx context.Context, c *testService, caller kms.Caller, key string) error{
		"create": func(ctx context.Context, c *testService, caller kms.Caller, _ string) error {
			key, err := c.service.Create(ctx, caller, kms.NewKey{Name: "another", Extractable: true})
			if err == nil && len(key.Payload) != 32 {
				t.Errorf("create answers with a payload of %d bytes", len(key.Payload))
			}
			return err
		},
		"create many": func(ctx context.Context, c *testService, caller kms.Caller, _ string) error {
			_, err := c.service.CreateMany(ctx, caller, []kms.BulkKey{{NewKey: kms.NewKey{Name: "another"}}})
			return err
		},
		"rotate": func(ctx context.Context, c *testService, caller kms.Caller, key string) error {
			return c.service.Rotate(ctx, caller, key, nil, nil)
		},
		"delete": func(ctx context.Context, c *testService, caller kms.Caller, key string) error {
			deleted, err := c.service.Delete(ctx, caller, key, false)
			if err == nil && (deleted.State != kms.Destroyed || deleted.Deletion == nil) {
				t.Errorf("delete answers with %+v", deleted)
			}
			return err
		},
	} {
		c := newTestService(t)
		key := c.mustCreate(kms.NewKey{}).ID
		signIn := func(correlation string) kms.Caller {
			caller := c.signInWith(fsm.Grant{Role: "Manager", Expires: fsm.TimeOf(time.Unix(0, c.clock.Load()).Add(time.Second))})
			caller.CorrelationID = correlation
			return caller
		}
		caller := signIn("1")
		c.beforeNextCommand(func() { c.advance(time.Second) })
		if err := change(t.Context(), c, caller, key); err != nil {
			t.Errorf("%s, while the role expires: %v", name, err)
		}
		key = c.mustCreate(kms.NewKey{}).ID
		caller = signIn("2")
		c.beforeNextCommand(func() {
			if err := change(t.Context(), c, caller, key); err != nil {
				t.Errorf("%s on the other node: %v", name, err)
			}
			c.advance(time.Second)
		})
		if err := change(t.Context(), c, caller, key); err != nil {
			t.Errorf("%s on two nodes, while the role expires: %v", name, err)
		}
		key = c.mustCreate(kms.NewKey{}).ID
		caller = signIn("3")
		ctx, cancel := context.WithCancel(t.Context())
		c.beforeNextCommand(func() {
			if err := change(ctx, c, caller, key); err != nil {
				t.Errorf("%s on the other node: %v", name, err)
			}
			cancel()
		})
		wantError(t, change(ctx, c, caller, key), kms.ErrOutcomeUnknown) // this node cannot find out that the other one has made the change
	}
}
