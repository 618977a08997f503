package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

type zeroizeRequest struct {
	Approval  []byte `json:"approval"`   // empty for a unit in imprint mode
	MasterKey string `json:"master_key"` // verification pattern of the master key that the administrators agree to destroy; "": none
}

func (n adminBackend) Zeroize(ctx context.Context, number uint32, approval []byte, masterKey string) ([]byte, error) {
	body, err := json.Marshal(zeroizeRequest{approval, masterKey})
	if err != nil {
		return nil, err
	}
	return callUnit(ctx, n.cluster, number, callZeroize, body)
}

// handleZeroize erases this node's unit, which gets a new identity, and returns its new report. If
// the unit was enrolled, the state keeps its old record until an order removes that.
func (n *Node) handleZeroize(ctx context.Context, caller cluster.Peer, body []byte) ([]byte, error) {
	var in zeroizeRequest
	if err := json.Unmarshal(body, &in); err != nil {
		return nil, err
	}
	var approval *order.SignedApproval
	if len(in.Approval) > 0 {
		var err error
		if approval, err = order.DecodeSignedApproval(in.Approval); err != nil {
			return nil, err
		}
	}
	previous := n.unit.Status().Identity
	if err := n.lastKeyGuard.erase(ctx, in.MasterKey, func() error {
		return n.audit.ReplaceUnit(func() error { return n.unit.Zeroize(approval) })
	}); err != nil {
		return nil, err
	}
	n.log.Warn("the crypto unit was zeroized and has a new identity", "previous", previous.String(),
		"identity", n.unit.Status().Identity.String(), "from_node", caller.Number)
	if enrolled, err := n.isEnrolled(); err != nil || !enrolled {
		if err := n.submitter.Register(ctx); err != nil {
			n.log.Warn("the cluster does not know the new identity of the crypto unit yet: the unit reports it before the next order, or when the node starts",
				"error", err)
		}
	}
	return n.handleReport(ctx)
}

// isEnrolled reports whether the instance has a unit with this node's number.
func (n *Node) isEnrolled() (bool, error) {
	view, err := n.store.View()
	if err != nil {
		return false, err
	}
	defer view.Close()
	u, known := view.Unit(n.config.Number)
	return known && u.IsEnrolled(), nil
}

// lastKeyGuard erases the master key in this node's unit only if another unit keeps it, or if the
// administrators have named the key to destroy. While it asks the other units, it answers them that
// its own unit does not keep the key. So if two units are erased at the same time, at least one
// finds out about the other.
type lastKeyGuard struct {
	number    uint32
	erasing   atomic.Bool
	report    func(context.Context) ([]byte, error)                       // returns a report of this node's unit
	registers func() masterkey.Registers                                  // returns the registers of this node's unit
	instance  func() (key masterkey.Pattern, units []fsm.Unit, err error) // returns the instance's master key and units
	askAll    func(ctx context.Context, numbers []uint32) []answer        // calls reportIfStaying on other nodes
}

func (n *Node) newLastKeyGuard() *lastKeyGuard {
	return &lastKeyGuard{
		number: n.config.Number, report: n.handleReport, registers: func() masterkey.Registers { return n.unit.Status().Registers },
		instance: func() (masterkey.Pattern, []fsm.Unit, error) {
			view, err := n.store.View()
			if err != nil {
				return masterkey.Pattern{}, nil, err
			}
			defer view.Close()
			return view.Cluster().Pattern, view.Units(), nil
		},
		askAll: func(ctx context.Context, numbers []uint32) []answer {
			return callAll(ctx, n.cluster, numbers, callReportIfStaying, nil)
		},
	}
}

var errErasing = errors.New("this crypto unit is being zeroized or cleared now")

// reportIfStaying returns the unit's report, or an error while its master key is being erased.
func (l *lastKeyGuard) reportIfStaying(ctx context.Context) ([]byte, error) {
	if l.erasing.Load() {
		return nil, errErasing
	}
	return l.report(ctx)
}

// erase calls do, which erases the master key in this unit. It returns an error instead if no other
// unit has the key, unless named is the key's verification pattern.
func (l *lastKeyGuard) erase(ctx context.Context, named string, do func() error) error {
	if !l.erasing.CompareAndSwap(false, true) {
		return fmt.Errorf("%w: %w", admin.ErrNotAccepted, errErasing)
	}
	defer l.erasing.Store(false)
	key, units, err := l.instance()
	if err != nil {
		return err
	}
	if own := l.registers(); key != (masterkey.Pattern{}) && (own.CurrentPattern == key || own.NewPattern == key) && named != key.String() &&
		!l.isHeldByAnother(ctx, key, units) {
		return fmt.Errorf("%w %v, except for units that are being zeroized too: without it all keys of the instance are lost. "+
			"To destroy the master key, name it: --destroy-master-key %v", admin.ErrLastMasterKeyCopy, key, key)
	}
	return do()
}

// reportTimeout is how long isHeldByAnother waits for the other units.
const reportTimeout = 3 * time.Second

// isHeldByAnother reports whether another enrolled unit has the key in its current register. The
// new register does not count, because a single administrator can cancel the order and so clear it.
func (l *lastKeyGuard) isHeldByAnother(ctx context.Context, key masterkey.Pattern, units []fsm.Unit) bool {
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	identities, numbers := map[uint32]order.Identity{}, []uint32(nil)
	for _, u := range units {
		if u.Number != l.number && u.IsEnrolled() {
			identities[u.Number], numbers = u.Identity, append(numbers, u.Number)
		}
	}
	return slices.ContainsFunc(l.askAll(ctx, numbers), func(a answer) bool {
		if a.err != nil {
			return false
		}
		statement, err := order.VerifyReport(a.body, a.node, identities[a.node])
		return err == nil && statement.Report.Registers.CurrentPattern == key
	})
}
