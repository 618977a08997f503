package kms_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// findAll returns the names of all keys that Find finds, with pages of one key.
func (c *testService) findAll(caller kms.Caller, o kms.FindOptions) string {
	c.t.Helper()
	var names []string
	for o.Limit = 1; ; {
		keys, next, err := c.service.Find(c.t.Context(), caller, o)
		if err != nil || len(keys) > 1 {
			c.t.Fatalf("Find returns %d keys, error %v", len(keys), err)
		}
		for _, key := range keys {
			names = append(names, key.Metadata.Name)
		}
		if o.Cursor = next; next == "" {
			return strings.Join(names, " ")
		}
	}
}

func TestFind(t *testing.T) {
	c := newTestService(t)
	soon := c.cluster.Now().Add(time.Minute)
	orders := c.mustCreate(kms.NewKey{Name: "Orders", Aliases: []string{"shop", "Payments-old"}})
	c.mustCreate(kms.NewKey{Name: "payments", Aliases: []string{"PAY", "pay-2"}})
	c.mustCreate(kms.NewKey{Name: "Éclair", Expires: soon})
	gone := c.mustCreate(kms.NewKey{Name: "Payroll"})
	if _, err := c.service.Delete(t.Context(), c.manager, gone.ID, false); err != nil {
		t.Fatal(err)
	}
	id, _ := kms.ParseID(orders.ID)
	goneID, _ := kms.ParseID(gone.ID)
	ofTwoKeys := c.signInWith(fsm.Grant{Role: "Reader", Key: id}, fsm.Grant{Role: "Manager", Key: id}, fsm.Grant{Role: "Reader", Key: goneID})
	ofKeyRing := c.signInWith(fsm.Grant{Role: "Reader", KeyRing: "default"})
	inKeyRing := c.reader
	inKeyRing.KeyRing = "default"
	c.advance(time.Minute)
	for _, test := range []struct {
		caller kms.Caller
		kms.FindOptions
		want string
	}{
		{c.reader, kms.FindOptions{}, "Orders payments Éclair"},
		{ofKeyRing, kms.FindOptions{}, "Orders payments Éclair"},
		{inKeyRing, kms.FindOptions{}, "Orders payments Éclair"},
		{ofTwoKeys, kms.FindOptions{}, "Orders"},
		{c.reader, kms.FindOptions{Text: "pAy"}, "payments Orders"},
		{ofTwoKeys, kms.FindOptions{Text: "pAy"}, "Orders"},
		{c.reader, kms.FindOptions{Text: "éC"}, "Éclair"},
		{c.reader, kms.FindOptions{Text: "ayments"}, ""},
		{c.reader, kms.FindOptions{Text: strings.ToUpper(orders.ID[:13])}, "Orders"},
		{ofTwoKeys, kms.FindOptions{Text: orders.ID}, "Orders"},
		{c.reader, kms.FindOptions{State: new(kms.Active)}, "Orders payments"},
		{c.reader, kms.FindOptions{State: new(kms.Deactivated)}, "Éclair"},
		{c.reader, kms.FindOptions{State: new(kms.Destroyed)}, "Payroll"},
		{ofTwoKeys, kms.FindOptions{State: new(kms.Destroyed), Text: "pay"}, "Payroll"},
	} {
		if got := c.findAll(test.caller, test.FindOptions); got != test.want {
			t.Errorf("%+v finds %q, want %q", test.FindOptions, got, test.want)
		}
	}
	_, cursor, err := c.service.Find(t.Context(), c.reader, kms.FindOptions{Text: "pay", Limit: 1})
	if err != nil || cursor == "" {
		t.Fatalf("the cursor is %q, error %v", cursor, err)
	}
	for _, o := range []kms.FindOptions{
		{Cursor: cursor}, {Cursor: cursor, Text: "pa"}, {Cursor: cursor, Text: "pay", State: new(kms.Active)}, {Cursor: cursor[1:], Text: "pay"},
		{Cursor: "x", Text: "pay"}, {Limit: -1}, {Limit: 201},
	} {
		_, _, err := c.service.Find(t.Context(), c.reader, o)
		wantError(t, err, kms.ErrBadQuery)
	}
}

