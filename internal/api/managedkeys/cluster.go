package managedkeys

import (
	"context"

	"tumbler/api/client"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

type v4MasterKeyRotation struct {
	Rotation *client.RotationStatus  `json:"rotation,omitempty"` // the open one, or the last one
	History  []client.RotationStatus `json:"history"`
}

type v4Notifications struct {
	Notifications []client.Notification `json:"notifications"`
}

// readOverview returns what the pages show of the cluster. Package route has checked the role.
func (s *server) readOverview(ctx context.Context) (client.Overview, error) {
	if s.overview == nil {
		return client.Overview{}, route.ErrNoEndpoint
	}
	o, err := s.overview(ctx)
	if err != nil {
		return o, kms.ErrUnavailable.WithDetail("this node cannot read the state of the cluster").WithCause(err)
	}
	return o, nil
}

func (s *server) masterKeyRotation(ctx context.Context, _ route.Request, _ noFields) (*v4MasterKeyRotation, error) {
	o, err := s.readOverview(ctx)
	return &v4MasterKeyRotation{o.Rotation, append([]client.RotationStatus{}, o.History...)}, err
}

func (s *server) notifications(ctx context.Context, _ route.Request, _ noFields) (*v4Notifications, error) {
	o, err := s.readOverview(ctx)
	return &v4Notifications{append([]client.Notification{}, o.Notifications...)}, err
}
