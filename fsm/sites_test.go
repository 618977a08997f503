package fsm

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func (w *testCluster) setSecondSite(s SecondSite) {
	w.mustPropose(&SetSitePolicy{Policy: SitePolicy{SecondSite: s}, At: w.clock})
}

// linkDown returns the note of a leader whose second site has confirmed the present state.
func (w *testCluster) linkDown() *NoteSiteLink {
	v := w.view()
	defer v.Close()
	return &NoteSiteLink{Down: true, Confirmed: must(v.SitePosition()), At: w.clock}
}

func (w *testCluster) unconfirmedChanges() int {
	v := w.view()
	defer v.Close()
	return int(must(v.UnconfirmedChanges()))
}

func TestWithoutTheLinkChangesAreRejectedOrCounted(t *testing.T) {
	w := newInitializedCluster(t, 0)
	withheld := func(blob uint64) bool { return w.store.Sites().WithholdsVersion(KeyVersion{BlobNumber: blob}) }
	w.setSecondSite(SecondSiteRequired)
	remove := &DeleteKey{Key: w.createKey(1), ExpectedRevision: 1, At: w.clock}
	down := w.linkDown()
	w.createKey(2)
	w.mustPropose(down)
	w.mustPropose(w.linkDown())         // a later leader knows no better
	w.setSecondSite(SecondSiteRequired) // nor does the same policy confirm anything
	require.NoError(t, w.store.Flush())
	w.store = w.restartStore(w.store)
	w.registerAll()
	require.Equal(t, []bool{false, true}, []bool{withheld(1), withheld(2)})
	w.expectRejected(t, rejected{"a deletion", remove, ErrSecondSite})
	lease := &ChangeVaults{Put: []VaultRecord{{ID: ID{9}, Kind: KindLease, Revision: 1}}}
	group := &Group{Commands: []GroupedCommand{{remove}, {lease}}}
	results := w.mustPropose(group).GroupResults
	require.ErrorIs(t, results[0].Err(), ErrSecondSite)
	require.NoError(t, results[1].Err())
	require.True(t, IsChange(group))
	require.Equal(t, 1, w.unconfirmedChanges())

	w.setSecondSite(SecondSitePreferred)
	w.createKey(3)
	w.mustPropose(group)
	w.mustPropose(group) // rejected commands do not count
	require.Equal(t, 3, w.unconfirmedChanges())
	w.setSecondSite(SecondSiteRequired)
	require.Equal(t, []bool{false, true}, []bool{withheld(3), withheld(4)})
	w.mustPropose(&NoteSiteLink{})
	w.createKey(4)
	require.Zero(t, w.unconfirmedChanges())
}

func TestWithoutASecondSiteTheStateKnowsNoLink(t *testing.T) {
	w := newInitializedCluster(t, 1)
	before := w.contentDigest()
	w.mustPropose(w.linkDown())
	w.setSecondSite(SecondSiteOff)
	require.Equal(t, before, w.contentDigest())
	require.Zero(t, w.store.control.cluster.SiteChanges)
	register := w.registerCommand(1)
	register.Site = "Paris"
	w.expectRejected(t, rejected{"a node's site", register, ErrInvalid},
		rejected{"the leader's site", &SetSitePolicy{Policy: SitePolicy{Leader: "a b"}}, ErrInvalid},
		rejected{"an unknown value", &SetSitePolicy{Policy: SitePolicy{SecondSite: 3}}, ErrInvalid})
	for _, c := range []Command{register, &SetSitePolicy{}, &NoteSiteLink{}, &ChangeVaults{Bookkeeping: true}} {
		require.ErrorIs(t, checkFeatureLevel(c, SiteLevel-1), ErrFeatureLevel)
	}
}

func TestTheCutoverWaitsForTheLink(t *testing.T) {
	for name, c := range map[string]struct {
		end  func(*testCluster)
		want RotationState
	}{
		"the link returns":  {func(w *testCluster) { w.mustPropose(&NoteSiteLink{At: w.clock}) }, StateActivating},
		"no second site":    {func(w *testCluster) { w.setSecondSite(SecondSiteOff) }, StateActivating},
		"it is preferred":   {func(w *testCluster) { w.setSecondSite(SecondSitePreferred) }, StateRewrapped},
		"the order is gone": {func(w *testCluster) { w.mustPropose(w.cancelOrder()) }, StateCancelling},
	} {
		t.Run(name, func(t *testing.T) {
			w := newRewrappingCluster(t, 1)
			w.setSecondSite(SecondSiteRequired)
			w.mustPropose(w.linkDown())
			w.rewrap(1, 2)
			require.Equal(t, StateRewrapped, w.rotationState())
			c.end(w)
			require.Equal(t, c.want, w.rotationState())
		})
	}
}
