package sealing

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"tumbler/cryptounit/order"
)

// TokenLife says how long the token of a transit engine is valid.
type TokenLife struct {
	// Lease is how long the token is valid without another renewal. 0: forever.
	Lease time.Duration
	// End is when the token ends although it is renewed. It is zero if no end is known.
	End time.Time
	// Created is when the token was made. It is zero if the engine does not say.
	Created time.Time
	// Problem says why the token may end without notice, or is "".
	Problem string
}

// Values of TokenLife.Problem.
const (
	problemNoLookup = "the engine does not let it look itself up, so the node cannot renew it " +
		"(it needs the policy `default`)"
	problemUseLimit = "it has a use limit (num_uses), and the node uses it every minute"
)

// isAPIKey reports whether a token is the API key of a Tumbler.
func isAPIKey(token []byte) bool {
	_, _, ok := order.ParseAPIKeySecret(strings.TrimSpace(string(token)))
	return ok
}

// tokenAnswer has the fields of the answers to lookup-self and renew-self. Times are in seconds.
type tokenAnswer struct {
	Data struct {
		TTL         uint32 `json:"ttl"`
		CreationTTL uint32 `json:"creation_ttl"`
		Period      uint32 `json:"period"`
		MaxTTL      uint32 `json:"explicit_max_ttl"`
		Created     int64  `json:"creation_time"`
		Uses        int64  `json:"num_uses"` // that are left. 0: no limit
		Renewable   bool   `json:"renewable"`
	} `json:"data"`
	Auth struct {
		Lease uint32 `json:"lease_duration"`
	} `json:"auth"`
}

func seconds(n uint32) time.Duration { return time.Duration(n) * time.Second }

// RenewToken extends the life of the token if the engine allows that, and returns what is left of
// it. It tries one server after the other.
func (t *Transit) RenewToken(now time.Time) (TokenLife, error) {
	token, authorities, err := t.Credentials()
	if err != nil {
		return TokenLife{}, err
	}
	client := newClient(authorities)
	var problems []string
	var known TokenLife
	for _, address := range t.Addresses {
		life, err := renewToken(now, func(method, action string) (tokenAnswer, error) {
			status, text, err := t.send(client, method, strings.TrimSpace(string(token)), nil, address, "v1/auth/token", action)
			defer clear(text)
			if err != nil {
				return tokenAnswer{}, err
			}
			return decodeTokenAnswer(status, text)
		})
		if err == nil {
			return life, nil
		}
		if isAPIKey(token) { // it needs no renewal
			life.Problem = ""
		}
		if known.Lease == 0 { // an end tells more than the rejection by another server
			known = cmp.Or(life, known)
		}
		problems = append(problems, fmt.Sprintf("%s: %v", address, err))
	}
	return known, errors.New(strings.Join(problems, "; "))
}

// renewToken asks one server. If only the renewal fails, it returns the error together with the end
// of the current lease.
func renewToken(now time.Time, call func(method, action string) (tokenAnswer, error)) (life TokenLife, _ error) {
	found, err := call(http.MethodGet, "lookup-self")
	token := found.Data
	if errors.As(err, new(transitRejection)) {
		life.Problem = problemNoLookup
	} else if token.Uses != 0 {
		life.Problem = problemUseLimit
	}
	if err != nil || token.TTL == 0 {
		return life, err
	}
	life.Lease, life.End = seconds(token.TTL), now.Add(seconds(token.TTL))
	if token.Created > 0 {
		life.Created = time.Unix(token.Created, 0)
	}
	if !token.Renewable {
		return life, nil
	}
	renewed, err := call(http.MethodPost, "renew-self")
	if err != nil || renewed.Auth.Lease == 0 {
		return life, err
	}
	life.Lease = seconds(renewed.Auth.Lease)
	switch {
	case renewed.Auth.Lease < cmp.Or(token.Period, token.CreationTTL): // the engine grants only what is left of the longest life
		life.End = now.Add(life.Lease)
	case token.MaxTTL > 0 && token.Created > 0:
		life.End = life.Created.Add(seconds(token.MaxTTL))
	default:
		life.End = time.Time{}
	}
	return life, nil
}

func decodeTokenAnswer(status int, text []byte) (answer tokenAnswer, _ error) {
	if status != http.StatusOK {
		_, err := decodeTransitAnswer(status, text)
		return answer, err
	}
	if json.Unmarshal(text, &answer) != nil {
		return tokenAnswer{}, errors.New("the answer does not describe a token")
	}
	return answer, nil
}

// maxNotice is the longest time before the end of a token in which IsDue is true.
const maxNotice = 14 * 24 * time.Hour

// IsDue reports whether somebody should replace the token now: in the last third of its life, but
// at most 14 days before its end. An agent replaces a token that lives less than a day shortly
// before its end, so for such a token only the last twentieth counts.
func (l TokenLife) IsDue(now time.Time) bool {
	if l.End.IsZero() {
		return false
	}
	whole := l.End.Sub(l.Created) // the longest duration if Created is zero
	notice := min(whole/3, maxNotice)
	if whole < 24*time.Hour {
		notice = whole / 20
	}
	return l.End.Sub(now) < notice
}
