// Package strictjson decodes JSON from clients and from files that people write. It rejects input
// that [encoding/json] would change without an error, such as text that is not valid UTF-8.
// Otherwise, two different texts could decrypt the same ciphertext.
package strictjson

import (
	"bytes"
	"encoding"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"strings"
	"time"
	"unicode/utf8"
)

// MaxElements is how many elements a list or object may have. Without this limit a short text could
// take much memory: an empty element has three bytes of JSON, and may need hundreds of bytes.
const MaxElements = 2000

// maxDepth is how deeply lists and objects may be nested.
const maxDepth = 100

// Unmarshal decodes exactly one JSON value into v. It rejects unknown and repeated fields, null in
// a list, lists and objects with more than MaxElements elements, and text with U+FFFD, the
// character that encoders and decoders write in place of invalid UTF-8. Like [json.Unmarshal], it
// ignores the case of field names, and treats a field with the value null as absent, unless its
// type is [Bytes] or [Limit].
func Unmarshal(data []byte, v any) error {
	if err := checkLists(data); err != nil {
		return err
	}
	d := json.NewDecoder(bytes.NewReader(data))
	d.DisallowUnknownFields()
	if err := d.Decode(v); err != nil {
		var bad *json.UnmarshalTypeError
		if errors.As(err, &bad) && bad.Type == reflect.TypeFor[ValueError]() {
			return &ValueError{bad.Field, bad.Value}
		}
		if bad != nil {
			return typeError{bad}
		}
		return err
	}
	if len(bytes.TrimLeft(data[d.InputOffset():], " \t\r\n")) > 0 {
		return errors.New("the text has more than one JSON value")
	}
	rest := scanner(data)
	return rest.checkValue(nil, false)
}

// checkLists rejects lists and objects that are too long or nested too deeply. It runs before the
// decoder, so that they take no memory. It does not check that data is valid JSON: the decoder
// does.
func checkLists(data []byte) error {
	var commas []int // number of commas so far, for each list and object that data[i] is in, the outermost first
	quoted := false  // data[i] is in a string
	for i := 0; i < len(data); i++ {
		switch b := data[i]; {
		case quoted && b == '\\':
			i++
		case b == '"':
			quoted = !quoted
		case quoted:
		case b == '[', b == '{':
			if commas = append(commas, 0); len(commas) > maxDepth {
				return fmt.Errorf("lists and objects are nested more than %d deep", maxDepth)
			}
		case len(commas) == 0:
		case b == ']', b == '}':
			commas = commas[:len(commas)-1]
		case b == ',':
			if commas[len(commas)-1]++; commas[len(commas)-1] >= MaxElements {
				return fmt.Errorf("a list or object has more than %d elements", MaxElements)
			}
		}
	}
	return nil
}

// scanner is the rest of a text that is valid JSON. A json.Decoder could return its tokens too, but
// takes longer for that than for decoding them.
type scanner []byte

// next skips to the next bracket, string or other value, and returns its first byte.
func (s *scanner) next() byte {
	*s = bytes.TrimLeft(*s, " \t\r\n,:")
	return (*s)[0]
}

// text reads a string.
func (s *scanner) text() []byte {
	end, hasEscapes := 1, false
	for ; (*s)[end] != '"'; end++ {
		if (*s)[end] == '\\' {
			end, hasEscapes = end+1, true
		}
	}
	quoted := (*s)[:end+1]
	if *s = (*s)[end+1:]; !hasEscapes {
		return quoted[1:end]
	}
	var text string
	_ = json.Unmarshal(quoted, &text) // cannot fail
	return []byte(text)
}

// checkValue reads the next value and everything in it. It rejects U+FFFD, invalid UTF-8, null in a
// list, and repeated fields. field is the name of the field with this value, for errors, and inList
// reports whether the value is an element of a list.
func (s *scanner) checkValue(field []byte, inList bool) (err error) {
	switch first := s.next(); {
	case first == '"':
		if bytes.ContainsRune(s.text(), utf8.RuneError) { // this also finds invalid UTF-8
			return fmt.Errorf("field %.40q is not valid UTF-8, or contains U+FFFD", field)
		}
	case first == 'n' && inList:
		return fmt.Errorf("field %.40q has null in a list", field)
	case first == '[':
		for *s = (*s)[1:]; err == nil && s.next() != ']'; {
			err = s.checkValue(field, true)
		}
		*s = (*s)[1:]
	case first == '{':
		return s.checkFields()
	default:
		*s = bytes.TrimLeft(*s, "0123456789+-.Eaeflnrstu") // a number, true, false or null
	}
	return err
}

