package keys

import (
	"cmp"
	"context"
	"math"
	"net/http"
	"strings"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

// crn returns the name of a resource of an instance, in the form that IBM's programs take apart.
// With an empty kind and id it is the name of the instance.
func crn(instance, kind, id string) string {
	return "crn:v1:tumbler:private:kms:local::" + instance + ":" + kind + ":" + id
}

// instanceOfPath returns the id of the instance in a path that has this id, or the CRN of the
// instance.
func instanceOfPath(idOrCRN string) string {
	if segments := strings.Split(idOrCRN, ":"); len(segments) == 10 && crn(segments[7], "", "") == idOrCRN {
		return segments[7]
	}
	return idOrCRN
}

// getInstance answers like IBM's resource controller, which Terraform asks for the address of the
// key interface. It is the address that the caller has used.
func (s *server) getInstance(_ context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	id, address := strings.ToLower(r.Caller.Instance), "https://"+r.Host // Package route has checked that the instance has this id
	return route.Response{Status: http.StatusOK, Body: map[string]any{
		"id": crn(id, "", ""), "crn": crn(id, "", ""), "guid": id, "name": "tumbler", "state": "active", "type": "service_instance",
		"extensions": map[string]any{"endpoints": map[string]string{"public": address, "private": address}},
	}}, nil
}

// importTokenRequest is the body of a request that creates an import token.
type importTokenRequest struct {
	Expiration    *int32 `json:"expiration"` // seconds
	MaxRetrievals *int32 `json:"maxAllowedRetrievals"`
}

// importTokenResponse describes the import token. Only a retrieval has Payload and Nonce.
type importTokenResponse struct {
	ID             string     `json:"id"`
	CreationDate   *time.Time `json:"creationDate"`
	ExpirationDate *time.Time `json:"expirationDate"`
	Expiration     float64    `json:"expiration"` // seconds from CreationDate to ExpirationDate
	MaxRetrievals  uint32     `json:"maxAllowedRetrievals"`
	Remaining      uint32     `json:"remainingRetrievals"`
	Payload        []byte     `json:"payload,omitempty"` // the public key in PEM
	Nonce          []byte     `json:"nonce,omitempty"`
}

func (s *server) createImportToken(ctx context.Context, r route.Request, in importTokenRequest) (route.Response, error) {
	if in.Expiration != nil && *in.Expiration == 0 || in.MaxRetrievals != nil && *in.MaxRetrievals == 0 { // for package kms, 0 means the default
		return route.Response{}, kms.ErrInvalidField.WithDetail("expiration, maxAllowedRetrievals: 0 is not allowed; omit the field to get its default")
	}
	seconds, retrievals := *cmp.Or(in.Expiration, new(int32)), *cmp.Or(in.MaxRetrievals, new(int32))
	return toImportTokenResponse(s.kms.CreateImportToken(ctx, r.Caller, time.Duration(seconds)*time.Second, int(retrievals)))
}

func (s *server) getImportToken(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return toImportTokenResponse(s.kms.RetrieveImportToken(ctx, r.Caller))
}

func toImportTokenResponse(t kms.ImportToken, err error) (route.Response, error) {
	out := importTokenResponse{
		ID: kms.FormatID(t.Key), CreationDate: dateOrNil(t.Created.Time()), ExpirationDate: dateOrNil(t.Expires.Time()),
		Expiration: math.Round(t.Expires.Time().Sub(t.Created.Time()).Seconds()), MaxRetrievals: t.MaxRetrievals, Remaining: t.MaxRetrievals - t.Retrievals,
	}
	if t.PublicKey != nil {
		out.Payload, out.Nonce = t.PublicKey, t.Nonce
	}
	return route.Response{Status: http.StatusOK, Body: out}, err
}
