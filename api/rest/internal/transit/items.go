package transit

import (
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strconv"
	"strings"

	"tumbler/api/rest/internal/route"
	"tumbler/kms"
	"tumbler/strictjson"
)

// loose is a number or a Boolean, which the clients of Vault also send as text.
type loose[T uint32 | bool] struct{ value T }

func (l *loose[T]) UnmarshalJSON(raw []byte) error {
	if text, err := strconv.Unquote(string(raw)); err == nil {
		raw = []byte(cmp.Or(text, "null"))
	}
	if string(raw) == "null" {
		return nil
	}
	if strictjson.Unmarshal(raw, &l.value) != nil {
		return &json.UnmarshalTypeError{Type: reflect.TypeFor[T]()} // package json adds the name of the field
	}
	return nil
}

// requiredBytes is base64 that a request must have. null leaves it nil, like a missing field: it
// usually comes from a variable that is not set, and must not be encrypted or signed as "".
type requiredBytes []byte

func (b *requiredBytes) UnmarshalJSON(raw []byte) error {
	if string(raw) == "null" {
		return nil
	}
	return (*strictjson.WrappedBytes)(b).UnmarshalJSON(raw)
}

// formatVersioned returns a ciphertext, signature or HMAC with the version of its key.
func formatVersioned(item kms.Item, encoding *base64.Encoding) string {
	return "vault:v" + strconv.FormatUint(uint64(item.Version), 10) + ":" + encoding.EncodeToString(item.Data)
}

// parseVersioned is the inverse of formatVersioned. field names the text in an error.
func parseVersioned(field, text string, encoding *base64.Encoding) (item kms.Item, err error) {
	number, encoded, _ := strings.Cut(strings.TrimPrefix(text, "vault:v"), ":")
	version, _ := strconv.ParseUint(number, 10, 32) // the comparison below finds every error
	item.Version = uint32(version)
	item.Data, _ = encoding.DecodeString(encoded)
	if version == 0 || formatVersioned(item, encoding) != text {
		return kms.Item{}, kms.ErrInvalidField.WithDetail("%s: give exactly the text that was returned, which begins with vault:v", field)
	}
	return item, nil
}

// referenced is the part of an item that its result repeats.
type referenced struct {
	Reference string `json:"reference"`
}

func (r referenced) reference() string { return r.Reference }

// batched is the part of a request with several items.
type batched[In any] struct {
	Batch batch[In] `json:"batch_input"`
}

func (b batched[In]) batchSize() int { return len(b.Batch) }

// batch is a list that is counted before its items are decoded, and whose errors name the item.
type batch[In any] []In

// itemError is an error of a batch that is ready for the caller.
type itemError struct{ error }

// explainItem returns the error about an item of a batch, or nil if err is another one.
func explainItem(err error, _ any) error {
	ofItem, _ := errors.AsType[itemError](err)
	return ofItem.error
}

func (b *batch[In]) UnmarshalJSON(raw []byte) error {
	var items []json.RawMessage
	if err := json.Unmarshal(raw, &items); err != nil || items == nil {
		return err
	}
	if len(items) > kms.MaxItems {
		return itemError{kms.ErrInvalidField.WithDetail("batch_input: %d items; want 1 to %d", len(items), kms.MaxItems)}
	}
	*b = make([]In, len(items))
	for i, item := range items {
		if err := strictjson.Unmarshal(item, &(*b)[i]); err != nil {
			return itemError{route.ExplainJSON(err, new(In), fmt.Sprintf("batch_input[%d]", i))}
		}
	}
	return nil
}

// processItems converts the items of a request, gives them to call, and returns the answer with the
// fields of each result. A request has either batch, or the single item among its own fields.
func processItems[In interface{ reference() string }](
	r route.Request, single In, batch []In, convert func(In) (kms.Item, error), call func([]kms.Item) ([]kms.Item, error), result func(kms.Item) fields,
) (route.Response, error) {
	given := batch
	if batch == nil {
		given = []In{single}
	}
	items := make([]kms.Item, len(given))
	for i, in := range given {
		var err error
		if items[i], err = convert(in); err != nil {
			if e, ok := errors.AsType[*kms.Error](err); ok && batch != nil {
				err = e.WithDetail("batch_input[%d].%s", i, e.Detail)
			}
			return route.Response{}, err
		}
	}
	items, err := call(items)
	if err != nil {
		return route.Response{}, err
	}
	if batch == nil {
		return answer(r, result(items[0])), nil
	}
	results := make([]fields, len(items))
	for i, item := range items {
		results[i] = result(item)
		results[i]["reference"] = batch[i].reference()
	}
	return answer(r, fields{"batch_results": results}), nil
}
