package kms_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/fsm"
	"tumbler/kms"
)

func TestRootKeyWrapsAndUnwraps(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{Name: "orders", Aliases: []string{"orders-key"}})
	secret := []byte("a data key of 32 bytes, or so ..")
	wrapped := c.mustWrap(key.ID, secret, "tenant", "7")
	if wrapped.Plaintext != nil || wrapped.Version.ID != key.ID {
		t.Fatalf("wrap returned %+v", wrapped)
	}
	if got := c.mustUnwrap("orders-key", wrapped.Ciphertext, "tenant", "7"); !bytes.Equal(got.Plaintext, secret) || got.Ciphertext != "" {
		t.Fatalf("unwrap returned %+v", got)
	}
	for name, aad := range map[string][]string{"none": nil, "joined": {"tenant7"}, "split elsewhere": {"tenant7", ""}, "order": {"7", "tenant"}} {
		_, err := c.service.Unwrap(t.Context(), c.reader, key.ID, wrapped.Ciphertext, aad)
		if err == nil {
			t.Errorf("aad %s: the ciphertext was unwrapped", name)
		}
		wantError(t, err, kms.ErrInvalidCiphertext)
	}
	other := c.mustCreate(kms.NewKey{})
	_, err := c.service.Unwrap(t.Context(), c.reader, other.ID, wrapped.Ciphertext, []string{"tenant", "7"})
	wantError(t, err, kms.ErrInvalidCiphertext)
}

func TestWrapWithoutPlaintextMakesOne(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	one, two := c.mustWrap(key.ID, nil), c.mustWrap(key.ID, nil)
	if len(one.Plaintext) != 32 || bytes.Equal(one.Plaintext, two.Plaintext) {
		t.Fatalf("wrap made the plaintexts %x and %x", one.Plaintext, two.Plaintext)
	}
	if got := c.mustUnwrap(key.ID, one.Ciphertext).Plaintext; !bytes.Equal(got, one.Plaintext) {
		t.Fatal("unwrap returns another plaintext")
	}
}

func TestStandardKeyGivesItsPayloadAndRootKeyDoesNot(t *testing.T) {
	c := newTestService(t)
	payload := bytes.Repeat([]byte("x"), kms.MaxStandardPayload)
	standard := c.mustCreate(kms.NewKey{Extractable: true, Payload: bytes.Clone(payload)})
	if !bytes.Equal(standard.Payload, payload) {
		t.Fatal("create does not answer with the payload")
	}
	got, err := c.service.Get(t.Context(), c.writer, standard.ID)
	if err != nil || !bytes.Equal(got.Payload, payload) || !got.Imported {
		t.Fatalf("get: %v, %+v", err, got.Imported)
	}
	if got, err := c.service.Metadata(t.Context(), c.reader, standard.ID); err != nil || got.Payload != nil {
		t.Fatalf("metadata: %v, payload %d bytes", err, len(got.Payload))
	}
	_, err = c.service.Wrap(t.Context(), c.reader, standard.ID, nil, nil)
	wantError(t, err, kms.ErrRootKeyRequired)
	root := c.mustCreate(kms.NewKey{Payload: bytes.Repeat([]byte("k"), 16)})
	if got, err := c.service.Get(t.Context(), c.writer, root.ID); err != nil || got.Payload != nil {
		t.Fatalf("get of a root key: %v, payload %d bytes", err, len(got.Payload))
	}
}

func TestImportedPayloadIsErased(t *testing.T) {
	c := newTestService(t)
	payload := bytes.Repeat([]byte("k"), 32)
	c.mustCreate(kms.NewKey{Payload: payload})
	if !bytes.Equal(payload, make([]byte, 32)) {
		t.Fatal("the payload was not erased")
	}
}

