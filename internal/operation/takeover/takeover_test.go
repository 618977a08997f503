package takeover

import (
	"bytes"
	"errors"
	"os"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

// draftFor returns the order by which the first two nodes take over.
func draftFor(c *testcluster.Cluster) *order.Order {
	return c.Draft(order.Restore, func(o *order.Order) {
		o.Subject = order.Subject{Units: o.Units[:2], Incarnation: 2}
		o.Takeover = &order.Takeover{Site: "b", Index: 5, Addresses: make([]string, len(o.Units))}
	})
}

// apply lets the first count units apply an order, and returns what both nodes then share.
func apply(t *testing.T, c *testcluster.Cluster, o *order.Order, count int) (_ *Plan, shares []Share) {
	signed := c.Administrators.SignOrder(o)
	for i, n := range c.Nodes[:2] {
		if i < count {
			require.NoError(t, n.Unit.TakeOver(signed))
		}
		shares = append(shares, Share{Report: cryptounittest.Encode(new(must(n.Unit.Report())))})
	}
	return &Plan{Order: cryptounittest.Encode(&signed)}, shares
}

func TestANoticeNeedsAQuorumAndAllUnits(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{})
	o, list := draftFor(c), c.Nodes[0].Unit.Status().Administrators
	_, err := NoticeOf(apply(t, c, o, 1)).Verify(&list)
	require.ErrorContains(t, err, "crypto unit 2 has not signed")
	notice := NoticeOf(apply(t, c, o, 2))
	must(notice.Verify(&list))

	notice.Order = cryptounittest.Encode(new(cryptounittest.SignOrder(o)))
	_, err = notice.Verify(&list)
	require.ErrorIs(t, err, order.ErrTooFewSignatures)

	o.Takeover, o.Subject.Backup = nil, order.Digest{1}
	notice.Order = cryptounittest.Encode(new(c.Administrators.SignOrder(o)))
	_, err = notice.Verify(&list)
	require.ErrorContains(t, err, "not for a takeover", "a restore may be for practice")
}

func TestATakeoverEndsOnlyItsOwnCluster(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{})
	o, unit := draftFor(c), c.Nodes[0].Unit.Status()
	fellows := []fsm.Unit{{Identity: unit.Identity}}
	require.True(t, Ends(o, unit, nil))
	unit.Identity[0]++
	require.True(t, Ends(o, unit, fellows), "a unit that was enrolled later")
	require.False(t, Ends(o, unit, nil), "another restore with the same incarnation")
	unit.Incarnation++
	require.False(t, Ends(o, unit, fellows), "the new cluster")
}

func TestTheNewestStateMustFitTheOrder(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{})
	o := draftFor(c)
	at := func(indexes ...uint64) (shares []Share) {
		for _, index := range indexes {
			draft := draftFor(c)
			draft.Takeover.Index = index
			shares = append(shares, Share{Draft: &client.TakeoverDraft{Order: cryptounittest.Encode(draft)}})
		}
		return shares
	}
	require.EqualValues(t, 2, must(Newest(o, at(5, 6))))
	require.EqualValues(t, 1, must(Newest(o, at(5, 5))))
	joined := draftFor(c)
	joined.Incarnation, joined.Subject.Incarnation = 2, 3
	later := Share{Draft: &client.TakeoverDraft{Order: cryptounittest.Encode(joined)}}
	require.EqualValues(t, 2, must(Newest(joined, append(at(9), later))), "the incarnation counts first")
	tie := at(5, 5)
	tie[1].Report = cryptounittest.Encode(new(must(c.Nodes[1].Unit.Report())))
	require.EqualValues(t, 2, must(Newest(o, tie)), "only unit 2 shows the master key")
	tie[0].Report = cryptounittest.Encode(new(must(c.Nodes[0].Unit.Report())))
	require.EqualValues(t, 1, must(Newest(o, tie)))
	_, err := Newest(o, at(4, 4))
	require.ErrorIs(t, err, ErrOutdated, "the signers have seen a newer state")
	o.Administrators[0]++
	_, err = Newest(o, at(5, 5))
	require.ErrorIs(t, err, ErrOutdated, "a removed administrator may have signed")
}

