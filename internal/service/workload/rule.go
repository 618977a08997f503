// Package workload verifies what a workload shows when it signs in: a JWT (RFC 7519), or a client
// certificate. It fetches and caches the keys of issuers, and compares the result with a rule.
//
// Anybody can read the errors of a sign-in. They say what the workload has shown, and never what a
// rule wants instead.
package workload

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"tumbler/fsm"
	"tumbler/label"
)

const (
	maxClaims = 10  // of a rule, besides the audience and the subject
	maxValue  = 255 // bytes of a subject, an audience, and the name or value of a claim

	commonName = "CN=" // begins a subject that names the common name of a certificate
)

// CheckRule returns an error unless a rule is complete for its issuer.
func CheckRule(rule *fsm.SignInRule, issuer *fsm.Issuer) error {
	if err := checkPattern("subject", rule.Subject); err != nil {
		return err
	}
	if issuer.ClientCA != "" {
		if rule.Audience != "" || len(rule.Claims) > 0 {
			return fmt.Errorf("the issuer %s signs certificates, which have no audience and no claims", rule.Issuer)
		}
		return checkPattern("subject", strings.TrimPrefix(rule.Subject, commonName))
	}
	if strings.Contains(rule.Audience, "*") {
		return errors.New("audience: it cannot have a *")
	}
	if rule.Audience == "" {
		return errors.New("the audience is missing: without one, every service that gets a workload's token could sign in with it")
	}
	if err := checkValue("audience", rule.Audience); err != nil {
		return err
	}
	if len(rule.Claims) > maxClaims {
		return fmt.Errorf("claims: there are %d; want at most %d", len(rule.Claims), maxClaims)
	}
	for _, name := range slices.Sorted(maps.Keys(rule.Claims)) {
		if err := checkValue("claims: a name", name); err != nil {
			return err
		}
		if err := checkPattern("claims: "+name, rule.Claims[name]); err != nil {
			return err
		}
	}
	return nil
}

func checkValue(field, value string) error {
	if value == "" || len(value) > maxValue {
		return fmt.Errorf("%s: %d bytes; want 1 to %d", field, len(value), maxValue)
	}
	if err := label.Check(value); err != nil {
		return fmt.Errorf("%s: %w", field, err)
	}
	return nil
}

// checkPattern allows a * only after a separator: repo:shop* would also let repo:shop-of-a-thief
// in.
func checkPattern(field, pattern string) error {
	prefix, isOpen := strings.CutSuffix(pattern, "*")
	if strings.Contains(prefix, "*") || isOpen && (strings.Trim(prefix, ":/") == "" || prefix == strings.TrimRight(prefix, ":/")) {
		return fmt.Errorf("%s: a * can only be at the end, after a name and a : or /, as in system:serviceaccount:shop:*", field)
	}
	return checkValue(field, pattern)
}

func matches(pattern, value string) bool {
	if prefix, isOpen := strings.CutSuffix(pattern, "*"); isOpen {
		return strings.HasPrefix(value, prefix)
	}
	return pattern == value
}

// Claims are those of a JWT whose signature is verified. Numbers are json.Number.
type Claims map[string]any

// Match returns the subject, or an error unless the rule accepts the claims.
func (c Claims) Match(rule *fsm.SignInRule) (subject string, err error) {
	if audiences := texts(c["aud"]); !slices.Contains(audiences, rule.Audience) {
		return "", fmt.Errorf("the token is for the audience %.200q, which the rule does not name", strings.Join(audiences, ", "))
	}
	if subject, _ = c["sub"].(string); !matches(rule.Subject, subject) {
		return "", fmt.Errorf("the token has the subject %.300q, which the rule does not name", subject)
	}
	for _, name := range slices.Sorted(maps.Keys(rule.Claims)) {
		values := texts(FindClaim(c, name))
		if !slices.ContainsFunc(values, func(value string) bool { return matches(rule.Claims[name], value) }) {
			return "", fmt.Errorf("the token's claim %s is %.200q, which the rule does not name", name, strings.Join(values, ", "))
		}
	}
	return subject, nil
}

// texts returns a claim as text, or the items of a list.
func texts(claim any) (all []string) {
	switch value := claim.(type) {
	case string:
		return []string{value}
	case json.Number:
		return []string{value.String()}
	case bool:
		return []string{strconv.FormatBool(value)}
	case []any:
		for _, item := range value {
			all = append(all, texts(item)...)
		}
	}
	return all
}

// FindClaim returns the claim with this name, or else the one at a path such as realm_access.roles.
// Names can have dots too, since many are URLs. It returns nil if there is no such claim.
func FindClaim(claims map[string]any, path string) any {
	if value := claims[path]; value != nil {
		return value
	}
	for n, c := range path {
		if inner, isObject := claims[path[:n]].(map[string]any); isObject && c == '.' {
			if value := FindClaim(inner, path[n+1:]); value != nil {
				return value
			}
		}
	}
	return nil
}
