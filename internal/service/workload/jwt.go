package workload

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"sync"
	"time"

	"github.com/go-jose/go-jose/v4"
	lru "github.com/hashicorp/golang-lru/v2"

	"tumbler/fsm"
)

// MaxJWT is the size of the largest JWT, in bytes.
const MaxJWT = 7 << 10

const (
	fetchTimeout = 4 * time.Second  // less than clients wait for one node
	refreshAfter = 5 * time.Minute  // a key that an issuer withdraws works for at most this long
	retryAfter   = 5 * time.Second  // anybody can show an unknown key, and so make a node ask again
	keepKeysFor  = 24 * time.Hour   // while the issuer is away
	staleWait    = time.Second      // for fresh keys, while the issuer is away
	awayFor      = 30 * time.Second // how long an issuer counts as away after a fetch has failed
	clockLeeway  = time.Minute      // how far the issuer's clock may be ahead

	maxIssuers = 1024 // whose keys are cached: more than an instance can have
)

// algorithms lacks "none", and those with a shared secret: a public key would serve as one.
var algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
}

// ErrIssuerAway means that a node cannot verify a JWT, since it cannot get the issuer's keys.
var ErrIssuerAway = errors.New("this node cannot get the keys of the issuer")

// Verifier verifies JWTs, and caches the keys of their issuers. It is safe for concurrent use.
type Verifier struct {
	sets *lru.Cache[fsm.Issuer, *keySet]
}

// NewVerifier returns a Verifier without keys.
func NewVerifier() *Verifier {
	sets, _ := lru.New[fsm.Issuer, *keySet](maxIssuers) // it fails only for a size below 1
	return &Verifier{sets}
}

// Probe returns an error unless this node can get the keys of an issuer now. The error has details
// that only the Manager of the instance may see.
func Probe(ctx context.Context, issuer *fsm.Issuer) error {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	_, err := fetchKeys(ctx, *issuer)
	return err
}

// Verify returns the claims of a JWT, or an error unless the issuer has signed it and it is valid
// now. An error that wraps ErrIssuerAway has details that the caller must not see.
func (v *Verifier) Verify(ctx context.Context, token string, issuer *fsm.Issuer, now time.Time) (Claims, error) {
	if issuer.ClientCA != "" {
		return nil, errors.New("the rule is for a client certificate, and not for a JWT")
	}
	if len(token) > MaxJWT {
		return nil, fmt.Errorf("the token has %d bytes; want at most %d", len(token), MaxJWT)
	}
	signed, err := jose.ParseSignedCompact(token, algorithms)
	if err != nil {
		return nil, errors.New("the token is not a JWT with a signature of RSA, ECDSA or Ed25519")
	}
	set := v.keySetOf(issuer)
	keys, _ := set.get(ctx, now, refreshAfter)
	payload := verifyWith(keys, signed)
	if payload == nil { // the issuer may have a new key
		fresh, err := set.get(ctx, now, retryAfter)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", ErrIssuerAway, err)
		}
		if len(keys) == 0 || len(fresh) == 0 || &fresh[0] != &keys[0] { // not the keys that were just tried
			payload = verifyWith(fresh, signed)
		}
	}
	if payload == nil {
		return nil, errors.New("no key of the rule's issuer has signed the token")
	}
	return checkClaims(payload, issuer.URL, now)
}

func (v *Verifier) keySetOf(issuer *fsm.Issuer) *keySet {
	if set, found := v.sets.Get(*issuer); found { // unlike PeekOrAdd, it keeps the set in the cache
		return set
	}
	set := &keySet{issuer: *issuer}
	if earlier, found, _ := v.sets.PeekOrAdd(*issuer, set); found {
		return earlier
	}
	return set
}

// verifyWith returns the payload, or nil if none of the keys has signed it.
func verifyWith(keys []jose.JSONWebKey, signed *jose.JSONWebSignature) []byte {
	id := signed.Signatures[0].Header.KeyID
	for _, key := range keys {
		if key.KeyID != id && key.KeyID != "" && id != "" {
			continue
		}
		if payload, err := signed.Verify(key.Key); err == nil {
			return payload
		}
	}
	return nil
}

