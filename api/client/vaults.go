package client

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"net/url"
	"strconv"
)

const (
	vaultPrefix = "/api/v4/"
	maxPage     = 1000 // the most resources in one answer
)

// Resources is one kind of resource of the key orchestrator (/api/v4). T is the resource, and F has
// the fields that a request can set.
//
// A change returns ErrOutcomeUnknown if it may have been made. In a vault with dual control it
// returns an error for which PendingApproval has an id.
type Resources[T, F any] struct {
	kms  *KMS
	name string // in the path, and of the list in an answer
}

// Vaults returns the vaults.
func (k *KMS) Vaults() Resources[Vault, VaultFields] {
	return Resources[Vault, VaultFields]{k, "vaults"}
}

// Keystores returns the keystores of all vaults.
func (k *KMS) Keystores() Resources[Keystore, KeystoreFields] {
	return Resources[Keystore, KeystoreFields]{k, "keystores"}
}

// Templates returns the templates of all vaults.
func (k *KMS) Templates() Resources[Template, TemplateFields] {
	return Resources[Template, TemplateFields]{k, "templates"}
}

// ManagedKeys returns the keys of all vaults.
func (k *KMS) ManagedKeys() Resources[ManagedKey, ManagedKeyFields] {
	return Resources[ManagedKey, ManagedKeyFields]{k, "managed_keys"}
}

// Approvals returns the changes that wait for a second user. Delete rejects one, and KMS.Approve
// makes it.
func (k *KMS) Approvals() Resources[Approval, struct{}] {
	return Resources[Approval, struct{}]{k, "approvals"}
}

// ChangeOptions say how a change is made. The zero value changes any edition, and waits for the
// first answers of the keystores.
type ChangeOptions struct {
	ETag   string // change only this edition, as Get has returned it; "": any
	DryRun bool   // only check. Nodes know this for a new keystore, and for ActionAlign
	NoWait bool   // do not wait for the keystores
	Mode   string // what happens to the keys in a keystore that is deleted: restrict (the default), disconnect, deactivate or destroy
}

// Actions of Resources.Do.
const (
	ActionActivate   = "activate" // a key, like the next four
	ActionDeactivate = "deactivate"
	ActionDestroy    = "destroy"
	ActionRotate     = "rotate"
	ActionAlign      = "update_from_template"
	ActionArchive    = "archive" // a template, like the next one
	ActionUnarchive  = "unarchive"
)

// Create creates a resource.
func (r Resources[T, F]) Create(ctx context.Context, fields F, o ChangeOptions) (T, error) {
	req := o.request(http.MethodPost, r.name)
	req.header.Del("If-Match")
	return callFor[T](ctx, r.kms, req, fields)
}

// Get returns one resource, with its ETag.
func (r Resources[T, F]) Get(ctx context.Context, id string) (T, error) {
	return callFor[T](ctx, r.kms, request{method: http.MethodGet, path: r.path(id)}, nil)
}

// Update sets the fields that are not zero.
func (r Resources[T, F]) Update(ctx context.Context, id string, fields F, o ChangeOptions) (T, error) {
	return callFor[T](ctx, r.kms, o.request(http.MethodPatch, r.path(id)), fields)
}

// Do does an action, such as ActionRotate.
func (r Resources[T, F]) Do(ctx context.Context, id, action string, o ChangeOptions) (T, error) {
	return callFor[T](ctx, r.kms, o.request(http.MethodPost, r.path(id)+"/"+action), nil)
}

// Delete deletes a resource. A keystore may still exist afterwards, while it is closing.
func (r Resources[T, F]) Delete(ctx context.Context, id string, o ChangeOptions) error {
	return r.kms.callVaults(ctx, o.request(http.MethodDelete, r.path(id)), nil, nil)
}

// List returns all resources that the filter selects, without their ETags. filter has parameters
// such as vault.id, and may be nil.
func (r Resources[T, F]) List(ctx context.Context, filter url.Values) ([]T, error) {
	if r.name != r.kms.Vaults().name { // all vaults fit on one page
		// An older node knows no cursor, and no node has one for every order.
		if all, err := r.listWithCursor(ctx, filter); !HasReason(err, "BAD_QUERY_PARAM_ERR") {
			return all, err
		}
	}
	return r.list(ctx, r.name, filter)
}

