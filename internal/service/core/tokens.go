package core

import (
	"cmp"
	"context"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"slices"
	"strings"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// Token is a bearer token.
type Token struct {
	AccessToken string
	Expires     time.Time
	Identity
}

// Identity describes the owner of a token.
type Identity struct {
	APIKeyID, Name string // of the API key that the token was issued for
	Roles          []string
	ValidFor       time.Duration // 0 for the secret of an API key, which does not end
	TokenID        string        // "" for the secret of an API key
	Rule, Subject  string        // only for a workload that has signed in with a rule

	Issued    time.Time     // of the token, or else of the API key
	Lifetime  time.Duration // of the token when it was issued
	Renewable bool
	IsChild   bool // CreateChildToken has made the token, with the next two
	ChildName string
	Labels    map[string]string
}

func (c *call) identity() Identity {
	who := Identity{
		APIKeyID: c.apiKeyID(), Name: c.apiKey.Name, Roles: strings.Split(roleNames(c.apiKey.Grants), ", "),
		Rule: c.workload.Rule, Subject: c.workload.Subject, Issued: c.apiKey.Created.At.Time(),
	}
	t := c.token
	if t == nil {
		return who
	}
	who.TokenID, who.ValidFor = t.ID, max(time.Second, c.expires.Sub(c.now().Truncate(time.Second)))
	who.Issued, who.Lifetime, who.Renewable = time.Unix(t.Issued, 0).UTC(), t.lifetime(), t.Limit != 0
	if t.Child != nil {
		who.IsChild, who.ChildName, who.Labels = true, t.Child.Name, t.Child.Labels
	}
	return who
}

// Identify authorizes an action that needs nothing else from this package, and returns who the
// caller is.
func (s *Service) Identify(ctx context.Context, caller Caller, action Action) (Identity, error) {
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return Identity{}, err
	}
	defer c.end()
	return c.identity(), nil
}

// SessionLifetime is how long a token of IssueSession is valid.
const SessionLifetime = 12 * time.Hour

// Person is somebody who has signed in with an OpenID provider. A person uses the roles of an API
// key.
type Person struct {
	ID   string `json:"id"`   // the provider's id for this person, which never changes
	Name string `json:"name"` // may change, and several people may have the same one
}

// IssueToken returns a bearer token for the API key with this secret. If the system internal keys
// do not exist yet, it creates them first, since they authenticate API keys and sign tokens.
func (s *Service) IssueToken(ctx context.Context, secret string, caller Caller) (Token, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	defer c.end()
	return c.issueToken(c.authenticateSecret(secret), s.cfg.TokenLifetime)
}

// IssueSession does what IssueToken does, for a person who signs in to the web pages and keeps them
// open during a day's work.
func (s *Service) IssueSession(ctx context.Context, secret string, caller Caller) (Token, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	return c.issueSession(c.authenticateSecret(secret))
}

// IssuePersonSession does what IssueSession does, for a person whom the adapter has authenticated
// with an OpenID provider. The person gets the roles of the first of these API keys that exists and
// has a role that has not expired. If there is none, the error is ErrAPIKeyNotFound.
func (s *Service) IssuePersonSession(ctx context.Context, person Person, apiKeyIDs []string, caller Caller) (Token, error) {
	c := &call{service: s, ctx: ctx, caller: caller}
	return c.issueSession(c.authenticatePerson(person, apiKeyIDs))
}

// issueSession does what issueToken does, records the session, and ends the call.
func (c *call) issueSession(err error) (Token, error) {
	defer c.end()
	token, err := c.issueToken(err, SessionLifetime)
	if err != nil || !c.hasAccessLevel() {
		return token, err
	}
	session := fsm.KnownToken{Expires: fsm.TimeOf(token.Expires), Person: c.person.Name, Address: c.callerAddress().String()}
	if err := c.noteToken(c.apiKey.ID, c.tokenID, session); err != nil {
		return Token{}, err
	}
	return token, nil
}

// issueToken returns a token for the caller. err is the result of authenticating the caller.
func (c *call) issueToken(err error, lifetime time.Duration) (Token, error) {
	var i *instance
	if err == nil {
		i, err = c.instance()
	}
	if err == nil {
		err = c.checkNetwork(i, ActionIssueToken)
	}
	if err := c.auditDecision(ActionIssueToken, "", err); err != nil {
		return Token{}, err
	}
	var longest time.Duration
	if c.caller.TakesAPIKey && c.hasTransitLevel() {
		longest = c.longestTokenLife()
	}
	return c.signToken(lifetime, longest, nil)
}

