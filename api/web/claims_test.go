package web

import (
	"encoding/json"
	"slices"
	"strings"
	"testing"
)

func TestScopes(t *testing.T) {
	for _, c := range []struct {
		configured, supported []string
		want                  string
	}{
		{nil, nil, "openid profile email"},
		{nil, []string{"groups"}, "openid profile email groups"},
		{[]string{"profile", "roles"}, []string{"groups"}, "openid profile roles"},
		{[]string{"email", "openid"}, nil, "email openid"},
		{[]string{}, []string{"groups"}, "openid"},
	} {
		if got := (&OIDC{Scopes: c.configured}).scopes(c.supported); strings.Join(got, " ") != c.want {
			t.Errorf("%+v: the node asks for %q", c, got)
		}
	}
}

func TestGroupsAreFoundByTheirPath(t *testing.T) {
	var claims map[string]any
	if err := json.Unmarshal([]byte(`{"team":"a","https://example.com/groups":["b"],"realm_access":{"roles":["c","d"]},
		"resource_access":{"tumbler.example.com":{"roles":["e"]}},"_claim_names":{"groups":"src1"}}`), &claims); err != nil {
		t.Fatal(err)
	}
	for path, want := range map[string][]string{
		"team": {"a"}, "https://example.com/groups": {"b"}, "realm_access.roles": {"c", "d"},
		"resource_access.tumbler.example.com.roles": {"e"}, "realm_access": nil, "realm_access_roles": nil, "roles": nil, "team.a": nil,
	} {
		if got, err := (&OIDC{GroupsClaim: path}).groupsIn(claims); err != nil || !slices.Equal(got, want) {
			t.Errorf("%s has the groups %q (%v)", path, got, err)
		}
	}
	if _, err := (&OIDC{GroupsClaim: "groups"}).groupsIn(claims); err == nil || !strings.Contains(err.Error(), "too many") {
		t.Errorf("for groups that the provider has left out the error is %v", err)
	}
}
