package client

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"time"
)

// DefaultKeyRing is the key ring that every instance has.
const DefaultKeyRing = "default"

// The reason codes for a call that exceeds one of the KeyRingLimits. After the first, a KMS waits
// as the node asks and repeats the call, for up to 90 s or until its context ends.
const (
	ReasonKeyRingRate = "KEY_RING_RATE_LIMIT_ERR"
	ReasonKeyRingFull = "KEY_RING_KEY_QUOTA_ERR"
)

// KeyRing is a group of keys, for which an API key can have roles.
type KeyRing struct {
	ID           string        `json:"id"`
	CreationDate *time.Time    `json:"creationDate,omitempty"`
	CreatedBy    string        `json:"createdBy,omitempty"`
	Limits       KeyRingLimits `json:"limits,omitzero"`
}

// KeyRingLimits limit the use of a key ring. 0 means no limit.
type KeyRingLimits struct {
	CallsPerSecond uint64 `json:"callsPerSecond"` // on each node
	MaxKeys        uint64 `json:"maxKeys"`        // that are not deleted
	Keys           uint64 `json:"keys,omitempty"` // how many count for MaxKeys now; 0 without that limit
}

// KeyRingLimitChanges change the KeyRingLimits. A nil field changes nothing, and 0 removes a limit.
type KeyRingLimitChanges struct {
	CallsPerSecond *int `json:"callsPerSecond,omitempty"` // up to 1,000,000
	MaxKeys        *int `json:"maxKeys,omitempty"`        // up to 1,000,000,000
}

// KeyRings returns the key ring "default" and the at most 5,000 others, as far as the caller's
// roles cover them. The oldest comes first.
func (k *KMS) KeyRings(ctx context.Context) ([]KeyRing, error) {
	const pageSize = 500
	all := []KeyRing{}
	for cursor := firstCursor; cursor != ""; {
		r := request{method: http.MethodGet, path: "/key_rings", query: ListOptions{Limit: pageSize}.query()}
		r.query.Set("cursor", cursor)
		var answer collection[KeyRing]
		switch err := k.call(ctx, r, nil, &answer); {
		case cursor == firstCursor && HasReason(err, "BAD_QUERY_PARAM_ERR"): // a node without cursors has at most 51
			all, _, err = k.KeyRingPage(ctx, pageSize, 0)
			return all, err
		case err != nil:
			return nil, err
		case answer.Metadata.NextCursor == cursor:
			return nil, errors.New("the node has returned the same page of key rings again: check for a cache between this program and the node")
		}
		all, cursor = append(all, answer.Resources...), answer.Metadata.NextCursor
	}
	return all, nil
}

// KeyRingPage returns a part of KeyRings, and the number of all. limit is up to 5,000, or 0 for all
// after the offset.
func (k *KMS) KeyRingPage(ctx context.Context, limit, offset int) (page []KeyRing, total int, err error) {
	return listPage[KeyRing](ctx, k, request{path: "/key_rings", query: ListOptions{Limit: limit, Offset: offset}.query()}, true)
}

// CreateKeyRing creates a key ring. Its id has 2 to 100 letters, digits and hyphens.
func (k *KMS) CreateKeyRing(ctx context.Context, id string) error {
	return k.change(ctx, http.MethodPost, "/key_rings/"+url.PathEscape(id), nil)
}

// DeleteKeyRing deletes a key ring that has no keys. With force it may have deleted keys, which
// move to the key ring "default".
func (k *KMS) DeleteKeyRing(ctx context.Context, id string, force bool) error {
	return k.call(ctx, request{method: http.MethodDelete, path: "/key_rings/" + url.PathEscape(id), query: forceQuery(force), effect: nonIdempotent}, nil, nil)
}

// SetKeyRing moves a key to another key ring. The caller needs the role Manager for both.
func (k *KMS) SetKeyRing(ctx context.Context, idOrAlias, ring string) error {
	return k.change(ctx, http.MethodPatch, keyPath(idOrAlias), map[string]string{"keyRingID": ring})
}

// KeyRingLimits returns the limits of a key ring. The caller needs the role Reader for it.
func (k *KMS) KeyRingLimits(ctx context.Context, id string) (limits KeyRingLimits, _ error) {
	err := k.call(ctx, request{method: http.MethodGet, path: keyRingLimitsPath(id), quick: true}, nil, &limits)
	return limits, explainNoLimits(err)
}

// SetKeyRingLimits changes the limits of a key ring. The caller needs the role Manager for the
// instance.
func (k *KMS) SetKeyRingLimits(ctx context.Context, id string, changes KeyRingLimitChanges) error {
	return explainNoLimits(k.change(ctx, http.MethodPatch, keyRingLimitsPath(id), changes))
}

func keyRingLimitsPath(id string) string { return "/key_rings/" + url.PathEscape(id) + "/limits" }

func explainNoLimits(err error) error {
	if HasReason(err, "ENDPOINT_NOT_FOUND") {
		return fmt.Errorf("the node's release has no limits for key rings: upgrade the cluster (%w)", err)
	}
	return err
}
