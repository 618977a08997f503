package kms_test

import (
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// addIssuer adds an issuer with the name k8s.
func (c *testService) addIssuer() *issuer.Server {
	s := issuer.Start(c.t)
	c.must(c.service.PutIssuer(c.t.Context(), c.manager, "k8s", fsm.Issuer{URL: s.URL, ServerCA: s.CA}, false))
	return s
}

func ruleFor(apiKey fsm.ID) fsm.SignInRule {
	return fsm.SignInRule{Issuer: "k8s", Audience: issuer.Audience, Subject: issuer.Subject, APIKey: apiKey}
}

// workloads has the rule shop, whose API key is a Reader.
type workloads struct {
	*testService
	issuer *issuer.Server
	apiKey fsm.ID
	key    string
}

func newWorkloads(t *testing.T) workloads {
	t.Parallel()
	c := workloads{testService: newTestService(t)}
	c.issuer, c.key = c.addIssuer(), c.mustCreate(kms.NewKey{}).ID
	c.apiKey, _ = c.newAPIKey(c.manager, kms.Grant{Role: kms.RoleReader})
	c.must(c.service.CreateSignInRule(t.Context(), c.manager, "shop", ruleFor(c.apiKey)))
	return c
}

func (c workloads) trySignIn(from *issuer.Server) (kms.Caller, error) {
	token, err := c.service.IssueWorkloadToken(c.t.Context(), kms.Workload{Rule: "Shop", JWT: from.Sign(c.cluster.Now(), nil) + "\n"}, kms.Caller{})
	return kms.Caller{Token: token.AccessToken, Instance: kms.FormatID(instance)}, err
}

func (c workloads) mustSignIn() kms.Caller {
	c.t.Helper()
	caller, err := c.trySignIn(c.issuer)
	c.must(err)
	return caller
}

// works reports for each caller whether its token is valid.
func (c workloads) works(callers ...kms.Caller) (valid []bool) {
	c.t.Helper()
	for _, caller := range callers {
		_, err := c.service.Wrap(c.t.Context(), caller, c.key, nil, nil)
		if valid = append(valid, err == nil); err != nil {
			wantError(c.t, err, kms.ErrUnauthorized)
		}
	}
	return valid
}

func TestAWorkloadHasItsRolesUntilTheRuleIsDeleted(t *testing.T) {
	c, ctx := newWorkloads(t), t.Context()
	first := c.mustSignIn()
	c.issuer.Away.Store(true)
	c.advance(10 * time.Minute)
	require.Equal(t, []bool{true, true}, c.works(first, c.mustSignIn()))
	event := c.auditLog.events[len(c.auditLog.events)-1]
	require.Equal(t, []string{issuer.Subject, kms.FormatID(c.apiKey), ""}, []string{event.Name, event.Principal, event.PersonID})
	wantError(t, errorOf(c.service.Create(ctx, first, kms.NewKey{Name: "key"})), kms.ErrForbidden)

	wantError(t, errorOf(c.service.DeleteIssuer(ctx, c.manager, "k8s")), kms.ErrSignInConflict)
	c.must(errorOf(c.service.DeleteSignInRule(ctx, c.manager, "shop")))
	wantError(t, errorOf(c.trySignIn(c.issuer)), kms.ErrSignInRefused)
	for range 2 { // the client got no answer
		c.must(c.service.CreateSignInRule(ctx, as(c.manager, "again"), "shop", ruleFor(c.apiKey)))
	}
	wantError(t, c.service.CreateSignInRule(ctx, c.manager, "shop", ruleFor(c.apiKey)), kms.ErrSignInConflict)
	require.Equal(t, []bool{false, true}, c.works(first, c.mustSignIn()))

	_, _, err := c.service.DeleteAPIKey(ctx, c.manager, kms.FormatID(c.apiKey))
	c.must(err)
	c.must(errorOf(c.service.DeleteIssuer(ctx, c.manager, "k8s"))) // the rule went with its API key
}

func TestAReplacedIssuerKeepsItsRules(t *testing.T) {
	c, ctx, next := newWorkloads(t), t.Context(), issuer.Start(t)
	pinned := fsm.Issuer{URL: next.URL, Keys: next.Keys()}
	_, intern := c.newAPIKey(c.manager, kms.Grant{Role: kms.RoleManager, Expires: c.cluster.Now().Add(time.Hour)})
	wantError(t, c.service.PutIssuer(ctx, intern, "k8s", pinned, true), kms.ErrForbidden)
	wantError(t, c.service.CreateSignInRule(ctx, intern, "for-ever", ruleFor(c.apiKey)), kms.ErrForbidden)
	wantError(t, c.service.PutIssuer(ctx, c.manager, "k8s", pinned, false), kms.ErrSignInConflict)
	c.mustSignIn()
	c.must(c.service.PutIssuer(ctx, c.manager, "k8s", pinned, true))
	c.must(errorOf(c.trySignIn(next)))
	wantError(t, errorOf(c.trySignIn(c.issuer)), kms.ErrSignInRefused)
}

func TestRulesAndIssuersOnAChangedDiskLetNobodyIn(t *testing.T) {
	for name, edit := range map[string]func(*fsm.SignInRecord, *issuer.Server){
		"shop": func(r *fsm.SignInRecord, _ *issuer.Server) { r.Rule.Subject = "system:*" },
		"k8s":  func(r *fsm.SignInRecord, s *issuer.Server) { r.Issuer = &fsm.Issuer{URL: s.URL, Keys: s.Keys()} },
	} {
		t.Run(name, func(t *testing.T) {
			c, record := newWorkloads(t), fsm.SignInRecord{Name: name}
			if name == "shop" {
				record.Rule = new(fsm.SignInRule)
			}
			editRecord(c.testService, 'A', record.ID(), func(r *fsm.SignInRecord) { edit(r, c.issuer) })
			wantError(t, errorOf(c.trySignIn(c.issuer)), kms.ErrRecordNotAuthentic)
		})
	}
}

func TestRulesGetNewTagsAfterABreakIn(t *testing.T) {
	c := newWorkloads(t)
	c.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
	c.finishRotation()
	c.must(c.service.ReplaceOwnKeys(t.Context()))
	require.Equal(t, []bool{true}, c.works(c.mustSignIn()))
}

func TestTokensCanBeRevoked(t *testing.T) {
	c, ctx := newWorkloads(t), t.Context()
	a, b, other := c.mustSignIn(), c.mustSignIn(), c.mustSignIn()
	require.Equal(t, []bool{true, true, true}, c.works(a, b, other)) // now they are in the cache
	c.must(c.service.RevokeOwnToken(ctx, a))
	c.must(c.service.RevokeToken(ctx, c.manager, kms.TokenAPIKeyID(b.Token), kms.TokenID(b.Token)))
	require.Equal(t, []bool{false, false, true}, c.works(a, b, other))
	wantError(t, c.service.RevokeToken(ctx, c.manager, kms.FormatID(c.apiKey), kms.FormatID(c.apiKey)), kms.ErrInvalidField)
	require.False(t, c.service.MayDo(ctx, a, kms.ActionWrap, ""))
	wantError(t, errorOf(c.service.Authorize(ctx, a, kms.ActionWrap, "")), kms.ErrUnauthorized)
	wantError(t, c.service.RevokeOwnToken(ctx, a), kms.ErrUnauthorized)

	c.startRotation(order.Restricted)
	c.must(c.service.RevokeTokens(ctx, c.manager, kms.FormatID(c.apiKey)))
	later := c.mustSignIn() // in the same second
	c.finishRotation()
	require.Equal(t, []bool{false, false, false, true, true}, c.works(a, b, other, later, c.reader))
}

// A restore sets the index of the log back, so a token of the lost time can seem new.
func TestTokensFromBeforeARestoreCountAsOld(t *testing.T) {
	c := newWorkloads(t)
	c.must(c.service.RevokeTokens(t.Context(), c.manager, kms.FormatID(c.apiKey)))
	lost := c.mustSignIn()
	c.editStore(func(db *pebble.DB) error {
		return testcluster.EditRecord(db, []byte{'c'}, func(r *fsm.Cluster) { r.Incarnation++ })
	})
	require.Equal(t, []bool{false, true, true}, c.works(lost, c.mustSignIn(), c.reader))
}

func TestAFullListStillRevokes(t *testing.T) {
	level.CI(t)
	c, ctx := newWorkloads(t), t.Context()
	older, revoked := c.mustSignIn(), c.mustSignIn()
	c.must(c.service.RevokeOwnToken(ctx, revoked))
	newer, now := c.mustSignIn(), fsm.TimeOf(c.cluster.Now())
	for n := range fsm.MaxKnownTokens {
		if n == fsm.MaxKnownTokens-1 {
			require.Equal(t, []bool{true, false, true}, c.works(older, revoked, newer))
		}
		c.cluster.MustPropose(&fsm.NoteBearerToken{Token: fsm.KnownToken{APIKey: c.apiKey, ID: kms.NewID(), Revoked: true, At: now, Expires: now}})
	}
	require.Equal(t, []bool{false, false, true}, c.works(older, revoked, newer))

	c.advance(2 * time.Hour)
	c.must(c.service.RevokeOwnToken(ctx, c.mustSignIn()))
	view := c.cluster.View()
	defer view.Close()
	known, err := view.KnownTokens(c.apiKey)
	c.must(err)
	require.Len(t, known, 1, "expired tokens stay in the state")
}

func TestSessionsAreListedUntilTheyEnd(t *testing.T) {
	c, ctx := newWorkloads(t), t.Context()
	start := func(name string) kms.Caller {
		token, err := c.service.IssuePersonSession(ctx, kms.Person{ID: name, Name: name}, []string{kms.FormatID(c.apiKey)}, kms.Caller{RemoteAddr: "192.0.2.7:1"})
		c.must(err)
		return kms.Caller{Token: token.AccessToken}
	}
	listed := func() (names []string) {
		all, err := c.service.Sessions(ctx, c.signIn(kms.RoleManager))
		c.must(err)
		for _, s := range all {
			names = append(names, s.Person+" "+s.Address)
		}
		return names
	}
	first := start("first")
	start("second")
	require.Equal(t, []string{"second 192.0.2.7", "first 192.0.2.7"}, listed())
	c.must(c.service.RevokeOwnToken(ctx, first))
	require.Equal(t, []string{"second 192.0.2.7"}, listed())
	c.advance(kms.SessionLifetime)
	require.Empty(t, listed())
}

func TestAccessFeaturesWaitForTheFinalUpgrade(t *testing.T) {
	t.Parallel()
	c, ctx := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.AccessLevel - 1}, kms.Config{}), t.Context()
	manager, team := c.signIn(kms.RoleManager), c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "default"})
	_, _, err := c.service.CreateAPIKey(ctx, team, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: "default"}})
	for _, err := range []error{
		err, c.service.PutIssuer(ctx, manager, "k8s", fsm.Issuer{}, false), c.service.CreateSignInRule(ctx, manager, "shop", fsm.SignInRule{}),
		c.service.RevokeOwnToken(ctx, manager), c.service.RevokeTokens(ctx, manager, kms.TokenAPIKeyID(manager.Token)),
	} {
		wantError(t, err, kms.ErrTooEarly)
	}
	c.must(errorOf(c.service.IssueSession(ctx, c.cluster.APIKey, kms.Caller{})))
	c.must(c.service.SaveAPIKeyUses(ctx))
}
