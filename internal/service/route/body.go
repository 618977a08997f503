package route

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"reflect"
	"strings"

	"tumbler/kms"
	"tumbler/strictjson"
)

// BodyRule says whether an endpoint takes a JSON object as the body of a request.
type BodyRule int

// The rules for bodies.
const (
	NoBody             BodyRule = iota // the request must not have a body
	OptionalBody                       // without a body, all fields have their zero value
	OptionalOrNullBody                 // like OptionalBody, and null and {} are the same as no body: IBM's clients send them
	RequiredBody                       // the request must have a body
)

// MaxTokenBody is the largest body of a request for a token, in bytes. It is small, since anybody
// can send such a request.
const MaxTokenBody = 8 << 10

// Empty is the body of an endpoint that takes no fields.
type Empty struct{}

// DecodeBody decodes the body of a request into the value that into points to. It rejects unknown
// and repeated fields, unless the protocol has ReadInput.
func (p *Protocol) DecodeBody(r *http.Request, rule BodyRule, into any) error {
	if p.ReadInput != nil {
		return p.ReadInput(r, into)
	}
	if rule == NoBody {
		if _, err := io.ReadFull(r.Body, make([]byte, 1)); errors.Is(err, io.EOF) {
			return nil
		}
		return kms.ErrBadBody.WithDetail("this call takes no body, and the request has one")
	}
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return BodyError(err)
	}
	text := bytes.TrimSpace(body)
	if len(body) == 0 && rule != RequiredBody || rule == OptionalOrNullBody && (string(text) == "null" || string(text) == "{}") {
		return nil
	}
	switch err = strictjson.Unmarshal(body, into); {
	case len(text) == 0:
		return badJSON("the body is empty", err)
	case text[0] != '{':
		return badJSON("the body is not an object", err)
	case err == nil:
		return nil
	case p.ExplainBody != nil:
		if explained := p.ExplainBody(err, into); explained != nil {
			return explained
		}
	}
	return ExplainJSON(err, into, "")
}

func badJSON(detail string, cause error) error {
	return kms.ErrBadBody.WithDetail("this call does not take this JSON: %s", detail).WithCause(cause)
}

// ExplainJSON returns the error for JSON that strictjson could not decode into the value that into
// points to. item names that value, unless it is the whole body.
func ExplainJSON(err error, into any, item string) error {
	name := func(path string) string { return strings.Trim(item+"."+FieldName(path, into), ".") }
	if value, ok := errors.AsType[*strictjson.ValueError](err); ok {
		return kms.ErrInvalidField.WithDetail("%s %s", name(value.Field), value.Problem)
	}
	if kind, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		return badJSON(name(kind.Field)+" has the wrong JSON type", err)
	}
	return badJSON(strings.TrimPrefix(fmt.Sprintf("%s: %.200v", item, err), ": "), err)
}

// FieldName returns the path of a JSON field as callers know it. In path, package json may have
// added the names of embedded Go types. FieldName drops those of into, and keeps only the first and
// the last of the other names.
func FieldName(path string, into any) string {
	if t := reflect.TypeOf(into).Elem(); t.Kind() == reflect.Struct {
		for _, field := range reflect.VisibleFields(t) { // an embedded type comes before those that it embeds
			if field.Anonymous {
				path = strings.TrimPrefix(path, field.Name+".")
			}
		}
	}
	list, _, found := strings.Cut(path, ".")
	if !found {
		return path
	}
	return list + path[strings.LastIndexByte(path, '.'):]
}

// BodyError returns the error for a body that could not be read completely.
func BodyError(err error) error {
	if large, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return kms.ErrBodyTooLarge.WithDetail("the body is larger than the %d bytes that this call allows", large.Limit)
	}
	return kms.ErrBadBody.WithDetail("the body did not arrive completely").WithCause(err)
}
