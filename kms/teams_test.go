package kms_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
)

// teams has the key rings shop and bank, each with a Manager and a key.
type teams struct {
	*testService
	shop, bank kms.Caller
}

func newTeams(t *testing.T) teams {
	t.Parallel()
	c := teams{testService: newTestService(t)}
	for _, ring := range []string{"shop", "bank"} {
		c.must(c.service.CreateKeyRing(t.Context(), c.manager, ring))
		caller := c.manager
		caller.KeyRing = ring
		c.must(errorOf(c.service.Create(t.Context(), caller, kms.NewKey{Name: ring, Aliases: []string{ring + "-key"}})))
	}
	c.shop, c.bank = c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "shop"}), c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "bank"})
	return c
}

// newAPIKey lets a caller make an API key, and signs in with it.
func (c *testService) newAPIKey(by kms.Caller, grants ...kms.Grant) (fsm.ID, kms.Caller) {
	c.t.Helper()
	record, secret, err := c.service.CreateAPIKey(c.t.Context(), by, "made", grants)
	c.must(err)
	return record.ID, c.signInWithSecret(secret)
}

func TestATeamGivesNoMoreThanItHas(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	c.newAPIKey(c.shop, kms.Grant{Role: kms.RoleManager, KeyRing: "shop"}, kms.Grant{Role: kms.RoleReader, Key: "shop-key"})
	for _, role := range kms.Roles() {
		for _, g := range []kms.Grant{
			{}, {KeyRing: "bank"}, {KeyRing: "default"}, {KeyRing: "missing"}, {Key: "bank-key"}, {Key: "missing"}, {Vault: kms.FormatID(instance)}, {Token: "web"}, {KeyRing: "shop"},
		} {
			g.Role = role
			_, _, err := c.service.CreateAPIKey(ctx, c.shop, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: "shop"}, g})
			require.Equal(t, g.KeyRing == "shop" && role.Allows(kms.ActionWrap), err == nil, "%+v: %v", g, err)
			if g.KeyRing != "shop" && g.Key == "" {
				wantError(t, err, kms.ErrForbidden) // and not an error that tells what exists
			}
		}
	}

	_, _, err := c.service.CreateAPIKey(ctx, c.shop, "made", []kms.Grant{{Role: kms.RoleReader, Key: "shop-key", KeyRing: "missing"}})
	wantError(t, err, kms.ErrInvalidField) // as for a key ring that exists

	end := c.cluster.Now().Add(time.Hour)
	_, intern := c.newAPIKey(c.shop, kms.Grant{Role: kms.RoleManager, KeyRing: "shop", Expires: end})
	c.newAPIKey(intern, kms.Grant{Role: kms.RoleReader, KeyRing: "shop", Expires: end})
	_, _, err = c.service.CreateAPIKey(ctx, intern, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: "shop"}})
	require.ErrorContains(t, err, "own role ends")
}

func TestATeamsRoleDoesNotFollowAKeyToAnotherTeam(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	_, reader := c.newAPIKey(c.shop, kms.Grant{Role: kms.RoleReader, Key: "shop-key"})
	c.must(errorOf(c.service.Wrap(ctx, reader, "shop-key", nil, nil)))
	c.must(errorOf(c.service.SetKeyRing(ctx, c.manager, "shop-key", "bank")))
	wantError(t, errorOf(c.service.Wrap(ctx, reader, "shop-key", nil, nil)), kms.ErrForbidden)
}

func TestAWorkloadThatNamesItsKeyRingGetsNoRuleOfAnotherTeam(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	jwt := c.addIssuer().Sign(c.cluster.Now(), nil)
	for n, rule := range []struct {
		by    kms.Caller
		grant kms.Grant
		works bool
	}{
		{c.shop, kms.Grant{KeyRing: "shop"}, true}, {c.shop, kms.Grant{Key: "shop-key"}, true}, {c.manager, kms.Grant{Key: "shop-key"}, true},
		{c.bank, kms.Grant{KeyRing: "bank"}, false}, {c.bank, kms.Grant{Key: "bank-key"}, false}, {c.manager, kms.Grant{Key: "bank-key"}, false},
		{c.manager, kms.Grant{}, false},
	} {
		rule.grant.Role = kms.RoleReader
		id, _ := c.newAPIKey(rule.by, rule.grant)
		name := fmt.Sprint("checkout-", n)
		c.must(c.service.CreateSignInRule(ctx, rule.by, name, ruleFor(id)))
		for named, want := range map[string]bool{name: true, "shop/" + name: rule.works, "/" + name: false, "shop/shop/" + name: false} {
			_, err := c.service.IssueWorkloadToken(ctx, kms.Workload{Rule: named, JWT: jwt}, kms.Caller{})
			require.Equal(t, want, err == nil, "%s: %v", named, err)
		}
	}
}

