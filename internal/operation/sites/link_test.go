package sites

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// twoSites has nodes 1 and 2 at site a, and node 3 at site b. Node 1 leads. It implements Reads.
type twoSites struct {
	*testcluster.Cluster
	t          *testing.T
	link       *Link
	confirmers []*Confirmer
	isCut      atomic.Bool
	settled    atomic.Uint64
}

func (*twoSites) ReadIndex(context.Context) error { return nil }
func (s *twoSites) Settled() uint64               { return s.settled.Load() }
func (*twoSites) Applied()                        {}

func newTwoSites(t *testing.T, policy fsm.SecondSite) *twoSites {
	s := &twoSites{Cluster: testcluster.New(t, testcluster.Options{Operational: 2}), t: t}
	for i, site := range []string{"a", "a", "b"} {
		n := s.Nodes[i]
		report, err := n.Unit.Report()
		require.NoError(t, err)
		der, err := report.Encode()
		require.NoError(t, err)
		s.ApplyUnchecked(&fsm.RegisterUnit{Number: n.Number, Role: n.Role, Identity: n.Unit.Status().Identity, Report: der, Site: site})
		s.confirmers = append(s.confirmers, &Confirmer{
			Link: NewLink(n.Store), Site: site, Timeout: 80 * time.Millisecond, Propose: n.Propose, Now: time.Now, Log: hclog.NewNullLogger(),
			Term:         func() (uint64, bool) { return 1, i == 0 },
			Voters:       func() []uint32 { return []uint32{1, 2, 3} },
			Sync:         func() error { return nil },
			HasMasterKey: func(p fsm.Pattern) bool { return n.Unit.Status().Registers.CurrentPattern == p },
			Ask: func(ctx context.Context, member uint32, index uint64) (string, error) {
				if member == 3 && s.isCut.Load() {
					<-ctx.Done()
					return "", ctx.Err()
				}
				return s.confirmers[member-1].Answer(ctx, index)
			},
		})
	}
	s.link = s.confirmers[0].Link
	s.link.Attach(s)
	s.MustPropose(&fsm.SetSitePolicy{Policy: fsm.SitePolicy{SecondSite: policy}, At: fsm.TimeOf(time.Now())})
	return s
}

// runUntil runs the leader's Confirmer until a condition holds.
func (s *twoSites) runUntil(condition func() bool) {
	ctx, stop := context.WithCancel(s.t.Context())
	var work sync.WaitGroup
	defer work.Wait()
	defer stop()
	work.Go(func() { s.confirmers[0].Run(ctx, nil) })
	require.Eventually(s.t, condition, 10*time.Second, time.Millisecond)
}

func (s *twoSites) isDown() bool { return s.link.store.Sites().Down.Index != 0 }

func (s *twoSites) confirmAll() {
	s.runUntil(func() bool { return !s.isDown() && s.link.confirmed.Load().Index == s.link.store.AppliedIndex() })
}

func (s *twoSites) cut() {
	s.isCut.Store(true)
	s.runUntil(s.isDown)
	s.settled.Store(s.link.store.AppliedIndex())
}

// create creates a key, and returns the index and the encoded command.
func (s *twoSites) create(key int) (index uint64, command []byte) {
	require.NoError(s.t, s.link.BeforeAppend(s.t.Context(), 1))
	s.CreateKeys(key, key, 32)
	return s.link.store.AppliedIndex(), s.Commands[len(s.Commands)-1]
}

func TestOnlyAnotherSiteThatCouldTakeOverConfirms(t *testing.T) {
	failToSync := func() error { return errors.New("the disk fails") }
	for name, spoil := range map[string]func(*twoSites){
		"the link is cut":              func(s *twoSites) { s.isCut.Store(true) },
		"the member cannot sync":       func(s *twoSites) { s.confirmers[2].Sync = failToSync },
		"the leader cannot sync":       func(s *twoSites) { s.confirmers[0].Sync = failToSync },
		"the member has moved":         func(s *twoSites) { s.confirmers[2].Site = "a" },
		"the leader has no site":       func(s *twoSites) { s.confirmers[0].Site = "" },
		"the member has no master key": func(s *twoSites) { s.confirmers[2].HasMasterKey = func(fsm.Pattern) bool { return false } },
		"the member is behind":         func(s *twoSites) { s.confirmers[2].Link = newTwoSites(s.t, fsm.SecondSiteRequired).link },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := newTwoSites(t, fsm.SecondSiteRequired)
			index, _ := s.create(1)
			spoil(s)
			s.runUntil(s.isDown)
			require.Zero(t, s.link.Settleable(index))
		})
	}
}

