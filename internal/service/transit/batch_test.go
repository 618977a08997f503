package transit

import (
	"context"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/core"
)

// emptyNode has an empty state, and can only show it.
type emptyNode struct {
	core.Proposer
	core.Reader
	core.Auditor
	store *fsm.Store
}

func (n emptyNode) LocalView() (*fsm.View, error) { return n.store.View() }

func callOnEmptyState(ctx context.Context, t *testing.T) call {
	t.Helper()
	store, err := fsm.Open(fsm.Config{Dir: t.TempDir()})
	require.NoError(t, err)
	t.Cleanup(func() { _ = store.Close() })
	keys, node := new(core.Service), emptyNode{store: store}
	require.NoError(t, core.Init(keys, core.Config{Proposer: node, Reader: node, Auditor: node, Unit: new(cryptounit.Unit)}, nil))
	c, err := keys.BeginOwn(ctx, false)
	require.NoError(t, err)
	t.Cleanup(c.End)
	return call{core.KeyCall{Call: *c}}
}

// slots is read before the flag -cpu can change it, as package core does.
var slots = runtime.GOMAXPROCS(0)

func TestOnlySlowSignaturesWaitForEachOther(t *testing.T) {
	ctx, leave := context.WithCancel(t.Context())
	c := callOnEmptyState(ctx, t)
	for range slots {
		release, err := c.AwaitProcessor(false)
		require.NoError(t, err)
		t.Cleanup(release)
	}
	leave()
	for algorithm, want := range map[string]error{
		"rsa-2048": core.ErrUnavailable, "ecdsa-p384": core.ErrUnavailable, "ecdsa-p256": core.ErrInvalidField, "ed25519": core.ErrInvalidField,
	} {
		var key fsm.Key // without a version, which a call finds out if it need not wait
		key.Metadata.Algorithm = algorithm
		_, err := (&Batch{call: c, key: key}).inUnit(transitkey.Sign, Task{Item: Item{Version: 1}})
		require.ErrorIs(t, core.TranslateError(err), want, algorithm)
	}
}
