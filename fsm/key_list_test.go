package fsm

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/internal/format/keylist"
	"tumbler/tests/fixtures/latescan"
)

// listedKeys makes random changes and lists. Many keys have the same name or date.
type listedKeys struct{ randomKeys }

func newListedKeys(t *testing.T, level uint32, seed uint64) *listedKeys {
	t.Helper()
	w := &testCluster{t: t, store: openStore(t, t.TempDir()), other: openStore(t, t.TempDir()), index: 1}
	for _, s := range []*Store{w.store, w.other} {
		require.NoError(t, s.ApplyImport(Import{Index: 1, Cluster: &Cluster{ID: ID{1}, FeatureLevel: level, Pattern: Pattern{1}, Epochs: Epochs{Current: 1}}}))
	}
	return &listedKeys{randomKeys{testCluster: w, random: rand.New(rand.NewPCG(seed, 0))}}
}

func (r *listedKeys) oneIn(n int) bool { return r.random.IntN(n) == 0 }
func (r *listedKeys) date() Time       { return Time(r.random.IntN(40) - 2) }
func (r *listedKeys) anyID() ID        { return r.ids[r.random.IntN(len(r.ids))] }
func (r *listedKeys) ring() string     { return r.pick("default", "default", "a", "ab") }
func (r *listedKeys) name() string {
	return r.pick(r.text(), "same", "k", "K", "\u212a") + r.pick("x", "xy")
}

func (r *listedKeys) alias() string {
	return r.pick("", "", "m/", "m/n/", "transit/") + r.name() + r.pick("", "", "_dot_a", "0")
}

func (r *listedKeys) bulk(count int, at Time, metadata func(i int) KeyMetadata) *CreateKeys {
	c := &CreateKeys{Patterns: []Pattern{{1}}, Class: ClassKMS, At: at}
	for i := range count {
		id := ID(append(u64(r.random.Uint64()), u64(r.random.Uint64())...))
		c.Keys, r.ids = append(c.Keys, BulkKey{Key: id, Metadata: metadata(i), Blobs: [][]byte{{1}}}), append(r.ids, id)
	}
	return c
}

func (r *listedKeys) anyChange() Command {
	id, at, material := r.anyID(), r.date(), Material{Blobs: []PatternBlob{{Pattern{1}, []byte{1}}}}
	switch r.random.IntN(10) {
	case 0, 1, 2:
		c := r.bulk(1, at, func(int) KeyMetadata {
			return KeyMetadata{Name: r.name(), KeyRing: r.ring(), Extractable: r.oneIn(4), Expires: r.date() * Time(r.random.IntN(2))}
		}).CommandAt(0)
		c.State, c.Material, c.Imported = KeyState(r.random.IntN(4)), material, r.oneIn(4)
		return c
	case 3:
		return &AddKeyVersion{Key: id, Material: material, At: at, Imported: r.oneIn(3)}
	case 4:
		return &UpdateKey{Key: id, At: at, KeyRing: r.pick("", "default"), State: KeyState(r.random.IntN(3))}
	case 5, 6:
		return &Group{[]GroupedCommand{{&UpdateKey{Key: id, At: at, AddAlias: r.alias()}}, {&UpdateKey{Key: id, At: at, AddAlias: r.alias()}}}}
	case 7:
		return &SweepPurged{Limit: 2}
	}
	then := []Command{&RestoreKey{Key: id, At: r.date()}, &PurgeKey{Key: id}, &DeleteKey{Key: id}}[r.random.IntN(3)]
	return &Group{[]GroupedCommand{{&DeleteKey{Key: id, At: at}}, {then}}}
}

func exactly(text string) func(string, []string) bool {
	return func(name string, aliases []string) bool {
		return slices.Contains(strings.Fields(strings.ToLower(name+" "+strings.Join(aliases, " "))), text)
	}
}

