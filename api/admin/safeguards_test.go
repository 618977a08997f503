package admin

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/safeguard"
	"tumbler/tests/testcluster"
)

// reportSettings lets a member report settings, and records them as the leader does.
func (w *testCluster) reportSettings(number uint32, names ...string) (recorded int) {
	setup := &client.NodeSetup{}
	for _, name := range names {
		setup.Settings = append(setup.Settings, client.Setting{Name: name})
	}
	w.memberList[slices.IndexFunc(w.memberList, func(m client.Member) bool { return m.Number == number })].Setup = setup
	v := w.View()
	notes, err := safeguard.Notes(v, number, setup.Settings)
	v.Close()
	require.NoError(w.t, err)
	for _, note := range notes {
		w.MustPropose(note)
	}
	return len(notes)
}

// expectGaps checks how the text of each gap begins, and that the cluster is not degraded.
func (w *testCluster) expectGaps(want ...string) {
	w.t.Helper()
	status, err := w.client.Status(w.t.Context())
	require.NoError(w.t, err)
	require.Empty(w.t, status.Warnings)
	require.Len(w.t, status.Gaps, len(want))
	for i, g := range status.Gaps {
		require.Regexp(w.t, "^"+want[i], g.Text)
		require.Contains(w.t, status.Advisories, g.Text)
	}
}

func (w *testCluster) acceptGaps(names ...string) error {
	_, err := w.client.AcceptGaps(w.t.Context(), client.AcceptRequest{Names: names})
	return err
}

func (w *testCluster) rotateEvery(seconds uint32) {
	w.Submit(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: seconds, Until: testTime.AddDate(1, 0, 0), Keep: 1}
	})
	w.Work(func(fsm.Rotation) bool { return false })
}

func TestAReplacedRecoveryNodeLacksItsBucketAndTheStandingOrder(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	for number := range uint32(4) {
		w.reportSettings(number+1, "webhook:example.com")
	}
	w.reportSettings(5, "bucket", "webhook:example.com")
	require.Zero(t, w.reportSettings(5, "bucket", "webhook:example.com"), "nothing is new")
	w.rotateEvery(3600)
	w.expectGaps()

	w.Submit(order.Unenroll, func(o *order.Order) { o.Subject.Units = o.Units[4:] })
	w.memberList = w.memberList[:4]
	w.expectGaps("standing order 2 has ended", "no node has the bucket that node 5 had")
	require.Error(t, w.acceptGaps("standing-order", "buckets"))
	w.expectGaps("standing order", "no node")
	require.NoError(t, w.acceptGaps("standing-order"))

	w.memberList = append(w.memberList, client.Member{Number: 5, Alive: true})
	w.expectGaps() // it has not reported yet, or has an earlier release
	w.reportSettings(5, "webhook:example.com")
	w.expectGaps("node 5 no longer has its bucket")

	// With a later order in its record, unit 4 is a successor with another number.
	w.memberList = w.memberList[:4]
	v := w.View()
	later := v.StandingOrder().EndedBy
	v.Close()
	w.editUnit(4, func(u *fsm.Unit) { u.EnrolledBy = later })
	w.expectGaps("node 4 lacks the bucket that node 5 had")
	w.reportSettings(4, "bucket", "webhook:example.com")
	w.expectGaps()
	w.reportSettings(4, "webhook:example.com")
	w.expectGaps("node 4 no longer has its bucket: ")
	require.NoError(t, w.acceptGaps("bucket"))
	w.expectGaps()
}

func TestTheStateLimitsTheSettingsOfANode(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	for i := range fsm.MaxNodeSettings {
		require.Equal(t, 1, w.reportSettings(2, fmt.Sprint("audit-sink:", i), "webhook:$(id)"))
	}
	require.Zero(t, w.reportSettings(2, "bucket"))
	for _, id := range []fsm.SettingID{{Node: 2}, {Node: 9}, {Node: 1, Name: strings.Repeat("n", 5000)}} {
		_, err := w.node.Propose(t.Context(), &fsm.NoteSetting{Setting: fsm.NodeSetting{ID: id}})
		require.ErrorIs(t, err, fsm.ErrInvalid)
	}

	old := newTestClusterWith(t, testcluster.Options{FeatureLevel: fsm.IncrementLevel})
	require.Zero(t, old.reportSettings(2, "bucket"))
	require.ErrorContains(t, old.acceptGaps("bucket"), "needs feature level 11")
}

func TestTheStatusWarnsOfOneDiskAndOfStuckReceivers(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	last := &w.memberList[4]
	last.Backups, last.Setup = &client.BackupSchedule{}, &client.NodeSetup{OneDisk: true}
	w.expectGaps() // the others may have backups
	for number := range uint32(4) {
		w.reportSettings(number + 1)
	}
	w.memberList[3].SelfCheck = last.SelfCheck
	w.expectGaps()
	w.memberList[3].Backups, last.Backups.Bucket = nil, &client.BackupBucket{}
	w.expectGaps()
	last.Backups.Bucket = nil
	w.expectGaps("all scheduled backups and their sealing key are on one disk of node 5")
	require.NoError(t, w.acceptGaps("one-disk"))
	w.expectGaps()

	w.memberList[0].Setup.Stuck, w.memberList[1].Setup.Stuck = []string{"webhook:a"}, []string{"webhook:a", "audit-sink:siem"}
	status, err := w.client.Status(t.Context())
	require.NoError(t, err)
	require.Regexp(t, "^the webhook to a takes no .*\nthe audit sink siem of node 2 takes nothing.*$", strings.Join(status.Warnings, "\n"))
}

func TestAShorterStandingOrderIsNotLateAtOnce(t *testing.T) {
	t.Parallel()
	w := newTestCluster(t)
	now := testTime
	w.Now = func() time.Time { return now }
	w.rotateEvery(90 * 24 * 3600)
	now = now.Add(24 * time.Hour)
	w.RegisterUnits()
	w.rotateEvery(3600)
	w.expectGaps()
	now = now.Add(11 * time.Minute)
	status, err := w.client.Status(t.Context())
	require.NoError(t, err)
	require.Contains(t, status.StandingOrder.Problem, "it cannot start")
}