func TestLimits(t *testing.T) {
	c := newTestService(t)
	for name, want := range map[string]kms.NewKey{
		"no name":                   {},
		"short name":                {Name: "a"},
		"long name":                 {Name: strings.Repeat("n", 91)},
		"control character":         {Name: "a\nb"},
		"broken text":               {Name: "ab\xff"},
		"short description":         {Name: "key", Description: "d"},
		"long description":          {Name: "key", Description: strings.Repeat("d", 241)},
		"root payload of 17":        {Name: "key", Payload: make([]byte, 17)},
		"empty payload":             {Name: "key", Payload: []byte{}},
		"long standard payload":     {Name: "key", Extractable: true, Payload: make([]byte, 7501)},
		"six aliases":               {Name: "key", Aliases: []string{"a1", "a2", "a3", "a4", "a5", "a6"}},
		"alias twice":               {Name: "key", Aliases: []string{"a1", "a1"}},
		"alias with a slash":        {Name: "key", Aliases: []string{"a/b"}},
		"alias like an id":          {Name: "key", Aliases: []string{"11220000-0000-0000-0000-00000000000a"}},
		"expired before it is made": {Name: "key", Expires: time.Unix(1, 0)},
		"tag of one character":      {Name: "key", Tags: []string{"t"}},
	} {
		_, err := c.service.Create(t.Context(), c.writer, want)
		if err == nil {
			t.Errorf("%s: the key was created", name)
			continue
		}
		wantError(t, err, kms.ErrInvalidField)
	}
	key := c.mustCreate(kms.NewKey{Name: strings.Repeat("é", 90), Description: "dd", Aliases: []string{"a1", "a2", "a3", "a4", "a5"}})
	_, err := c.service.Wrap(t.Context(), c.reader, key.ID, make([]byte, 7501), nil)
	wantError(t, err, kms.ErrInvalidField)
	_, err = c.service.Wrap(t.Context(), c.reader, key.ID, nil, []string{strings.Repeat("a", 256)})
	wantError(t, err, kms.ErrInvalidField)
	want := kms.NewKey{Name: "key", Aliases: []string{"new", "a1"}}
	taken := kms.ErrAliasTaken.WithDetail(`another key has the alias "a1"`)
	wantError(t, errorOf(c.service.Create(t.Context(), c.writer, want)), taken)
	wantError(t, errorOf(c.service.CreateMany(t.Context(), c.writer, []kms.BulkKey{{NewKey: want}})), taken)
}

func TestDeleteKeepsUntilPurged(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	wrapped := c.mustWrap(key.ID, nil)
	deleted, err := c.service.Delete(t.Context(), c.manager, key.ID, false)
	if err != nil || deleted.State != kms.Destroyed || deleted.Deletion == nil {
		t.Fatalf("delete: %v, %+v", err, deleted)
	}
	_, err = c.service.Unwrap(t.Context(), c.reader, key.ID, wrapped.Ciphertext, nil)
	if wantError(t, err, kms.ErrKeyState); !strings.Contains(err.Error(), "was deleted; it must be restored first") {
		t.Error(err)
	}
	standard := c.mustCreate(kms.NewKey{Extractable: true})
	c.must(errorOf(c.service.Delete(t.Context(), c.manager, standard.ID, false)))
	if got, err := c.service.Get(t.Context(), c.writer, standard.ID); err != nil || got.State != kms.Destroyed || got.Payload != nil {
		t.Errorf("a deleted standard key reads as %+v, error %v", got, err)
	}
	_, err = c.service.Delete(t.Context(), c.manager, key.ID, false)
	wantError(t, err, kms.ErrKeyDeleted)
	_, err = c.service.Restore(t.Context(), c.manager, key.ID)
	if wantError(t, err, kms.ErrTooEarly); !strings.Contains(err.Error(), "can be restored from 2026-05-04T03:02:31Z on") {
		t.Error(err)
	}
	c.advance(31 * time.Second)
	if restored, err := c.service.Restore(t.Context(), c.manager, key.ID); err != nil || restored.State != kms.Active {
		t.Fatalf("restore: %v, state %d", err, restored.State)
	}
	if got := c.mustUnwrap(key.ID, wrapped.Ciphertext); !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
		t.Fatal("a restored key unwraps another plaintext")
	}
	_, err = c.service.Purge(t.Context(), c.purger, key.ID)
	wantError(t, err, kms.ErrKeyState)
	if _, err := c.service.Delete(t.Context(), c.manager, key.ID, false); err != nil {
		t.Fatal(err)
	}
	_, err = c.service.Purge(t.Context(), c.purger, key.ID)
	if wantError(t, err, kms.ErrTooEarly); !strings.Contains(err.Error(), "can be purged from 2026-05-04T07:02:32Z on") {
		t.Error(err)
	}
	c.advance(-60 * 24 * time.Hour) // the clocks of most nodes were wrong, and are corrected
	_, err = c.service.Purge(t.Context(), c.signIn(kms.RoleKeyPurge), key.ID)
	wantError(t, err, kms.ErrTooEarly)
	if _, err := c.service.Restore(t.Context(), c.signIn(kms.RoleManager), key.ID); err != nil {
		t.Fatalf("cannot restore a key whose deletion is in the future: %v", err)
	}
	if _, err := c.service.Delete(t.Context(), c.signIn(kms.RoleManager), key.ID, false); err != nil {
		t.Fatal(err)
	}
	c.advance(4 * time.Hour)
	if _, err := c.service.Purge(t.Context(), c.signIn(kms.RoleKeyPurge), key.ID); err != nil {
		t.Fatal(err)
	}
	_, err = c.service.Metadata(t.Context(), c.signIn(kms.RoleManager), key.ID)
	wantError(t, err, kms.ErrKeyNotFound)
}