func (r *listedKeys) anyQuery() keylist.Query {
	q := keylist.Query{Now: int64(r.date()), Limit: 1 + r.random.IntN(60), Count: r.oneIn(2)}
	q.States = slices.DeleteFunc([]uint8{0, 1, 2, 3, 5}, func(uint8) bool { return r.oneIn(4) })
	if r.oneIn(2) {
		q.KeyRings, q.Keys = []string{r.ring(), r.ring()}[:r.random.IntN(3)], []ID{r.anyID(), r.ids[0], r.ids[0], {9}}
	}
	for range r.random.IntN(3) {
		from, kind := int64(r.date()), r.random.Int64N(2)
		date := []keylist.Property{keylist.Created, keylist.Expires, keylist.Property(r.random.IntN(5))}[r.random.IntN(3)]
		q.Ranges = append(q.Ranges, []keylist.Range{
			{Of: date}, {Of: keylist.Extractable, Min: kind, Max: kind}, {Of: date, Min: from, Max: from + 3, NotZero: true},
			{Of: date, Min: from, Max: math.MaxInt64, NotZero: true}, {Of: date, Min: math.MinInt64, Max: from, NotZero: true},
		}[r.random.IntN(5)])
	}
	for _, p := range r.random.Perm(int(keylist.ID) + 1)[:r.random.IntN(4)] {
		q.Order = append(q.Order, keylist.Sort{By: keylist.Property(p), Descending: r.oneIn(2)})
	}
	switch r.random.IntN(8) {
	case 0:
		q.Exact = strings.ToLower(r.name())
		q.Match = exactly(q.Exact)
	case 1:
		q.Match = func(name string, _ []string) bool { return strings.Contains(name, "y") }
	}
	return q
}

func numberOf(k *Key, p keylist.Property) int64 {
	last := k.Versions[len(k.Versions)-1]
	return [...]int64{
		int64(k.Created.At), int64(k.Updated.At), int64(k.Deleted.At), int64(k.Metadata.Expires),
		int64(last.Created.At) * oneIf(len(k.Versions) > 1), int64(k.State), oneIf(k.Metadata.Extractable), oneIf(last.Imported), 0, 0,
	}[p]
}

// plainList answers a query from the visible records, which are sorted by id.
func plainList(visible []*Key, q keylist.Query) (ids []ID) {
	keys := slices.DeleteFunc(slices.Clone(visible), func(k *Key) bool {
		return !slices.Contains(q.States, uint8(k.StateAt(Time(q.Now)))) || q.Match != nil && !q.Match(k.Metadata.Name, k.Metadata.Aliases) ||
			slices.ContainsFunc(q.Ranges, func(r keylist.Range) bool { return !r.Has(numberOf(k, r.Of)) })
	})
	for _, s := range slices.Backward(q.Order) {
		slices.SortStableFunc(keys, func(a, b *Key) int {
			if s.Descending {
				a, b = b, a
			}
			if s.By == keylist.ID {
				return bytes.Compare(a.ID[:], b.ID[:])
			}
			if s.By == keylist.Name {
				return cmp.Compare(a.Metadata.Name, b.Metadata.Name)
			}
			return cmp.Compare(numberOf(a, s.By), numberOf(b, s.By))
		})
	}
	for _, k := range keys {
		ids = append(ids, k.ID)
	}
	return ids
}

func (r *listedKeys) compareWithScan(t *testing.T, queries int) {
	t.Helper()
	v := r.view()
	defer v.Close()
	all, inRing := must(getRecords[*Key](v.snap.get(), dbKey(prefixKey))), KeyStates{}
	for _, k := range all {
		inRing[k.State] += uint64(oneIf(!k.Purged && k.Metadata.KeyRing == "a"))
	}
	require.Equal(t, inRing, must(v.KeyRingStates("a")))
	for range queries {
		q := r.anyQuery()
		visible := slices.DeleteFunc(slices.Clone(all), func(k *Key) bool {
			return k.Purged || !q.HasKeyRing(k.Metadata.KeyRing) && !slices.Contains(q.Keys, k.ID)
		})
		want := plainList(visible, q)
		q.Offset = r.random.IntN(len(want)+3) * r.random.IntN(2)
		page := must(v.ListKeys(t.Context(), q))
		require.Equal(t, append([]ID(nil), want[min(q.Offset, len(want)):min(q.Offset+q.Limit, len(want))]...), page.IDs, "%+v", q)
		require.True(t, !q.Count || page.Total == len(want), "a total of %d, not %d: %+v", page.Total, len(want), q)

		var got []ID
		total := 0
		q.Offset, q.Limit, q.MaxMisses, q.Skims = 0, 1+len(want)/3, 150, r.oneIn(5)
		for isFirst := true; isFirst || q.After != nil; isFirst = false {
			q.Count = isFirst
			page = must(v.ListKeys(t.Context(), q))
			got, total, q.After = append(got, page.IDs...), total+page.Total, page.Next
			require.LessOrEqual(t, len(got), len(want), "%+v", q)
			require.True(t, q.After == nil || slices.ContainsFunc(visible, func(k *Key) bool { return k.ID == q.After.ID }), "a foreign cursor")
		}
		require.Len(t, want, total, "%+v", q)
		require.True(t, q.Skims || slices.Equal(want, got), "with cursors: %+v", q)
		r.compareNames(t, v, q.Scope, visible)
	}
}

