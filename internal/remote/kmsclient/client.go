// Package kmsclient calls another service with the interface /api/v2: a keystore, or an old service
// whose keys move here. It is neither api/client nor the published client: both repeat a rotation
// whose outcome is unknown, and make connections of their own.
//
// The other service is not trusted. An error has nothing from its answer but a status and a code.
package kmsclient

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/internal/retry"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

// Doer sends a request, and returns the answer with a body that needs no closing.
type Doer interface {
	Do(*http.Request) (*http.Response, error)
}

// Client calls one instance. It is safe for concurrent use.
type Client struct {
	http             Doer
	api, tokenURL    string
	instance, apiKey string
	bearer           *Cache[string]
}

// New returns a client for the endpoints and the instance of c. It does not use the network.
func New(doer Doer, policy endpoint.Policy, c keystore.Connection, apiKey string) (*Client, error) {
	api, err := policy.Parse("endpoint", c.Endpoint)
	if err != nil {
		return nil, err
	}
	token, err := policy.Parse("token endpoint", cmp.Or(c.TokenEndpoint, api.Scheme+"://"+api.Host))
	if err != nil {
		return nil, err
	}
	if strings.Trim(token.Path, "/") == "" {
		token.Path = "/identity/token"
	}
	switch {
	case !endpoint.IsWord(c.Instance):
		return nil, fmt.Errorf("%w: give the UUID of the service's instance", keystore.ErrConfiguration)
	case apiKey == "":
		return nil, fmt.Errorf("%w: give an API key of the service", keystore.ErrConfiguration)
	}
	base := strings.TrimSuffix(strings.TrimSuffix(api.String(), "/"), "/api/v2") + "/api/v2"
	return &Client{http: doer, api: base, tokenURL: token.String(), instance: c.Instance, apiKey: apiKey, bearer: NewCache[string]()}, nil
}

// Ping returns an error unless the API key can list the keys of a key ring; "": of any.
func (c *Client) Ping(ctx context.Context, keyRing string) error {
	var answer Collection[struct{}]
	err := c.Call(ctx, Request{What: "listing keys", Method: http.MethodGet, Path: "/keys?limit=1", KeyRing: keyRing}, &answer)
	if r := RefusalIn(err); r.Status != 0 && r.Unwrap() == nil {
		return fmt.Errorf("%w: %w", keystore.ErrConfiguration, err)
	}
	if err == nil && answer.Metadata.Type == "" {
		return ErrOtherService
	}
	return err
}

// Orchestrator returns a client for /api/v4 at an address, with the tokens of c.
func (c *Client) Orchestrator(policy endpoint.Policy, address string) (*Client, error) {
	api, err := policy.Parse("endpoint of the orchestrator", address)
	if err != nil {
		return nil, err
	}
	base := strings.TrimSuffix(strings.TrimSuffix(strings.TrimSuffix(api.String(), "/"), "/api/v2"), "/api/v4")
	return &Client{http: c.http, api: base + "/api/v4", tokenURL: c.tokenURL, apiKey: c.apiKey, bearer: c.bearer}, nil
}

// Request is a call of the service.
type Request struct {
	What         string // for errors, such as "rotating the key"
	Method, Path string
	KeyRing      string
	Vault        string // for /api/v4, whose older clients send it
	Body         any    // nil: none
}

// maxBusy is how often a call is repeated if the service is too busy to begin with it.
const maxBusy = 3

var busyBackoff = retry.Backoff{First: 100 * time.Millisecond, Longest: 400 * time.Millisecond}

// Call sends a request, and decodes the answer into result unless that is nil. A *http.Header gets
// the header. It repeats the request only if the service says that it has done nothing.
func (c *Client) Call(ctx context.Context, r Request, result any) (err error) {
	var body []byte
	if r.Body != nil {
		if body, err = json.Marshal(r.Body); err != nil {
			return err
		}
	}
	for busy, isRenewed := 0, false; ; {
		bearer, err := c.bearer.Get(ctx, c.signIn)
		if err != nil {
			return err
		}
		header := http.Header{"Authorization": {"Bearer " + bearer.Value}}
		if c.instance != "" { // the address of an orchestrator names its instance
			header.Set("Bluemix-Instance", c.instance)
		}
		if body != nil {
			header.Set("Content-Type", "application/json")
		}
		if r.Vault != "" {
			header.Set("UKO-Vault", r.Vault)
		}
		if r.KeyRing != "" {
			header.Set("X-Kms-Key-Ring", r.KeyRing)
		}
		switch err = c.send(ctx, r.Method, c.api+r.Path, header, body, result); {
		case err == nil:
			return nil
		case RefusalIn(err).Status == http.StatusUnauthorized && !isRenewed:
			c.bearer.Drop(bearer)
			isRenewed = true
		case RefusalIn(err).Status == http.StatusTooManyRequests && busy < maxBusy:
			busy++
			retry.Sleep(ctx, busyBackoff.Pause(busy))
		default:
			return fmt.Errorf("%s: %w", r.What, err)
		}
	}
}

// Token returns a bearer token for another interface of the service. It gets a new one if it has
// only the rejected one, which may be "".
func (c *Client) Token(ctx context.Context, rejected string) (string, error) {
	bearer, err := c.bearer.Get(ctx, c.signIn)
	if err == nil && bearer.Value == rejected {
		c.bearer.Drop(bearer)
		bearer, err = c.bearer.Get(ctx, c.signIn)
	}
	if err != nil {
		return "", err
	}
	return bearer.Value, nil
}