func checkClaims(payload []byte, issuer string, now time.Time) (claims Claims, err error) {
	decoder := json.NewDecoder(bytes.NewReader(payload))
	decoder.UseNumber()
	err = decoder.Decode(&claims)
	from, isText := claims["iss"].(string)
	expires, hasExpiry := timeOf(claims["exp"])
	begins, hasBeginning := timeOf(claims["nbf"])
	if issued, _ := timeOf(claims["iat"]); issued.After(begins) {
		begins = issued
	}
	switch {
	case err != nil, !isText && claims["iss"] != nil, !hasExpiry && claims["exp"] != nil, !hasBeginning && claims["nbf"] != nil:
		return nil, errors.New("the claims of the token are malformed")
	case from != issuer:
		return nil, fmt.Errorf("the token is from the issuer %.200q, which the rule does not name", from)
	case !hasExpiry:
		return nil, errors.New("the token has no claim exp, and so would never expire")
	case !now.Before(expires):
		return nil, fmt.Errorf("the token expired at %s", expires.Format(time.RFC3339))
	case now.Add(clockLeeway).Before(begins):
		return nil, fmt.Errorf("the token is not valid before %s", begins.Format(time.RFC3339))
	}
	return claims, nil
}

// timeOf returns a claim that is a NumericDate (RFC 7519, section 2).
func timeOf(claim any) (time.Time, bool) {
	number, _ := claim.(json.Number)
	seconds, err := number.Float64()
	if err != nil || math.Abs(seconds) > 1<<53 {
		return time.Time{}, false
	}
	return time.Unix(int64(seconds), 0).UTC(), true
}

// keySet has the keys of one issuer.
type keySet struct {
	issuer fsm.Issuer

	mu       sync.Mutex
	keys     []jose.JSONWebKey
	fetched  time.Time     // when keys were asked for
	asked    time.Time     // when the last attempt began
	err      error         // of the last attempt
	failed   time.Time     // when the last attempt began that has ended, if that has failed
	fetching chan struct{} // is closed when the running attempt ends; nil: none runs
}

// get returns the keys, and asks the issuer first if they are older than maxAge. It also returns
// the error of the last attempt: the keys are then the last known ones if a fetch has just failed,
// and otherwise none.
func (s *keySet) get(ctx context.Context, now time.Time, maxAge time.Duration) ([]jose.JSONWebKey, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if now.Sub(s.fetched).Abs() < maxAge {
		return s.keys, nil
	}
	if now.Sub(s.fetched).Abs() > keepKeysFor {
		s.keys = nil
	}
	if s.fetching == nil && now.Sub(s.asked).Abs() >= retryAfter {
		s.asked, s.fetching = now, make(chan struct{})
		go s.fetch(context.WithoutCancel(ctx), now) // others may wait for the answer, too
	}
	if done := s.fetching; done != nil {
		wait, meanwhile := 2*fetchTimeout, []jose.JSONWebKey(nil)
		if s.keys != nil && maxAge == refreshAfter && now.Sub(s.failed).Abs() < awayFor {
			wait, meanwhile = staleWait, s.keys
		}
		s.mu.Unlock()
		select {
		case <-done:
		case <-time.After(wait):
		case <-ctx.Done():
		}
		s.mu.Lock()
		if s.fetching == done {
			return meanwhile, errors.New("no answer in time")
		}
	}
	return s.keys, s.err
}

func (s *keySet) fetch(ctx context.Context, now time.Time) {
	ctx, cancel := context.WithTimeout(ctx, fetchTimeout)
	defer cancel()
	keys, err := fetchKeys(ctx, s.issuer)
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.err, s.failed = err, now; err == nil {
		s.keys, s.fetched, s.failed = keys, now, time.Time{}
	}
	close(s.fetching)
	s.fetching = nil
}
