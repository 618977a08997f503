package kmip_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	"tumbler/kms"
	kc "tumbler/tests/fixtures/kmipclient"
)

// maintain calls Maintain, and returns what that writes to the audit log.
func (f fixture) maintain() (entries []string, err error) {
	err = f.Maintain(f.t.Context(), func(action kms.Action, _ fsm.ID, detail string, change func(context.Context) error) error {
		entries = append(entries, fmt.Sprint(action, ": ", detail))
		return change(f.t.Context())
	})
	return entries, err
}

func (f fixture) rotateRootKey() {
	require.NoError(f.t, f.keys.Rotate(f.t.Context(), f.manager(), f.adapter.Name, nil, nil))
}

func TestMaintainDeletesOnlyWhatCanNoLongerBeRestored(t *testing.T) {
	f := newFixture(t)
	f.create()
	early, late := f.create(), f.create()
	f.do(store.Destroy, early)
	f.advanceClock(2 * time.Hour)
	f.do(store.Destroy, late)
	f.advanceClock(store.RestoreTime - time.Hour)

	require.Equal(t, []string{"kmip.objects.expire: 1 objects"}, must(f.maintain()))
	require.Equal(t, fsm.ObjectCounts{Live: 1, Destroyed: 1}, f.counts())
	require.WithinDuration(t, f.cluster.Now().Add(time.Hour), must(f.Object(t.Context(), f.manager(), "first", late.Text())).RestoreUntil, 30*time.Minute)
	require.Empty(t, must(f.maintain()))
}

func TestMaintainKeepsAnObjectThatIsRestoredAtTheLastMoment(t *testing.T) {
	f := newFixture(t)
	id := f.do(store.Destroy, f.create()).Field(ttlv.UniqueIdentifier)
	f.advanceClock(store.RestoreTime + time.Hour)
	f.onceBeforeProposal(func() { must(f.RestoreObject(t.Context(), f.manager(), "first", id.Text(), false)) })
	require.ErrorIs(t, errorOf(f.maintain()), fsm.ErrRecordChanged)
	require.Len(t, f.material(id), 32)
}

func TestMaintainMovesLargeObjectsInSeveralCommands(t *testing.T) {
	f := newFixture(t)
	values := map[string][]byte{}
	for i := range 10 {
		value := append(make([]byte, 60<<10), byte(i))
		values[f.do(store.Register, kc.NewSecret(value)...).Field(ttlv.UniqueIdentifier).Text()] = value
	}
	f.rotateRootKey()
	require.Equal(t, []string{"kmip.objects.rewrap: 9 objects", "kmip.objects.rewrap: 1 objects"}, must(f.maintain()))

	must(f.keys.SetMinVersion(t.Context(), f.manager(), "first", 2))
	for id, value := range values {
		require.Equal(t, value, f.material(kc.ID(id)))
	}
}

func TestADamagedObjectIsNeitherSealedAgainNorHoldsUpOthers(t *testing.T) {
	f := newFixture(t)
	other := f.withAdapter("second")
	damaged := f.create()
	f.create()
	other.create()
	f.editRecord(idOf(damaged), func(r *fsm.VaultRecord) { r.Revision++ })
	f.rotateRootKey()
	other.rotateRootKey()

	entries, err := f.maintain()
	require.ErrorIs(t, err, kms.ErrRecordNotAuthentic)
	require.ErrorContains(t, err, damaged.Text())
	require.Equal(t, []string{"kmip.objects.rewrap: 1 objects", "kmip.objects.rewrap: 1 objects"}, entries)
	f.refuses(kms.ErrRecordNotAuthentic, "", store.Get, damaged)
}
