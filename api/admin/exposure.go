package admin

import (
	"context"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
)

// exposed lists what is to be renewed after a break-in.
func (s *Server) exposed(ctx context.Context, r request) (out client.Exposure, err error) {
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		out, err = exposure.List(ctx, v, exposure.Query{
			Kind: r.URL.Query().Get("kind"), After: r.URL.Query().Get("after"),
			Members: s.backend.Cluster.Members(), Now: fsm.TimeOf(s.now()),
		})
		return err
	})
	return out, err
}
