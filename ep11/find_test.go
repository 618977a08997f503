package ep11_test

import (
	"bytes"
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2"

	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/tests/fixtures/latescan"
)

func TestSearchesEqualAPlainScanBeforeDuringAndAfterTheUpgrade(t *testing.T) {
	f, random := newFixtureAtLevel(t, fsm.IndexLevel-1), rand.New(rand.NewPCG(1, 0))
	some := func(attributes ...ck.Attribute) ck.Template {
		values := ck.Template{}
		for _, a := range attributes {
			if n := random.IntN(4); n < 2 && a == ck.CKA_PRIVATE {
				values[a] = ck.Bool(n == 0)
			} else if n < 2 {
				values[a] = bytes.Repeat([]byte("a"), n)
			}
		}
		return values
	}
	all := map[fsm.ID]ck.Template{}
	sorted := func() []fsm.ID {
		return slices.SortedFunc(maps.Keys(all), func(a, b fsm.ID) int { return bytes.Compare(a[:], b[:]) })
	}
	for turn := range 12 {
		if turn == 4 {
			f.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
		} else if turn > 4 {
			f.cluster.MustPropose(&fsm.BuildIndexes{Limit: 12})
		}
		for range 3 {
			o, err := f.ReadObject(f.ctx, f.caller, f.login, f.store(f.heldKey(), some(ck.CKA_LABEL, ck.CKA_ID, ck.CKA_PRIVATE)))
			f.check(err)
			all[o.ID] = o.Attributes
		}
		changed, err := f.UpdateObject(f.ctx, f.caller, f.login, sorted()[random.IntN(len(all))], some(ck.CKA_LABEL, ck.CKA_ID))
		gone := sorted()[random.IntN(len(all))]
		f.check(err, f.DestroyObject(f.ctx, f.caller, f.login, gone))
		all[changed.ID] = changed.Attributes
		delete(all, gone)
		for i := range 30 {
			wanted, who := some(ck.CKA_LABEL, ck.CKA_ID, ck.CKA_PRIVATE), []fixture{f, f.withTicket(nil)}[i%2]
			if i%3 == 0 {
				wanted[ck.CKA_CLASS] = changed.Attributes[ck.CKA_CLASS]
			}
			ids := append([]fsm.ID{{}}, sorted()...)[random.IntN(3):]
			page, err := f.FindObjects(f.ctx, f.caller, who.login, wanted, ids[0])
			want := slices.DeleteFunc(ids[1:], func(id fsm.ID) bool { return !all[id].Matches(wanted) || i%2 == 1 && all[id].Is(ck.CKA_PRIVATE) })
			if err != nil || page.Total != len(all) || !slices.EqualFunc(page.Objects, want, func(o ep11.Object, id fsm.ID) bool { return o.ID == id }) {
				t.Fatalf("turn %d, %v: found %d of %d, want %d of %d (%v)", turn, wanted, len(page.Objects), page.Total, len(want), len(all), err)
			}
		}
	}
	view := f.cluster.View()
	defer view.Close()
	if !view.HasRecordLists() {
		t.Error("the test has ended before the lists were built")
	}
}

// A search fails if it reads the damaged record.
func TestASearchByLabelOrIDReadsNoOtherObject(t *testing.T) {
	f := newFixture(t)
	f.store(f.heldKey(), ck.Template{ck.CKA_LABEL: []byte("a"), ck.CKA_ID: []byte{1}, ck.CKA_PRIVATE: ck.Bool(false)})
	other := f.store(f.heldKey(), ck.Template{ck.CKA_LABEL: []byte("b"), ck.CKA_PRIVATE: ck.Bool(true)})
	f.node.EditStore(func(db *pebble.DB) error {
		return db.Set(append([]byte{'v'}, other[:]...), []byte{0xff}, pebble.NoSync)
	})
	if _, err := f.find(nil); err == nil {
		t.Fatal("the damage has no effect")
	}
	for _, wanted := range []ck.Template{{ck.CKA_LABEL: []byte("a")}, {ck.CKA_ID: []byte{1}, ck.CKA_CLASS: ck.Number(ck.CKO_SECRET_KEY)}} {
		if page, err := f.find(wanted); err != nil || len(page.Objects) != 1 {
			t.Errorf("%v: found %d objects (%v)", wanted, len(page.Objects), err)
		}
	}
	f.withTicket(nil).expectObjects("without a login", 1)
}

// Modules continue after the last object of a page, so no page but the last may be empty.
func TestALateSearchEndsItsPageAfterAnObject(t *testing.T) {
	f, late := newFixture(t), latescan.Context(t)
	for range 3 {
		f.store(f.heldKey(), nil)
	}
	var after fsm.ID
	for i := range 3 {
		page, err := f.FindObjects(late, f.caller, f.login, nil, after)
		if err != nil || len(page.Objects) != 1 || page.More != (i < 2) {
			t.Fatalf("page %d has %d objects, and More is %v (%v)", i, len(page.Objects), page.More, err)
		}
		after = page.Objects[0].ID
	}
}

// yieldCounter counts the calls of fair.Yield, each of which asks whether the context has ended.
type yieldCounter struct {
	context.Context
	count int
}

func (c *yieldCounter) Err() error { c.count++; return c.Context.Err() }

func TestASearchOffersItsTurnForEachObject(t *testing.T) {
	f := newFixture(t)
	for name, wanted := range map[string]ck.Template{"match": nil, "do not match": {ck.CKA_APPLICATION: []byte("none")}} {
		var yields [2]int
		for i := range yields {
			for range 5 {
				f.store(f.heldKey(), nil)
			}
			ctx := &yieldCounter{Context: f.ctx}
			_, err := f.FindObjects(ctx, f.caller, f.login, wanted, fsm.ID{})
			f.check(err)
			yields[i] = ctx.count
		}
		if more := yields[1] - yields[0]; more < 5 {
			t.Errorf("5 more objects that %s cause %d more yields", name, more)
		}
	}
}
