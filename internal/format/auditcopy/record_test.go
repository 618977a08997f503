package auditcopy

import (
	"bytes"
	"strings"
	"testing"
)

// TestRecordsKeepTheirBytes has the format, which collectors store for years.
func TestRecordsKeepTheirBytes(t *testing.T) {
	e := NewEncoder(Name{"4436a614", 12}, 3)
	if got := string(e.Append(nil, []byte(`{"line":7,"end":true}`))); got != `{"tumbler_audit":"4436a614-00000012","node":3,"entry":{"line":7,"end":true}}` {
		t.Error(got)
	}
	for _, size := range []int{7400, 7500, 2 * partSize, 256 << 10} {
		line := []byte(`{"line":7,"x":"` + strings.Repeat("x", size-17) + `"}`)
		var joined []byte
		e.EachShort(nil, line, func(text []byte) {
			r, _, err := decodeRecord(text)
			if err != nil || len(text) > MaxShortRecord || r.Line != 7 ||
				r.Part == 1 && !bytes.HasPrefix(text, []byte(`{"tumbler_audit":"4436a614-00000012","node":3,"line":7,"part":1,"parts":`)) {
				t.Fatalf("a line of %d bytes has the record %.100s with %d bytes: %v", size, text, len(text), err)
			}
			joined = append(append(joined, r.Entry...), r.Data...)
		})
		if !bytes.Equal(joined, line) {
			t.Errorf("a line of %d bytes is changed", size)
		}
	}
}

// FuzzRecord: a text that has a record contains the bytes that an Encoder makes for it.
func FuzzRecord(f *testing.F) {
	f.Add([]byte(`host tumbler {"tumbler_audit":"4436a614-00000012","node":3,"entry":{"line":7,"time":"2026-12-17T21:25:53.12Z"}} more`))
	f.Add([]byte(`{"tumbler_audit":"4436a614-00000012","node":3,"line":7,"part":1,"parts":2,"data":"eyJs"}`))
	f.Add([]byte(`{"tumbler_audit":"4436a614-00000012","node":3,"line":7,"part":3,"parts":2,"data":""}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		Time(text)
		r, name, err := decodeRecord(text)
		if err != nil {
			return
		}
		again := NewEncoder(name, r.Node).Append(nil, r.Entry)
		if r.Entry == nil {
			again = NewEncoder(name, r.Node).appendPart(nil, r.Line, r.Part, r.Parts, r.Data)
		}
		if !bytes.Contains(text, again) || r.Part > r.Parts {
			t.Errorf("%q is encoded as %q", text, again)
		}
	})
}
