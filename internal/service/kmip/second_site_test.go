package kmip_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
)

func TestWithoutTheSecondSiteClientsGetOnlyConfirmedObjects(t *testing.T) {
	f := newFixture(t)
	older := f.create()
	f.cluster.SetSecondSite(fsm.SecondSiteRequired)
	confirmed, late := f.create(), ttlv.Item{}
	f.cluster.LoseLink(func() {
		late = f.create()
		f.do(store.Activate, confirmed)
		f.rotateRootKey()
		require.NotEmpty(t, must(f.maintain()))
		f.rotateRootKey()
	})
	entries := len(f.cluster.Commands)
	require.Len(t, f.material(older), 32)
	require.Len(t, f.material(confirmed), 32)
	f.refuses(kms.ErrSecondSite, "second site", store.Get, late)
	f.refuses(kms.ErrSecondSite, "second site", store.Activate, confirmed)
	require.Empty(t, must(f.maintain()))
	require.Len(t, f.cluster.Commands, entries)
	f.cluster.RegainLink()
	require.Len(t, f.material(late), 32)
}
