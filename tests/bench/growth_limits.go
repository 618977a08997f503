package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
)

// Keys of the team that have many of something in the full cluster.
const (
	keyWithVersions      = "team-key-1"
	keyWithRegistrations = "team-key-2"
)

// A limit is a kind of thing of which a cluster can have only so many.
type limit struct {
	name   string
	room   int // the limit, less what the cluster has anyway and one for the probe
	add    func(ctx context.Context, name string) (id string, err error)
	remove func(ctx context.Context, id string) error
}

func (g *growth) measureLimits(ctx context.Context) error {
	if err := errors.Join(g.endClusters(), g.needBoth(ctx, 0, 0)); err != nil {
		return err
	}
	if err := steps(ctx, g.small.addWorkload, g.large.addWorkload); err != nil {
		return err
	}
	if err := g.large.fillLimits(ctx, g.limitShare); err != nil {
		return err
	}
	return g.compare(ctx, limitGoal, (*subject).callsAtLimits)
}

func issuerURL(name string) string { return "https://" + name + ".invalid" } // nodes have its keys, and fetch nothing

// addWorkload adds an issuer and a rule by which s.jwt signs in as the team, and the first
// registration.
func (s *subject) addWorkload(ctx context.Context) error {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	key := jose.JSONWebKey{Key: private, KeyID: "bench", Use: "sig"}
	public, err := json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{key.Public()}})
	signer, failed := jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil)
	if err := errors.Join(err, failed); err != nil {
		return err
	}
	s.issuerKeys = string(public)
	s.jwt, err = jwt.Signed(signer).Claims(jwt.Claims{
		Issuer: issuerURL("bench"), Subject: "bench", Audience: jwt.Audience{"tumbler"}, Expiry: jwt.NewNumericDate(time.Now().Add(6 * time.Hour)),
	}).Serialize()
	other, failed := s.createAPIKey(ctx, "workloads", client.Grant{Role: "Reader", KeyRing: thirdRing})
	s.ruleKey = other.ID
	return errors.Join(err, failed, errorOf(s.addIssuer(ctx, "bench")), s.addRule(ctx, "bench", s.TeamKey.ID), errorOf(s.addRegistration(ctx, "bench")))
}

func (s *subject) addIssuer(ctx context.Context, name string) (string, error) {
	return name, s.clients[0].PutIssuer(ctx, client.Issuer{Name: name, URL: issuerURL(name), Keys: s.issuerKeys}, false)
}

func (s *subject) addRule(ctx context.Context, name, apiKey string) error {
	return s.clients[0].CreateSignInRule(ctx, client.SignInRule{Name: name, Issuer: "bench", Subject: name, Audience: "tumbler", APIKey: apiKey})
}

func (s *subject) addRegistration(ctx context.Context, name string) (string, error) {
	crn := "crn:v1:bench:private:storage:here:a/1:2:bucket:" + name
	return crn, s.clients[0].CreateRegistration(ctx, keyWithRegistrations, crn, client.RegistrationSettings{})
}

func (s *subject) limits() []limit {
	k := s.clients[0]
	return []limit{
		{"key ring", 5000 - 4,
			func(ctx context.Context, name string) (string, error) { return name, k.CreateKeyRing(ctx, name) },
			func(ctx context.Context, id string) error { return k.DeleteKeyRing(ctx, id, false) }},
		{"API key", 50_000 - 4,
			func(ctx context.Context, name string) (string, error) {
				key, err := s.createAPIKey(ctx, name, client.Grant{Role: "Reader", KeyRing: thirdRing})
				return key.ID, err
			},
			func(ctx context.Context, id string) error { return errorOf(k.DeleteAPIKey(ctx, id)) }},
		{"issuer", 500 - 2, s.addIssuer,
			func(ctx context.Context, id string) error { return errorOf(k.DeleteIssuer(ctx, id)) }},
		{"sign-in rule", 50_000 - 2,
			func(ctx context.Context, name string) (string, error) { return name, s.addRule(ctx, name, s.ruleKey) },
			func(ctx context.Context, id string) error { return errorOf(k.DeleteSignInRule(ctx, id)) }},
		{"registration", 10_000 - 2, s.addRegistration,
			func(ctx context.Context, id string) error { return k.DeleteRegistration(ctx, keyWithRegistrations, id) }},
	}
}

