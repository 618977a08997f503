package client

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/internal/textfile"
)

const (
	tokenPath   = "/identity/token"
	tokenMargin = time.Minute // KMS replaces a bearer token this long before it expires

	apiKeyGrant      = "urn:ibm:params:oauth:grant-type:apikey"
	jwtGrant         = "urn:ibm:params:oauth:grant-type:cr-token"
	certificateGrant = "client_credentials"
)

// checkCredentials returns an error unless the configuration has exactly one way to get a token.
func (c KMSConfig) checkCredentials() error {
	switch {
	case c.SignInRule == "" && c.TokenFile != "":
		return &ConfigError{"sign-in rule", errors.New("not given: a token file needs the name of a rule, as `tumbler kms sign-in-rule list` shows it")}
	case c.SignInRule == "" && c.APIKey == "":
		return &ConfigError{"API key", errors.New("not given: ask a Manager to run `tumbler kms apikey create`. " +
			"If no Manager has an API key any more, administrators run `tumbler tke apikey-add`")}
	case c.SignInRule == "":
		return nil
	case c.APIKey != "":
		return &ConfigError{"sign-in rule", errors.New("an API key is given too: give only one of them")}
	case c.TokenFile == "" && c.CertFile == "":
		return &ConfigError{"sign-in rule", errors.New("it needs a token file, or a client certificate")}
	}
	return nil
}

// noTokenError says why a client has no bearer token.
type noTokenError struct {
	rule string // "": the client has an API key
	err  error
}

func (e *noTokenError) Unwrap() error { return e.err }

func (e *noTokenError) Error() string {
	if e.rule != "" {
		return fmt.Sprintf("signing in with the rule %s: %v", e.rule, e.err)
	}
	return fmt.Sprintf("getting a token for the API key: %v", e.err)
}

// bearerToken returns a bearer token. It gets a new one from a node if there is none, if the
// current one is about to expire, or if the current one is rejected, the token that a node has just
// rejected.
func (k *KMS) bearerToken(ctx context.Context, rejected string) (string, error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.token != "" && k.token != rejected && k.now().Before(k.expires) {
		return k.token, nil
	}
	var answer struct {
		AccessToken string `json:"access_token"`
		ExpiresIn   int64  `json:"expires_in"`
	}
	form, err := k.tokenForm()
	if err == nil {
		err = k.transport.call(ctx, request{method: http.MethodPost, path: tokenPath, body: []byte(form.Encode()), decodeError: decodeTokenError, effect: readOnly,
			quick: true, header: http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}}, &answer)
	}
	if err == nil && answer.AccessToken == "" {
		err = errors.New("the answer has no token: check that the address is a node's API address")
	}
	if err != nil {
		return "", &noTokenError{k.rule, err}
	}
	k.token, k.expires = answer.AccessToken, k.now().Add(time.Duration(answer.ExpiresIn)*time.Second-tokenMargin)
	return k.token, nil
}

// tokenForm returns the request for a bearer token. It reads the token file each time, since
// Kubernetes replaces that.
func (k *KMS) tokenForm() (url.Values, error) {
	switch {
	case k.rule == "":
		return url.Values{"grant_type": {apiKeyGrant}, "apikey": {k.apiKey}}, nil
	case k.tokenFile == "":
		k.transport.close() // a new connection shows the present certificate
		return url.Values{"grant_type": {certificateGrant}, "client_id": {k.rule}}, nil
	}
	jwt, err := textfile.ReadSecret(k.tokenFile)
	if err == nil && jwt == "" {
		err = fmt.Errorf("the token file %s is empty", k.tokenFile)
	}
	return url.Values{"grant_type": {jwtGrant}, "profile_name": {k.rule}, "cr_token": {jwt}}, err
}

// instanceOf returns the id of the instance: that of the configuration, or else the audience of a
// bearer token.
func (k *KMS) instanceOf(token string) string {
	if k.instance != "" {
		return k.instance
	}
	var claims struct {
		Audience string `json:"aud"`
	}
	if parts := strings.Split(token, "."); len(parts) == 3 {
		payload, _ := base64.RawURLEncoding.DecodeString(parts[1])
		_ = json.Unmarshal(payload, &claims) // the node then says that the instance is missing
	}
	return claims.Audience
}