// TestFindWithForgedState checks that somebody who writes to the disk of a node cannot make Find
// return a key for the name of another key.
func TestFindWithForgedState(t *testing.T) {
	c := newTestService(t)
	c.mustCreate(kms.NewKey{Name: "payments"})
	id, _ := kms.ParseID(c.mustCreate(kms.NewKey{Name: "other"}).ID)
	c.editStore(func(db *pebble.DB) error {
		return db.Set(append([]byte(usualGroup+"\x01pay\x00"), id[:]...), []byte{0, 0}, pebble.NoSync)
	})
	view := c.cluster.View()
	ids, _, err := view.FindKeys(fsm.KeyQuery{Text: "pay", States: []kms.State{kms.Active}, MaxReads: 9}, nil, 9)
	view.Close()
	if err != nil || len(ids) != 2 {
		t.Fatalf("the forged index finds %v, error %v", ids, err)
	}
	if got := c.findAll(c.reader, kms.FindOptions{Text: "pay"}); got != "payments" {
		t.Errorf("with a forged index, Find finds %q", got)
	}
	editRecord(c, 'k', id, func(k *fsm.Key) { k.Metadata.Name = "payroll" })
	_, _, err = c.service.Find(t.Context(), c.reader, kms.FindOptions{Text: "pay"})
	wantError(t, err, kms.ErrRecordNotAuthentic)
}

// diskNode is a node without Raft whose store is on disk. It implements kms.Proposer and
// kms.Reader.
type diskNode struct {
	store *fsm.Store
	index uint64
}

func (n *diskNode) Propose(_ context.Context, command fsm.Command) (fsm.Result, error) {
	n.index++
	data, err := fsm.Encode(command, fsm.NewRequestID(n.index-1))
	if err != nil {
		return fsm.Result{}, err
	}
	answer := n.store.Apply(&raft.Log{Index: n.index, Type: raft.LogCommand, Data: data})
	if err, failed := answer.(error); failed {
		return fsm.Result{}, err
	}
	return fsm.DecodeResult(answer.([]byte))
}

func (n *diskNode) Read(context.Context) (*fsm.View, error) { return n.store.View() }
func (n *diskNode) LocalView() (*fsm.View, error)           { return n.store.View() }

// newDiskService returns a Service whose store is on disk, and a caller who may do everything but
// purge keys.
func newDiskService(b *testing.B, now func() time.Time) (*kms.Service, kms.Caller) {
	b.Helper()
	cluster := testcluster.New(b, testcluster.Options{})
	dir := b.TempDir()
	cluster.Nodes[0].EditStore(func(from *pebble.DB) error {
		to, err := testcluster.OpenDB(vfs.Default, filepath.Join(dir, fsm.FirstSubdir))
		if err != nil {
			return err
		}
		iter, err := from.NewIter(nil)
		if err != nil {
			return err
		}
		defer iter.Close()
		for valid := iter.First(); valid; valid = iter.Next() {
			if err := to.Set(iter.Key(), iter.Value(), pebble.NoSync); err != nil {
				return err
			}
		}
		return errors.Join(to.Flush(), to.Close())
	})
	store, err := fsm.Open(fsm.Config{Dir: dir})
	if err != nil {
		b.Fatal(err)
	}
	b.Cleanup(func() { store.Close() })
	node := &diskNode{store, store.AppliedIndex()}
	service := cluster.Nodes[0].NewKMS(kms.Config{Proposer: node, Reader: node, Now: now})
	return service, cluster.SignIn(b.Context(), service, cluster.APIKey)
}

