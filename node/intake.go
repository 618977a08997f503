package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/internal/operation/intake"
	"tumbler/internal/service/host"
	"tumbler/node/internal/clock"
)

// takeKeysTimeout is how long another node may need for one batch.
const takeKeysTimeout = 25 * time.Second

// keyIntake takes the keys of a backup into the running cluster.
type keyIntake struct {
	number       uint32
	unit         *cryptounit.Unit
	cluster      *cluster.Cluster
	replica      *replica
	peers        *peerMonitor
	clock        *clock.Clock
	beginOwnCall func(action, name string) *audit.Call

	busy sync.Mutex // other nodes get one batch done at a time
}

// takeKeys takes a signed batch of keys. If it needs a retired master key, the node of a unit with
// that key does the work.
func (k *keyIntake) takeKeys(ctx context.Context, in client.TakeKeysRequest) (out client.TakenKeys, _ error) {
	r, err := k.open(ctx, in)
	if err != nil {
		return out, err
	}
	if err := audit.CallFromContext(ctx).Start(r.IDs()...); err != nil {
		return out, fmt.Errorf("%w: %w", admin.ErrNotReady, err)
	}
	if len(r.Units) == 0 || slices.Contains(r.Units, k.number) {
		return r.Take(ctx, k.replica, k.unit)
	}
	body, err := json.Marshal(in)
	if err != nil {
		return out, err
	}
	units := k.answeringUnits(ctx, r.Units)
	ctx, cancel := context.WithTimeout(ctx, takeKeysTimeout)
	defer cancel()
	kind := admin.ErrUnitUnreachable
	err = fmt.Errorf("only the crypto units %v keep the master key of these keys", r.Units)
	for _, unit := range units {
		answer, failed := k.cluster.Call(ctx, unit, callTakeKeys, body)
		if failed == nil {
			err = json.Unmarshal(answer, &out)
			return out, err
		}
		if _, isRefusal := errors.AsType[*cluster.RemoteError](failed); isRefusal {
			kind = admin.ErrNotReady
		}
		err = fmt.Errorf("%w; %w", err, failed)
	}
	return out, fmt.Errorf("%w: %w", kind, err)
}

// answeringUnits returns the units whose nodes answer now, or else all. The order is random, so
// that a node that answers and then hangs does not stop every attempt.
func (k *keyIntake) answeringUnits(ctx context.Context, all []uint32) (units []uint32) {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	for _, a := range callAll(ctx, k.cluster, all, callFeatureLevel, nil) {
		if a.err == nil {
			units = slices.Insert(units, rand.IntN(len(units)+1), a.node)
		}
	}
	if len(units) == 0 { // they may only be slow
		return all
	}
	return units
}

func (k *keyIntake) open(ctx context.Context, in client.TakeKeysRequest) (*intake.Request, error) {
	view, err := k.replica.Read(ctx)
	if err != nil {
		return nil, err
	}
	defer view.Close()
	if err := k.peers.checkDiskSpace(); err != nil {
		return nil, err
	}
	return intake.Open(view, in, k.clock.Now())
}

func (k *keyIntake) handleTakeKeys(ctx context.Context, caller cluster.Peer, body []byte) ([]byte, error) {
	if !k.busy.TryLock() {
		return nil, errors.New("the node is taking other keys: try again")
	}
	defer k.busy.Unlock()
	var in client.TakeKeysRequest
	if err := json.Unmarshal(body, &in); err != nil {
		return nil, err
	}
	r, err := k.open(ctx, in)
	if err != nil {
		return nil, err
	}
	call := k.beginOwnCall("take-keys", fmt.Sprintf("node %d", caller.Number))
	call.Detail = fmt.Sprintf("intake %v", r.Digest())
	if err := call.Start(r.IDs()...); err != nil {
		return nil, err
	}
	out, err := r.Take(ctx, k.replica, k.unit)
	host.EndOwnCall(call, err == nil, err)
	if err != nil {
		return nil, err
	}
	return json.Marshal(out)
}
