package core

import (
	"context"
	"crypto/x509"
	"errors"
	"path"
	"slices"
	"strings"

	"tumbler/fsm"
	"tumbler/internal/service/workload"
	"tumbler/internal/textfile"
)

// Workload is what a program shows to sign in without a secret of its own.
type Workload struct {
	// Rule is the name of a sign-in rule. With a certificate it may be "", if only one rule fits.
	// KEY-RING/NAME also demands that all roles of the rule are in that key ring.
	Rule string
	JWT  string
	// Chain counts if JWT is "". It has the certificates of the client, which has proven in TLS
	// that it has the key of the first.
	Chain []*x509.Certificate
}

// IssueWorkloadToken does what IssueToken does, for a workload that a sign-in rule accepts.
func (s *Service) IssueWorkloadToken(ctx context.Context, w Workload, caller Caller) (Token, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	return c.issueToken(TranslateError(c.authenticateWorkload(w)), s.cfg.TokenLifetime)
}

// authenticateWorkload sets c.workload, and sets c.apiKey to the record of the rule's API key.
func (c *call) authenticateWorkload(w Workload) (err error) {
	ring, name := path.Split(w.Rule)
	w.Rule, w.JWT = strings.ToLower(name), textfile.Trim(w.JWT)
	switch {
	case w.JWT == "" && len(w.Chain) == 0:
		return ErrSignInRefused.WithDetail("the JWT or the client certificate that this way to sign in needs is missing")
	case w.JWT != "" && w.Rule == "":
		return ErrSignInRefused.WithDetail("the request names no sign-in rule (role)")
	}
	if err := c.refresh(); err != nil {
		return err
	}
	if !c.view.ServiceState().Bootstrapped {
		return ErrNotBootstrapped
	}
	if w.Rule == "" {
		if w.Rule, err = c.onlyRuleFor(w.Chain); err != nil {
			return err
		}
	}
	rule, err := c.signInRule(w.Rule)
	if IsNotFound(err) {
		return ErrSignInRefused.WithDetail("there is no sign-in rule (role) %q", Printable(w.Rule)).WithCause(ErrSignInUnknown)
	}
	if err != nil {
		return err
	}
	subject, err := c.verifyWorkload(w, rule.Rule)
	if err != nil {
		return err
	}
	key, err := c.view.APIKey(rule.Rule.APIKey)
	if IsNotFound(err) || err == nil && !slices.ContainsFunc(key.Grants, func(g fsm.Grant) bool { return !isExpired(g, c.now()) }) {
		return ErrSignInRefused.WithDetail("the roles of the sign-in rule %s have ended", rule.Name)
	}
	if err == nil && ring != "" {
		err = c.checkRolesAreIn(strings.TrimSuffix(ring, "/"), rule.Name, key.Grants)
	}
	if err != nil {
		return err
	}
	c.workload = signedWorkload{withoutControls(subject), rule.Name, FormatID(rule.Serial)}
	return c.authenticateAs(key, rule.Rule.APIKey)
}

// checkRolesAreIn refuses a rule with a role outside of a key ring. Every team can make a rule for
// any subject, so it could take a name that is free, and lead a workload to its own keys.
func (c *call) checkRolesAreIn(ring, rule string, grants []fsm.Grant) error {
	for _, g := range grants {
		if g.KeyRing == "" && g.Key != (fsm.ID{}) {
			key, err := c.view.Key(g.Key)
			if IsNotFound(err) { // the role of a purged key gives nothing
				continue
			} else if err != nil {
				return err
			}
			g.KeyRing = key.Metadata.KeyRing
		}
		if g.KeyRing != ring || ring == "" {
			return ErrSignInRefused.WithDetail("the sign-in rule %s has a role outside of the key ring %q: check how the key ring is spelled, or ask a Manager of the instance who has made the rule", rule, Printable(ring))
		}
	}
	return nil
}

// verifyWorkload returns the subject of a workload, or an error unless the rule accepts it.
func (c *call) verifyWorkload(w Workload, rule *fsm.SignInRule) (subject string, err error) {
	issuer, err := c.issuer(rule.Issuer)
	if err != nil {
		return "", err
	}
	if w.JWT != "" {
		var claims workload.Claims
		if claims, err = c.service.jwts.Verify(c.ctx, w.JWT, issuer.Issuer, c.now()); err == nil {
			subject, err = claims.Match(rule)
		}
	} else {
		var client *workload.Client
		if client, err = workload.VerifyCertificate(w.Chain, issuer.Issuer, c.now(), c.view.IsRevoked); err == nil {
			subject, err = client.Match(rule)
		}
	}
	switch {
	case errors.Is(err, workload.ErrIssuerAway):
		return "", ErrUnavailable.WithDetail("this node cannot get the keys of the rule's issuer; its log has the reason").WithCause(err)
	case err != nil:
		return "", ErrSignInRefused.WithDetail("%s", withoutControls(err.Error()))
	}
	return subject, nil
}

// onlyRuleFor returns the name of the rule that accepts a certificate. It does not choose among
// several: another team could otherwise lead a workload into its own key ring.
func (c *call) onlyRuleFor(chain []*x509.Certificate) (name string, err error) {
	trust, err := c.service.authorityCache.Get(c.view)
	if err != nil {
		return "", err
	}
	for _, issuer := range trust.Candidates(chain) {
		client, refused := workload.VerifyCertificate(chain, issuer.Issuer, c.now(), c.view.IsRevoked)
		if refused != nil {
			continue
		}
		err := c.view.RulesOfIssuer(issuer.Name, client.Subjects(), func(r fsm.SignInRecord) error {
			if _, mismatch := client.Match(r.Rule); mismatch == nil {
				if name != "" {
					return ErrSignInRefused.WithDetail("at least 2 sign-in rules accept the client certificate: name one")
				}
				name = r.Name
			}
			return nil
		})
		if err != nil {
			return "", err
		}
	}
	if name == "" {
		return "", ErrSignInRefused.WithDetail("no sign-in rule accepts the client certificate")
	}
	return name, nil
}

// WorkloadAuthorities returns the certificates of all issuers of client certificates, as far as
// this node knows them. They are for the TLS handshake, and give no access. Callers must not change
// them.
func (s *Service) WorkloadAuthorities() (all []*x509.Certificate) {
	view, err := s.cfg.Reader.LocalView()
	if err != nil {
		return nil
	}
	defer view.Close()
	trust, err := s.authorityCache.Get(view)
	if err != nil { // the handshake fails
		return nil
	}
	return trust.All
}
