package core

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"strings"
	"time"

	"tumbler/fsm"
)

// A token is a JWT (RFC 7519) with the algorithm HS256 (RFC 7518, section 3.2). Every token has
// only one valid encoding.
const (
	tokenHeader = `{"alg":"HS256","typ":"JWT"}`
	tokenIssuer = "tumbler"
	maxToken    = 2048 // bytes
)

// claims are the content of a token. The roles are not part of it: they are read from the API key's
// record at each use.
type claims struct {
	Issuer   string `json:"iss"`
	Subject  string `json:"sub"` // the API key's id
	Audience string `json:"aud"` // the instance's id
	ID       string `json:"jti"`
	Issued   int64  `json:"iat"` // seconds since the Unix epoch
	Expires  int64  `json:"exp"` // seconds since the Unix epoch
	Person   Person `json:"person,omitzero"`
	// KeyVersion is the version of the token key, see fsm.StoredVersion.
	KeyVersion uint32 `json:"key_version,omitzero"`

	// The next three exist from fsm.AccessLevel on.
	Incarnation uint32         `json:"incarnation,omitzero"` // of the cluster. A restore sets the index back
	Index       uint64         `json:"index,omitzero"`       // of the state from which the token was issued
	Workload    signedWorkload `json:"workload,omitzero"`

	// The next two exist from fsm.TransitLevel on.
	Limit int64        `json:"limit,omitzero"` // like Expires, with all renewals; 0: the token is not renewable
	Child *childClaims `json:"child,omitzero"`

	// IBM's Terraform provider reads these two. They repeat Subject and Audience.
	UserID  string `json:"id"`
	Account struct {
		ID string `json:"bss"`
	} `json:"account"`
}

// signedWorkload is a workload that has signed in with a rule.
type signedWorkload struct {
	Subject string `json:"sub"`
	Rule    string `json:"rule"`
	Serial  string `json:"serial"` // of the rule, so that a new rule with its name revives no token
}

func (c *claims) limit() fsm.Time { return fsm.TimeOf(time.Unix(c.Limit, 0)) }

// lifetime returns how long the token is valid without a renewal.
func (c *claims) lifetime() time.Duration { return time.Duration(c.Expires-c.Issued) * time.Second }

// signingInput returns the part of the token that the MAC authenticates.
func (c claims) signingInput() string {
	body, err := json.Marshal(c)
	if err != nil {
		panic(err) // strings and integers always encode
	}
	return base64.RawURLEncoding.EncodeToString([]byte(tokenHeader)) + "." + base64.RawURLEncoding.EncodeToString(body)
}

func encodeToken(c claims, mac []byte) string {
	return c.signingInput() + "." + base64.RawURLEncoding.EncodeToString(mac)
}

// decodeToken parses a token. The caller must check that mac is the MAC of input before it uses the
// claims.
func decodeToken(token string) (c claims, input string, mac []byte, ok bool) {
	parts := strings.Split(token, ".")
	if len(token) > maxToken || len(parts) != 3 {
		return claims{}, "", nil, false
	}
	body, err := base64.RawURLEncoding.Strict().DecodeString(parts[1])
	if err != nil {
		return claims{}, "", nil, false
	}
	mac, err = base64.RawURLEncoding.Strict().DecodeString(parts[2])
	if err != nil || len(mac) != 32 {
		return claims{}, "", nil, false
	}
	decoder := json.NewDecoder(bytes.NewReader(body))
	decoder.DisallowUnknownFields()
	if decoder.Decode(&c) != nil || c.Issuer != tokenIssuer || encodeToken(c, mac) != token {
		return claims{}, "", nil, false
	}
	return c, parts[0] + "." + parts[1], mac, true
}

// TokenID returns the id of a bearer token, or "" if it is none. It does not check the token.
func TokenID(token string) string {
	c, _, _, _ := decodeToken(token)
	return c.ID
}

// TokenAPIKeyID is like TokenID, for the id of the token's API key.
func TokenAPIKeyID(token string) string {
	c, _, _, _ := decodeToken(token)
	return c.Subject
}
