package kmip_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	store "tumbler/internal/service/kmip"
	"tumbler/internal/service/listing"
	kc "tumbler/tests/fixtures/kmipclient"
)

func TestCursorsAndTotalsAgreeWithAPlainScanForAllSetsOfStates(t *testing.T) {
	f := newFixture(t)
	f.withAdapter("second").create(kc.Name("0"))
	for i := range 10 {
		id := f.create(kc.Name(fmt.Sprint(i % 2)))
		if i%3 > 0 {
			f.do([]store.Operation{store.Activate, store.Destroy}[i%3-1], id)
		}
	}
	ctx, manager := t.Context(), f.manager()
	all, _, err := f.Objects(ctx, manager, "first", store.ObjectQuery{})
	require.NoError(t, err)
	for bits := range 256 {
		q := store.ObjectQuery{Page: store.Page{Limit: 2}, States: []store.State{}, Name: []string{"", "0"}[bits&1], WithTotal: true}
		for state := store.PreActive; state <= store.DestroyedCompromised; state++ {
			if bits>>state&1 == 1 {
				q.States = append(q.States, state)
			}
		}
		want := slices.DeleteFunc(slices.Clone(all), func(o store.Object) bool {
			return !slices.Contains(q.States, o.State) || q.Name != "" && (o.Name != q.Name || o.State == store.Destroyed)
		})
		_, total, err := f.Objects(ctx, manager, "first", q)
		require.NoError(t, err)
		require.Len(t, want, total, "%+v", q)

		got, isReversed := []store.Object{}, bits >= 128
		for cursor := listing.Start; cursor != "" && len(got) <= total; {
			page := must(f.ObjectPage(ctx, manager, "first", q, cursor, isReversed))
			require.True(t, !page.HasTotal || page.Total == total, "%+v", q)
			got, cursor = append(got, page.Rows...), page.Next
		}
		if isReversed {
			slices.Reverse(got)
		}
		require.Equal(t, want, got, "%+v", q)
	}
}
