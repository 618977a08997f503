package rest

import (
	"cmp"
	"context"
	"math"
	"net/http"
	"strings"
	"time"

	"tumbler/kms"
)

// crn returns the name of a resource of an instance, in the form that IBM's programs take apart. With an empty kind and id it is the name of the instance.
func crn(instance, kind, id string) string {
	return "crn:v1:tumbler:private:kms:local::" + instance + ":" + kind + ":" + id
}

// instanceOfPath returns the id of the instance in a path that has this id, or the CRN of the instance.
func instanceOfPath(idOrCRN string) string {
	if segments := strings.Split(idOrCRN, ":"); len(segments) == 10 && crn(segments[7], "", "") == idOrCRN {
		return segments[7]
	}
	return idOrCRN
}

// getInstance answers like IBM's resource controller, which Terraform asks for the address of the key interface. It is the address that the caller has used.
func (s *Server) getInstance(_ context.Context, r request, _ emptyRequest) (response, error) {
	id, address := strings.ToLower(r.caller.Instance), "https://"+r.Host // Server.admit has checked that the instance has this id
	return response{http.StatusOK, map[string]any{
		"id": crn(id, "", ""), "crn": crn(id, "", ""), "guid": id, "name": "tumbler", "state": "active", "type": "service_instance",
		"extensions": map[string]any{"endpoints": map[string]string{"public": address, "private": address}},
	}}, nil
}

type keyRingResource struct {
	ID           string     `json:"id"`
	CreationDate *time.Time `json:"creationDate,omitempty"`
	CreatedBy    string     `json:"createdBy,omitempty"`
}

func (s *Server) listKeyRings(ctx context.Context, r request, _ emptyRequest) (response, error) {
	limit, offset, count := r.query.limit(), r.query.offset(), r.query.flag("totalCount")
	if r.query.err != nil {
		return response{}, r.query.err
	}
	rings, err := s.kms.KeyRings(ctx, r.caller)
	var resources []keyRingResource
	for i := offset; i < len(rings) && len(resources) < cmp.Or(limit, kms.DefaultPageSize); i++ {
		resources = append(resources, keyRingResource{rings[i].Name, dateOrNil(rings[i].Created.At.Time()), rings[i].Created.By})
	}
	return response{http.StatusOK, newCollection("application/vnd.ibm.kms.key_ring+json", resources...).withTotal(count, len(rings))}, err
}

func (s *Server) createKeyRing(ctx context.Context, r request, _ emptyRequest) (response, error) {
	return response{status: http.StatusCreated}, s.kms.CreateKeyRing(ctx, r.caller, r.PathValue("ring"))
}

func (s *Server) deleteKeyRing(ctx context.Context, r request, _ emptyRequest) (response, error) {
	force := r.query.flag("force")
	if r.query.err != nil {
		return response{}, r.query.err
	}
	return noContent(s.kms.DeleteKeyRing(ctx, r.caller, r.PathValue("ring"), force))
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

func (s *Server) createImportToken(ctx context.Context, r request, in importTokenRequest) (response, error) {
	if in.Expiration != nil && *in.Expiration == 0 || in.MaxRetrievals != nil && *in.MaxRetrievals == 0 { // for package kms, 0 means the default
		return response{}, kms.ErrInvalidField.WithDetail("expiration, maxAllowedRetrievals: 0 is not allowed; omit the field to get its default")
	}
	seconds, retrievals := *cmp.Or(in.Expiration, new(int32)), *cmp.Or(in.MaxRetrievals, new(int32))
	return toImportTokenResponse(s.kms.CreateImportToken(ctx, r.caller, time.Duration(seconds)*time.Second, int(retrievals)))
}

func (s *Server) getImportToken(ctx context.Context, r request, _ emptyRequest) (response, error) {
	return toImportTokenResponse(s.kms.RetrieveImportToken(ctx, r.caller))
}

func toImportTokenResponse(t kms.ImportToken, err error) (response, error) {
	out := importTokenResponse{
		ID: kms.FormatID(t.Key), CreationDate: dateOrNil(t.Created.Time()), ExpirationDate: dateOrNil(t.Expires.Time()),
		Expiration: math.Round(t.Expires.Time().Sub(t.Created.Time()).Seconds()), MaxRetrievals: t.MaxRetrievals, Remaining: t.MaxRetrievals - t.Retrievals,
	}
	if t.PublicKey != nil {
		out.Payload, out.Nonce = t.PublicKey, t.Nonce
	}
	return response{http.StatusOK, out}, err
}