// signToken returns a new token for the caller. longest is how long it can last with renewals; 0:
// it is not renewable.
func (c *call) signToken(lifetime, longest time.Duration, child *childClaims) (Token, error) {
	now := c.now()
	expires := now.Add(lifetime)
	c.tokenID = NewID()
	cl := claims{
		Issuer: tokenIssuer, Subject: FormatID(c.apiKey.ID), Audience: FormatID(c.view.Cluster().Instance), ID: FormatID(c.tokenID),
		Issued: now.Unix(), Expires: expires.Unix(), Person: c.person, Workload: c.workload, Child: child,
	}
	if longest != 0 {
		cl.Limit = now.Add(longest).Unix()
	}
	if c.hasAccessLevel() { // earlier releases reject a token with these claims
		cl.Incarnation, cl.Index = c.view.Cluster().Incarnation, c.view.Index()
	}
	cl.UserID, cl.Account.ID = cl.Subject, cl.Audience
	var mac []byte
	err := c.retryWithFreshView(func() error {
		version, err := c.currentTokenVersion()
		if cl.KeyVersion = fsm.StoredVersion(version); err == nil {
			mac, _, err = c.tokenMAC(version, []byte(cl.signingInput()))
		}
		if mac == nil && err == nil { // a cutover came in between
			err = fsm.ErrOwnKeyChanged
		}
		return err
	})
	if err != nil {
		return Token{}, TranslateError(err)
	}
	token := encodeToken(cl, mac)
	if len(token) > maxToken {
		what := "the provider's id for this person, or the workload's subject, is too long"
		if child != nil {
			what = "display_name and meta are too long"
		}
		return Token{}, ErrInvalidField.WithDetail("%s: a token has at most %d bytes", what, maxToken)
	}
	detail := "token " + cl.ID
	if c.workload.Rule != "" {
		detail += " by the sign-in rule " + c.workload.Rule
	}
	if err := c.recordDetail(detail); err != nil {
		return Token{}, err
	}
	c.token, c.expires = &cl, time.Unix(cl.Expires, 0)
	who := c.identity()
	who.ValidFor = lifetime
	return Token{AccessToken: token, Expires: expires, Identity: who}, nil
}

// authenticateSecret finds the API key with this secret, and sets c.apiKey to its record.
func (c *call) authenticateSecret(secret string) error {
	if err := c.refresh(); err != nil {
		return err
	}
	if !c.view.ServiceState().Bootstrapped {
		return ErrNotBootstrapped
	}
	return c.findSecret(secret)
}

// findSecret is like authenticateSecret, in the view that the call has.
func (c *call) findSecret(secret string) error {
	id, hash, ok := order.ParseAPIKeySecret(secret)
	if !ok {
		return ErrAPIKeyNotFound.WithDetail("this is not the secret of an API key")
	}
	record, err := c.view.APIKey(id)
	if IsNotFound(err) || err == nil && !sameHash(record.Hash, hash) {
		return ErrAPIKeyNotFound.WithDetail("there is no API key with this secret")
	}
	if err != nil {
		return TranslateError(err)
	}
	return c.authenticateAs(record, id)
}

// authenticatePerson sets c.person, and sets c.apiKey to the record of the API key whose roles the
// person gets.
func (c *call) authenticatePerson(person Person, apiKeyIDs []string) error {
	if err := c.refresh(); err != nil {
		return err
	}
	if !c.view.ServiceState().Bootstrapped {
		return ErrNotBootstrapped
	}
	for _, text := range apiKeyIDs {
		id, _ := ParseID(text) // no API key has the id 0
		record, err := c.view.APIKey(id)
		if IsNotFound(err) || err == nil && !slices.ContainsFunc(record.Grants, func(g fsm.Grant) bool { return !isExpired(g, c.now()) }) {
			continue
		}
		if err != nil {
			return TranslateError(err)
		}
		c.person = Person{person.ID, Printable(person.Name)}
		return c.authenticateAs(record, id)
	}
	return ErrAPIKeyNotFound.WithDetail("there is no API key for this person")
}

// authenticateAs sets c.apiKey to the record of the API key with this id, after the crypto unit has
// authenticated the record.
func (c *call) authenticateAs(record fsm.APIKeyRecord, id fsm.ID) error {
	if len(c.view.ServiceState().Patterns) == 0 {
		return ErrNoMasterKey
	}
	if err := c.prepareSystemKeys(); err != nil {
		return TranslateError(err)
	}
	if current, err := c.view.APIKey(id); err == nil && c.tagsEnded {
		record.Tag = current.Tag // the record has got a new tag since the caller read it
	}
	if err := c.checkAPIKey(record, id); err != nil {
		return TranslateError(err)
	}
	c.apiKey = record
	return nil
}

var errNoToken = ErrUnauthorized.WithDetail("there is no valid bearer token")

var errInvalidToken = ErrUnauthorized.WithDetail("the token is not valid")

