package managedkeys

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/level"
)

func (f *fixture) request(query string) route.Request {
	return route.Request{Request: new(http.Request), Caller: f.caller, Query: &route.Query{Values: must(url.ParseQuery(query))}}
}

func (f *fixture) listKeys(query string) (page listing.Page[managedVersion], _ error) {
	r := f.request(query)
	q, err := parseSelection(r.Query, keyColumns)
	if err != nil {
		return page, err
	}
	return inVaults(f.keyPage)(f.t.Context(), r, q)
}

// randomRequest returns a request for a list with these columns.
func randomRequest[T any](f *fixture, columns []column[T]) route.Request {
	v, key, at := pick(f, f.vaults...), pick(f, f.keys...), string(toV4Time(f.moment()))
	query := fmt.Sprint("limit=", pick(f, 2, 7, 100), "&offset=", pick(f, 0, f.IntN(8), f.IntN(50)))
	for range pick(f, 0, 1, 1, 2, 2, 3) {
		query += "&" + pick(f,
			"state="+pick(f, "active", "destroyed,deactivated,destroyed", "compromised"), "label="+pick(f, key.Name, "k1", ""),
			"id_prefix="+pick(f, key.ID.String()[:f.IntN(37)], "f", "4A", "x"), "name="+pick(f, "s", "system", ""),
			fmt.Sprint("template.id=", v.templates[0], ",", pick(f, v.templates[0], v.templates[1], v.stores[2])),
			"template.id="+strings.ToUpper(v.templates[0].String()), "keystore_sync_flag="+pick(f, flagOK, flagOutOfSync),
			"pending="+pick(f, "true", "false"), "algorithm="+pick(f, "rsa", "rsa,aes"), "size=128", "description=ree", "type[]=shadow",
			pick(f, "created_at", "updated_at", "expiration_date", "rotated_at")+pick(f, "=", "_min=", "_max=")+at,
			"created_at_min="+at+"&created_at_max="+string(toV4Time(f.moment())))
	}
	r, names := f.request(query), []string{}
	stored := slices.DeleteFunc(slices.Clone(columns), func(c column[T]) bool { return !c.order.IsSorted })
	for range pick(f, 0, 1, 1, 2) {
		names = append(names, pick(f, "", "-")+pick(f, pick(f, stored, stored, columns)...).name)
		r.Query.Values.Set("sort", strings.Join(names, ","))
	}
	if f.IntN(3) == 0 {
		r.Query.Values.Set("vault.id", fmt.Sprint(v.id, ",", pick(f, f.vaults...).id))
	}
	return r
}

// compare checks a page, and all pages of a cursor, against the rows of a plain scan.
func compare[T any](f *fixture, r route.Request, columns []column[T], list pager[T], scanned []T) {
	q, what := must(parseSelection(r.Query, columns)), r.Query.Values.Encode()
	want, got := selectFrom(slices.Clone(scanned), q), must(list(f.t.Context(), r, q))
	want.Rows = append([]T(nil), want.Rows...)
	require.Equal(f.t, want, got, what)

	q.Offset, q.Cursor = 0, listing.Start
	if q.Compare != nil && (!q.Order.IsSorted || q.SortsTies || !q.Order.By.IsOld() && !f.hasLists()) {
		_, err := list(f.t.Context(), r, q)
		require.ErrorIs(f.t, err, kms.ErrBadQuery, what)
		return
	}
	var all []T
	for q.Cursor != "" && len(all) <= want.Total {
		page := must(list(f.t.Context(), r, q))
		require.True(f.t, len(page.Rows) <= q.Limit && (!page.HasTotal || page.Total == want.Total), what)
		all, q.Cursor = append(all, page.Rows...), page.Next
	}
	q.Limit = math.MaxInt
	require.Equal(f.t, append([]T(nil), selectFrom(scanned, q).Rows...), all, what)
}

func (f *fixture) compareLists(turns int) {
	ctx, service := f.t.Context(), f.orchestrator
	for range 4 * turns {
		r := randomRequest(f, keyColumns)
		compare(f, r, keyColumns, inVaults(f.keyPage), mapSlice(must(service.Keys(ctx, f.caller, wantedVaults(r)...)), versionInUse))
	}
	keys := mapSlice(must(service.Keys(ctx, f.caller)), versionInUse)
	keysThat := func(test func(managedVersion) bool) []managedVersion {
		return slices.DeleteFunc(slices.Clone(keys), func(k managedVersion) bool { return !test(k) })
	}
	for range turns {
		r, store := randomRequest(f, keyColumns), pick(f, pick(f, f.vaults...).stores...)
		r.SetPathValue("id", store.String())
		compare(f, r, keyColumns, f.listKeysInKeystore, keysThat(func(k managedVersion) bool { return k.CopyIn(store) != nil }))
		r = randomRequest(f, keystoreColumns)
		compare(f, r, keystoreColumns, inVaults(service.KeystorePage), must(service.Keystores(ctx, f.caller, wantedVaults(r)...)))
		r = randomRequest(f, approvalColumns)
		compare(f, r, approvalColumns, inVaults(service.ApprovalPage), must(service.Approvals(ctx, f.caller, wantedVaults(r)...)))
		r = randomRequest(f, templateColumns)
		r.Query.Values.Del("state")
		isHidden := func(t *o.Template) bool { return t.Name == o.TypeShadow && !r.Query.Values.Has("type[]") }
		compare(f, r, templateColumns, f.listTemplates, slices.DeleteFunc(must(service.Templates(ctx, f.caller, wantedVaults(r)...)), isHidden))
	}
	for _, t := range must(service.Templates(ctx, f.caller)) {
		require.Len(f.t, keysThat(func(k managedVersion) bool { return k.Template == t.ID }), t.Keys)
	}
	for _, v := range must(service.Vaults(ctx, f.caller)) {
		require.Len(f.t, keysThat(func(k managedVersion) bool { return k.Vault == v.ID }), v.Keys)
		require.Equal(f.t, []int{3, 3, 3}, []int{v.Keystores, v.Templates, v.Approvals})
	}
}

