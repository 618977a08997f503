package kms

import (
	"time"

	"tumbler/fsm"
	"tumbler/internal/service/core"
)

const (
	// MaxGrants is the largest number of roles of an API key.
	MaxGrants = core.MaxGrants
	// MaxAPIKeys is the largest number of API keys that programs can make in an instance without
	// their index (fsm.View.HasAccessIndex). With it the limit is 50,000. An order of the
	// administrators can make more. Sign-in rules have the same limits.
	MaxAPIKeys = core.MaxAPIKeys
)

// Grant gives an API key a role. The role is for one key if Key is set, for one key ring if KeyRing
// is set, for one vault if Vault is set, for one PKCS #11 token if Token is set, and otherwise for
// the whole instance.
type Grant = core.Grant

// APIKey is an API key in a list. Its record has no hash.
type APIKey = core.APIKey

// NewAPIKey returns the record and the secret of a new API key. The record has a hash of the
// secret, and no tag yet. by is the id or name of whoever makes the API key.
func NewAPIKey(name string, grants []fsm.Grant, by string, now time.Time) (record fsm.APIKeyRecord, secret string, err error) {
	return core.NewAPIKey(name, grants, by, now)
}

// Hints say what the instance offers to a caller, for pages that show choices and disable what
// cannot be done. They have only what the caller can also find out with calls. They come from what
// this node has applied so far, so they decide nothing.
type Hints = core.Hints

// ChildToken describes a token that Service.CreateChildToken makes.
type ChildToken = core.ChildToken

// TokenID returns the id of a bearer token, or "" if it is none. It does not check the token.
func TokenID(token string) string { return core.TokenID(token) }

// TokenAPIKeyID is like TokenID, for the id of the token's API key.
func TokenAPIKeyID(token string) string { return core.TokenAPIKeyID(token) }

// Token is a bearer token.
type Token = core.Token

// Identity describes the owner of a token.
type Identity = core.Identity

// SessionLifetime is how long a token of IssueSession is valid.
const SessionLifetime = core.SessionLifetime

// Person is somebody who has signed in with an OpenID provider. A person uses the roles of an API
// key.
type Person = core.Person

// Workload is what a program shows to sign in without a secret of its own.
type Workload = core.Workload