// createMany creates n keys.
func createMany(b *testing.B, service *kms.Service, caller kms.Caller, n int, next func() kms.NewKey) {
	b.Helper()
	for left := n; left > 0; left -= kms.MaxBulkKeys {
		keys := make([]kms.BulkKey, min(left, kms.MaxBulkKeys))
		for i := range keys {
			keys[i].NewKey = next()
		}
		if _, err := service.CreateMany(b.Context(), caller, keys); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkCreateMany measures how long it takes to create one of many keys, without the network
// and Raft.
func BenchmarkCreateMany(b *testing.B) {
	service, caller := newDiskService(b, time.Now)
	createMany(b, service, caller, b.N, func() kms.NewKey { return kms.NewKey{Name: fmt.Sprintf("Tenant %06d", rand.IntN(1e6))} })
}

var findKeys = flag.Int("find-keys", 1_000_000, "keys for BenchmarkFind, at least 20,000")

// BenchmarkFind measures pages of Find with a million keys on disk: a third of them expire, one in
// 100 has expired, one in 10 has an alias, and one in 1,000 is deleted.
func BenchmarkFind(b *testing.B) {
	now, made := time.Now(), 0
	service, manager := newDiskService(b, func() time.Time { return now })
	createMany(b, service, manager, *findKeys, func() kms.NewKey {
		made++
		key := kms.NewKey{Name: fmt.Sprintf("Tenant %06d", rand.IntN(1e6))}
		switch {
		case made%100 == 0:
			key.Expires = now.Add(time.Minute)
		case made%3 == 0:
			key.Expires = now.Add(time.Hour)
		case made%10 == 0:
			key.Aliases = []string{fmt.Sprintf("alias-%06d", made)}
		}
		return key
	})
	var deleted []string
	for i := range 1000 {
		keys, _, err := service.Find(b.Context(), manager, kms.FindOptions{Text: fmt.Sprintf("tenant %03d", i), Limit: 1})
		if err == nil {
			_, err = service.Delete(b.Context(), manager, keys[0].ID, false)
		}
		if err != nil {
			b.Fatal(err)
		}
		deleted = append(deleted, keys[0].ID)
	}
	for _, page := range []struct {
		name    string
		passed  time.Duration // since the keys were created
		options func(random int) kms.FindOptions
	}{
		{"all", 0, func(int) kms.FindOptions { return kms.FindOptions{} }},
		{"name", 0, func(i int) kms.FindOptions { return kms.FindOptions{Text: fmt.Sprintf("tenant %03d", i)} }},
		{"name-200", 0, func(i int) kms.FindOptions { return kms.FindOptions{Text: fmt.Sprintf("tenant %03d", i), Limit: 200} }},
		{"alias", 0, func(i int) kms.FindOptions { return kms.FindOptions{Text: fmt.Sprintf("alias-%03d", i)} }},
		{"id", 0, func(i int) kms.FindOptions { return kms.FindOptions{Text: deleted[i][:8], State: new(kms.Destroyed)} }},
		{"deleted", 0, func(int) kms.FindOptions { return kms.FindOptions{State: new(kms.Destroyed)} }},
		{"expired", time.Minute, func(int) kms.FindOptions { return kms.FindOptions{State: new(kms.Deactivated)} }},
		{"none-expired", 0, func(int) kms.FindOptions { return kms.FindOptions{State: new(kms.Deactivated)} }},
	} {
		b.Run(page.name, func(b *testing.B) {
			created := now
			now = now.Add(page.passed)
			defer func() { now = created }()
			longest := time.Duration(0)
			for b.Loop() {
				start := time.Now()
				if _, _, err := service.Find(b.Context(), manager, page.options(rand.IntN(1000))); err != nil {
					b.Fatal(err)
				}
				longest = max(longest, time.Since(start))
			}
			b.ReportMetric(float64(longest.Microseconds())/1000, "longest-ms")
		})
	}
}