func TestRotatedKeyUnwrapsAndRewrapsOldCiphertexts(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{})
	old := c.mustWrap(key.ID, nil, "aad")
	if err := c.service.Rotate(t.Context(), c.writer, key.ID, nil, nil); err != nil {
		t.Fatal(err)
	}
	got := c.mustUnwrap(key.ID, old.Ciphertext, "aad")
	if !bytes.Equal(got.Plaintext, old.Plaintext) || got.Version.ID != key.ID || got.RewrappedVersion == nil || got.RewrappedVersion.ID == key.ID {
		t.Fatalf("unwrap returned %+v", got)
	}
	again := c.mustUnwrap(key.ID, got.Ciphertext, "aad")
	if !bytes.Equal(again.Plaintext, old.Plaintext) || again.RewrappedVersion != nil {
		t.Fatalf("unwrap of the rewrapped ciphertext returned %+v", again)
	}
	rewrapped, err := c.service.Rewrap(t.Context(), c.reader, key.ID, old.Ciphertext, []string{"aad"})
	if err != nil || rewrapped.Plaintext != nil || !bytes.Equal(c.mustUnwrap(key.ID, rewrapped.Ciphertext, "aad").Plaintext, old.Plaintext) {
		t.Fatalf("rewrap: %v, %+v", err, rewrapped)
	}
	versions, total, err := c.service.Versions(t.Context(), c.reader, key.ID, 0, 0)
	if err != nil || total != 2 || versions[0].ID != rewrapped.RewrappedVersion.ID || versions[1].ID != key.ID {
		t.Fatalf("versions: %v, %d, %+v", err, total, versions)
	}
	wantError(t, c.service.Rotate(t.Context(), c.writer, key.ID, make([]byte, 32), nil), kms.ErrInvalidField)
	imported := c.mustCreate(kms.NewKey{Payload: bytes.Repeat([]byte("k"), 24)})
	wantError(t, c.service.Rotate(t.Context(), c.writer, imported.ID, nil, nil), kms.ErrPayloadRequired)
	if err := c.service.Rotate(t.Context(), c.writer, imported.ID, bytes.Repeat([]byte("l"), 32), nil); err != nil {
		t.Fatal(err)
	}
}

func TestExpiredKeyUnwrapsButDoesNotWrap(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{Expires: time.Unix(0, c.clock.Load()).Add(time.Minute)})
	wrapped := c.mustWrap(key.ID, nil)
	c.advance(time.Minute)
	_, err := c.service.Wrap(t.Context(), c.reader, key.ID, nil, nil)
	wantError(t, err, kms.ErrKeyState)
	c.mustUnwrap(key.ID, wrapped.Ciphertext)
	listed, err := c.list(c.reader, kms.ListOptions{States: []kms.State{kms.Deactivated}})
	if err != nil || len(listed) != 1 || listed[0].State != kms.Deactivated {
		t.Fatalf("list of deactivated keys: %v, %+v", err, listed)
	}
}