func TestATeamReachesNothingOfOthers(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	c.addIssuer()
	own, _ := c.newAPIKey(c.shop, kms.Grant{Role: kms.RoleReader, KeyRing: "shop"})
	c.must(c.service.CreateSignInRule(ctx, c.shop, "own", ruleFor(own)))
	for n, grants := range [][]kms.Grant{
		{{Role: kms.RoleReader, KeyRing: "bank"}},
		{{Role: kms.RoleReader}},
		{{Role: kms.RoleReader, KeyRing: "shop"}, {Role: kms.RoleReader, KeyRing: "bank"}},
	} {
		record, secret, err := c.service.CreateAPIKey(ctx, c.manager, "other", grants)
		c.must(err)
		session, err := c.service.IssueSession(ctx, secret, kms.Caller{})
		c.must(err)
		id, rule := kms.FormatID(record.ID), fmt.Sprint("other-", n)
		c.must(c.service.CreateSignInRule(ctx, c.manager, rule, ruleFor(record.ID)))
		_, _, err = c.service.DeleteAPIKey(ctx, c.shop, id)
		for _, err := range []error{
			err, c.service.CreateSignInRule(ctx, c.shop, "thief", ruleFor(record.ID)), errorOf(c.service.DeleteSignInRule(ctx, c.shop, rule)),
			c.service.RevokeTokens(ctx, c.shop, id), c.service.RevokeToken(ctx, c.shop, id, kms.TokenID(session.AccessToken)),
		} {
			wantError(t, err, kms.ErrForbidden)
			require.NotContains(t, err.Error(), "bank")
		}
	}
	wantError(t, c.service.PutIssuer(ctx, c.shop, "mine", fsm.Issuer{}, false), kms.ErrForbidden)
	wantError(t, errorOf(c.service.DeleteIssuer(ctx, c.shop, "k8s")), kms.ErrForbidden)

	for caller, want := range map[kms.Caller][3]int{c.shop: {2, 1, 0}, c.bank: {2, 1, 1}} {
		keys, err := c.service.APIKeys(ctx, caller)
		c.must(err)
		rules, err := c.service.SignInRules(ctx, caller)
		c.must(err)
		sessions, err := c.service.Sessions(ctx, caller)
		c.must(err)
		require.Equal(t, want, [3]int{len(keys), len(rules), len(sessions)})
	}
	existed, _, err := c.service.DeleteAPIKey(ctx, c.shop, kms.FormatID(own))
	require.True(t, existed && err == nil, err)
}

func TestATeamsManagerIsOneUserOfADualAuthorization(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	c.addIssuer()
	c.must(errorOf(c.service.SetKeyPolicies(ctx, c.shop, "shop-key", kms.KeyPolicyChanges{DualAuthDelete: new(true)})))
	manager := kms.Grant{Role: kms.RoleManager, KeyRing: "shop"}
	childID, child := c.newAPIKey(c.shop, manager)
	_, grandchild := c.newAPIKey(child, manager)
	_, sibling := c.newAPIKey(c.shop, manager)
	_, _, err := c.service.DeleteAPIKey(ctx, c.shop, kms.FormatID(childID))
	c.must(err)
	c.must(c.service.SetKeyForDeletion(ctx, grandchild, "shop-key"))
	for _, caller := range []kms.Caller{c.shop, sibling} {
		wantError(t, errorOf(c.service.Delete(ctx, caller, "shop-key", false)), kms.ErrAuthorizationsNotMet)
	}
	colleagueID, colleague := c.newAPIKey(c.manager, manager)
	wantError(t, c.service.CreateSignInRule(ctx, c.shop, "as-colleague", ruleFor(colleagueID)), kms.ErrForbidden)
	c.must(errorOf(c.service.Delete(ctx, colleague, "shop-key", false)))
}

func TestARuleDoesNotOutlastTheRightToMakeIt(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	c.addIssuer()
	manager := kms.Grant{Role: kms.RoleManager, KeyRing: "shop"}
	lead, _ := kms.ParseID(kms.TokenAPIKeyID(c.shop.Token))
	own, child := c.newAPIKey(c.shop, manager)
	sibling, _ := c.newAPIKey(c.shop, manager)
	c.must(c.service.CreateSignInRule(ctx, child, "own", ruleFor(own)))
	for _, other := range []fsm.ID{lead, sibling} {
		wantError(t, c.service.CreateSignInRule(ctx, child, "other", ruleFor(other)), kms.ErrForbidden)
	}
	own, both := c.newAPIKey(c.manager, manager, kms.Grant{Role: kms.RoleReader, KeyRing: "bank"})
	wantError(t, c.service.CreateSignInRule(ctx, both, "both", ruleFor(own)), kms.ErrForbidden)
}

func TestOneTeamCannotUseUpTheAPIKeys(t *testing.T) {
	c := newTeams(t)
	made, err := 0, error(nil)
	for ; err == nil && made <= 200; made++ {
		_, _, err = c.service.CreateAPIKey(t.Context(), c.shop, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: "shop"}})
	}
	wantError(t, err, kms.ErrTooManyAPIKeys)
	require.Equal(t, 201, made)
	c.newAPIKey(c.bank, kms.Grant{Role: kms.RoleReader, KeyRing: "bank"})
}

func TestEveryNodeLearnsWhenAnAPIKeyWasUsed(t *testing.T) {
	c, ctx := newTeams(t), t.Context()
	record, secret, err := c.service.CreateAPIKey(ctx, c.shop, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: "shop"}})
	c.must(err)
	lastUsed := func() time.Time {
		c.must(c.service.SaveAPIKeyUses(ctx))
		view := c.cluster.View()
		defer view.Close()
		state, err := view.APIKeyState(record.ID)
		c.must(err)
		return state.LastUsed.Time()
	}
	require.Zero(t, lastUsed())
	caller, first := c.signInWithSecret(secret), c.cluster.Now()
	require.WithinDuration(t, first, lastUsed(), 0)
	c.advance(time.Minute)
	c.must(errorOf(c.service.Wrap(ctx, caller, "shop-key", nil, nil)))
	require.WithinDuration(t, first, lastUsed(), 0, "each call must not cause an entry in the log")
	c.advance(9 * time.Minute)
	c.must(errorOf(c.service.Wrap(ctx, caller, "shop-key", nil, nil)))
	require.WithinDuration(t, c.cluster.Now(), lastUsed(), 0)
}
