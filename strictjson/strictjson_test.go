package strictjson_test

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"reflect"
	"regexp"
	"strings"
	"testing"
	"time"

	"tumbler/strictjson"
)

type body struct {
	Text  string                      `json:"text"`
	List  []string                    `json:"list"`
	Bytes strictjson.Bytes            `json:"bytes,omitzero"`
	Any   json.RawMessage             `json:"any,omitzero"`
	Names map[string]string           `json:"names"`
	Limit strictjson.Limit[int]       `json:"limit,omitzero"`
	Until strictjson.Limit[time.Time] `json:"until,omitzero"`
	At    strictjson.Time             `json:"at,omitzero"`
}

func TestUnmarshalKeepsValues(t *testing.T) {
	longest := make([]string, strictjson.MaxElements)
	longest[0] = `a,"`
	for text, want := range map[string]body{
		listOf(strictjson.MaxElements): {List: longest},
		`{}`:                           {},
		` {"text" : "a\u00e9\ud83d\ude00\/" }` + "\r\n": {Text: "aé😀/"},
		`{"TEXT":"a","list":["",""]}`:                   {Text: "a", List: []string{"", ""}},
		`{"text":null,"list":null}`:                     {},
		`{"bytes":"AA=="}`:                              {Bytes: []byte{0}},
		`{"bytes":""}`:                                  {Bytes: []byte{}},
		`{"bytes":null}`:                                {Bytes: []byte{}},
		`{"at":"2199-01-01T00:00:00.000000001Z"}`:       {At: strictjson.Time{Time: time.Date(2199, 1, 1, 0, 0, 0, 1, time.UTC)}},
		`{"any":[{"a":1},{"a":1}]}`:                     {Any: []byte(`[{"a":1},{"a":1}]`)},
	} {
		var got body
		if err := strictjson.Unmarshal([]byte(text), &got); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s is decoded as %#v, want %#v (%v)", text, got, want, err)
		}
	}
}

// listOf returns a body whose list has n elements. The first one contains a comma and a quote,
// which the limit must not count.
func listOf(n int) string { return `{"list":["a,\""` + strings.Repeat(`,""`, n-1) + `]}` }

func TestUnmarshalRejectsValuesThatWouldChange(t *testing.T) {
	for text, want := range map[string]string{
		``:                                         "EOF",
		`{} {}`:                                    "more than one JSON value",
		`{"other":1}`:                              `unknown field "other"`,
		`{"text":"a","text":"a"}`:                  `"text" is given twice`,
		`{"text":"a","Text":"b"}`:                  `"Text" is given twice`,
		`{"list":[],"liſt":[]}`:                    `"liſt" is given twice`,
		`{"any":[{"a":1,"a":2}]}`:                  `field "a" is given twice`,
		`{"names":{"a":"","\u0061":""}}`:           `field "a" is given twice`,
		"{\"text\":\"\xff\"}":                      `"text" is not valid UTF-8`,
		"{\"list\":[\"\xed\xa0\x80\"]}":            `"list" is not valid UTF-8`,
		`{"list":["a","\ud800"]}`:                  `"list" is not valid UTF-8`,
		`{"list":["\ufffd"]}`:                      `"list" is not valid UTF-8`,
		`{"list":["a",null]}`:                      `"list" has null in a list`,
		"{\"names\":{\"\xff\":\"\"}}":              "not valid UTF-8",
		`{"bytes":"AB=="}`:                         "not base64",
		`{"bytes":"AA"}`:                           "not base64",
		`{"bytes":"AA==\n"}`:                       "not base64",
		`{"bytes":7}`:                              "bytes is not base64",
		`{"limit":null}`:                           "limit is null, zero or empty",
		`{"limit":0}`:                              "limit is null, zero or empty",
		`{"until":"0001-01-01T01:00:00+01:00"}`:    "until is null, zero or empty",
		`{"at":"2199-01-01T00:00:00.1234567890Z"}`: "at has more than 9 digits after the seconds",
		strings.Repeat("[", 1000000):               "nested more than 100 deep",
		`{"any":` + strings.Repeat("[", 1000000):   "nested more than 100 deep",
		listOf(strictjson.MaxElements + 1):         "more than 2000 elements",
	} {
		if err := strictjson.Unmarshal([]byte(text), new(body)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.60q: got error %v, want %s", text, err, want)
		}
	}
}

var quoted = regexp.MustCompile(`"(\\.|[^"\\])*"`)

var fractionDigits = regexp.MustCompile(`\.[0-9]*`)

// fraction returns the fraction of a second in a time, without zeros at its end.
func fraction(time []byte) string { return strings.TrimRight(string(fractionDigits.Find(time)), ".0") }

// FuzzUnmarshal checks that Unmarshal loses no field and no character of the texts that it accepts.
func FuzzUnmarshal(f *testing.F) {
	for _, text := range []string{
		`{"a":1,"a":2}`, `{"a":{"b":["\ufffd"]}}`, "[\"\xff\"]", `[{"a":":"},null]`, `null`,
		`"AA=="`, `"AB=="`, `{} 1`, `{"a":1e400}`, `"2199-01-01T00:00:00.5Z"`, ``,
	} {
		f.Add([]byte(text))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		var data strictjson.Bytes
		if strictjson.Unmarshal(text, &data) == nil && data != nil {
			var encoded string
			if err := json.Unmarshal(text, &encoded); err != nil || base64.StdEncoding.EncodeToString(data) != encoded {
				t.Errorf("%q is decoded as %x, %v", text, data, err)
			}
		}
		var limit strictjson.Limit[string]
		if strictjson.Unmarshal(text, &limit) == nil && limit.Value == "" {
			t.Errorf("%q is decoded as no limit", text)
		}
		var at strictjson.Time
		if strictjson.Unmarshal(text, &at) == nil && !at.IsZero() {
			if again, err := json.Marshal(at); err != nil || fraction(again) != fraction(text) {
				t.Errorf("%q is decoded as %s, %v", text, again, err)
			}
		}
		var got any
		if strictjson.Unmarshal(text, &got) != nil {
			return
		}
		written, err := json.Marshal(got)
		if err != nil {
			t.Fatal(err)
		}
		fields := func(text []byte) int { return bytes.Count(quoted.ReplaceAll(text, nil), []byte(":")) }
		if fields(text) != fields(written) || bytes.ContainsRune(written, '\ufffd') {
			t.Errorf("%q is decoded as %s", text, written)
		}
	})
}
