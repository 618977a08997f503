package fieldalias

import (
	"context"
	"slices"
	"time"

	"tumbler/api/client"
)

// NewAPIKey is an API key that a command has created, with the fields that format 0 printed for it.
type NewAPIKey struct {
	client.CreatedAPIKey
	Name      string    `json:"name,omitempty"`
	Role      string    `json:"role,omitempty"`
	CreatedAt time.Time `json:"created_at,omitzero"`
	CreatedBy string    `json:"created_by,omitempty"`
}

// Complete reads the old fields from the list of API keys, since a node answers only with the id
// and the secret. If that fails, they stay empty: the secret must be printed in any case.
func (k *NewAPIKey) Complete(ctx context.Context, list func(context.Context, client.APIKeyQuery) (client.APIKeys, error)) {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	all, _ := list(ctx, client.APIKeyQuery{Find: k.ID})
	for _, listed := range all.APIKeys {
		if listed.ID == k.ID {
			k.Name, k.Role, k.CreatedAt, k.CreatedBy = listed.Name, onlyRole(listed.Grants), listed.CreatedAt, listed.CreatedBy
		}
	}
}

// onlyRole returns the role of an API key that has one role without a limit, or else "". Manager
// and KeyPurge count as one, since a Manager of format 0 could purge keys, and is converted so.
func onlyRole(grants []client.Grant) string {
	var roles []string
	for _, g := range grants {
		if g.String() != g.Role {
			return ""
		}
		roles = append(roles, g.Role)
	}
	slices.Sort(roles)
	if len(roles) == 1 || slices.Equal(roles, []string{client.RoleKeyPurge, client.RoleManager}) {
		return roles[len(roles)-1]
	}
	return ""
}
