package kms_test

import (
	"crypto/x509"
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/testcluster"
)

// addUnusedAPIKey adds an API key of the key ring bank, without a tag.
func (c *testService) addUnusedAPIKey(by string) fsm.ID {
	k := fsm.APIKeyRecord{ID: kms.NewID(), Name: "unused", Hash: [32]byte{1}, Grants: []fsm.Grant{{Role: "Reader", KeyRing: "bank"}}, Created: fsm.Change{By: by}}
	view, create := c.cluster.View(), &fsm.CreateAPIKey{APIKey: k}
	defer view.Close()
	fsm.SetTagVersion(create, view.Retirement().TagVersion())
	c.cluster.MustPropose(create)
	return k.ID
}

// addCA adds an issuer of certificates. All these CAs have the same name.
func (c *testService) addCA(name string) (*issuer.Identity, error) {
	ca := issuer.NewIdentity(c.t, "kubernetes", nil)
	return ca, c.service.PutIssuer(c.t.Context(), c.manager, name, fsm.Issuer{ClientCA: ca.PEM(), Kind: fsm.IssuerCA}, false)
}

// accessCalls returns calls that leave the state as they find it.
func accessCalls(c *testService) map[string]func() error {
	ctx, s, reader := c.t.Context(), c.service, kms.Grant{Role: kms.RoleReader, KeyRing: "shop"}
	c.must(s.CreateKeyRing(ctx, c.manager, "shop"))
	jwt, shop := c.addIssuer().Sign(c.cluster.Now(), nil), c.signInWith(fsm.Grant{Role: "Manager", KeyRing: "shop"})
	key, secret, err := s.CreateAPIKey(ctx, shop, "job", []kms.Grant{reader})
	c.must(err)
	ca, err := c.addCA("mesh")
	c.must(err)
	c.must(s.CreateSignInRule(ctx, shop, "jwt", ruleFor(key.ID)))
	c.must(s.CreateSignInRule(ctx, shop, "cert", fsm.SignInRule{Issuer: "mesh", Subject: "CN=shop:*", APIKey: key.ID}))
	chain := []*x509.Certificate{issuer.NewIdentity(c.t, "shop:job", ca).Certificate}
	lifeOfAPIKey := func(by kms.Caller, g kms.Grant) error {
		id, _ := c.newAPIKey(by, g)
		c.must(s.CreateSignInRule(ctx, by, "short", ruleFor(id)))
		_, _, err := s.DeleteAPIKey(ctx, by, kms.FormatID(id))
		return err
	}
	return map[string]func() error{
		"secret": func() error { return errorOf(s.IssueToken(ctx, secret, kms.Caller{})) },
		"JWT": func() error {
			return errorOf(s.IssueWorkloadToken(ctx, kms.Workload{Rule: "jwt", JWT: jwt}, kms.Caller{}))
		},
		"certificate": func() error { return errorOf(s.IssueWorkloadToken(ctx, kms.Workload{Chain: chain}, kms.Caller{})) },
		"revocation, then a handshake": func() error {
			defer s.WorkloadAuthorities()
			return s.RevokeTokens(ctx, shop, kms.FormatID(key.ID))
		},
		"life of a team's API key": func() error { return lifeOfAPIKey(shop, reader) },
		"life of a Manager":        func() error { return lifeOfAPIKey(c.manager, kms.Grant{Role: kms.RoleManager}) },
		"life of an issuer": func() error {
			c.must(errorOf(c.addCA("short")))
			return errorOf(s.DeleteIssuer(ctx, c.manager, "short"))
		},
		"a team's API keys": func() error { return errorOf(s.APIKeys(ctx, shop)) },
		"a team's rules":    func() error { return errorOf(s.SignInRules(ctx, shop)) },
		"all sessions":      func() error { return errorOf(s.Sessions(ctx, c.manager)) },
		"by name": func() error {
			return errorOf(s.ListAccess(ctx, c.manager, fsm.AccessQuery{Kind: fsm.AccessAPIKeys, Find: "job"}))
		},
	}
}

