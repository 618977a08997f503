package transit

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"mime"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/overload"
	"tumbler/strictjson"
)

// The clients of Vault count on its lenient reading of a request: an unknown field gives only a
// warning, null is a missing field, and a number, a Boolean and a text can stand for each other. So
// a request type must list each field of Vault that would change the protection, to refuse it.

const (
	maxBody   = 32 << 20  // of a request with data, in bytes, as in Vault
	smallBody = 128 << 10 // a larger body counts as overload.Cost.LargeBody
	maxItems  = 10000     // of a batch, as in Vault
	// maxReferences is the size of all references in a batch, in bytes. JSON can take six times as
	// many.
	maxReferences = 2 << 20
)

// encoded is the text of a field with base64. It is decoded late, since only its item of a batch
// may fail. It is nil if the field is missing.
type encoded []byte

// decode returns nil for a missing field. name is that of the field, for the error.
func (e encoded) decode(name string) ([]byte, error) {
	data, err := base64.StdEncoding.AppendDecode(nil, e)
	if err != nil {
		return nil, kms.ErrInvalidField.WithDetail("%s is not base64 with padding", name)
	}
	return data, nil
}

// optional is like encoded, but null is the same as "": an item with it inherits nothing.
type optional []byte

// inPath is a field whose value comes from the path. A value in the body gives a warning.
type inPath string

// named is the part of a request for one key.
type named struct {
	Name inPath `json:"name"`
}

// readInput implements route.Protocol.ReadInput. The fields of a POST are in its body, as JSON or
// as a form. Those of other methods are in the query.
func readInput(r *http.Request, into any) error {
	query, _ := url.ParseQuery(r.URL.RawQuery) // like Vault, it skips what is malformed
	if query.Get("help") != "" {
		return kms.ErrBadQuery.WithDetail("a node has no help for paths: docs/use/transit.md lists them")
	}
	if r.Method != http.MethodPost {
		return decodeInput(formToJSON(query), into, notesOf(r))
	}
	for name := range query {
		notesOf(r).noteUnused(name)
	}
	body, err := readBody(r)
	if err != nil {
		return err
	}
	body = bytes.TrimSpace(body)
	if len(body) > 0 && body[0] != '{' && string(body) != "null" {
		kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type"))
		form, err := url.ParseQuery(string(body[:min(len(body), smallBody)]))
		if err != nil || kind != "application/x-www-form-urlencoded" || body[0] == '[' || len(body) > smallBody {
			return kms.ErrBadBody.WithDetail("the body is neither an object in JSON, nor a form of at most %d bytes", smallBody)
		}
		body = formToJSON(form)
	}
	return decodeInput(body, into, notesOf(r))
}

// readBody returns the body, and counts it for the limits of its caller. A body whose length is not
// known is counted while it grows.
func readBody(r *http.Request) ([]byte, error) {
	s := route.StateOf(r)
	if r.ContentLength > s.MaxBody {
		return nil, route.BodyError(&http.MaxBytesError{Limit: s.MaxBody})
	}
	var body bytes.Buffer
	for counted := int64(0); ; {
		step := r.ContentLength
		if step < 0 {
			step = min(max(counted, smallBody), s.MaxBody-counted)
		}
		cost := overload.Cost{Body: step}
		if counted += step; counted > smallBody {
			cost = overload.Cost{LargeBody: step}
		}
		if caller := s.Limits.Caller(); caller != "" { // a login has a small body
			if err := s.Limits.Admit(r.Context(), caller, cost); err != nil {
				return nil, err
			}
		}
		if r.ContentLength > 0 {
			body.Grow(int(step) + bytes.MinRead)
		}
		if _, err := body.ReadFrom(io.LimitReader(r.Body, counted+1-int64(body.Len()))); err != nil {
			return nil, route.BodyError(err)
		}
		if int64(body.Len()) <= counted {
			return body.Bytes(), nil
		}
	}
}