func TestTheRecordOfALostLinkEndsTheWait(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSiteRequired)
	first, _ := s.create(1)
	s.confirmAll()
	require.Equal(t, first, s.link.Settleable(first))

	second, _ := s.create(2)
	s.cut()
	sites := s.link.store.Sites()
	require.Less(t, s.link.Settleable(second), second, "a holder that lacks the record holds back what comes before it")
	require.Equal(t, sites.Down.Index, s.link.Settleable(sites.Down.Index))
	require.False(t, sites.WithholdsEntry(first))
	require.True(t, sites.WithholdsEntry(second))

	s.isCut.Store(false)
	s.confirmAll()
	s.create(3)
}

func TestNothingIsConfirmedWhileTheRecordMayBeInTheLog(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSiteRequired)
	index, _ := s.create(1)
	s.isCut.Store(true)
	var attempts atomic.Int32
	s.confirmers[0].Propose = func(context.Context, fsm.Command) (fsm.Result, error) {
		s.isCut.Store(false)
		attempts.Add(1)
		return fsm.Result{}, context.DeadlineExceeded
	}
	s.runUntil(func() bool { return attempts.Load() > 2*probesPerTimeout || s.link.Settleable(index) > 0 })
	require.Zero(t, s.link.Settleable(index))
}

func TestANewLeaderWithholdsOnlyItsOwnChanges(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSiteRequired)
	s.CreateKeys(1, 1, 32) // under an earlier leader
	own, _ := s.create(2)
	s.cut()
	require.Equal(t, own-1, s.link.store.Sites().Usable.Index)
}

func TestAnUnconfirmedChangeIsNotAcknowledged(t *testing.T) {
	accepted := []byte{0xa0} // a result without fields
	rejected, err := fsm.EncodeCommandError(fsm.ErrSecondSite)
	require.NoError(t, err)
	for policy, want := range map[fsm.SecondSite]error{fsm.SecondSiteRequired: errOneSite, fsm.SecondSitePreferred: nil} {
		s := newTwoSites(t, policy)
		confirmed, _ := s.create(1)
		s.confirmAll()
		index, change := s.create(2)
		s.cut()
		bookkeeping := s.Commands[len(s.Commands)-1]
		require.Equal(t, want, s.link.BeforeAnswer(t.Context(), index, change, accepted))
		require.Equal(t, want, s.link.BeforeAnswer(t.Context(), index+9, change, accepted), "a retry")
		require.NoError(t, s.link.BeforeAnswer(t.Context(), confirmed, change, accepted))
		require.NoError(t, s.link.BeforeAnswer(t.Context(), index, change, rejected))
		require.NoError(t, s.link.BeforeAnswer(t.Context(), index, bookkeeping, accepted))
	}
}

func TestAReadThatHasWaitedForTheRecordSeesIt(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSiteRequired)
	s.create(1)
	view, err := s.link.Read(t.Context(), func() (*fsm.View, error) {
		defer s.cut()
		return s.link.store.View()
	})
	require.NoError(t, err)
	defer view.Close()
	require.True(t, view.Sites().RefusesChanges())
}

func TestANodeKeepsItsSiteWhileChangesWaitForASecond(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSitePreferred)
	unit := s.Nodes[1].Unit.Status().Identity
	require.NoError(t, s.link.CheckSite(2, unit, "a"))
	require.NoError(t, s.link.CheckSite(2, fsm.Identity{1}, "c"), "its successor")
	require.ErrorContains(t, s.link.CheckSite(2, unit, "aa"), `node 2 at site "a"`)
	require.Error(t, s.link.CheckSite(2, unit, ""))
	s.SetSecondSite(fsm.SecondSiteOff)
	require.NoError(t, s.link.CheckSite(2, unit, "aa"))
}

func TestNothingWaitsWithoutAPolicy(t *testing.T) {
	s := newTwoSites(t, fsm.SecondSiteOff)
	index, _ := s.create(1)
	require.Equal(t, index, s.link.Settleable(index))
}