func TestListFiltersPagesAndSorts(t *testing.T) {
	c := newTestService(t)
	for _, name := range []string{"beta", "alpha", "gamma", "alphabet"} {
		c.mustCreate(kms.NewKey{Name: name, Extractable: name == "gamma", Aliases: []string{"alias-" + name}})
		c.advance(time.Second)
	}
	gone := c.mustCreate(kms.NewKey{Name: "gone"})
	if _, err := c.service.Delete(t.Context(), c.manager, gone.ID, false); err != nil {
		t.Fatal(err)
	}
	yes := true
	for _, test := range []struct {
		options kms.ListOptions
		want    string
	}{
		{kms.ListOptions{Sort: "creationDate"}, "beta alpha gamma alphabet"},
		{kms.ListOptions{Sort: "creationDate", Limit: 2, Offset: 1}, "alpha gamma"},
		{kms.ListOptions{Offset: 9}, ""},
		{kms.ListOptions{Extractable: &yes}, "gamma"},
		{kms.ListOptions{States: []kms.State{kms.Destroyed}}, "gone"},
		{kms.ListOptions{Search: "ALPHA,", Sort: "name"}, "alpha alphabet"},
		{kms.ListOptions{Search: "exact:alpha"}, "alpha"},
		{kms.ListOptions{Search: "exact:ALIAS-alpha"}, "alpha"},
		{kms.ListOptions{Search: "exact:gone", States: []kms.State{kms.Destroyed}}, "gone"},
		{kms.ListOptions{Search: "not:exact:alpha", Sort: "name"}, "alphabet beta gamma"},
		{kms.ListOptions{Search: "not:name:alpha", Sort: "name"}, "beta gamma"},
		{kms.ListOptions{Search: "alias:exact:alias-beta"}, "beta"},
		{kms.ListOptions{Search: "escape:not:alpha"}, ""},
		{kms.ListOptions{Search: "name"}, ""},
		{kms.ListOptions{Search: "name:not"}, ""},
		{kms.ListOptions{Sort: "-creationDate", Limit: 2, Offset: 1}, "gamma alpha"},
		{kms.ListOptions{Sort: "extractable,name"}, "alpha alphabet beta gamma"},
	} {
		keys, err := c.list(c.reader, test.options)
		var names []string
		for _, k := range keys {
			names = append(names, k.Metadata.Name)
		}
		if got := strings.Join(names, " "); err != nil || got != test.want {
			t.Errorf("%+v: %v, got %q, want %q", test.options, err, got, test.want)
		}
	}
	var pages []string
	for offset := range 5 {
		page, err := c.list(c.reader, kms.ListOptions{Limit: 1, Offset: offset})
		if err != nil || len(page) > 1 {
			t.Fatalf("page %d: %v, %d keys", offset, err, len(page))
		}
		for _, k := range page {
			pages = append(pages, k.Metadata.Name)
		}
	}
	slices.Sort(pages)
	if got := strings.Join(pages, " "); got != "alpha alphabet beta gamma" {
		t.Errorf("the pages with one key each have the keys %q", got)
	}
	for _, bad := range []kms.ListOptions{{Limit: 5001}, {Limit: -1}, {Offset: -1}, {Sort: "colour"}, {Search: "not:"}} {
		_, err := c.list(c.reader, bad)
		wantError(t, err, kms.ErrBadQuery)
	}
	if listed, _ := c.list(c.reader, kms.ListOptions{}); slices.ContainsFunc(listed, func(k kms.Key) bool { return k.Metadata.Name == "token-signing-key" }) {
		t.Error("a system internal key is listed")
	}
}

func TestTheTotalIsTheLengthOfTheWholeList(t *testing.T) {
	c := newTestService(t)
	c.mustCreate(kms.NewKey{Name: "standard", Extractable: true})
	c.mustCreate(kms.NewKey{Expires: time.Unix(0, c.clock.Load()).Add(time.Minute)})
	if _, err := c.service.Delete(t.Context(), c.manager, c.mustCreate(kms.NewKey{}).ID, false); err != nil {
		t.Fatal(err)
	}
	id, _ := kms.ParseID(c.mustCreate(kms.NewKey{}).ID)
	c.advance(2 * time.Minute)
	inOtherRing := c.reader
	inOtherRing.KeyRing = "other"
	if err := c.service.CreateKeyRing(t.Context(), c.manager, "other"); err != nil {
		t.Fatal(err)
	}
	for n, caller := range []kms.Caller{c.reader, inOtherRing, c.signInWith(fsm.Grant{Role: "Reader", Key: id})} {
		for _, o := range []kms.ListOptions{
			{}, {Sort: "name"}, {Search: "standard"}, {Filter: "extractable=true"}, {Extractable: new(true)},
			{States: []kms.State{kms.Active}}, {States: []kms.State{kms.Deactivated}}, {States: []kms.State{kms.Destroyed}},
			{States: []kms.State{kms.Active, kms.Active, kms.Deactivated, kms.Destroyed}},
		} {
			all, listErr := c.list(caller, o)
			o.Limit, o.Count = 1, true
			page, err := c.service.List(t.Context(), caller, o)
			if listErr != nil || err != nil {
				t.Fatal(listErr, err)
			}
			if page.Close(); *page.Total != len(all) {
				t.Errorf("caller %d, %+v: the total is %d, want %d", n, o, *page.Total, len(all))
			}
		}
	}
}

