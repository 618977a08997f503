package proposal_test

import (
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/proposal"
	"tumbler/internal/operation/standing"
	"tumbler/reconcile"
	"tumbler/tests/testcluster"
)

// cluster has an hourly standing order. Two of its three administrators must sign.
type cluster struct {
	*testcluster.Cluster
	t   testing.TB
	now time.Time
}

func newCluster(t testing.TB) *cluster {
	c := &cluster{Cluster: testcluster.New(t, testcluster.Options{Operational: 2, Administrators: 3, SignatureThreshold: 2}), t: t, now: time.Now().Truncate(time.Second)}
	c.Now = func() time.Time { return c.now }
	c.Submit(order.Standing, func(o *order.Order) {
		o.Schedule = order.Schedule{Seconds: 3600, Until: c.now.AddDate(0, 0, 30), Keep: 1}
	})
	c.Work(func(fsm.Rotation) bool { return false })
	return c
}

func (c *cluster) view() *fsm.View {
	v := c.View()
	c.t.Cleanup(func() { v.Close() })
	return v
}

// removal returns the orders that remove unit 2, and continue the standing order.
func (c *cluster) removal(life time.Duration) []proposal.Step {
	draft, s := c.Draft(order.Enroll, nil), c.view().StandingOrder()
	draft.NotAfter = c.now.Add(life)
	steps, err := proposal.Chain(proposal.NodeChange{Old: draft.Units[1], Schedule: s.Schedule(), Since: s.Since.Time()}.Orders(*draft))
	require.NoError(c.t, err)
	return steps
}

func (c *cluster) signed(steps []proposal.Step, signers ...int) *fsm.PutProposal {
	put := &fsm.PutProposal{Administrators: c.view().Cluster().Administrators, At: fsm.TimeOf(c.now)}
	var keys []order.KeySigner
	for _, n := range signers {
		keys = append(keys, cryptounittest.Keys(4)[n])
	}
	for _, s := range steps {
		signed := cryptounittest.SignOrder(s.Order, keys...)
		put.Messages = append(put.Messages, cryptounittest.Encode(&signed))
	}
	return put
}

func (c *cluster) try(command fsm.Command) error {
	_, err := c.Nodes[0].Propose(c.t.Context(), command)
	return err
}

func (c *cluster) submit(der []byte) error {
	return c.try(&fsm.SubmitOrder{Order: der, At: fsm.TimeOf(c.now)})
}

func (c *cluster) first() fsm.ProposalState {
	all, err := c.view().Proposals(c.now, true)
	require.NoError(c.t, err)
	return all[0]
}

func TestOrdersStartWithTheLastSignatureAndInTurn(t *testing.T) {
	c := newCluster(t)
	steps, before := c.removal(time.Hour), c.view().StandingOrder()
	c.now = c.now.Add(time.Minute)
	c.MustPropose(c.signed(steps, 0))
	c.MustPropose(c.signed(steps, 0))
	require.Nil(t, c.first().NextOrder(), "one administrator has signed twice")
	c.MustPropose(c.signed(steps, 2))
	require.ErrorIs(t, c.submit(c.first().Messages[1]), fsm.ErrOrderSequence)
	for range steps {
		require.NoError(t, c.submit(c.first().NextOrder()))
	}
	after := c.view().StandingOrder()
	require.Equal(t, fsm.ProposalDone, c.first().End)
	require.True(t, after.InForce() && after.Order != before.Order)
	require.Equal(t, before.Next(), after.Next())
	news, err := c.view().Notifications(0)
	require.NoError(t, err)
	require.False(t, slices.ContainsFunc(news, func(n fsm.Notification) bool { return n.Kind == fsm.StandingOrderEnded }))
}

func TestAStandingOrderThatWasEndedOnPurposeStaysEnded(t *testing.T) {
	for _, isHalfway := range []bool{false, true} {
		c := newCluster(t)
		put, s := c.signed(c.removal(time.Hour), 0, 1), c.view().StandingOrder()
		if c.MustPropose(put); isHalfway {
			require.NoError(t, c.submit(put.Messages[0]))
		}
		c.Submit(order.EndStanding, func(o *order.Order) { o.Subject = order.Subject{Order: s.Order, OrderNumber: s.Number} })
		require.NoError(t, c.submit(put.Messages[0]))
		require.ErrorIs(t, c.submit(put.Messages[1]), fsm.ErrStandingOrder)
		require.Equal(t, fsm.ProposalOutdated, c.first().End)
	}
}

func TestAProposalThatHasEndedTakesNoSignature(t *testing.T) {
	for outcome, end := range map[fsm.ProposalOutcome]func(*cluster){
		fsm.ProposalWithdrawn: func(c *cluster) { c.MustPropose(&fsm.EndProposal{ID: c.first().ID, At: fsm.TimeOf(c.now)}) },
		fsm.ProposalExpired:   func(c *cluster) { c.now = c.now.Add(61 * time.Minute) },
		fsm.ProposalOutdated:  func(c *cluster) { c.Submit(order.Rotate, nil) },
	} {
		c := newCluster(t)
		steps := c.removal(time.Hour)
		c.MustPropose(c.signed(steps, 0))
		c.MustPropose(&fsm.EndProposal{ID: c.first().ID, At: fsm.TimeOf(c.now), OnlyIfDue: true})
		end(c)
		require.Equal(t, outcome, c.first().End)
		require.ErrorIs(t, c.try(c.signed(steps, 1)), fsm.ErrProposalEnded)
	}
}

