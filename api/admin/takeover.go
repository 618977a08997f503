package admin

import (
	"context"
	"fmt"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

func (s *Server) takeoverStatus(context.Context, request) (client.TakeoverStatus, error) {
	if s.backend.TakeoverStatus == nil {
		return client.TakeoverStatus{}, notFound("this node cannot take over")
	}
	return s.backend.TakeoverStatus()
}

func (s *Server) takeOver(_ context.Context, _ request, in client.TakeoverRequest) (client.Result, error) {
	if s.backend.TakeOver == nil {
		return client.Result{}, notFound("this node cannot take over")
	}
	if !isTakeover(in.Order) {
		return client.Result{}, invalid("the field order has no order for a takeover")
	}
	return client.Result{Unchanged: in.DryRun}, s.backend.TakeOver(in)
}

// isTakeover reports whether a signed order (DER) is for a takeover. It checks no signature.
func isTakeover(der []byte) bool {
	signed, err := order.DecodeSignedOrder(der)
	if err != nil {
		return false
	}
	o, err := signed.Decode()
	return err == nil && o.Takeover != nil
}

// addKeptByTakeover adds a member's files from before a takeover to a status. They become a warning
// with the next rotation, whose clean-up cannot remove the old master key from them.
func addKeptByTakeover(out *client.Status, v *fsm.View, m client.Member) {
	if m.KeptByTakeover == "" {
		return
	}
	list := &out.Warnings
	if v.Cluster().Epochs.CurrentIsRestored() {
		list = &out.Advisories
	}
	*list = append(*list, fmt.Sprintf("node %d keeps master keys and deleted keys from before a takeover in %s: "+
		"delete that directory when the cluster has all keys and a backup (docs/operate/takeover.md)", m.Number, m.KeptByTakeover))
}