func TestAccessCostsTheSameAtTheLimits(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	c := newTestService(t)
	calls, empty := accessCalls(c), map[string]float64{}
	allocations := func(name string) float64 {
		run := func() { c.must(calls[name]()) }
		return min(testing.AllocsPerRun(5, run), testing.AllocsPerRun(5, run), testing.AllocsPerRun(5, run)) // Pebble works meanwhile
	}
	for name := range calls {
		empty[name] = allocations(name)
	}
	for n := range 497 {
		c.must(errorOf(c.addCA(fmt.Sprint("ca-", n))))
	}
	for n := range level.Pick(2100, 49_790) {
		rule := &fsm.SignInRule{Issuer: "mesh", Subject: fmt.Sprint("CN=bank:", n), APIKey: c.addUnusedAPIKey("")}
		c.cluster.MustPropose(&fsm.PutSignIn{Record: fsm.SignInRecord{Name: fmt.Sprint("rule-", n), Serial: fsm.ID{1}, Rule: rule}})
	}
	for name := range calls {
		full := allocations(name)
		if t.Logf("%s: %v allocations, and %v at first", name, full, empty[name]); full > 1.25*empty[name] {
			t.Errorf("%s costs too much", name)
		}
	}
	c.must(errorOf(c.addCA("last")))
	require.ErrorContains(t, errorOf(c.addCA("too-many")), "has 500 issuers")
}

func TestTeamsLeaveRoomForOthers(t *testing.T) {
	c := newTeams(t)
	for _, step := range []struct {
		counter string
		count   uint64
		want    [3]bool // whether shop, bank and the instance can make an API key
	}{
		{"7ktshop,\x00", 5000, [3]bool{false, true, true}},
		{"7ka\x00", 49_800, [3]bool{false, false, true}},
		{"7ka\x00", 50_000, [3]bool{}},
	} {
		c.editStore(func(db *pebble.DB) error {
			return db.Set([]byte(step.counter), binary.AppendUvarint(nil, step.count), pebble.NoSync)
		})
		for n, by := range []kms.Caller{c.shop, c.bank, c.manager} {
			_, _, err := c.service.CreateAPIKey(t.Context(), by, "made", []kms.Grant{{Role: kms.RoleReader, KeyRing: []string{"shop", "bank", ""}[n]}})
			if step.want[n] {
				c.must(err)
			} else {
				wantError(t, err, kms.ErrTooManyAPIKeys)
			}
		}
	}
}

func TestTheHigherAccessLimitsWaitForTheIndex(t *testing.T) {
	t.Parallel()
	c := newServiceWithoutCallers(t, testcluster.Options{FeatureLevel: fsm.IndexLevel - 1}, kms.Config{})
	c.manager = c.signIn(kms.RoleManager)
	for n := range 20 {
		c.must(errorOf(c.addCA(fmt.Sprint("ca-", n))))
	}
	c.cluster.ApplyUnchecked(&fsm.RaiseFeatureLevel{Level: fsm.IndexLevel})
	require.ErrorContains(t, errorOf(c.addCA("more")), "rises to 500")
	c.cluster.MustPropose(&fsm.BuildIndexes{Limit: 1000})
	c.must(errorOf(c.addCA("more")))
}

func TestALockoutWaitsForEachOfManyAPIKeys(t *testing.T) {
	t.Parallel()
	c := newTestService(t)
	read := func(how func(*fsm.View) (fsm.Lockout, error)) fsm.Lockout {
		view := c.cluster.View()
		defer view.Close()
		l, err := how(view)
		c.must(err)
		return l
	}
	var last fsm.ID
	for range 2 { // the second break-in finds the marks of the first
		for range 70 {
			last = c.addUnusedAPIKey("")
		}
		c.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.AfterBreakIn })
		c.finishRotation()
		c.must(c.service.ReplaceOwnKeys(t.Context()))
	}
	child := c.addUnusedAPIKey(kms.FormatID(last))
	require.Equal(t, []fsm.ID{child}, read((*fsm.View).StoredLockout).APIKeys)
	c.cluster.MustPropose(&fsm.DeleteAPIKey{ID: child})
	stolen := read((*fsm.View).Lockout).APIKeys
	require.Greater(t, len(stolen), 140)
	for _, id := range stolen {
		require.Zero(t, read((*fsm.View).StoredLockout).Index)
		c.cluster.MustPropose(&fsm.DeleteAPIKey{ID: id})
	}
	require.NotZero(t, read((*fsm.View).Lockout).Index)
}
