package admin

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/audit/audittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// place gives the first units the sites with these letters. Units 4 and 5 are recovery units.
func (w *testCluster) place(sites string) *testCluster {
	for i, site := range sites {
		v := w.View()
		u, _ := v.Unit(uint32(i + 1))
		v.Close()
		report, err := w.Report(w.t.Context(), u.Number)
		require.NoError(w.t, err)
		w.ApplyUnchecked(&fsm.RegisterUnit{Number: u.Number, Role: u.Role, Identity: u.Identity, Report: report, Site: string(site)})
	}
	return w
}

func (w *testCluster) setSecondSite(mode string) error {
	_, err := w.client.SetSitePolicy(w.t.Context(), client.SetSitePolicyRequest{SecondSite: &mode})
	return err
}

func (w *testCluster) mustStatus() client.Status {
	status, err := w.client.Status(w.t.Context())
	require.NoError(w.t, err)
	return status
}

func (w *testCluster) cutLink() {
	v := w.View()
	position, err := v.SitePosition()
	v.Close()
	require.NoError(w.t, err)
	w.ApplyUnchecked(&fsm.NoteSiteLink{Down: true, Confirmed: position, At: fsm.TimeOf(testTime)})
}

func TestSitesInTheStatus(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	require.Nil(t, w.mustStatus().Sites)
	require.Regexp(t, `some nodes have no site \(4, 5\).*short read leases`, fmt.Sprint(w.place("aab").mustStatus().Advisories))
	status := w.place("aabab").mustStatus()
	require.Empty(t, status.Warnings)
	require.Contains(t, fmt.Sprint(status.Advisories), "if site a is lost, the newest keys can be lost")

	require.NoError(t, w.setSecondSite("required"))
	w.memberList[2].RoundTripSeconds, w.memberList[2].TimingProblem = 0.3, "too far"
	status = w.mustStatus()
	require.Equal(t, "[{a [1 2 4] 0 {after_takeover false yes yes yes yes}} {b [3 5] 0.3 {yes true yes yes yes yes}}]", fmt.Sprint(status.Sites.List))
	require.Equal(t, []string{"node 3: too far"}, status.Warnings)
	require.Empty(t, status.Advisories)

	for _, i := range []int{0, 1, 3} {
		w.memberList[i].Alive, w.memberList[i].Leader = false, false
	}
	status = w.mustStatus()
	require.Contains(t, fmt.Sprint(status.Warnings), "`tumbler cluster takeover --site b`")
	require.Contains(t, fmt.Sprint(status.Warnings), "keys are safe if")
	require.Equal(t, "unknown", status.Sites.List[0].IfLost.Keys)
	require.Equal(t, client.SiteLinkUnknown, status.Sites.Link.State)
	w.otherCluster = []uint32{1}
	require.Empty(t, w.mustStatus().Sites.Takeover, "the cluster has been restored elsewhere")
}

func TestUnitsKeepTheMasterKeyWhenAnotherIsRecovered(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateComplete)
	v := w.View()
	defer v.Close()
	for _, u := range v.Units() {
		require.True(t, hasMasterKey(u, hexText(v.Cluster().Pattern), client.RotationStatus{}), "unit %d, which the last order does not name", u.Number)
	}
}

func TestSitesWhileTheLinkIsDown(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t).place("aabab")
	require.NoError(t, w.setSecondSite("required"))
	w.cutLink()
	status := w.mustStatus()
	require.Contains(t, fmt.Sprint(status.Warnings), "down since 2026-03-04T05:06:07Z; unconfirmed changes: 0. The cluster refuses")
	require.Contains(t, status.Service.BlockedOperations, "create")

	require.NoError(t, w.setSecondSite("preferred"))
	w.CreateKeys(1, 1, 32)
	status = w.mustStatus()
	require.Contains(t, fmt.Sprint(status.Warnings), "unconfirmed changes: 1. Changes go on")
	require.Empty(t, status.Service.BlockedOperations)
	require.Equal(t, "no", status.Sites.List[0].IfLost.Keys)

	w.Submit(order.Rotate, nil)
	w.AdvanceTo(fsm.StateRewrapped)
	require.Equal(t, client.StallSecondSite, w.mustStatus().Rotation.Stall.Cause)
}

func TestSitesNeedAFinalizedUpgrade(t *testing.T) {
	t.Parallel()
	w := newTestClusterWith(t, testcluster.Options{FeatureLevel: fsm.SiteLevel - 1})
	w.memberList[1].Site = "a"
	require.Contains(t, fmt.Sprint(w.mustStatus().Advisories), "`tumbler cluster upgrade finalize`")
	require.ErrorContains(t, w.setSecondSite("required"), "needs feature level 12")
}

func TestSitePolicyIsCheckedAndAudited(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	require.ErrorContains(t, w.setSecondSite("on"), "give off, required or preferred")
	require.ErrorContains(t, w.place("aab").setSecondSite("required"), "no site (4, 5)")
	require.ErrorContains(t, w.place("aaaaa").setSecondSite("preferred"), "members at two sites")
	w.clearUnit(3)
	require.ErrorContains(t, w.place("aabaa").setSecondSite("required"), "members at two sites")
	require.NoError(t, w.place("aabab").setSecondSite("required"))

	_, err := w.client.SetSitePolicy(t.Context(), client.SetSitePolicyRequest{Leader: new("c")})
	require.ErrorContains(t, err, `no member is at site "c"`)
	for _, again := range []bool{false, true} {
		done, err := w.client.SetSitePolicy(t.Context(), client.SetSitePolicyRequest{Leader: new("b")})
		require.NoError(t, err)
		require.Equal(t, client.SitePolicyResult{Policy: client.SitePolicy{Leader: "b", SecondSite: "required"}, Unchanged: again}, done)
	}
	calls := audittest.Calls(t, w.auditDir)
	require.Equal(t, `leader's site "b"`, calls[len(calls)-1].Detail)
	for number, want := range map[uint32]string{2: "the policy prefers site b", 5: "transferred$"} {
		done, err := w.client.TransferLeader(t.Context(), number)
		require.NoError(t, err)
		require.Regexp(t, want, done.Message)
	}

	require.NoError(t, w.place("aaaaa").setSecondSite("preferred"), "an operator can relax the policy when a site is gone")
	require.Contains(t, fmt.Sprint(w.mustStatus().Advisories), "site b, which has no member")
}

func TestTheRequiredSecondSiteKeepsItsLastNode(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t).place("aabaa")
	require.NoError(t, w.setSecondSite("required"))
	w.memberList[2].LostLog = true
	_, err := w.client.RemoveMember(t.Context(), 3)
	require.ErrorContains(t, err, "without node 3 there is no second site")

	unenroll := w.signedOrder(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[2:3] })
	_, err = w.client.SubmitOrder(t.Context(), unenroll)
	require.ErrorContains(t, err, "without node 3 there is no second site")
	require.NoError(t, w.setSecondSite("preferred"))
	_, err = w.client.SubmitOrder(t.Context(), unenroll)
	require.NoError(t, err)
}
