package rest

import (
	"cmp"
	"context"
	"encoding/hex"
	"net/http"

	"github.com/google/uuid"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

// This file has the endpoints with which people manage PKCS #11 tokens. IBM's interface has none of them. Applications use the tokens through package api/grep11.

const usualObjectPage = 200 // objects on a page, if the request has no limit

// PKCS11Token returns a token as people see it.
func PKCS11Token(t ep11.Token) client.PKCS11Token {
	status := func(p ep11.PINStatus) client.PINStatus {
		return client.PINStatus{Set: p.IsSet, Failures: ck.MaxPINAttempts - p.AttemptsLeft, AttemptsLeft: p.AttemptsLeft}
	}
	return client.PKCS11Token{ID: kms.FormatID(t.ID), Label: t.Label, CreatedAt: t.Created.UTC(), SOPIN: status(t.Officer), UserPIN: status(t.User)}
}

// PKCS11Page returns a token and a page of its objects as people see them.
func PKCS11Page(t ep11.Token, p ep11.Page) client.PKCS11Page {
	page := client.PKCS11Page{PKCS11Token: PKCS11Token(t), Total: p.Total, Objects: make([]client.PKCS11Object, len(p.Objects))}
	for i, o := range p.Objects {
		a, summary, keystore := o.Attributes, o.Summary(), "public"
		if a.Is(ck.CKA_PRIVATE) {
			keystore = "private"
		}
		page.Objects[i] = client.PKCS11Object{
			ID: kms.FormatID(o.ID), Label: string(a[ck.CKA_LABEL]), KeyID: hex.EncodeToString(a[ck.CKA_ID]), Class: summary.Class, Type: summary.Type,
			Keystore: keystore, Uses: summary.Uses, Extractable: a.Is(ck.CKA_EXTRACTABLE), CreatedAt: o.Created.UTC(),
		}
		if p.More {
			page.Next = page.Objects[i].ID
		}
	}
	return page
}

func (s *Server) listTokens(ctx context.Context, r request, _ emptyRequest) (response, error) {
	all, err := s.ep11.Tokens(ctx, r.caller)
	out := client.PKCS11Tokens{Tokens: make([]client.PKCS11Token, len(all))}
	for i, t := range all {
		out.Tokens[i] = PKCS11Token(t)
	}
	return response{http.StatusOK, out}, err
}

func (s *Server) createToken(ctx context.Context, r request, in client.NewPKCS11Token) (response, error) {
	id, isID := kms.ParseID(cmp.Or(in.ID, uuid.NewString()))
	if !isID {
		return response{}, kms.ErrInvalidField.WithDetail("id must be a UUID")
	}
	made, err := s.ep11.CreateToken(ctx, r.caller, ep11.NewToken{ID: id, Label: in.Label, OfficerPIN: []byte(in.SOPIN), UserPIN: []byte(in.UserPIN)})
	return response{http.StatusCreated, PKCS11Token(made)}, err
}

func (s *Server) showToken(ctx context.Context, r request, _ emptyRequest) (response, error) {
	q, after, isID := r.query, fsm.ID{}, false
	if q.values.Has("after") {
		if after, isID = kms.ParseID(q.values.Get("after")); !isID {
			q.setError("after", "the id of an object")
		}
	}
	limit := cmp.Or(q.limit(), usualObjectPage)
	if q.err != nil {
		return response{}, q.err
	}
	token, page, err := s.ep11.ListObjects(ctx, r.caller, r.PathValue("token"), after, limit)
	return response{http.StatusOK, PKCS11Page(token, page)}, err
}

func (s *Server) unlockToken(ctx context.Context, r request, _ emptyRequest) (response, error) {
	token, err := s.ep11.UnlockToken(ctx, r.caller, r.PathValue("token"))
	return response{http.StatusOK, PKCS11Token(token)}, err
}

func (s *Server) deleteToken(ctx context.Context, r request, _ emptyRequest) (response, error) {
	force := r.query.flag("force")
	if r.query.err != nil {
		return response{}, r.query.err
	}
	return noContent(s.ep11.DeleteToken(ctx, r.caller, r.PathValue("token"), force))
}
