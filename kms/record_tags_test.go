package kms_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// TestForgedKeyRecordIsRejected changes the records of keys on a node's disk, and then uses the
// keys.
func TestForgedKeyRecordIsRejected(t *testing.T) {
	id := func(key kms.Key) fsm.ID {
		id, _ := kms.ParseID(key.ID)
		return id
	}
	use := func(c *testService, idOrAlias string) error {
		_, err := c.service.Wrap(t.Context(), c.reader, idOrAlias, nil, nil)
		return err
	}
	for name, test := range map[string]func(c *testService, mine, theirs kms.Key) error{
		"a deleted key is active": func(c *testService, mine, _ kms.Key) error {
			if _, err := c.service.Delete(t.Context(), c.manager, mine.ID, false); err != nil {
				t.Fatal(err)
			}
			editRecord(c, 'k', id(mine), func(k *fsm.Key) { k.State = fsm.KeyActive })
			return use(c, mine.ID)
		},
		"the record of another key": func(c *testService, mine, theirs kms.Key) error {
			var other fsm.Key
			editRecord(c, 'k', id(mine), func(k *fsm.Key) { other = *k })
			editRecord(c, 'k', id(theirs), func(k *fsm.Key) { *k = other })
			return use(c, theirs.ID)
		},
		"the alias names another key": func(c *testService, mine, _ kms.Key) error {
			other := id(mine)
			c.editStore(func(db *pebble.DB) error { return db.Set([]byte("atheirs"), other[:], pebble.NoSync) })
			return use(c, "theirs")
		},
		"the blob of another key": func(c *testService, mine, theirs kms.Key) error {
			var blob uint64
			editRecord(c, 'k', id(mine), func(k *fsm.Key) { blob = k.Versions[0].BlobNumber })
			editRecord(c, 'k', id(theirs), func(k *fsm.Key) { k.Versions[0].BlobNumber = blob }) // the tag of the record does not depend on this number
			return use(c, theirs.ID)
		},
		"the blob of another version": func(c *testService, _, theirs kms.Key) error {
			if err := c.service.Rotate(t.Context(), c.writer, theirs.ID, nil, nil); err != nil {
				t.Fatal(err)
			}
			editRecord(c, 'k', id(theirs), func(k *fsm.Key) { k.Versions[1].BlobNumber = k.Versions[0].BlobNumber })
			return use(c, theirs.ID)
		},
		"a name in a list": func(c *testService, mine, _ kms.Key) error {
			editRecord(c, 'k', id(mine), func(k *fsm.Key) { k.Metadata.Name = "theirs" })
			_, err := c.list(c.reader, kms.ListOptions{})
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newTestService(t)
			mine, theirs := c.mustCreate(kms.NewKey{Name: "mine"}), c.mustCreate(kms.NewKey{Name: "theirs", Aliases: []string{"theirs"}})
			for _, key := range []string{mine.ID, theirs.ID, "theirs"} {
				if err := use(c, key); err != nil {
					t.Fatal(err)
				}
			}
			wantError(t, test(c, mine, theirs), kms.ErrRecordNotAuthentic)
		})
	}
}

func TestForgedAPIKeyRecordIsRejected(t *testing.T) {
	for name, edit := range map[string]func(record, manager *fsm.APIKeyRecord){
		"a Reader is a Manager":    func(record, _ *fsm.APIKeyRecord) { record.Grants = []fsm.Grant{{Role: "Manager"}} },
		"the record of a Manager":  func(record, manager *fsm.APIKeyRecord) { *record = *manager },
		"another secret":           func(record, _ *fsm.APIKeyRecord) { record.Hash[0]++ },
		"a record without its tag": func(record, _ *fsm.APIKeyRecord) { record.Tag = fsm.AuthTag{} },
	} {
		t.Run(name, func(t *testing.T) {
			c := newTestService(t)
			manager, _ := c.cluster.NewAPIKey(fsm.Grant{Role: "Manager"})
			record, secret := c.cluster.NewAPIKey(fsm.Grant{Role: "Reader"})
			caller := c.signInWithSecret(secret)
			if _, err := c.list(caller, kms.ListOptions{}); err != nil {
				t.Fatal(err)
			}
			editRecord(c, 'i', record.ID, func(record *fsm.APIKeyRecord) { edit(record, &manager) })
			_, err := c.list(caller, kms.ListOptions{})
			wantError(t, err, kms.ErrRecordNotAuthentic)
			if event := c.auditLog.last(); event.Role != "" || event.Code != kms.ErrRecordNotAuthentic.Code {
				t.Errorf("the audit log has %+v", event)
			}
		})
	}
}

