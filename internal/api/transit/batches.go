package transit

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"tumbler/audit"
	"tumbler/fsm"
	"tumbler/internal/service/call"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// A request has several items in batch_input, or a single one among its own fields.
//
// A key that authenticates a context is one whose programs may know only Tumbler. They can count on
// more than Vault does: see keyUse.isStrict.

// formatVersioned returns a ciphertext, signature or HMAC with the version of its key.
func formatVersioned(item kms.Item, encoding *base64.Encoding) string {
	return "vault:v" + strconv.FormatUint(uint64(item.Version), 10) + ":" + encoding.EncodeToString(item.Data)
}

// parseVersioned is the inverse of formatVersioned. field names the text in an error.
func parseVersioned(field, text string, encoding *base64.Encoding) (kms.Item, error) {
	rest, hasPrefix := strings.CutPrefix(text, "vault:v")
	number, rest, hasColon := strings.Cut(rest, ":")
	version, badNumber := strconv.ParseUint(number, 10, 32)
	data, badData := encoding.DecodeString(rest)
	if field == "ciphertext" { // the first releases of Vault counted from 0
		version = max(version, 1)
	}
	if !hasPrefix || !hasColon || badNumber != nil || badData != nil || version == 0 {
		return kms.Item{}, kms.ErrInvalidField.WithDetail("%s: give the text that was returned, which begins with vault:v", field)
	}
	return kms.Item{Version: uint32(version), Data: data}, nil
}

// referenced is the part of an item that its result repeats.
type referenced struct {
	Reference string `json:"reference"`
}

func (r referenced) reference() string { return r.Reference }

// batched is the part of a request with several items.
type batched[In any] struct {
	Batch []In `json:"batch_input"`
}

func (b batched[In]) batchSize() int { return len(b.Batch) }

// items returns the items of the request, and refuses an empty batch.
func (b batched[In]) items(single In) ([]In, error) {
	switch {
	case b.Batch == nil:
		return []In{single}, nil
	case len(b.Batch) == 0:
		return nil, kms.ErrInvalidField.WithDetail("batch_input: 0 items; want 1 to %d", maxItems)
	}
	return b.Batch, nil
}

// keyUse says how the key of a request reads it.
type keyUse struct {
	// isStrict means that the key authenticates a context, that an item inherits the fields of its
	// request, that both names of the hash function count, and that any failed item gives the
	// status 400.
	isStrict bool
	isRSA    bool
}

// batchOptions describe a call of processItems.
type batchOptions struct {
	action  kms.Action
	isBatch bool
	upsert  *kms.NewTransitKey
	// contexts is how many items have a context. Vault wants one for all items or for none.
	contexts int
	// partialStatus replaces the status 400 if some items succeed; 0: it does not.
	partialStatus uint32
	// failure has the fields of an item that fails, besides error and reference.
	failure func() fields
}

// failedBatch is the error of a batch in which no item has succeeded.
type failedBatch struct {
	first error
	body  vaultResponse
}

func (f *failedBatch) Error() string { return f.first.Error() }
func (f *failedBatch) Unwrap() error { return f.first }