// rescuedFrom copies the present state of a node.
func rescuedFrom(t *testing.T, n *testcluster.Node) *Rescued {
	d := Dir(t.TempDir())
	require.NoError(t, os.Mkdir(d.path(workDir), 0o700))
	n.EditStore(func(from *pebble.DB) error {
		to, records := must(testcluster.OpenDB(vfs.Default, d.path("copy", fsm.FirstSubdir))), must(from.NewIter(nil))
		for records.First(); records.Valid(); records.Next() {
			require.NoError(t, to.Set(records.Key(), records.Value(), pebble.NoSync))
		}
		return errors.Join(records.Close(), to.Flush(), to.Close())
	})
	r := &Rescued{dir: d, state: &rescue.Unpacked{Store: must(fsm.Open(fsm.Config{Dir: d.path("copy"), FeatureLevel: fsm.FeatureLevel}))}}
	t.Cleanup(func() { require.NoError(t, r.Close()) })
	return r
}

func TestATakeoverTakesTheKeysInTheLogOfAnotherNode(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{})
	keys := c.Nodes[0].NewKMS(kms.Config{})
	manager := c.SignIn(t.Context(), keys, c.APIKey)
	r := rescuedFrom(t, c.Nodes[1])
	must(keys.Create(t.Context(), manager, kms.NewKey{Name: "late", Aliases: []string{"late"}}))
	plan, shares := apply(t, c, draftFor(c), 2)
	shares[0].Commands = []Command{{Index: c.Nodes[0].Store.AppliedIndex(), Data: c.Commands[len(c.Commands)-1]}}

	done := must(r.Restore(plan, shares, c.Nodes[1].Unit, "localhost:1", c.Now()))
	require.Len(t, done.Result.Taken, 1)
	view := must(r.state.View())
	defer view.Close()
	must(view.KeyByAlias("late"))
	require.Len(t, view.Units(), 2)
}

func TestEveryNoticeIsKeptOnce(t *testing.T) {
	d := Dir(t.TempDir())
	first, second := &Done{Result: client.TakeoverResult{Order: "1"}}, &Done{Result: client.TakeoverResult{Order: "2"}}
	require.NoError(t, errors.Join(d.SaveDone(first), d.SaveDone(second), d.SaveDone(second)))
	require.Equal(t, []*Done{first, second}, must(d.Done()))
}

func TestANodeTellsOfOnlyOneState(t *testing.T) {
	c := testcluster.New(t, testcluster.Options{})
	keys := c.Nodes[0].NewKMS(kms.Config{})
	first := rescuedFrom(t, c.Nodes[1])
	require.NoError(t, errors.Join(first.dir.SavePlan(&Plan{}), first.Pin(), first.Pin()))
	must(keys.Create(t.Context(), c.SignIn(t.Context(), keys, c.APIKey), kms.NewKey{Name: "late"}))
	second := rescuedFrom(t, c.Nodes[0])
	second.dir = first.dir
	require.ErrorContains(t, second.Pin(), "check the disk")
}

// FuzzDecode checks that an accepted order encodes to the same bytes, and has all addresses.
func FuzzDecode(f *testing.F) {
	o := draftFor(testcluster.New(f, testcluster.Options{}))
	o.Takeover.Addresses[0], o.Takeover.Without, o.Takeover.Missed = "b1:8444", []uint32{3}, [][]byte{{1}}
	f.Add(cryptounittest.Encode(new(cryptounittest.SignOrder(o))))
	f.Fuzz(func(t *testing.T, der []byte) {
		signed, o, err := Decode(der)
		if err == nil && (!bytes.Equal(cryptounittest.Encode(o), signed.Order) || len(Addresses(o)) != len(o.Units)) {
			t.Errorf("%x is decoded as %+v", der, o)
		}
	})
}