func TestConcurrentChangeIsAConflict(t *testing.T) {
	c := newTestServiceWithTimeout(t, 10*time.Millisecond)
	key := c.mustCreate(kms.NewKey{})
	c.node.BeforePropose.Set(func(command fsm.Command) error { return fsm.ErrRevisionConflict })
	_, err := c.service.Delete(t.Context(), c.manager, key.ID, false)
	wantError(t, err, kms.ErrConflict)
}

func TestCreateMany(t *testing.T) {
	c := newTestService(t)
	payload := bytes.Repeat([]byte{7}, 32)
	const mine = "5d4c2a1e-9f1b-4c7e-8f53-2f1f0a6f6f10"
	want := []kms.BulkKey{
		{NewKey: kms.NewKey{Name: "made here"}},
		{ID: mine, NewKey: kms.NewKey{Name: "brought", Aliases: []string{"brought"}, Payload: bytes.Clone(payload)}},
		{NewKey: kms.NewKey{Name: "standard", Extractable: true, Payload: []byte("open")}},
	}
	ids, err := c.service.CreateMany(t.Context(), c.writer, want)
	if err != nil || len(ids) != 3 || ids[1] != mine {
		t.Fatalf("the new keys are %v, error %v", ids, err)
	}
	if bytes.Equal(want[1].Payload, payload) {
		t.Error("a payload was not erased")
	}
	for _, id := range ids[:2] {
		wrapped := c.mustWrap(id, []byte("data"))
		if got := c.mustUnwrap(id, wrapped.Ciphertext); string(got.Plaintext) != "data" {
			t.Errorf("key %s gave back %q", id, got.Plaintext)
		}
	}
	standard, err := c.service.Get(t.Context(), c.writer, ids[2])
	if err != nil || string(standard.Payload) != "open" || !standard.Imported {
		t.Errorf("the standard key is %+v, %v", standard, err)
	}
	if made, err := c.service.Metadata(t.Context(), c.reader, ids[0]); err != nil || made.Imported {
		t.Errorf("the key made here is %+v, %v", made, err)
	}
	_, err = c.service.CreateMany(t.Context(), c.writer, []kms.BulkKey{{NewKey: kms.NewKey{Name: "new"}}, {ID: mine, NewKey: kms.NewKey{Name: "again"}}})
	wantError(t, err, kms.ErrKeyExists)
}

func TestCreateManyErrorNamesTheKey(t *testing.T) {
	c := newTestService(t)
	good := func() kms.BulkKey { return kms.BulkKey{NewKey: kms.NewKey{Name: "good"}} }
	large := make([]kms.BulkKey, 200)
	for i := range large {
		large[i] = kms.BulkKey{NewKey: kms.NewKey{Name: "large", Extractable: true, Payload: make([]byte, kms.MaxStandardPayload)}}
	}
	for name, tc := range map[string]struct {
		want []kms.BulkKey
		is   *kms.Error
		says string
	}{
		"none":         {nil, kms.ErrBadBody, "0 keys"},
		"too many":     {make([]kms.BulkKey, kms.MaxBulkKeys+1), kms.ErrBadBody, fmt.Sprint(kms.MaxBulkKeys)},
		"too large":    {large, kms.ErrBodyTooLarge, "at most"},
		"a bad name":   {[]kms.BulkKey{good(), {NewKey: kms.NewKey{Name: "x"}}}, kms.ErrInvalidField, "resources[1]: name"},
		"a bad id":     {[]kms.BulkKey{good(), {ID: "no", NewKey: kms.NewKey{Name: "xx"}}}, kms.ErrInvalidField, "resources[1]: id"},
		"a short root": {[]kms.BulkKey{{NewKey: kms.NewKey{Name: "xx", Payload: []byte{1}}}}, kms.ErrInvalidField, "resources[0]: payload"},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := c.service.CreateMany(t.Context(), c.writer, tc.want)
			wantError(t, err, tc.is)
			if !strings.Contains(err.Error(), tc.says) {
				t.Errorf("the error does not contain %q: %v", tc.says, err)
			}
		})
	}
	_, err := c.service.CreateMany(t.Context(), c.reader, []kms.BulkKey{good()})
	wantError(t, err, kms.ErrForbidden)
}
