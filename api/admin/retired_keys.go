package admin

import (
	"context"

	"tumbler/api/client"
	"tumbler/fsm"
)

// movableRetiredKeys lists the retired keys that an order of kind recover may name.
func (s *Server) movableRetiredKeys(ctx context.Context, _ request) (client.MovableRetiredKeys, error) {
	out := client.MovableRetiredKeys{Keys: []client.RetiredKey{}}
	err := s.viewLinearizable(ctx, func(v *fsm.View) error {
		keys, err := v.MovableRetiredKeys()
		out.Keys = append(out.Keys, retiredKeys(fsm.Cluster{Retired: keys})...)
		return err
	})
	return out, err
}
