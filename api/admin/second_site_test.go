package admin

import (
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

func TestOperatorsLearnWhatWaitsForTheSecondSite(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	s := w.restartedServer()
	newest := func() string { n := w.overviewOf(s).Notifications[0]; return n.Severity + ": " + n.Text }
	w.SetSecondSite(fsm.SecondSiteRequired)
	w.RegisterUnits()
	rotate := w.Order(order.Rotate, nil)
	w.LoseLink(func() { w.MustPropose(rotate) })
	require.Regexp(t, "warning: .* is down: the cluster refuses changes", newest())
	_, err := w.client.SubmitOrder(t.Context(), rotate.Order)
	require.ErrorContains(t, err, "the link to the second site is down")
	w.AdvanceTo(fsm.StateRewrapped)
	require.Equal(t, client.StallSecondSite, w.overviewOf(s).Rotation.Stall.Cause)
	w.SetSecondSite(fsm.SecondSitePreferred)
	require.Regexp(t, `warning: .* to "preferred"`, newest())
	w.RegainLink()
	require.Regexp(t, "info: .* up again", newest())
	w.AdvanceTo(fsm.StateComplete)
}
