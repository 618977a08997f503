package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/google/uuid"
)

const pkcs11TokensPath = "/pkcs11/tokens"

// PKCS11Token is a place where applications keep keys and certificates through the PKCS #11 module.
type PKCS11Token struct {
	ID        string    `json:"id"`
	Label     string    `json:"label"`
	CreatedAt time.Time `json:"created_at"`
	SOPIN     PINStatus `json:"so_pin"` // of the security officer
	UserPIN   PINStatus `json:"user_pin"`
}

// PINStatus says whether somebody can log in with a PIN.
type PINStatus struct {
	Set          bool `json:"set"`
	Failures     int  `json:"failures"`      // wrong attempts since the last right one
	AttemptsLeft int  `json:"attempts_left"` // 0: the PIN is locked
}

// String returns "set", "not set", "locked", or how many attempts are left after a wrong one.
func (p PINStatus) String() string {
	switch {
	case !p.Set:
		return "not set"
	case p.AttemptsLeft <= 0:
		return "locked"
	case p.Failures > 0:
		return fmt.Sprintf("%d of %d attempts left", p.AttemptsLeft, p.AttemptsLeft+p.Failures)
	}
	return "set"
}

// PKCS11Object describes a key, a certificate or data in a token. It has no value of the object.
type PKCS11Object struct {
	ID              string    `json:"id"`
	Label           string    `json:"label"`
	KeyID           string    `json:"cka_id,omitempty"` // CKA_ID in hex: the keys of a pair and their certificate have the same one
	Class           string    `json:"class"`            // private key | public key | secret key | certificate | data | domain parameters
	Type            string    `json:"type,omitempty"`   // of a key, with its size in bits or its curve: RSA 2048, EC P-256…
	Keystore        string    `json:"keystore"`         // private: only the token's user sees the object | public
	Uses            []string  `json:"uses"`             // sign, decrypt…
	Extractable     bool      `json:"extractable"`
	WrapWithTrusted bool      `json:"wrap_with_trusted,omitempty"` // only a trusted key wraps it, and nobody can read it
	Trusted         bool      `json:"trusted,omitempty"`
	CreatedAt       time.Time `json:"created_at"`
}

// NeedsNoPIN reports whether the object is a secret or private key that applications can use
// without a login.
func (o PKCS11Object) NeedsNoPIN() bool {
	return o.Keystore == "public" && (o.Class == "secret key" || o.Class == "private key")
}

// PKCS11Tokens is a list of tokens, in the order of their labels.
type PKCS11Tokens struct {
	Tokens []PKCS11Token `json:"tokens"`
}

// PKCS11Page is a token with a part of its objects, in the order of their ids.
type PKCS11Page struct {
	PKCS11Token
	Total   int            `json:"total_objects"` // on all pages
	Objects []PKCS11Object `json:"objects"`
	Next    string         `json:"next,omitempty"` // the value of "after" for the next page; "": this is the last one
}

// SortObjects sorts the objects for people: by label, and so that a pair of keys and its
// certificate are together.
func (p PKCS11Page) SortObjects() {
	slices.SortStableFunc(p.Objects, func(a, b PKCS11Object) int {
		return cmp.Or(cmp.Compare(a.Label, b.Label), cmp.Compare(a.KeyID, b.KeyID), cmp.Compare(a.Class, b.Class))
	})
}

// NewPKCS11Token describes a new token.
type NewPKCS11Token struct {
	ID      string `json:"id,omitempty"` // a random UUID, by which the cluster recognizes a repeated request; "": one is generated
	Label   string `json:"label"`
	SOPIN   string `json:"so_pin"`
	UserPIN string `json:"user_pin,omitempty"` // "": the security officer sets it later (C_InitPIN)
}

func pkcs11TokenPath(idOrLabel string) string {
	return pkcs11TokensPath + "/" + url.PathEscape(idOrLabel)
}

// PKCS11Tokens lists the tokens for which the caller has a role.
func (k *KMS) PKCS11Tokens(ctx context.Context) (all PKCS11Tokens, err error) {
	err = k.call(ctx, request{method: http.MethodGet, path: pkcs11TokensPath}, nil, &all)
	return all, err
}

// CreatePKCS11Token creates an empty token.
func (k *KMS) CreatePKCS11Token(ctx context.Context, n NewPKCS11Token) (made PKCS11Token, err error) {
	if n.ID == "" {
		n.ID = uuid.NewString()
	}
	err = k.call(ctx, request{method: http.MethodPost, path: pkcs11TokensPath, effect: nonIdempotent}, n, &made)
	return made, err
}

// PKCS11Token returns a token with one page of its objects. after is "", or PKCS11Page.Next of the
// previous page. A limit of 0 means 200.
func (k *KMS) PKCS11Token(ctx context.Context, idOrLabel, after string, limit int) (page PKCS11Page, err error) {
	query := ListOptions{Limit: limit}.query()
	if after != "" {
		query.Set("after", after)
	}
	err = k.call(ctx, request{method: http.MethodGet, path: pkcs11TokenPath(idOrLabel), query: query}, nil, &page)
	return page, err
}

// UnlockPKCS11Token gives both PINs of a token all their attempts back. It changes no PIN.
func (k *KMS) UnlockPKCS11Token(ctx context.Context, idOrLabel string) (unlocked PKCS11Token, err error) {
	err = k.call(ctx, request{method: http.MethodPost, path: pkcs11TokenPath(idOrLabel) + "/unlock", effect: idempotent}, nil, &unlocked)
	return unlocked, err
}

// DeletePKCS11Token deletes a token for good. One that has objects needs force. It takes the id and
// not the label, so that a repeated request cannot delete a new token with the same label.
func (k *KMS) DeletePKCS11Token(ctx context.Context, id string, force bool) error {
	err := k.call(ctx, request{method: http.MethodDelete, path: pkcs11TokenPath(id), query: forceQuery(force), effect: nonIdempotent}, nil, nil)
	if errors.Is(err, ErrOutcomeUnknown) && HasReason(err, "PKCS11_TOKEN_NOT_FOUND_ERR") { // the first attempt has deleted it
		return nil
	}
	return err
}
