package admin

import (
	"context"

	"tumbler/api/client"
)

func (s *Server) takeKeys(ctx context.Context, _ request, in client.TakeKeysRequest) (client.TakenKeys, error) {
	if s.backend.TakeKeys == nil {
		return client.TakenKeys{}, notFound("this node cannot take keys")
	}
	return s.backend.TakeKeys(ctx, in)
}