func formToJSON(form url.Values) []byte {
	if len(form) == 0 {
		return nil
	}
	joined := map[string]string{}
	for name, values := range form {
		joined[name] = strings.Join(values, ",")
	}
	text, _ := json.Marshal(joined) // texts always encode
	return text
}

// decodeInput sets the fields of the struct that into points to from an object in JSON, and notes
// their names.
func decodeInput(object []byte, into any, n *notes) error {
	if len(object) == 0 {
		return nil
	}
	d := json.NewDecoder(bytes.NewReader(object))
	err := decodeObject(d, reflect.ValueOf(into).Elem(), n)
	if err == nil && d.InputOffset() != int64(len(object)) {
		err = errors.New("there is text after the object")
	}
	if err != nil {
		return kms.ErrBadBody.WithDetail("this call does not take this input: %.200v", err)
	}
	return nil
}

// fieldIndexes has for each request type a map from the names of its fields to their indexes.
var fieldIndexes sync.Map

func fieldsOf(t reflect.Type) map[string][]int {
	if known, ok := fieldIndexes.Load(t); ok {
		return known.(map[string][]int)
	}
	byName := map[string][]int{}
	for _, field := range reflect.VisibleFields(t) {
		if !field.Anonymous {
			byName[field.Tag.Get("json")] = field.Index
		}
	}
	fieldIndexes.Store(t, byName)
	return byName
}

// open reads the beginning of an object or a list. found is false for null.
func open(d *json.Decoder, delimiter json.Delim) (found bool, err error) {
	token, err := d.Token()
	if err == nil && token != nil && token != delimiter {
		err = fmt.Errorf("it must begin with %v", delimiter)
	}
	return err == nil && token != nil, err
}

// decodeObject ignores the case of names. It refuses a name that is given twice: a proxy that
// checks requests could read the other value.
func decodeObject(d *json.Decoder, into reflect.Value, n *notes) error {
	if found, err := open(d, '{'); !found {
		return err
	}
	known, seen := fieldsOf(into.Type()), map[string]bool{}
	for d.More() {
		token, err := d.Token()
		if err != nil {
			return err
		}
		given, _ := token.(string)
		name := strings.ToLower(given)
		if seen[name] || len(seen) >= strictjson.MaxElements {
			return fmt.Errorf("the field %.40q is given twice, or there are more than %d fields", given, strictjson.MaxElements)
		}
		seen[name] = true
		index, isKnown := known[name]
		var target any = new(json.RawMessage)
		if isKnown {
			target = into.FieldByIndex(index).Addr().Interface()
		}
		if err := decodeValue(d, target, n); err != nil {
			return fmt.Errorf("%.40s: %w", given, err)
		}
		switch _, isInPath := target.(*inPath); {
		case !isKnown:
			n.ignored = append(n.ignored, given)
		case isInPath:
			n.replaced = append(n.replaced, name)
		default:
			n.given = append(n.given, name)
		}
	}
	_, err := d.Token()
	return err
}

// decodeValue reads the next value into the field that target points to.
func decodeValue(d *json.Decoder, target any, n *notes) error {
	switch field := reflect.ValueOf(target).Elem(); {
	case field.Kind() == reflect.Struct:
		return decodeObject(d, field, new(notes))
	case field.Kind() == reflect.Slice && field.Type().Elem().Kind() == reflect.Struct:
		return decodeItems(d, field, n)
	}
	var raw json.RawMessage
	if err := d.Decode(&raw); err != nil {
		return err
	}
	if p, ok := target.(*optional); ok && string(raw) == "null" {
		*p = optional{}
	}
	if string(raw) == "null" {
		return nil
	}
	switch p := target.(type) {
	case *json.RawMessage:
		*p = raw
		return nil
	case *inPath:
		return nil
	case *encoded:
		if raw[0] == '"' && !bytes.ContainsRune(raw, '\\') { // it can be large, so it is not copied
			*p = encoded(raw[1 : len(raw)-1])
			return nil
		}
	case *[]string, *map[string]string:
		if list, ok := p.(*[]string); ok && raw[0] == '"' {
			*list = strings.FieldsFunc(textOf(raw), func(c rune) bool { return c == ',' || c == ' ' })
			return nil
		}
		return strictjson.Unmarshal(raw, target)
	}
	if raw[0] == '{' || raw[0] == '[' {
		return errors.New("it must be a text, a number, true or false")
	}
	return setScalar(reflect.ValueOf(target).Elem(), textOf(raw))
}

