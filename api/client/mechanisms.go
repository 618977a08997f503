package client

import (
	"context"
	"net/http"
	"net/url"
	"strings"
	"time"
)

const mechanismsPath = "/instance/mechanisms"

// MechanismChoice is a policy of mechanisms for GREP11 and PKCS #11.
type MechanismChoice struct {
	Profile string   `json:"profile"`       // compatible | modern | fips
	Add     []string `json:"add,omitempty"` // names of mechanisms and curves
	Remove  []string `json:"remove,omitempty"`
}

// MechanismPolicy is the policy of the instance, with what it allows on the node that answers.
type MechanismPolicy struct {
	MechanismChoice
	UpdatedAt     time.Time          `json:"updated_at,omitzero"`
	UpdatedBy     string             `json:"updated_by,omitempty"` // id of an API key
	FIPSOnly      bool               `json:"fips_only"`            // the node runs with GODEBUG=fips140=only
	Mechanisms    []AllowedMechanism `json:"mechanisms"`
	Curves        []string           `json:"curves"`
	RefusedCurves []string           `json:"refused_curves"`
}

// AllowedMechanism says what a policy lets a mechanism do.
type AllowedMechanism struct {
	Name       string   `json:"name"`
	Functions  []string `json:"functions"`    // sign, decrypt…; empty: the mechanism is off
	Refused    []string `json:"refused"`      // its other functions
	MinKeySize uint64   `json:"min_key_size"` // as in CK_MECHANISM_INFO
	MaxKeySize uint64   `json:"max_key_size"`
}

// MechanismReport says what a policy would stop. It cannot know the blobs that programs hold.
type MechanismReport struct {
	Policy        MechanismChoice `json:"policy"`
	Keys          []StoppedKey    `json:"keys"` // at most 200, the new ones first
	TotalKeys     int             `json:"total_keys"`
	UnreadObjects int             `json:"unread_objects"` // objects of tokens for which there was no time
	Calls         []AffectedCalls `json:"calls"`          // at most 200, the new ones first
	TotalCalls    int             `json:"total_calls"`    // the length of Calls without that limit
	Nodes         []AskedNode     `json:"nodes"`
	NewKeys       int             `json:"new_keys"`  // how many of TotalKeys are new
	NewCalls      int             `json:"new_calls"` // how many of TotalCalls are new
}

// StoppedKey is a key of a token that can do nothing under a policy.
type StoppedKey struct {
	PKCS11Object
	Token  string `json:"token"` // label
	Effect string `json:"effect"`
	New    bool   `json:"new"` // this policy stops the key, and the present one does not
}

// AffectedCalls are the calls of one kind by one API key that a policy stops or changes.
type AffectedCalls struct {
	APIKey  string    `json:"api_key"` // id
	Name    string    `json:"name"`    // of the API key
	Call    string    `json:"call"`
	Effect  string    `json:"effect"`
	Stopped bool      `json:"stopped"` // false: the call succeeds, and its new key has fewer uses
	Count   uint64    `json:"count"`   // each part of an operation counts
	Last    time.Time `json:"last"`
	New     bool      `json:"new"` // this policy does more to the calls than the present one
}

// AskedNode says which calls of a node a MechanismReport covers.
type AskedNode struct {
	Number uint32    `json:"number"`
	Since  time.Time `json:"since,omitzero"`
	Error  string    `json:"error,omitempty"` // why the node has not answered
}

// Mechanisms returns the policy of mechanisms.
func (k *KMS) Mechanisms(ctx context.Context) (p MechanismPolicy, err error) {
	err = k.call(ctx, request{method: http.MethodGet, path: mechanismsPath}, nil, &p)
	return p, err
}

// CheckMechanisms returns what a policy would stop. It changes nothing.
func (k *KMS) CheckMechanisms(ctx context.Context, m MechanismChoice) (r MechanismReport, err error) {
	query := url.Values{"profile": {m.Profile}}
	for parameter, names := range map[string][]string{"add": m.Add, "remove": m.Remove} {
		if len(names) > 0 {
			query.Set(parameter, strings.Join(names, ","))
		}
	}
	err = k.call(ctx, request{method: http.MethodGet, path: mechanismsPath + "/check", query: query}, nil, &r)
	return r, err
}

// SetMechanisms replaces the policy of mechanisms.
func (k *KMS) SetMechanisms(ctx context.Context, m MechanismChoice) error {
	return k.change(ctx, http.MethodPut, mechanismsPath, m)
}
