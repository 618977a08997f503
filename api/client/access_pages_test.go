package client

import (
	"context"
	"testing"
)

// TestAPIKeysFromNodesOfTwoReleases also lets the node change between two pages.
func TestAPIKeysFromNodesOfTwoReleases(t *testing.T) {
	all := []APIKey{{ID: "2", Name: "a", Grants: []Grant{{Role: RoleManager, KeyRing: "shop"}}}, {ID: "1", Name: "b", Grants: []Grant{{Role: RoleManager}}}}
	for _, rejection := range []error{&Error{Code: CodeInvalidRequest}, &KMSError{Reasons: []KMSReason{{Code: "BAD_QUERY_PARAM_ERR"}}}} {
		for _, rejected := range []string{"start", "next", "none"} {
			node := func(_ context.Context, r request) (accessPage, error) {
				switch r.query.Get("cursor") {
				case rejected:
					return accessPage{}, rejection
				case "start":
					return accessPage{APIKeys: all[:1], Metadata: AccessMetadata{NextCursor: "next"}}, nil
				case "next":
					return accessPage{APIKeys: all[1:]}, nil
				}
				return accessPage{APIKeys: []APIKey{all[0], all[1]}}, nil
			}
			for q, want := range map[APIKeyQuery]string{{}: "12", {Find: "a"}: "2", {Find: "1"}: "1", {Find: "c"}: "", {Managers: true}: "1", {Limit: 1}: "2"} {
				found, err := q.read(t.Context(), node)
				got := ""
				for _, k := range found.APIKeys {
					got += k.ID
				}
				if err != nil || got != want {
					t.Errorf("%+v, if %s is rejected: got %q and %v, want %q", q, rejected, got, err, want)
				}
			}
		}
	}
}