// TestTheFirstAPIKeyIsAuthenticatedWithTheFirstMasterKey makes an API key before there is a master
// key. The API key gets its tag when the record authentication key is made.
func TestTheFirstAPIKeyIsAuthenticatedWithTheFirstMasterKey(t *testing.T) {
	c := newServiceWithoutCallers(t, testcluster.Options{Uninitialized: true}, kms.Config{})
	first, secret, err := kms.NewAPIKey("second", []fsm.Grant{{Role: "Reader"}}, "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	c.cluster.MustPropose(&fsm.CreateAPIKey{APIKey: first})
	c.cluster.Submit(order.Init, nil)
	c.cluster.AdvanceTo(fsm.StateComplete)
	if err := c.service.EnsureSystemKeys(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := c.service.IssueToken(t.Context(), secret, kms.Caller{}); err != nil {
		t.Fatal(err)
	}
	forged, theirs, err := kms.NewAPIKey("forged", []fsm.Grant{{Role: "Manager"}}, "test", time.Now())
	if err != nil {
		t.Fatal(err)
	}
	editRecord(c, 'i', forged.ID, func(record *fsm.APIKeyRecord) { *record = forged })
	_, err = c.service.IssueToken(t.Context(), theirs, kms.Caller{})
	wantError(t, err, kms.ErrRecordNotAuthentic)
	editRecord(c, 'i', first.ID, func(record *fsm.APIKeyRecord) { record.Grants = []fsm.Grant{{Role: "Manager"}} })
	_, err = c.service.IssueToken(t.Context(), secret, kms.Caller{})
	wantError(t, err, kms.ErrRecordNotAuthentic)
}

// TestMissingAPIKeyRecordGivesNoPermission removes records from one node's disk.
func TestMissingAPIKeyRecordGivesNoPermission(t *testing.T) {
	c := newTestService(t)
	short := c.signInWith(fsm.Grant{Role: "Manager", Expires: fsm.TimeOf(time.Unix(0, c.clock.Load()).Add(time.Hour))})
	c.node.BeforePropose.Set(func(command fsm.Command) error {
		t.Errorf("a command %T was proposed", command)
		return nil
	})
	// Another node may have this API key, and its role may end later than the caller's.
	if existed, _, err := c.service.DeleteAPIKey(t.Context(), short, kms.FormatID(fsm.ID{9})); existed || err != nil {
		t.Errorf("an API key that this node does not have: existed %v, error %v", existed, err)
	}

	c = newServiceWithoutCallers(t, testcluster.Options{Uninitialized: true}, kms.Config{})
	c.editStore(func(db *pebble.DB) error { return db.DeleteRange([]byte("i"), []byte("j"), pebble.NoSync) })
	c.cluster.Submit(order.Init, nil)
	c.cluster.AdvanceTo(fsm.StateComplete)
	c.node.BeforePropose.Set(func(command fsm.Command) error { // reject the command as the other nodes would, which have the first API key
		if create, ok := command.(*fsm.CreateKey); ok && create.APIKeyDigests != nil && len(create.APIKeyDigests) == 0 {
			return fsm.ErrInvalid
		}
		return nil
	})
	wantError(t, c.service.EnsureSystemKeys(t.Context()), kms.ErrRecordNotAuthentic)
}

// TestQuarantinedRecordKeyIsNotReplaced quarantines the record authentication key. With a new key,
// the tags of all existing records would be invalid.
func TestQuarantinedRecordKeyIsNotReplaced(t *testing.T) {
	c := newTestService(t)
	key := c.systemKey("record-authentication-key")
	c.cluster.Quarantine(kms.FormatID(key.ID))
	wantError(t, c.service.EnsureSystemKeys(t.Context()), kms.ErrUnavailable)
}

// TestKeyWithManyChangesIsCached changes a key often. Its record contains the last changes, but
// must still be small enough for the cache.
func TestKeyWithManyChangesIsCached(t *testing.T) {
	c := newServiceWithoutCallers(t, testcluster.Options{}, kms.Config{RestoreAfter: 1})
	manager := c.signIn(kms.RoleManager)
	c.writer = manager
	key := c.mustCreate(kms.NewKey{Description: "a key that is deleted and restored often", Aliases: []string{"often"}})
	change := func(n int, change func(context.Context, kms.Caller, string) (kms.Key, error)) {
		t.Helper()
		c.advance(time.Second)
		manager.CorrelationID = fmt.Sprint(n)
		if _, err := change(t.Context(), manager, key.ID); err != nil {
			t.Fatal(err)
		}
	}
	for n := range 60 {
		change(2*n, func(ctx context.Context, w kms.Caller, id string) (kms.Key, error) {
			return c.service.Delete(ctx, w, id, false)
		})
		change(2*n+1, c.service.Restore)
	}
	id, _ := kms.ParseID(key.ID)
	c.node.EditStore(func(db *pebble.DB) error {
		record, closer, err := db.Get(append([]byte{'k'}, id[:]...))
		if err != nil {
			return err
		}
		if len(record) > fsm.MaxCachedSize {
			t.Errorf("the record has %d bytes, and the cache keeps at most %d", len(record), fsm.MaxCachedSize)
		}
		return closer.Close()
	})
}