func (r *listedKeys) compareNames(t *testing.T, v *View, scope keylist.Scope, visible []*Key) {
	t.Helper()
	var want, got []mountName
	mount, after := r.pick("transit", "m", "m/n"), r.pick("", r.name(), r.anyID().String(), "8")
	for _, k := range visible {
		want = append(want, slices.DeleteFunc(k.namesIn(mount), func(n mountName) bool { return n.name <= after })...)
	}
	slices.SortFunc(want, mountName.compare)
	require.NoError(t, v.NamesInMount(t.Context(), scope, mount, after, func(name string, id ID) bool {
		got = append(got, mountName{name, id})
		return true
	}))
	require.Equal(t, want, got, "in %s after %q", mount, after)
}

// checkLists checks that the index for lists has exactly the entries and counts of the keys that it
// covers.
func checkLists(t testing.TB, v *View) {
	t.Helper()
	want, got, counts := map[string]string{}, map[string]string{}, map[string]int{}
	for _, k := range must(getRecords[*Key](v.snap.get(), dbKey(prefixKey))) {
		if p := v.control.indexes.Progress[indexOfKeys]; p.IsComplete || string(dbKey(prefixKey, k.ID[:])) < string(p.Next) {
			entries, counters := listEntries(k)
			for _, e := range entries {
				want[string(e.key)] = string(e.value)
			}
			for _, c := range counters {
				counts[string(c)]++
				want[string(c)] = fmt.Sprint(counts[string(c)])
			}
		}
	}
	require.NoError(t, scanRange(v.snap.get(), dbKey(prefixListCount), dbKey(prefixList+1), func(key, value []byte) (bool, error) {
		if got[string(key)] = string(value); key[0] == prefixListCount {
			got[string(key)] = fmt.Sprint(countIn(value))
		}
		return true, nil
	}))
	require.Equal(t, want, got)
}

func (r *listedKeys) isBuilding() bool { return len(r.store.control.missingIndexes()) > 0 }

func TestListsEqualAScanBeforeDuringAndAfterTheBuild(t *testing.T) {
	seed := rand.Uint64()
	t.Log("seed", seed)
	r := newListedKeys(t, IndexLevel-1, seed)
	for range 15 { // large groups, with long runs of equal names and dates
		ring := r.ring()
		r.mustPropose(r.bulk(30, r.date(), func(int) KeyMetadata {
			return KeyMetadata{Name: strings.ToLower(r.name()), KeyRing: ring, Expires: r.date()}
		}))
	}
	round := func(queries int) {
		for range 25 {
			_, _ = r.propose(r.anyChange(), nil) // some are rejected
		}
		checkIndex(t, r.store)
		r.compareWithScan(t, queries)
	}
	round(6)
	r.expectRejected(t, rejected{"before the upgrade", &BuildIndexes{Limit: 1}, ErrFeatureLevel})
	r.mustPropose(&RaiseFeatureLevel{Level: IndexLevel})
	r.expectRejected(t, rejected{"no limit", &BuildIndexes{}, ErrInvalid}, rejected{"too many", &BuildIndexes{Limit: 4097}, ErrInvalid})
	for r.isBuilding() {
		round(2)
		r.mustPropose(&BuildIndexes{Limit: 130})
		next := idAtEnd(r.store.control.indexes.Progress[indexOfKeys].Next)
		_, _ = r.propose(&DeleteKey{Key: next}, nil) // the first key that the index does not cover
		require.Equal(t, r.store.control.indexes, must(r.store.loadControl(r.store.db)).indexes, "a restart or a restore keeps the progress")
	}
	for range 4 {
		round(60)
	}
}

