package kmip_test

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/testcluster"
)

func hasState(state store.State) ttlv.Item { return kc.Attribute("State", ttlv.Enum(0, state)) }

func (f fixture) locates(want []ttlv.Item, filter ...ttlv.Item) {
	f.t.Helper()
	got := f.do(store.Locate, filter...).Items
	require.True(f.t, slices.EqualFunc(got, want, ttlv.Item.Equal), "%v: got %v, want %v", filter, got, want)
}

func TestLocateByStateEqualsAPlainScanWhileTimePassesAndTheIndexIsBuilt(t *testing.T) {
	f := newFixtureWith(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1})
	for turn := range 4 {
		switch turn {
		case 1:
			f.cluster.MustPropose(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
		case 2:
			f.cluster.MustPropose(&fsm.BuildIndexes{Limit: 256})
		}
		f.create()
		f.do(store.Activate, f.create())
		f.do(store.Destroy, f.create())
		f.do(store.Revoke, f.create(f.active()), revocation([]uint32{keyCompromise, superseded}[turn%2]))
		f.create(f.date("Activation Date", 30*time.Minute), f.date("Deactivation Date", 90*time.Minute))
		byState := map[store.State][]ttlv.Item{}
		for _, id := range f.do(store.Locate).Items {
			state := store.State(f.attribute(id, "State").Enum())
			byState[state] = append(byState[state], id)
		}
		for state := range store.DestroyedCompromised {
			for offset := range len(byState[state]) + 1 {
				f.locates(byState[state][offset:], hasState(state), length(256), ttlv.Integer(ttlv.OffsetItems, offset))
			}
		}
		f.advanceClock(time.Hour)
	}
	view := f.cluster.View()
	defer view.Close()
	require.True(t, view.HasRecordLists())
}

// A search fails if it reads the damaged record.
func TestLocateByStateOrInitialDateReadsNoOtherObject(t *testing.T) {
	f := newFixture(t)
	var ids, dates []ttlv.Item
	for i := range 3 {
		ids = append(ids, f.create())
		dates = append(dates, kc.Attribute("Initial Date", f.attribute(ids[i], "Initial Date")))
		f.advanceClock(time.Second)
	}
	f.do(store.Activate, ids[2])
	damaged := idOf(ids[1])
	f.node.EditStore(func(db *pebble.DB) error {
		return db.Set(append([]byte{'v'}, damaged[:]...), []byte{0xff}, pebble.NoSync)
	})
	require.Error(t, errorOf(f.try(store.Locate)))

	f.locates(ids[2:], hasState(store.Active))
	f.locates(ids[:1], hasState(store.PreActive), ttlv.Integer(ttlv.OffsetItems, 1))
	f.locates(ids[:1], dates[0], length(256))
	f.locates(ids[:1], dates[0], kc.Attribute("Initial Date", ttlv.Date(0, math.MinInt64)))
	f.locates(ids[2:], dates[2], kc.Attribute("Initial Date", ttlv.Date(0, math.MaxInt64)))
}

// countdown is a context whose time is over after a number of checks.
type countdown struct {
	context.Context
	left atomic.Int64
}

func (c *countdown) Err() error {
	if c.left.Add(-1) < 0 {
		return context.DeadlineExceeded
	}
	return c.Context.Err()
}

func TestALocateThatRunsOutOfTimeFailsWholeAndSaysWhatToDo(t *testing.T) {
	f := newFixture(t)
	f.create()
	f.create()
	request := store.Request{
		Operation: store.Locate, Payload: ttlv.Structure(ttlv.RequestPayload, flag("Fresh", true)), Room: f.room, Placeholder: f.placeholder,
	}
	var failures []error
	for checks := range int64(50) {
		ctx := &countdown{Context: t.Context()}
		ctx.left.Store(checks)
		response, err := f.Do(ctx, kms.Caller{}, f.client, request)
		if failures = append(failures, err); err == nil {
			require.Len(t, response.Items, 2)
		}
	}
	require.ErrorContains(t, errors.Join(failures...), "narrow it")
}