// checkFields reads an object. It rejects repeated names, and calls checkValue for each value.
func (s *scanner) checkFields() error {
	seen := map[string]bool{}
	for *s = (*s)[1:]; s.next() != '}'; {
		name := s.text()
		folded := strings.ToLower(strings.ToUpper(string(name))) // encoding/json ignores the case, and reads ſ as s
		if seen[folded] || bytes.ContainsRune(name, utf8.RuneError) {
			return fmt.Errorf("field %.40q is given twice, or its name is not valid UTF-8", name)
		}
		seen[folded] = true
		if err := s.checkValue(name, false); err != nil {
			return err
		}
	}
	*s = (*s)[1:]
	return nil
}

// ValueError is the error of [Unmarshal] for a value that [Bytes], [Limit] or [Time] rejects.
type ValueError struct {
	Field   string // path of the field, such as resources.payload
	Problem string // what is wrong with the value, such as "is not base64"
}

func (e *ValueError) Error() string { return e.Field + " " + e.Problem }

// typeError words the error of package json for a value of the wrong type without the types of Go.
type typeError struct{ cause *json.UnmarshalTypeError }

func (e typeError) Unwrap() error { return e.cause }

func (e typeError) Error() string {
	wanted := "an object"
	switch t, zero := e.cause.Type, reflect.Zero(e.cause.Type); {
	case zero.CanInt(), zero.CanUint():
		wanted = "a whole number in its range, without quotes"
	case t.Kind() == reflect.Bool:
		wanted = "true or false, without quotes"
	case t.Kind() == reflect.String, t == reflect.TypeFor[[]byte](), reflect.PointerTo(t).Implements(reflect.TypeFor[encoding.TextUnmarshaler]()):
		wanted = "a text in quotes"
	case t.Kind() == reflect.Slice, t.Kind() == reflect.Array:
		wanted = "a list in [ and ]"
	}
	if e.cause.Field == "" {
		return "the JSON must be " + wanted
	}
	return fmt.Sprintf("field %.40q must be %s", e.cause.Field[strings.LastIndexByte(e.cause.Field, '.')+1:], wanted)
}

// reject returns an error that [Unmarshal] turns into a ValueError. It has a type of package json,
// because that package adds the name of the field only to errors of its own types.
func reject(problem string) error {
	return &json.UnmarshalTypeError{Value: problem, Type: reflect.TypeFor[ValueError]()}
}

// Limit is the value of an optional limit. An absent field means no limit. UnmarshalJSON rejects
// null, zero and empty values, since the client could have meant the strictest limit.
type Limit[T comparable] struct{ Value T }

func (l *Limit[T]) UnmarshalJSON(text []byte) error {
	var none T
	if err := json.Unmarshal(text, &l.Value); err != nil {
		return err
	}
	if zero, ok := any(l.Value).(interface{ IsZero() bool }); l.Value == none || ok && zero.IsZero() { // IsZero also finds the zero time in another time zone
		return reject("is null, zero or empty: give a value, or omit the field for no limit")
	}
	return nil
}

// Time is a time in the form of RFC 3339. It rejects digits beyond nanoseconds, which [time.Time]
// would drop.
type Time struct{ time.Time }

var subNanoseconds = regexp.MustCompile(`\.[0-9]{10}`)

func (t *Time) UnmarshalJSON(text []byte) error {
	if subNanoseconds.Match(text) {
		return reject("has more than 9 digits after the seconds")
	}
	if t.Time.UnmarshalJSON(text) != nil {
		return reject("is not a time with its zone, such as 2030-01-31T12:00:00Z")
	}
	return nil
}

// Bytes is data that the JSON has as base64 (RFC 4648, section 4). It is nil only if the field
// is absent: "" and null give an empty slice.
type Bytes []byte

// UnmarshalJSON decodes the base64. It rejects line breaks, and unused bits in the last character
// that are not zero. For a []byte, [encoding/json] ignores both mistakes.
func (b *Bytes) UnmarshalJSON(raw []byte) error {
	decoded, text, ok := decodeBase64(raw)
	if !ok || bytes.ContainsAny(text, "\r\n") {
		return reject("is not base64 with padding, in one line")
	}
	*b = decoded
	return nil
}

// WrappedBytes is like [Bytes], but the base64 may have line breaks, as the program base64 writes
// them.
type WrappedBytes []byte

func (b *WrappedBytes) UnmarshalJSON(raw []byte) error {
	var ok bool
	if *b, _, ok = decodeBase64(raw); !ok {
		return reject("is not base64 with padding")
	}
	return nil
}

// decodeBase64 decodes a JSON string or null, and also returns the text of the string. It ignores
// line breaks.
func decodeBase64(raw []byte) (decoded, text []byte, ok bool) {
	if rest := scanner(raw); bytes.HasPrefix(raw, []byte(`"`)) {
		text = rest.text()
	} else if string(raw) != "null" {
		return nil, nil, false
	}
	decoded, err := strictBase64.AppendDecode([]byte{}, text)
	return decoded, text, err == nil
}

var strictBase64 = base64.StdEncoding.Strict()
