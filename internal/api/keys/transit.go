package keys

import (
	"context"
	"net/http"

	"tumbler/api/client"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// These policies are not among instance/policies, since IBM's clients do not know them.

func (s *server) getTransitPolicies(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.kms.InstancePolicies(ctx, r.Caller)
	return route.Response{Status: http.StatusOK, Body: client.TransitPolicies{Export: &all.TransitExport.Enabled, VaultDefaults: &all.VaultDefaults.Enabled}}, err
}

func (s *server) setTransitPolicies(ctx context.Context, r route.Request, in client.TransitPolicies) (route.Response, error) {
	return noContent(s.kms.SetInstancePolicies(ctx, r.Caller, kms.InstancePolicyChanges{TransitExport: in.Export, VaultDefaults: in.VaultDefaults}))
}
