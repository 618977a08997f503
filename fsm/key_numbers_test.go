package fsm

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyRestoredKeysOfProgramsSkipNumbers(t *testing.T) {
	state := controlState{
		cluster: Cluster{FeatureLevel: VersionGapLevel}, loss: Loss{At: 100, FirstVersion: 10001, FirstBlob: 7},
	}
	for _, c := range []struct {
		name    string
		class   Class
		created Time
		blob    uint64
		want    uint32
	}{
		{"restored", ClassKMS, 99, 6, 10001},
		{"made by a clock that was ahead", ClassKMS, 101, 6, 10001},
		{"its quarantined material was replaced", ClassKMS, 99, 7, 10001},
		{"new", ClassKMS, 101, 7, 2},
		{"new, as its proposer sees it", ClassKMS, 101, 0, 2},
		{"one of Tumbler's own keys", ClassSystem, 99, 6, 2},
	} {
		k := Key{Class: c.class, Created: Change{At: c.created}, Versions: []KeyVersion{{Number: 1, BlobNumber: c.blob}}}
		require.Equal(t, c.want, state.nextVersion(&k), c.name)
	}
}

func TestAHugeIncarnationGivesANewBlockThatFitsAnInt32(t *testing.T) {
	require.Less(t, firstVersion(math.MaxUint32, Loss{}), uint32(math.MaxInt32))
	require.EqualValues(t, 50001, firstVersion(versionBlocks+2, Loss{FirstVersion: 40001}))
}

func TestACommandCannotChooseTheNumberOfAVersion(t *testing.T) {
	w := newInitializedCluster(t, 0)
	id := w.createKey(1)
	w.expectRejected(t, rejected{"a gap without a restore",
		&AddKeyVersion{Key: id, Number: 10001, Material: w.material(id)}, ErrRevisionConflict})
}
