package admin

import (
	"context"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/operation/exposure"
)

// exposed lists what is to be renewed after a break-in.
func (s *Server) exposed(ctx context.Context, r request) (out client.ExposurePage, err error) {
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		q := exposure.Query{
			Kind: r.URL.Query().Get("kind"), After: r.URL.Query().Get("after"),
			Members: s.backend.Cluster.Members(), Now: fsm.TimeOf(s.now()),
		}
		if cursor := r.URL.Query().Get("cursor"); cursor != "" {
			out, err = exposure.Page(ctx, v, q, cursor)
		} else {
			out.Exposure, err = exposure.List(ctx, v, q)
		}
		return err
	})
	return out, err
}
