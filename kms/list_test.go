package kms_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// namesByCursor returns the names on all pages, each of which has at most one key.
func (c *testService) namesByCursor(caller kms.Caller, o kms.ListOptions) (names []string) {
	c.t.Helper()
	for o.Cursor, o.Limit = "start", 1; o.Cursor != ""; {
		page, err := c.service.List(c.t.Context(), caller, o)
		c.must(err)
		c.must(page.Each(func(k kms.Key) error { names = append(names, k.Metadata.Name); return nil }))
		page.Close()
		if id, isID := kms.ParseID(page.Next); isID { // the caller must know that key anyway
			c.must(errorOf(c.service.Metadata(c.t.Context(), caller, kms.FormatID(id))))
		}
		o.Cursor = page.Next
	}
	return names
}

func TestCursorsShowOnlyTheKeysOfATeam(t *testing.T) {
	c := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1}, kms.Config{})
	c.writer = c.signIn(kms.RoleManager)
	c.must(c.service.CreateKeyRing(t.Context(), c.writer, "team"))
	var ids []fsm.ID
	for i := range 40 {
		if i == 35 {
			c.writer.KeyRing = "team"
		}
		id, _ := kms.ParseID(c.mustCreate(kms.NewKey{Name: fmt.Sprint("k", i)}).ID)
		ids = append(ids, id)
	}
	team := c.signInWith(fsm.Grant{Role: "Reader", KeyRing: "team"}, fsm.Grant{Role: "Reader", Key: ids[0]},
		fsm.Grant{Role: "Reader", Key: ids[39]}, fsm.Grant{Role: "Reader", KeyRing: "default", Expires: fsm.TimeOf(c.cluster.Now().Add(time.Second))})
	c.advance(2 * time.Second)
	for _, next := range []fsm.Command{&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel}, &fsm.BuildIndexes{Limit: 20}, &fsm.BuildIndexes{Limit: 999}} {
		c.cluster.MustPropose(next)
		for ring, want := range map[string]string{"": "k0 k35 k36 k37 k38 k39", "default": "k0", "none": ""} {
			team.KeyRing = ring
			byID, byName := c.namesByCursor(team, kms.ListOptions{}), c.namesByCursor(team, kms.ListOptions{Sort: "state,name"})
			if slices.Sort(byID); strings.Join(byName, " ") != want || !slices.Equal(byID, byName) {
				t.Errorf("after %+v, the team sees %v and %v in key ring %q", next, byID, byName, ring)
			}
		}
	}
	for _, o := range []kms.ListOptions{{Cursor: "x"}, {Cursor: "start", Offset: 1}, {Skim: true}, {Cursor: "start", Search: "k", Count: true},
		{Cursor: kms.FormatID(ids[0]), Sort: "name"}} {
		wantError(t, errorOf(c.list(team, o)), kms.ErrBadQuery)
	}
}

// usualGroup is the beginning of the index entries of unchanged root keys in the default key ring.
const usualGroup = "2\x01\x01\x23/default\x00"

func TestAForgedIndexAddsNoKeyToAList(t *testing.T) {
	c := newTestService(t)
	c.mustCreate(kms.NewKey{})
	deleted := c.mustCreate(kms.NewKey{}).ID
	c.mustDelete(deleted)
	id, _ := kms.ParseID(deleted)
	c.editStore(func(db *pebble.DB) error {
		return db.Set(append([]byte(usualGroup+"\x03"), id[:]...), nil, pebble.NoSync)
	})
	wantError(t, errorOf(c.list(c.reader, kms.ListOptions{})), kms.ErrRecordNotAuthentic)
	if names, _, err := c.service.TransitNames(t.Context(), c.reader, "", 9); err != nil || len(names) != 1 {
		t.Errorf("transit lists %v, error %v", names, err)
	}
}
