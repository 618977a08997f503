package kmip_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	store "tumbler/internal/service/kmip"
	"tumbler/kms"
)

func TestOperationsCountForTheKeyRingOfTheRootKey(t *testing.T) {
	f := newFixture(t)
	id := f.create()
	require.NoError(t, f.keys.SetKeyRingLimits(t.Context(), f.manager(), kms.DefaultKeyRing, kms.KeyRingLimitChanges{CallsPerSecond: new(1)}))
	f.do(store.Get, id)
	for _, operation := range []store.Operation{store.Get, store.Locate} {
		f.advanceClock(-10 * time.Second) // so that a slow machine gains no call
		f.refuses(kms.ErrKeyRingRate, "used up its rate", operation)
	}
	f.do(store.DiscoverVersions)
	f.advanceClock(time.Second)
	f.do(store.Get, id)
}