func (r Resources[T, F]) listWithCursor(ctx context.Context, filter url.Values) ([]T, error) {
	all := []T{}
	for cursor := "start"; cursor != ""; {
		page, next, err := r.pageAt(ctx, filter, cursor)
		if all, cursor = append(all, page...), next; err != nil {
			return all, err
		}
	}
	return all, nil
}

// Page returns a part of what List returns. cursor is "" for the first page, and next is "" after
// the last one. A page may be empty. If the node has no cursor for the list, the first page has
// all.
func (r Resources[T, F]) Page(ctx context.Context, filter url.Values, cursor string) (page []T, next string, err error) {
	page, next, err = r.pageAt(ctx, filter, cmp.Or(cursor, firstCursor))
	if cursor == "" && HasReason(err, reasonBadQuery) {
		page, err = r.list(ctx, r.name, filter)
	} else if HasReason(err, reasonBadQuery) {
		err = fmt.Errorf("%w. A node of an older release may have taken over: begin the list again, or finish the upgrade", err)
	}
	return page, next, err
}

func (r Resources[T, F]) pageAt(ctx context.Context, filter url.Values, cursor string) (page []T, next string, err error) {
	query := url.Values{"limit": {strconv.Itoa(maxPage)}}
	maps.Copy(query, filter)
	query.Set("cursor", cursor)
	answer, err := callFor[map[string]json.RawMessage](ctx, r.kms, request{method: http.MethodGet, path: r.name, query: query}, nil)
	if err != nil {
		return nil, "", err
	}
	return decodeCursorPage[T](answer, r.name)
}

// decodeCursorPage is like decodePage, and returns the cursor of the next page or "".
func decodeCursorPage[T any](answer map[string]json.RawMessage, name string) (page []T, next string, err error) {
	if raw, hasNext := answer["next_cursor"]; hasNext {
		err = json.Unmarshal(raw, &next)
	}
	if err = cmp.Or(err, json.Unmarshal(answer[name], &page)); err != nil {
		return nil, "", undecodableList(name, err)
	}
	return page, next, nil
}

// First returns the first resources that the filter selects, and how many it selects in all. limit
// is 1 to 1,000.
func (r Resources[T, F]) First(ctx context.Context, filter url.Values, limit int) (first []T, total int, err error) {
	return r.page(ctx, r.name, filter, 0, limit)
}

// Count returns how many resources the filter selects.
func (r Resources[T, F]) Count(ctx context.Context, filter url.Values) (int, error) {
	_, total, err := r.page(ctx, r.name, filter, 0, 1)
	return total, err
}

func (r Resources[T, F]) path(id string) string { return r.name + "/" + url.PathEscape(id) }

func (r Resources[T, F]) list(ctx context.Context, path string, filter url.Values) ([]T, error) {
	for all := []T{}; ; {
		page, total, err := r.page(ctx, path, filter, len(all), maxPage)
		if all = append(all, page...); err != nil || len(page) == 0 || len(all) >= total {
			return all, err
		}
	}
}

func (r Resources[T, F]) page(ctx context.Context, path string, filter url.Values, offset, limit int) (page []T, total int, err error) {
	query := url.Values{"offset": {strconv.Itoa(offset)}, "limit": {strconv.Itoa(limit)}}
	maps.Copy(query, filter)
	answer, err := callFor[map[string]json.RawMessage](ctx, r.kms, request{method: http.MethodGet, path: path, query: query}, nil)
	if err != nil {
		return nil, 0, err
	}
	return decodePage[T](answer, r.name)
}

// decodePage returns the list with this name in an answer, and how long it is on all pages
// together.
func decodePage[T any](answer map[string]json.RawMessage, name string) (page []T, total int, err error) {
	if err := cmp.Or(json.Unmarshal(answer[name], &page), json.Unmarshal(answer["total_count"], &total)); err != nil {
		return nil, 0, undecodableList(name, err)
	}
	return page, total, nil
}

func undecodableList(name string, err error) error {
	return fmt.Errorf("decoding the list of %s: %w: use the same release of Tumbler here and on the node", name, err)
}

