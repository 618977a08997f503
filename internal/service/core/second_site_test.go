package core

import (
	"regexp"
	"slices"
	"testing"
)

// TestEveryActionIsAChangeOrGoesOn makes the author of a new action decide.
func TestEveryActionIsAChangeOrGoesOn(t *testing.T) {
	goesOn := regexp.MustCompile(`\.(list|list\.all|get|read|find|check|login)$|^crypto\.|^cluster\.|^token\.(lookup|renew|create)$|` +
		`^keys\.(metadata|versions|wrap|unwrap|rewrap|sign|verify|hmac|random|hash|export)$|^migration\.(status|bridge\.prove)$`)
	for _, action := range Actions() {
		if slices.Contains(changingActions, action) == goesOn.MatchString(string(action)) {
			t.Errorf("%s must be either in changingActions, or among those that go on without the second site", action)
		}
	}
}
