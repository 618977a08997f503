package keys

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strings"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

type keyRingResource struct {
	ID           string        `json:"id"`
	CreationDate *time.Time    `json:"creationDate,omitempty"`
	CreatedBy    string        `json:"createdBy,omitempty"`
	Limits       keyRingLimits `json:"limits,omitzero"`
}

type keyRingLimits struct {
	CallsPerSecond uint32  `json:"callsPerSecond"`
	MaxKeys        uint32  `json:"maxKeys"`
	Keys           *uint64 `json:"keys,omitempty"` // only with MaxKeys
}

func limitsOfKeyRing(r kms.KeyRingStatus) keyRingLimits {
	limits := keyRingLimits{CallsPerSecond: r.Limits.CallsPerSecond, MaxKeys: r.Limits.MaxKeys}
	if limits.MaxKeys != 0 {
		limits.Keys = &r.Keys
	}
	return limits
}

func (s *server) listKeyRings(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	q, count := kms.KeyRingQuery{Limit: r.Query.Limit(), Offset: r.Query.Offset(), Cursor: parseCursor(r.Query)}, r.Query.Flag("totalCount")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	page, err := s.kms.ListKeyRings(ctx, r.Caller, q)
	var resources []keyRingResource
	for _, ring := range page.KeyRings {
		resources = append(resources, keyRingResource{ring.Name, dateOrNil(ring.Created.At.Time()), ring.Created.By, limitsOfKeyRing(ring)})
	}
	body := newCollection("application/vnd.ibm.kms.key_ring+json", resources...)
	return route.Response{Status: http.StatusOK, Body: body.withTotal(count, page.Total).withCursor(q.Cursor, page.Next)}, err
}

func (s *server) createKeyRing(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return route.Response{Status: http.StatusCreated}, s.kms.CreateKeyRing(ctx, r.Caller, r.PathValue("ring"))
}

func (s *server) deleteKeyRing(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	force := r.Query.Flag("force")
	if r.Query.Err != nil {
		return route.Response{}, r.Query.Err
	}
	return noContent(s.kms.DeleteKeyRing(ctx, r.Caller, r.PathValue("ring"), force))
}

func (s *server) getKeyRingLimits(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	ring, err := s.kms.KeyRingStatus(ctx, r.Caller, r.PathValue("ring"))
	return route.Response{Status: http.StatusOK, Body: limitsOfKeyRing(ring)}, err
}

type keyRingLimitsRequest struct {
	CallsPerSecond *int `json:"callsPerSecond"`
	MaxKeys        *int `json:"maxKeys"`
}

// explainLimits names the range of a limit whose value does not fit an int. It returns nil for
// other errors and bodies.
func explainLimits(err error, into any) error {
	wrong, isType := errors.AsType[*json.UnmarshalTypeError](err)
	if _, isLimits := into.(*keyRingLimitsRequest); !isLimits || !isType {
		return nil
	}
	most := kms.MaxKeyRingRate
	if strings.EqualFold(wrong.Field, "maxKeys") {
		most = kms.MaxKeyRingKeys
	}
	return kms.ErrInvalidField.WithDetail("%s: want a whole number from 1 to %d, or 0 for no limit", wrong.Field, most)
}

func (s *server) setKeyRingLimits(ctx context.Context, r route.Request, in keyRingLimitsRequest) (route.Response, error) {
	return noContent(s.kms.SetKeyRingLimits(ctx, r.Caller, r.PathValue("ring"), kms.KeyRingLimitChanges(in)))
}