func TestAListReadsLittleMoreThanItReturns(t *testing.T) {
	r := newListedKeys(t, IndexLevel, 1)
	r.mustPropose(&BuildIndexes{Limit: 1})
	for at := range Time(4) {
		r.mustPropose(r.bulk(1000, 1+at, func(i int) KeyMetadata { return KeyMetadata{Name: "key", KeyRing: fmt.Sprint(i), Expires: 100} }))
	}
	r.mustPropose(r.bulk(20, 9, func(int) KeyMetadata { return KeyMetadata{Name: "k", KeyRing: "team", Expires: 50} }))
	queries := map[string]keylist.Query{
		"a team":        {Scope: keylist.Scope{KeyRings: []string{"team"}, Keys: r.ids[:2]}},
		"expired":       {States: []uint8{3}},
		"active":        {States: []uint8{1}},
		"the last page": {Offset: 4010},
		"a rare date":   {Ranges: []keylist.Range{{Of: keylist.Created, Min: 9, Max: 9}}},
		"a usual date":  {Ranges: []keylist.Range{{Of: keylist.Updated, Min: 1, Max: 8}}},
		"a name":        {Exact: "k", Match: exactly("k")},
		"a cursor":      {MaxMisses: 1, After: &keylist.Row{ID: ID{200}}},
	}
	for p := range keylist.ID + 1 {
		queries[fmt.Sprint("by ", p)] = keylist.Query{Order: keylist.Order{{By: p}}}
		queries[fmt.Sprint("by -", p)] = keylist.Query{Order: keylist.Order{{By: p, Descending: true}}}
	}
	v := r.view()
	defer v.Close()
	for name, q := range queries {
		if q.Limit, q.Count, q.Now = 10, true, 60; q.States == nil {
			q.States = []uint8{1, 3}
		}
		page := must(v.ListKeys(t.Context(), q))
		require.Len(t, page.IDs, 10, name)
		require.LessOrEqual(t, page.Records, 20, name)
		require.Less(t, page.Entries, 150, name)
	}
	require.Len(t, must(v.indexGroups(&KeyQuery{States: []KeyState{KeyActive}})), 1, "FindKeys visits every key ring")
}

func TestSalvageBuildsTheIndexesAgain(t *testing.T) {
	w := newInitializedCluster(t, 3)
	m := &mender{db: w.store.db, store: w.store, cluster: w.store.control.cluster}
	m.clear(prefixList)
	m.set(dbKey(prefixListCount, []byte("stale")), []byte{7})
	m.rebuildIndexes()
	require.NoError(t, m.err)
	require.Empty(t, w.store.control.missingIndexes())
	checkIndex(t, w.store)
}

// A node removes the entries that an earlier release has written by computing them again.
func TestEntriesOfListsNeverChange(t *testing.T) {
	k := &Key{ID: ID{1}, Class: ClassKMS, State: KeyActive, Created: Change{At: 2}, Updated: Change{At: 2}, Metadata: KeyMetadata{Name: "a", KeyRing: DefaultKeyRing}}
	usual, _ := listEntries(k)
	require.Len(t, usual, 3)
	k.Metadata = KeyMetadata{Name: "Ab", KeyRing: "r", Expires: 3, Aliases: []string{"a", "A", "m/x", "b_dot_c"}}
	k.Updated.At, k.Deleted.At, k.Versions = 4, 5, []KeyVersion{{Number: 2, Imported: true, Created: Change{At: 6}}}
	entries, counters := listEntries(k)
	sum := sha256.Sum256(fmt.Append(nil, usual, entries, counters))
	require.Equal(t, "FE895CBF735CA2D1", fmt.Sprintf("%X", sum[:8]))
}