// ManagedKeyVersions returns the versions of a key.
func (k *KMS) ManagedKeyVersions(ctx context.Context, id string) ([]ManagedKey, error) {
	return k.ManagedKeys().list(ctx, k.ManagedKeys().path(id)+"/versions", nil)
}

// SyncManagedKey makes the keystores of a key agree with its vault, and returns what they have
// after their first answers.
func (k *KMS) SyncManagedKey(ctx context.Context, id string) ([]KeyCopy, error) {
	r := ChangeOptions{}.request(http.MethodPost, k.ManagedKeys().path(id)+"/sync_status_in_keystores")
	r.effect = idempotent
	key, err := callFor[ManagedKey](ctx, k, r, nil)
	return key.Copies, err
}

// SyncVault starts a sync of all keys of a vault. When Vault.Syncing is false again, it has ended.
// A key whose keystore has failed is then pending, and is tried again.
func (k *KMS) SyncVault(ctx context.Context, id string) (Vault, error) {
	return callFor[Vault](ctx, k, request{method: http.MethodPost, path: k.Vaults().path(id) + "/sync", effect: idempotent}, nil)
}

// KeystoreStatus asks a keystore now whether it works.
func (k *KMS) KeystoreStatus(ctx context.Context, id string) (KeystoreStatus, error) {
	return callFor[KeystoreStatus](ctx, k, request{method: http.MethodGet, path: k.Keystores().path(id) + "/status"}, nil)
}

// Approve makes a change that another user has asked for.
func (k *KMS) Approve(ctx context.Context, id string) error {
	return k.callVaults(ctx, request{method: http.MethodPost, path: k.Approvals().path(id) + "/approve", effect: nonIdempotent}, nil, nil)
}

// PendingApproval returns the id of the approval if err says that a change waits for one, and
// otherwise "".
func PendingApproval(err error) string {
	if e, ok := errors.AsType[*KMSError](err); ok && HasReason(e, "APPROVAL_REQUIRED_ERR") {
		return e.Reasons[0].Target.Name
	}
	return ""
}

// anyEdition is the value of If-Match that matches every ETag.
const anyEdition = "*"

func (o ChangeOptions) request(method, path string) request {
	r := request{method: method, path: path, effect: nonIdempotent, query: url.Values{}, header: http.Header{"If-Match": {cmp.Or(o.ETag, anyEdition)}}}
	if o.DryRun {
		r.query.Set("dry_run", "true")
	}
	if o.Mode != "" {
		r.query.Set("mode", o.Mode)
	}
	if o.NoWait {
		r.header.Set("Prefer", "respond-async")
	}
	return r
}

// callFor is callVaults for a request whose answer is a T.
func callFor[T any](ctx context.Context, k *KMS, r request, body any) (result T, err error) {
	r.answerHeader = new(http.Header)
	err = k.callVaults(ctx, r, body, &result)
	if entry, ok := any(&result).(interface{ setETag(string) }); ok {
		entry.setETag(r.answerHeader.Get("ETag"))
	}
	return result, err
}

// callVaults sends a request to /api/v4. Nodes do not recognize a repeated request there. But names
// are unique, and an edition changes only once, so a request can be repeated unless it is for any
// edition. If the repetition fails, the first request may be the cause, so the outcome stays
// unknown.
func (k *KMS) callVaults(ctx context.Context, r request, body, result any) error {
	r.path, r.decodeError = vaultPrefix+r.path, decodeVaultError
	if err := k.prepare(&r, body); err != nil {
		return err
	}
	err := k.callWithToken(ctx, r, result)
	if !errors.Is(err, ErrOutcomeUnknown) || r.header.Get("If-Match") == anyEdition || ctx.Err() != nil {
		return err
	}
	if again := k.callWithToken(ctx, r, result); again == nil || PendingApproval(again) != "" {
		return again
	}
	return err
}

// decodeVaultError returns the *KMSError in an answer of /api/v4 that is not a success.
func decodeVaultError(answer *http.Response, body []byte) error {
	var wire struct {
		Errors []KMSReason `json:"errors"`
	}
	if json.Unmarshal(body, &wire) != nil || len(wire.Errors) == 0 || wire.Errors[0].Message == "" {
		return decodeKMSError(answer, body)
	}
	return &KMSError{answer.StatusCode, wire.Errors[0].Message, wire.Errors}
}
