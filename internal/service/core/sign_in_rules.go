package core

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/service/workload"
)

// The largest numbers of issuers, see accessLimit.
const maxIssuers, maxIndexedIssuers = 20, 500

// signInName has no capital letters, since a sign-in ignores the case of a name, as Vault does.
var signInName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]{1,89}$`)

// beginSignInChange calls begin for a call that changes the issuer or the rule with this name.
func (s *Service) beginSignInChange(ctx context.Context, caller Caller, action Action, kind, name string) (*call, error) {
	c, err := s.beginWithDetail(ctx, caller, action, kind+" "+Printable(name))
	if err != nil {
		return nil, err
	}
	if !signInName.MatchString(name) {
		err = ErrInvalidField.WithDetail("name: %q is not 2 to 90 small letters, digits, ., - and _ with a letter or digit first", Printable(name))
	} else if !c.hasAccessLevel() {
		err = UpgradeNotFinal("workloads can sign in")
	}
	if err != nil {
		c.end()
		return nil, err
	}
	return c, nil
}

// putSignIn stores a record with a new serial. detail is for the audit log.
func (c *call) putSignIn(r fsm.SignInRecord, replaces fsm.ID, detail string) error {
	r.Serial = NewID()
	tags, err := c.recordTags(r.AuthenticatedData())
	if err != nil {
		return TranslateError(err)
	}
	r.Tag, c.event.Target = tags[0], FormatID(r.Serial)
	if err := c.recordDetail(detail); err != nil {
		return err
	}
	return TranslateError(c.propose(&fsm.PutSignIn{Record: r, Replaces: replaces}))
}

func (c *call) deleteSignIn(r fsm.SignInRecord) error {
	return TranslateError(c.propose(&fsm.DeleteSignIn{ID: r.ID(), Serial: r.Serial, By: c.apiKeyID()}))
}

// PutIssuer adds an issuer. With replace it also replaces one that has this name: the rules then
// accept what the new one signs. For an issuer of JWTs, this node first gets the keys.
func (s *Service) PutIssuer(ctx context.Context, caller Caller, name string, issuer fsm.Issuer, replace bool) error {
	c, err := s.beginSignInChange(ctx, caller, ActionPutIssuer, "issuer", name)
	if err != nil {
		return err
	}
	defer c.end()
	if err := workload.CheckIssuer(&issuer); err != nil {
		return ErrInvalidField.WithDetail("%v", err)
	}
	if issuer.Kind != "" && !c.hasAuthorityLevel() {
		return UpgradeNotFinal("an issuer can have a kind")
	}
	digest, err := c.digestRequest(ActionPutIssuer, fsm.ID{}, fmt.Appendf(nil, "%q %q", name, issuer))
	if err != nil {
		return err
	}
	created := c.newChange(digest)
	earlier, err := c.issuer(name)
	switch {
	case IsNotFound(err):
		err = c.checkRoomForIssuer()
	case err != nil:
	case earlier.Created.SameRequest(created):
		return nil
	case !replace:
		err = ErrSignInConflict.WithDetail("the issuer %s exists already: replace it, or choose another name", name)
	default:
		issuer.Kind = cmp.Or(issuer.Kind, earlier.Issuer.Kind) // a script that renews pinned certificates must not make them CAs
		err = c.checkReplacement(earlier, &issuer)
	}
	if err != nil {
		return TranslateError(err)
	}
	detail := fmt.Sprintf("issuer %s of client certificates", name)
	if issuer.Kind != "" {
		detail += ", kind " + string(issuer.Kind)
	}
	if issuer.ClientCA == "" {
		if err := workload.Probe(ctx, &issuer); err != nil {
			return ErrInvalidField.WithDetail("this node cannot get the keys of the issuer, so nothing was stored: %s", withoutControls(err.Error()))
		}
		detail = fmt.Sprintf("issuer %s of JWTs from %q", name, issuer.URL)
	}
	return c.putSignIn(fsm.SignInRecord{Name: name, Issuer: &issuer, Created: created}, earlier.Serial, detail)
}

func (c *call) checkRoomForIssuer() error {
	n, err := c.view.AccessCounts(fsm.AccessIssuers, fsm.AccessScope{}, fsm.ID{})
	if limit, advice := c.accessLimit(maxIssuers, maxIndexedIssuers); n.All >= limit {
		return ErrSignInConflict.WithDetail("the instance has %d issuers, and cannot have more%s", n.All, advice)
	}
	return err
}

// checkReplacement returns an error unless the caller may replace an issuer. Whoever chooses its
// keys gets the roles of all its rules.
func (c *call) checkReplacement(earlier fsm.SignInRecord, issuer *fsm.Issuer) error {
	if (earlier.Issuer.ClientCA == "") != (issuer.ClientCA == "") {
		return ErrSignInConflict.WithDetail("an issuer of JWTs and one of certificates cannot replace each other: choose another name")
	}
	if !c.mayGive(fsm.Grant{}) {
		return ErrForbidden.WithDetail("only a Manager whose role does not end can replace an issuer")
	}
	return nil
}

// DeleteIssuer deletes an issuer that no rule names. existed is false if there was none.
func (s *Service) DeleteIssuer(ctx context.Context, caller Caller, name string) (existed bool, err error) {
	c, err := s.beginSignInChange(ctx, caller, ActionDeleteIssuer, "issuer", name)
	if err != nil {
		return false, err
	}
	defer c.end()
	record, err := c.issuer(name)
	if IsNotFound(err) {
		return false, nil
	}
	if err != nil {
		return false, TranslateError(err)
	}
	return true, c.deleteSignIn(record)
}

// CreateSignInRule lets the workloads that a rule describes sign in with the roles of an API key.
func (s *Service) CreateSignInRule(ctx context.Context, caller Caller, name string, rule fsm.SignInRule) error {
	c, err := s.beginSignInChange(ctx, caller, ActionCreateRule, "sign-in rule", name)
	if err != nil {
		return err
	}
	defer c.end()
	key, err := c.checkRule(&rule)
	if err != nil {
		return TranslateError(err)
	}
	detail := fmt.Sprintf("sign-in rule %s for API key %s: issuer %s, subject %q, audience %q, claims %q",
		name, FormatID(key.ID), rule.Issuer, rule.Subject, rule.Audience, rule.Claims)
	digest, err := c.digestRequest(ActionCreateRule, fsm.ID{}, []byte(detail))
	if err != nil {
		return err
	}
	created := c.newChange(digest)
	switch earlier, err := c.signInRule(name); {
	case err == nil && earlier.Created.SameRequest(created):
		return nil
	case err == nil:
		return ErrSignInConflict.WithDetail("the sign-in rule %s exists already, perhaps in another key ring: choose another name", name)
	case !IsNotFound(err):
		return TranslateError(err)
	}
	if err := c.checkQuota(ErrSignInConflict, "sign-in rules", fsm.AccessRules); err != nil {
		return TranslateError(err)
	}
	for _, g := range key.Grants {
		c.event.Grants = append(c.event.Grants, FormatGrants([]fsm.Grant{g}))
	}
	return c.putSignIn(fsm.SignInRecord{Name: name, Rule: &rule, Created: created}, fsm.ID{}, detail)
}

// checkRule returns the API key of a new rule, or an error unless the caller may make the rule.
func (c *call) checkRule(rule *fsm.SignInRule) (key fsm.APIKeyRecord, err error) {
	issuer, err := c.issuer(rule.Issuer)
	if IsNotFound(err) {
		err = ErrSignInUnknown.WithDetail("there is no issuer %q: a Manager of the instance adds one with `tumbler kms issuer add`", Printable(rule.Issuer))
	}
	if err != nil {
		return key, err
	}
	if err := workload.CheckRule(rule, issuer.Issuer); err != nil {
		return key, ErrInvalidField.WithDetail("%s", withoutControls(err.Error()))
	}
	if key, err = c.managedAPIKey(rule.APIKey, "make a rule for"); err != nil {
		return key, err
	}
	// The caller could sign in with the rule: as another user, or after its own role has ended.
	if !c.managesInstance() && key.ID != c.apiKey.ID && key.Created.By != c.apiKeyID() {
		return key, ErrForbidden.WithDetail("the Manager of a key ring can make rules only for the API keys that it has made: make a new one for this rule")
	}
	if slices.ContainsFunc(key.Grants, func(g fsm.Grant) bool { return !c.mayGive(g) }) {
		return key, ErrForbidden.WithDetail("the caller's own API key has roles that it could not give: make a new one for this rule")
	}
	return key, nil
}

// DeleteSignInRule deletes a rule, and so ends its tokens. existed is false if there was none.
func (s *Service) DeleteSignInRule(ctx context.Context, caller Caller, name string) (existed bool, err error) {
	c, err := s.beginSignInChange(ctx, caller, ActionDeleteRule, "sign-in rule", name)
	if err != nil {
		return false, err
	}
	defer c.end()
	record, err := c.signInRule(name)
	if IsNotFound(err) {
		return false, nil
	}
	var key fsm.APIKeyRecord
	if err == nil {
		key, err = c.authenticAPIKey(record.Rule.APIKey)
	}
	if err == nil && !c.sees(key) { // the error must not name the API key
		err = ErrForbidden.WithDetail("cannot delete the sign-in rule %s: it gives roles outside the caller's key rings", name)
	}
	if err == nil {
		err = c.checkManages(key, "delete a rule of")
	}
	if err != nil {
		return false, TranslateError(err)
	}
	return true, c.deleteSignIn(record)
}