// signIn returns a new bearer token, and for how long to use it.
func (c *Client) signIn(ctx context.Context) (string, time.Duration, error) {
	form := url.Values{"grant_type": {"urn:ibm:params:oauth:grant-type:apikey"}, "apikey": {c.apiKey}}
	var answer struct {
		Token   string `json:"access_token"`
		Seconds int32  `json:"expires_in"`
	}
	err := c.send(ctx, http.MethodPost, c.tokenURL, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}, []byte(form.Encode()), &answer)
	if r := RefusalIn(err); r.Status != 0 && !errors.Is(err, keystore.ErrUnreachable) {
		return "", 0, fmt.Errorf("%w: the token endpoint answers %s: check it, and the API key", keystore.ErrConfiguration, r.answer())
	}
	if err == nil && answer.Token == "" {
		err = ErrOtherService
	}
	if err != nil {
		return "", 0, fmt.Errorf("getting a token for the API key: %w", err)
	}
	return answer.Token, time.Duration(answer.Seconds) * time.Second * 9 / 10, nil
}

func (c *Client) send(ctx context.Context, method, address string, header http.Header, body []byte, result any) error {
	r, err := http.NewRequestWithContext(ctx, method, address, bytes.NewReader(body))
	if err != nil {
		return err
	}
	r.Header = header
	r.Header.Set("Accept", "application/json")
	answer, err := c.http.Do(r)
	if err != nil {
		return err
	}
	if body, err = io.ReadAll(answer.Body); err != nil {
		return err
	}
	defer clear(body) // it may have a key
	if wanted, ok := result.(*http.Header); ok {
		*wanted, result = answer.Header, nil
	}
	return decodeAnswer(answer.StatusCode, body, result)
}

// ErrOtherService means that a successful answer does not have the expected form.
var ErrOtherService = fmt.Errorf("%w: the answer is not from a service with the interface /api/v2: check the endpoints", keystore.ErrConfiguration)

// decodeAnswer decodes a successful answer into result, unless that is nil. For any other answer it
// returns a refusal.
func decodeAnswer(status int, body []byte, result any) error {
	if status/100 == 2 {
		if result != nil && json.Unmarshal(body, result) != nil {
			return ErrOtherService
		}
		return nil
	}
	var answer Collection[struct{ Reasons []struct{ Code string } }]
	if json.Unmarshal(body, &answer) == nil && len(answer.Resources) > 0 {
		if reasons := answer.Resources[0].Reasons; len(reasons) > 0 && endpoint.IsWord(reasons[0].Code) {
			return Refusal{status, reasons[0].Code}
		}
	}
	return Refusal{Status: status}
}

// Collection is the JSON form of one or more resources.
type Collection[T any] struct {
	Metadata struct {
		Type  string `json:"collectionType"`
		Total int    `json:"collectionTotal"`
		All   uint32 `json:"totalCount,omitempty"` // on all pages

		// Only Tumbler sets these, and only if the request has a cursor.
		HasCursors bool   `json:"cursors,omitempty"`
		NextCursor string `json:"nextCursor,omitempty"`
	} `json:"metadata"`
	Resources []T `json:"resources"`
}

// Refusal is an answer that is not a success. It has nothing else from the answer, since anybody
// may have written that.
type Refusal struct {
	Status int
	Code   string // "": none
}

// RefusalIn returns the refusal in err, or the zero value.
func RefusalIn(err error) Refusal {
	r, _ := errors.AsType[Refusal](err)
	return r
}

func (r Refusal) answer() string { return strings.TrimSpace(fmt.Sprintf("%d %s", r.Status, r.Code)) }

// advice says what the codes mean that an operator will meet.
var advice = map[string]string{
	"REQ_TOO_EARLY_ERR":               ": it allows this only after a waiting time, usually 30 s, and the cluster will try again",
	"MASTER_KEY_ROTATION_IN_PROGRESS": ": it accepts new material after the rotation of its master key",
	"PROTECTED_RESOURCE_ERR":          ": delete the key's registrations there",
	"PREV_KEY_DEL_ERR":                ": delete the key's registrations there",
	"AUTHORIZATIONS_NOT_MET":          ": another user must first set the key for deletion there",
	"TOO_MANY_ALIASES_ERR":            ": delete one of the key's aliases there",
	"FORBIDDEN_ERR":                   ": give the API key the role Manager",
	"INSTANCE_NOT_FOUND_ERR":          ": correct the id of the instance",
	"KEY_RING_NOT_FOUND_ERR":          ": create the key ring there, or correct its id",
}

func (r Refusal) Error() string {
	text := "the service answers " + r.answer() + advice[r.Code]
	if kind := r.Unwrap(); kind != nil {
		return kind.Error() + ": " + text
	}
	return text
}

// Unwrap returns nil if the refusal is about one key.
func (r Refusal) Unwrap() error {
	switch {
	case r.Status >= 500 || r.Status == http.StatusTooManyRequests || r.Status == http.StatusRequestTimeout || r.Code == "INSTANCE_NOT_INITIALIZED_ERR":
		return keystore.ErrUnreachable
	case r.Status == http.StatusUnauthorized || r.Status == http.StatusForbidden,
		r.Code == "INSTANCE_NOT_FOUND_ERR" || r.Code == "KEY_RING_NOT_FOUND_ERR" || r.Code == "ENDPOINT_NOT_FOUND" || r.Code == "BAD_HEADER_ERR":
		return keystore.ErrConfiguration
	}
	return nil
}

var keystoreWords = strings.NewReplacer(
	keystore.ErrUnreachable.Error()+": ", "", keystore.ErrConfiguration.Error()+": ", "", "a keystore", "it",
	"in the field ca_certificate (--endpoint-ca on the command line)", "with --from-ca",
)

// DescribeOld returns the text of an error of this package for an old service, which is no
// keystore.
func DescribeOld(err error) string { return keystoreWords.Replace(err.Error()) }
