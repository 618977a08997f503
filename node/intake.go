package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cluster"
	"tumbler/internal/intake"
)

// takeKeysTimeout is how long another node may need for one batch.
const takeKeysTimeout = 25 * time.Second

// takeKeys takes a signed batch of keys. If it needs a retired master key, the node of a unit with
// that key does the work.
func (n *Node) takeKeys(ctx context.Context, in client.TakeKeysRequest) (out client.TakenKeys, _ error) {
	r, err := n.openIntake(ctx, in)
	if err != nil {
		return out, err
	}
	if err := audit.CallFromContext(ctx).Start(r.IDs()...); err != nil {
		return out, fmt.Errorf("%w: %w", admin.ErrNotReady, err)
	}
	if len(r.Units) == 0 || slices.Contains(r.Units, n.config.Number) {
		return r.Take(ctx, n.replica, n.unit)
	}
	body, err := json.Marshal(in)
	if err != nil {
		return out, err
	}
	ctx, cancel := context.WithTimeout(ctx, takeKeysTimeout)
	defer cancel()
	for _, unit := range r.Units {
		answer, failed := n.callUnit(ctx, unit, callTakeKeys, body)
		if failed == nil {
			err = json.Unmarshal(answer, &out)
			return out, err
		}
		err = errors.Join(err, failed)
	}
	return out, fmt.Errorf("%w: only the crypto units %v keep the master key of these keys: %w", admin.ErrUnitUnreachable, r.Units, err)
}

func (n *Node) openIntake(ctx context.Context, in client.TakeKeysRequest) (*intake.Request, error) {
	view, err := n.replica.Read(ctx)
	if err != nil {
		return nil, err
	}
	defer view.Close()
	if err := n.peers.checkDiskSpace(); err != nil {
		return nil, err
	}
	return intake.Open(view, in, n.clock.Now())
}

func (n *Node) handleTakeKeys(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var in client.TakeKeysRequest
	if err := json.Unmarshal(body, &in); err != nil {
		return nil, err
	}
	r, err := n.openIntake(ctx, in)
	if err != nil {
		return nil, err
	}
	out, err := r.Take(ctx, n.replica, n.unit)
	if err != nil {
		return nil, err
	}
	return json.Marshal(out)
}