func TestLimits(t *testing.T) {
	c, life := newCluster(t), time.Hour
	next := func(signers ...int) error {
		life += time.Second
		return c.try(c.signed(c.removal(life)[:1], signers...))
	}
	require.ErrorIs(t, c.try(c.signed(c.removal(31*24*time.Hour))), fsm.ErrOrderMalformed)
	for range 4 {
		require.NoError(t, next())
	}
	require.ErrorIs(t, next(), fsm.ErrTooManyProposals)
	for range 12 {
		require.NoError(t, next(0))
	}
	require.ErrorIs(t, next(0), fsm.ErrTooManyProposals)
	require.NoError(t, next(0, 1), "a quorum still gets through")
	all, _ := c.view().Proposals(c.now, true)
	for _, p := range all {
		c.MustPropose(&fsm.EndProposal{ID: p.ID, At: fsm.TimeOf(c.now)})
	}
	all, _ = c.view().Proposals(c.now, true)
	require.Len(t, all, 16)
}

func TestTheLeaderRejectsFalseSignatures(t *testing.T) {
	c := newCluster(t)
	leader := reconcile.ProposalVerifier{Number: 1, Store: c.Nodes[0].Store, Logger: hclog.NewNullLogger()}
	for signer, isRejected := range map[int]bool{0: false, 3: true} {
		data, err := fsm.Encode(c.signed(c.removal(time.Hour), signer), fsm.RequestID{})
		require.NoError(t, err)
		answer, err := leader.Verify(t.Context(), 2, data)
		require.NoError(t, err)
		require.Equal(t, isRejected, answer != nil)
	}
}

func TestARotationWaitsOneDayInAll(t *testing.T) {
	c := newCluster(t)
	for _, wait := range []time.Duration{time.Hour, 12 * time.Hour, 11 * time.Hour} {
		c.now = c.now.Add(wait)
		c.MustPropose(c.signed(c.removal(13 * time.Hour)))
		require.Nil(t, new(standing.Scheduler).Next(c.view(), func(uint32) bool { return true }, c.now))
	}
	require.IsType(t, &fsm.StartStandingRotation{}, new(standing.Scheduler).Next(c.view(), func(uint32) bool { return true }, c.now.Add(time.Hour)))
}

func TestAnApprovalExpires(t *testing.T) {
	c := newCluster(t)
	unit := c.Nodes[1].Unit
	zeroize := func(end time.Time) error {
		a := order.Approval{Step: order.StepZeroize, Unit: unit.Status().Identity, Generation: unit.Status().Generation, NotAfter: end}
		return unit.Zeroize(new(cryptounittest.SignApproval(a, cryptounittest.Keys(2)...)))
	}
	require.ErrorIs(t, zeroize(c.now.Add(-time.Hour)), cryptounit.ErrOrderExpired)
	require.NoError(t, zeroize(c.now.Add(time.Hour)))
}

// A signer sees these fields only for the first order.
func TestALaterOrderHidesNothing(t *testing.T) {
	c := newCluster(t)
	for name, forge := range map[string]func(*order.Order){
		"unit":           func(o *order.Order) { o.Units[0].Identity[0]++ },
		"number":         func(o *order.Order) { o.Number++ },
		"cluster":        func(o *order.Order) { o.Cluster[0]++ },
		"instance":       func(o *order.Order) { o.Instance[0]++ },
		"incarnation":    func(o *order.Order) { o.Incarnation++ },
		"master key":     func(o *order.Order) { o.CurrentPattern[0]++ },
		"administrators": func(o *order.Order) { o.Administrators[0]++ },
		"sequence":       func(o *order.Order) { o.After = order.Digest{} },
		"kind": func(o *order.Order) {
			o.Kind, o.Generator, o.Schedule, o.Since = order.Rotate, 3, order.Schedule{}, time.Time{}
		},
	} {
		steps := c.removal(time.Hour)
		forge(steps[1].Order)
		_, err := proposal.Decode(c.signed(steps).Messages)
		require.ErrorIs(t, err, order.ErrMalformed, name)
	}
}

func FuzzProposal(f *testing.F) {
	c := newCluster(f)
	seed := c.signed(c.removal(time.Hour), 0).Messages
	f.Add(seed[0], seed[1])
	f.Fuzz(func(t *testing.T, first, second []byte) {
		for _, messages := range [][][]byte{{first}, {first, second}} {
			if p, err := proposal.Decode(messages); err == nil {
				again, err := p.Encode()
				require.NoError(t, err)
				require.Equal(t, messages, again)
				require.NotEmpty(t, p.Summary())
			}
		}
	})
}
