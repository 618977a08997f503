package kmsapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

// client calls /api/v2. It is neither api/client nor the published client: both repeat a rotation
// whose outcome is unknown, and make connections of their own.
type client struct {
	http             *endpoint.Client
	api, tokenURL    string
	instance, apiKey string
	bearer           *cache[string]
}

// request is a call of /api/v2.
type request struct {
	what         string // for errors, such as "rotating the key"
	method, path string
	keyRing      string
	body         any // nil: none
}

// maxBusy is how often a call is repeated if the service is too busy to begin with it.
const maxBusy = 3

// call sends a request, and decodes the answer into result unless that is nil. It repeats the
// request only if the service says that it has done nothing.
func (c *client) call(ctx context.Context, r request, result any) (err error) {
	var body []byte
	if r.body != nil {
		if body, err = json.Marshal(r.body); err != nil {
			return err
		}
	}
	for attempt := 0; ; attempt++ {
		bearer, err := c.bearer.get(ctx, c.signIn)
		if err != nil {
			return err
		}
		header := http.Header{"Authorization": {"Bearer " + bearer.value}, "Bluemix-Instance": {c.instance}}
		if body != nil {
			header.Set("Content-Type", "application/json")
		}
		if r.keyRing != "" {
			header.Set("X-Kms-Key-Ring", r.keyRing)
		}
		switch err = c.send(ctx, r.method, c.api+r.path, header, body, result); {
		case err == nil:
			return nil
		case refusalIn(err).status == http.StatusUnauthorized && attempt == 0:
			c.bearer.drop(bearer)
		case refusalIn(err).status == http.StatusTooManyRequests && attempt < maxBusy:
			select {
			case <-time.After(100 * time.Millisecond << attempt):
			case <-ctx.Done():
			}
		default:
			return fmt.Errorf("%s: %w", r.what, err)
		}
	}
}

// signIn returns a new bearer token, and for how long to use it.
func (c *client) signIn(ctx context.Context) (string, time.Duration, error) {
	form := url.Values{"grant_type": {"urn:ibm:params:oauth:grant-type:apikey"}, "apikey": {c.apiKey}}
	var answer struct {
		Token   string `json:"access_token"`
		Seconds int32  `json:"expires_in"`
	}
	err := c.send(ctx, http.MethodPost, c.tokenURL, http.Header{"Content-Type": {"application/x-www-form-urlencoded"}}, []byte(form.Encode()), &answer)
	if r := refusalIn(err); r.status != 0 && !errors.Is(err, keystore.ErrUnreachable) {
		return "", 0, fmt.Errorf("%w: the token endpoint answers %s: check it, and the API key", keystore.ErrConfiguration, r.answer())
	}
	if err == nil && answer.Token == "" {
		err = errOtherService
	}
	if err != nil {
		return "", 0, fmt.Errorf("getting a token for the API key: %w", err)
	}
	return answer.Token, time.Duration(answer.Seconds) * time.Second * 9 / 10, nil
}

func (c *client) send(ctx context.Context, method, address string, header http.Header, body []byte, result any) error {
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
	return decodeAnswer(answer.StatusCode, body, result)
}

var errOtherService = fmt.Errorf("%w: the answer is not from a service with the interface /api/v2: check the endpoints", keystore.ErrConfiguration)

// decodeAnswer decodes a successful answer into result, unless that is nil. For any other answer it
// returns a refusal.
func decodeAnswer(status int, body []byte, result any) error {
	if status/100 == 2 {
		if result != nil && json.Unmarshal(body, result) != nil {
			return errOtherService
		}
		return nil
	}
	var answer collection[struct{ Reasons []struct{ Code string } }]
	if json.Unmarshal(body, &answer) == nil && len(answer.Resources) > 0 {
		if reasons := answer.Resources[0].Reasons; len(reasons) > 0 && endpoint.IsWord(reasons[0].Code) {
			return refusal{status, reasons[0].Code}
		}
	}
	return refusal{status: status}
}

// collection is the JSON form of one or more resources.
type collection[T any] struct {
	Metadata struct {
		Type  string `json:"collectionType"`
		Total int    `json:"collectionTotal"`
		All   uint32 `json:"totalCount,omitempty"` // on all pages
	} `json:"metadata"`
	Resources []T `json:"resources"`
}

// refusal is an answer that is not a success. It has nothing else from the answer, since anybody
// may have written that.
type refusal struct {
	status int
	code   string // "": none
}

// refusalIn returns the refusal in err, or the zero value.
func refusalIn(err error) refusal {
	r, _ := errors.AsType[refusal](err)
	return r
}

func (r refusal) answer() string { return strings.TrimSpace(fmt.Sprintf("%d %s", r.status, r.code)) }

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

func (r refusal) Error() string {
	text := "the service answers " + r.answer() + advice[r.code]
	if kind := r.Unwrap(); kind != nil {
		return kind.Error() + ": " + text
	}
	return text
}

// Unwrap returns nil if the refusal is about one key.
func (r refusal) Unwrap() error {
	switch {
	case r.status >= 500 || r.status == http.StatusTooManyRequests || r.status == http.StatusRequestTimeout || r.code == "INSTANCE_NOT_INITIALIZED_ERR":
		return keystore.ErrUnreachable
	case r.status == http.StatusUnauthorized || r.status == http.StatusForbidden,
		r.code == "INSTANCE_NOT_FOUND_ERR" || r.code == "KEY_RING_NOT_FOUND_ERR" || r.code == "ENDPOINT_NOT_FOUND" || r.code == "BAD_HEADER_ERR":
		return keystore.ErrConfiguration
	}
	return nil
}