func decodeItems(d *json.Decoder, list reflect.Value, n *notes) error {
	if found, err := open(d, '['); !found {
		return err
	}
	list.Set(reflect.MakeSlice(list.Type(), 0, 0))
	for i := 0; d.More(); i++ {
		if i == maxItems {
			return fmt.Errorf("it has more than %d items", maxItems)
		}
		list.Set(reflect.Append(list, reflect.Zero(list.Type().Elem())))
		var item notes
		if err := decodeObject(d, list.Index(i), &item); err != nil {
			return fmt.Errorf("item %d: %w", i, err)
		}
		n.noteUnused(item.ignored...)
	}
	_, err := d.Token()
	return err
}

// textOf returns a valid value in JSON as a text: a string without its quotes, and true as 1.
func textOf(raw json.RawMessage) (text string) {
	switch string(raw) {
	case "true":
		return "1"
	case "false":
		return "0"
	}
	if json.Unmarshal(raw, &text) != nil {
		return string(raw)
	}
	return text
}

func setScalar(field reflect.Value, text string) error {
	if field.Kind() == reflect.Pointer {
		field.Set(reflect.New(field.Type().Elem()))
		field = field.Elem()
	}
	switch p := field.Addr().Interface().(type) {
	case *string:
		*p = text
	case *encoded:
		*p = append(encoded{}, text...)
	case *optional:
		*p = append(optional{}, text...)
	case *bool:
		yes, err := strconv.ParseBool(cmp.Or(text, "0"))
		if *p = yes; err != nil {
			return errors.New("it must be true or false")
		}
	case *uint32:
		number, err := strconv.ParseUint(cmp.Or(text, "0"), 0, 32)
		if *p = uint32(number); err != nil {
			return fmt.Errorf("it must be a whole number from 0 to %d", uint32(math.MaxUint32))
		}
	default:
		return fmt.Errorf("a request cannot have a field of the type %v", field.Type())
	}
	return nil
}

// parseDuration reads seconds, days such as 30d, or a duration such as 1h30m. It returns nil for a
// missing field.
func parseDuration(name string, raw json.RawMessage) (*time.Duration, error) {
	if raw == nil {
		return nil, nil //nolint:nilnil // nil is the result
	}
	text := cmp.Or(textOf(raw), "0")
	number, isDays := strings.CutSuffix(text, "d")
	unit := time.Second
	if isDays {
		unit = 24 * time.Hour
	}
	d, err := time.ParseDuration(text)
	if n, notNumber := strconv.ParseUint(number, 10, 32); notNumber == nil && n <= uint64(math.MaxInt64/unit) {
		d, err = time.Duration(n)*unit, nil
	}
	if err != nil || d < 0 || d.Seconds() > math.MaxUint32 {
		return nil, kms.ErrInvalidField.WithDetail("%s must be seconds, or a duration such as 12h or 30d, up to 136 years", name)
	}
	return new(d.Truncate(time.Second)), nil
}

// orZero returns the value that p points to, or the zero value for nil.
func orZero[T any](p *T) T { return *cmp.Or(p, new(T)) }

// refuseFields returns an error if a field is set that asks for a feature which Tumbler lacks.
func refuseFields(why string, isSet map[string]bool) error {
	for _, name := range slices.Sorted(maps.Keys(isSet)) {
		if isSet[name] {
			return kms.ErrInvalidField.WithDetail("%s is not supported: %s", name, why)
		}
	}
	return nil
}
