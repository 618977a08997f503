package keys

import (
	"cmp"
	"context"
	"net/http"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/api/tokenview"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// This file has the endpoints with which people manage PKCS #11 tokens. IBM's interface has none of
// them. Applications use the tokens through package api/grep11.

const usualObjectPage = 200 // objects on a page, if the request has no limit

func (s *server) listTokens(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.ep11.Tokens(ctx, r.Caller)
	out := client.PKCS11Tokens{Tokens: make([]client.PKCS11Token, len(all))}
	for i, t := range all {
		out.Tokens[i] = tokenview.Token(t)
	}
	return route.Response{Status: http.StatusOK, Body: out}, err
}

func (s *server) createToken(ctx context.Context, r route.Request, in client.NewPKCS11Token) (route.Response, error) {
	id, isID := kms.ParseID(cmp.Or(in.ID, uuid.NewString()))
	if !isID {
		return route.Response{}, kms.ErrInvalidField.WithDetail("id must be a UUID")
	}
	made, err := s.ep11.CreateToken(ctx, r.Caller, ep11.NewToken{ID: id, Label: in.Label, OfficerPIN: []byte(in.SOPIN), UserPIN: []byte(in.UserPIN)})
	return route.Response{Status: http.StatusCreated, Body: tokenview.Token(made)}, err
}

func (s *server) showToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	q, after, isID := r.Query, fsm.ID{}, false
	if q.Values.Has("after") {
		if after, isID = kms.ParseID(q.Values.Get("after")); !isID {
			q.SetError("after", "the id of an object")
		}
	}
	limit := cmp.Or(q.Limit(), usualObjectPage)
	if q.Err != nil {
		return route.Response{}, q.Err
	}
	token, page, err := s.ep11.ListObjects(ctx, r.Caller, r.PathValue("token"), after, limit)
	return route.Response{Status: http.StatusOK, Body: tokenview.Page(token, page)}, err
}

func (s *server) unlockToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	token, err := s.ep11.UnlockToken(ctx, r.Caller, r.PathValue("token"))
	return route.Response{Status: http.StatusOK, Body: tokenview.Token(token)}, err
}

func (s *server) deleteToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	force := r.Query.Flag("force")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	return noContent(s.ep11.DeleteToken(ctx, r.Caller, r.PathValue("token"), force))
}