// processItems converts each item to a task, lets the key do it, and answers with the fields of the
// results.
func processItems[In interface{ reference() string }](
	ctx context.Context, s *server, r route.Request, o batchOptions, items []In,
	convert func(In, keyUse) (kms.Task, error), result func(kms.TaskResult) fields,
) (route.Response, error) {
	isMixed := o.contexts != 0 && o.contexts != len(items)
	if isMixed {
		o.upsert = nil
	}
	size := 0
	for _, item := range items {
		if size += len(item.reference()); size > maxReferences {
			return route.Response{}, kms.ErrInvalidField.WithDetail("the references of the items have more than %d bytes", maxReferences)
		}
	}
	b, err := s.beginBatch(ctx, r, o, len(items))
	if err != nil {
		return route.Response{}, err
	}
	defer b.End()
	use := keyUse{isStrict: b.Context() == fsm.ContextAuthenticated, isRSA: b.IsRSA()}
	if isMixed && !use.isStrict {
		return route.Response{}, kms.ErrInvalidField.WithDetail("context should be set either in all the items of a batch or in none")
	}
	if n := notesOf(r.Request); o.isBatch && !use.isStrict {
		n.noteUnused(slices.DeleteFunc([]string{"context", "associated_data"}, func(name string) bool { return !slices.Contains(n.given, name) })...)
	}
	results, failures := make([]fields, len(items)), []error(nil)
	for i, item := range items {
		var out kms.TaskResult
		task, refusal := convert(item, use)
		if refusal == nil {
			if out, err = b.Do(task); err != nil {
				return route.Response{}, err
			}
		}
		if out.Refusal != nil {
			refusal = out.Refusal
		}
		switch {
		case refusal == nil:
			results[i] = result(out)
		case !o.isBatch:
			return route.Response{}, refusal
		default:
			results[i] = o.failure()
			results[i]["error"] = explain(refusal)
			failures = append(failures, ofItem(i, refusal))
		}
		if !o.isBatch {
			notesOf(r.Request).ignore("reference")
			return answer(r, results[i]), nil
		}
		results[i]["reference"] = item.reference()
	}
	return o.answerBatch(r, use, results, failures)
}

// beginBatch gives the creation of a missing key its own entry in the audit log.
func (s *server) beginBatch(ctx context.Context, r route.Request, o batchOptions, items int) (*kms.Batch, error) {
	b, err := s.kms.BeginBatch(ctx, r.Caller, o.action, r.Key(), items)
	if o.upsert == nil || !errors.Is(err, kms.ErrKeyNotFound) {
		return b, err
	}
	entry := route.StateOf(r.Request).Entry
	creation := entry.Another()
	switch mayCreate, failed := s.kms.UpsertTransitKey(audit.WithCall(ctx, creation), r.Caller, r.Key(), *o.upsert); {
	case !mayCreate:
		return nil, cmp.Or(failed, err)
	case failed != nil:
		e, _ := call.Explain(failed)
		_ = creation.End(e.Outcome(), string(e.Code)) // the log counts entries that it could not write
		return nil, failed
	}
	if err := call.EndEntry(creation); err != nil {
		return nil, err
	}
	return s.kms.BeginBatch(ctx, r.Caller, o.action, r.Key(), items)
}

func explain(err error) string {
	e, _ := call.Explain(err)
	return errorText(e, err)
}

// ofItem returns an error that names the item with this index.
func ofItem(index int, err error) error {
	if e, ok := errors.AsType[*kms.Error](err); ok {
		return e.WithDetail("batch_input[%d]: %s", index, e.Detail)
	}
	return err
}

func (o batchOptions) answerBatch(r route.Request, use keyUse, results []fields, failures []error) (route.Response, error) {
	body, status := frame(r.Request, fields{"batch_results": results}, nil), http.StatusOK
	if len(failures) == 0 {
		return route.Response{Status: status, Body: body}, nil
	}
	entry := route.StateOf(r.Request).Entry
	entry.Detail = strings.TrimPrefix(fmt.Sprintf("%s, %d failed", entry.Detail, len(failures)), ", ")
	if use.isStrict || o.action == kms.ActionWrap || o.action == kms.ActionUnwrap {
		status, body.MountType = http.StatusBadRequest, "" // as in Vault
	}
	switch {
	case len(failures) == len(results) || o.partialStatus == 0:
	case o.partialStatus < http.StatusOK || o.partialStatus > 599:
		body.Warnings = append(body.Warnings, "partial_failure_response_code must be from 200 to 599, so the status is 400")
	default:
		status = int(o.partialStatus)
	}
	if use.isStrict && status == http.StatusBadRequest {
		body.Errors = []string{explain(failures[0])}
	}
	if len(failures) == len(results) && status == http.StatusBadRequest { // the audit log says that the call has failed
		return route.Response{}, &failedBatch{failures[0], body}
	}
	return route.Response{Status: status, Body: body}, nil
}