// fillLimits fills a share of each limit. The kinds grow at the same time, so that their changes
// share writes to the disk. Those of the smaller kinds change one record, and come one by one.
func (s *subject) fillLimits(ctx context.Context, share float64) error {
	all := append(s.limits(), limit{name: "version", room: 2000 - 1, add: func(ctx context.Context, _ string) (string, error) {
		return "", s.clients[0].Rotate(ctx, keyWithVersions, nil)
	}})
	return inParallel(ctx, len(all), func(ctx context.Context, kind int) error {
		l, began := all[kind], time.Now()
		count := max(1, int(share*float64(l.room)))
		group, ctx := errgroup.WithContext(ctx)
		if group.SetLimit(1); l.room > 10_000 {
			group.SetLimit(callers)
		}
		for i := 0; i < count && ctx.Err() == nil; i++ {
			group.Go(func() error { return errorOf(l.add(ctx, fmt.Sprint("filler-", i))) })
		}
		if err := group.Wait(); err != nil {
			return fmt.Errorf("adding %d %ss: %w", count, l.name, err)
		}
		fmt.Printf("added %d %ss in %.0f s\n", count, l.name, time.Since(began).Seconds())
		return nil
	})
}

func (s *subject) callsAtLimits() []probe {
	team := s.team
	encrypt := func(key string) func(context.Context) error {
		return team.request(http.MethodPost, "/v1/transit/encrypt/"+key, wrapBody, 1, `"vault:v\d+:`)
	}
	form := *team
	form.poster = &poster{team.poster.http, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}}
	token := func(grant, fields string) func(context.Context) error {
		return form.request(http.MethodPost, "/identity/token", "grant_type=urn:ibm:params:oauth:grant-type:"+grant+"&"+fields, 1, `"access_token"`)
	}
	probes := []probe{
		{"/api/v2: wrap", team.wrap("team-key-0")},
		{"/api/v2: wrap, many versions", team.wrap(keyWithVersions)},
		{"/api/v2: wrap, many registrations", team.wrap(keyWithRegistrations)},
		{"transit: encrypt", encrypt("team-key-0")},
		{"transit: encrypt, many versions", encrypt(keyWithVersions)},
		{"a token for an API key", token("apikey", "apikey="+url.QueryEscape(team.secret))},
		{"a token by a sign-in rule", token("cr-token", "profile_name=bench&cr_token="+s.jwt)},
		{"/api/v2: a team's key rings", team.get("/api/v2/key_rings", 1, `"id":"[^"]+"`)},
		{"/api/v2: a team's API keys", team.get("/api/v2/apikeys", 1, aName)},
		{"/api/v2: a team's sign-in rules", team.get("/api/v2/sign_in_rules", 1, aName)},
		{"/api/v2: the first registration", team.get("/api/v2/keys/"+keyWithRegistrations+"/registrations?limit=1", 1, `bucket:[\w-]+`)},
		{"web: a team's API keys", team.get("/ui/api-keys", 1, `team-manager|filler-\d+`)},
	}
	for _, l := range s.limits() {
		probes = append(probes, probe{"/api/v2: add and delete one " + l.name, func(ctx context.Context) error {
			id, err := l.add(ctx, fmt.Sprint("probe-", time.Now().UnixNano()))
			if err != nil {
				return err
			}
			return l.remove(ctx, id)
		}})
	}
	return append(probes, probe{"/api/v2: create", func(ctx context.Context) error {
		return errorOf(s.clients[0].Create(ctx, client.CreateKeyRequest{Name: "probe", KeyRing: thirdRing}))
	}})
}