func TestARotationWritesNoEntryOfLists(t *testing.T) {
	w := newRewrappingCluster(t, 3)
	require.NoError(t, w.store.db.DeleteRange(dbKey(prefixListCount), dbKey(prefixList+1), pebble.NoSync))
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
	require.NoError(t, scanRange(w.store.db, dbKey(prefixListCount), dbKey(prefixList+1), func(key, _ []byte) (bool, error) {
		return false, fmt.Errorf("it has written %q", key)
	}))
}

func TestIncrementsLeaveOutTheIndexOfLists(t *testing.T) {
	r := newListedKeys(t, IndexLevel, 1)
	r.store.config.KeepsChanges = true
	r.mustPropose(r.bulk(100, 1, func(int) KeyMetadata { return KeyMetadata{Name: r.name(), KeyRing: r.ring()} }))
	r.mustPropose(&BuildIndexes{Limit: 50})
	restored := copyOfStore(t, r.store)
	follow := func(maxSize int) {
		v := r.view()
		defer v.Close()
		applyChanges(t, restored, must(v.Changes(restored.AppliedIndex(), maxSize, anyBlob)))
		checkIndex(t, restored)
	}
	r.mustPropose(&BuildIndexes{Limit: 999})
	follow(1000)
	for range 40 {
		_, _ = r.propose(r.anyChange(), nil)
	}
	follow(1 << 20)
	require.Equal(t, []indexID{indexOfKeys}, restored.control.missingIndexes())
}

func FuzzListEntry(f *testing.F) {
	f.Add([]byte{0, 0xff}, int64(1), int64(-2))
	f.Fuzz(func(t *testing.T, data []byte, a, b int64) {
		k := &Key{Created: Change{At: Time(a)}, Updated: Change{At: Time(b)}, Metadata: KeyMetadata{Name: string(data), Expires: Time(b)}}
		g := listGroup{listClass: k.listClass()}
		g.rowOf(keylist.Name, data, data) // a damaged entry must not stop the node
		entries := listPositions(k, g.listClass)
		e := entries[slices.IndexFunc(entries, func(e indexEntry) bool { return e.key[0] == g.position(keylist.Name) })]
		require.Equal(t, k.listRow(), g.rowOf(keylist.Name, e.key, e.value))
	})
}

func TestTheBuildPassesADamagedRecordAndDelaysNoRead(t *testing.T) {
	r := newListedKeys(t, IndexLevel, 1)
	created := r.mustPropose(r.bulk(3, 1, func(int) KeyMetadata { return KeyMetadata{} })).Index
	for _, s := range []*Store{r.store, r.other} {
		require.NoError(t, s.db.Set(dbKey(prefixKey, r.ids[0][:]), []byte{0xff}, pebble.NoSync))
	}
	r.mustPropose(&BuildIndexes{Limit: 2})
	require.Equal(t, created, r.store.VisibleIndex())
	completed := r.mustPropose(&BuildIndexes{Limit: 2}).Index
	require.Equal(t, completed, r.store.VisibleIndex())
	require.False(t, r.isBuilding())
}

func TestALateSearchEndsItsPageOnlyIfItHasACursor(t *testing.T) {
	r, late := newListedKeys(t, IndexLevel, 1), latescan.Context(t)
	r.mustPropose(&BuildIndexes{Limit: 1})
	r.mustPropose(r.bulk(40, 1, func(i int) KeyMetadata { return KeyMetadata{Name: fmt.Sprint(i % 4), KeyRing: "a"} }))
	v := viewOf(t, r.store)
	q := keylist.Query{States: []uint8{uint8(KeyActive)}, Match: exactly("0"), Limit: 100}
	want := must(v.ListKeys(late, q)).IDs
	require.Len(t, want, 10)
	var got []ID
	pages := 0
	for q.MaxMisses = 100; pages == 0 || q.After != nil && pages < 100; pages++ {
		page := must(v.ListKeys(late, q))
		got, q.After = append(got, page.IDs...), page.Next
	}
	require.Equal(t, want, got)
	require.InDelta(t, 30, pages, 1, "each key that is not selected ends a page")
}