// authenticateToken checks the caller's token, and sets c.apiKey to the record of the API key that
// the token was issued for.
func (c *call) authenticateToken() error {
	if c.caller.Token == "" {
		return errNoToken
	}
	if c.view.CurrentEpoch() == 0 {
		return ErrNoMasterKey
	}
	if c.caller.hasAPIKey() {
		return c.authenticateSecretAsToken()
	}
	dot := strings.LastIndexByte(c.caller.Token, '.')
	if dot < 0 || len(c.caller.Token) > maxToken {
		return errInvalidToken
	}
	// Only the MAC is a secret, and hashing all of the token would slow down every call.
	key := cacheKey{sha256.Sum256(append(make([]byte, 0, 64), c.caller.Token[dot:]...)), c.view.CurrentEpoch()}
	known, ok, err := c.verifyToken(key, c.caller.Token[:dot])
	if err != nil {
		return err
	}
	if !ok {
		return errInvalidToken
	}
	if audience, _ := ParseID(known.Audience); audience != c.view.Cluster().Instance {
		return errInvalidToken
	}
	isSame := c.view.HasSameAPIKey(known.stamp, known.apiKey.ID, known.Workload.Rule)
	stamp := c.view.AccessStamp() // read it now, since the crypto unit's checks may replace the view
	if !isSame && known.Limit != 0 {
		if err := c.readRenewal(&known); err != nil {
			return err
		}
	}
	end := known.end()
	if !c.now().Before(end) {
		return ErrTokenExpired.WithDetail("the token has expired")
	}
	c.person, c.workload, c.tokenID = known.Person, known.Workload, known.id
	c.token, c.expires, c.tokenLimit = known.claims, end, time.Unix(known.lastSecond, 0)
	if isSame {
		c.apiKey = known.apiKey
		return nil
	}
	id, ok := ParseID(known.Subject)
	if !ok {
		return errInvalidToken
	}
	record, err := c.view.APIKey(id)
	if IsNotFound(err) {
		return ErrUnauthorized.WithDetail("the API key of this token was deleted")
	}
	if err == nil {
		err = c.checkAPIKey(record, id)
	}
	if err != nil {
		return err
	}
	for _, roles := range cmp.Or(known.Child, new(childClaims)).Roles {
		record.Grants = narrowed(record.Grants, roles)
	}
	c.apiKey = record // the audit log names whoever uses a revoked token
	if err := c.checkNotRevoked(known.claims); err != nil {
		return err
	}
	known.apiKey, known.stamp = record, stamp
	c.service.tokenCache.Add(key, known)
	return nil
}

// authenticateSecretAsToken is findSecret for a caller that sends its secret with every call. As
// for a token, the result holds until the API key changes.
func (c *call) authenticateSecretAsToken() error {
	key, stamp := cacheKey{sha256.Sum256([]byte(c.caller.Token)), c.view.CurrentEpoch()}, c.view.AccessStamp()
	if known, ok := c.service.tokenCache.Get(key); ok && c.view.HasSameAPIKey(known.stamp, known.apiKey.ID, "") {
		c.apiKey = known.apiKey
		return nil
	}
	err := c.findSecret(c.caller.Token)
	if errors.Is(err, ErrAPIKeyNotFound) {
		return ErrUnauthorized.WithDetail("there is no API key with this secret")
	}
	if err == nil {
		c.service.tokenCache.Add(key, cachedToken{apiKey: c.apiKey, stamp: stamp})
	}
	return err
}

// verifyToken returns the claims of the caller's token. ok is false if the token is not authentic.
// key is the token's key in the cache, which saves using the crypto unit again for the same token
// in the same epoch. signed is the token without its MAC.
func (c *call) verifyToken(key cacheKey, signed string) (known cachedToken, ok bool, err error) {
	if cached, ok := c.service.tokenCache.Get(key); ok && cached.signed == signed {
		return cached, true, nil
	}
	claims, input, mac, ok := decodeToken(c.caller.Token)
	if !ok {
		return known, false, nil
	}
	want, end, err := c.tokenMAC(claims.KeyVersion, []byte(input))
	if err != nil || subtle.ConstantTimeCompare(want, mac) != 1 {
		return known, false, err
	}
	known.id, _ = ParseID(claims.ID)
	known.claims, known.signed, known.lastSecond = &claims, input, max(claims.Expires, claims.Limit)
	if !end.IsZero() { // whoever has the old key can choose any time
		known.lastSecond = min(known.lastSecond, end.Unix())
	}
	c.service.tokenCache.Add(key, known)
	return known, true, nil
}

// maxCachedTokens is the largest number of tokens in Service.tokenCache. Each takes about 1.5 KiB.
const maxCachedTokens = 16384

// cachedToken has the claims of an authentic token, and its API key. For the secret of an API key
// it has only the last two fields.
type cachedToken struct {
	*claims
	lastSecond int64            // when the token ends in spite of all renewals, in seconds since the Unix epoch
	renewal    fsm.Renewal      // in the state of stamp
	id         fsm.ID           // claims.ID
	signed     string           // the token without its MAC. The key in the cache covers only the MAC
	apiKey     fsm.APIKeyRecord // the API key's record in the state of stamp
	stamp      fsm.AccessStamp  // of the view from which apiKey was read; zero: it was not read yet
}

// end returns when the token ends, unless it is renewed.
func (t *cachedToken) end() time.Time {
	end := t.Expires
	if t.renewal.Until != 0 {
		end = t.renewal.Until.Time().Unix()
	}
	return time.Unix(min(end, t.lastSecond), 0)
}

// cacheKey identifies a token or a record that the crypto unit has authenticated. After a cutover
// the epoch is another one, so the unit authenticates everything again.
type cacheKey struct {
	digest [sha256.Size]byte
	epoch  uint64
}