func TestListsEqualAPlainScanBeforeDuringAndAfterTheUpgrade(t *testing.T) {
	f := newFixture(t, fsm.IndexLevel-1, rand.Uint64())
	f.addKeys(40)
	f.compareLists(5)
	f.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
	for !f.hasLists() {
		f.cluster.MustPropose(&fsm.BuildIndexes{Limit: 15})
		f.changeKeys()
		f.compareLists(1)
	}
	for range 4 {
		f.changeKeys()
		f.compareLists(10)
	}
}

func TestAPageCostsTheSameWithTenTimesTheKeys(t *testing.T) {
	level.WithoutRace(t) // it makes pools drop items, which changes the allocations
	f := newFixture(t, 0, 1)
	f.moments = 1_000_000
	f.addKeys(100)
	first := f.keys[0]
	costs := func() map[string]float64 {
		all := map[string]float64{}
		for _, query := range []string{
			"", "cursor=start", "sort=-label", "sort=id", "sort=-updated_at,label", "sort=created_at", "sort=-expiration_date", "label=k1",
			"state=active,destroyed&algorithm=aes", "state=active,deactivated&sort=-created_at", "state=compromised&sort=id", "pending=true",
			"keystore_sync_flag=out_of_sync", "template.id=" + first.Uses[0].String(), "cursor=start&id_prefix=" + first.ID.String()[:30],
		} {
			all[query] = testing.AllocsPerRun(1, func() { must(f.listKeys("limit=5&vault.id=" + first.Vault.String() + "&" + query)) })
		}
		return all
	}
	few := costs()
	f.addKeys(900)
	for query, cost := range costs() {
		require.Less(t, cost, 2*few[query], query)
	}

	view := f.cluster.View()
	defer view.Close()
	const entriesToRead = 0
	count := must(view.CountRecords(recordlist.List{Parent: first.Vault, Kind: uint8(fsm.KindManagedKey)}, entriesToRead))
	require.Len(t, must(view.VaultRecords(fsm.KindManagedKey, first.Vault)), count)
}

func TestTwoIndexedFiltersReadOnlyThePage(t *testing.T) {
	f := newFixture(t, 0, 1)
	f.addKeys(60)
	q := must(parseSelection(f.request("state=active,destroyed&keystore_sync_flag=ok&limit=3&offset=5").Query, keyColumns))
	want := selectFrom(mapSlice(must(f.orchestrator.Keys(t.Context(), f.caller)), versionInUse), q)
	reads, matches := 0, q.Filters[0].Matches
	q.Filters[0].Matches = func(k managedVersion) bool { reads++; return matches(k) }
	require.Equal(t, want, must(f.keyPage(t.Context(), f.caller, q)))
	require.Equal(t, 3, reads)
}

func TestACursorOutlivesTheKeysBeforeIt(t *testing.T) {
	f := newFixture(t, 0, 1)
	f.addKeys(10)
	page, rest := must(f.listKeys("cursor=start&limit=4")), must(f.listKeys("offset=4"))
	for _, k := range page.Rows {
		f.commit(&fsm.ChangeVaults{Delete: []fsm.RecordRevision{{ID: k.ID, Revision: 1}}})
	}
	require.Equal(t, rest.Rows, must(f.listKeys("cursor="+page.Next)).Rows)
	for _, query := range []string{"cursor=", "cursor=x", "cursor=start&offset=1", "sort=label&cursor=" + page.Next} {
		_, err := f.listKeys(query)
		require.ErrorIs(t, err, kms.ErrBadQuery, query)
	}
}

func TestListsShowNothingOfAnotherVault(t *testing.T) {
	f := newFixture(t, 0, 1)
	f.addKeys(20)
	own := f.vaults[0].id // the last in the order
	reader, want := f.asReaderOf(own), must(f.listKeys("vault.id="+own.String()))
	require.Equal(t, want, must(reader.listKeys("")))
	require.Equal(t, want, must(reader.listKeys("cursor="+must(f.listKeys("cursor=start&limit=1")).Next)))

	// Somebody with the disk adds the other keys to the vault's index of names.
	f.cluster.Nodes[0].EditStore(func(db *pebble.DB) (err error) {
		for _, k := range f.keys {
			if k.Vault != own {
				err = cmp.Or(err, db.Set(slices.Concat([]byte{'l', byte(k.Kind)}, own[:], []byte("a"+k.ID.String())), k.ID[:], pebble.NoSync))
			}
		}
		return err
	})
	for _, query := range []string{"", "cursor=start", "size_min=1"} {
		page, err := reader.listKeys(query)
		require.NoError(t, err)
		require.Equal(t, want.Rows, page.Rows, query)
	}
}
