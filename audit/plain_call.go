package audit

import (
	"encoding/hex"
	"strconv"
	"time"
)

// appendPlainCall appends the same bytes as the encoder of a codec, if the line is the usual one for a call: it has no lists, and no text that needs an escape.
// Every wrap writes such a line while it holds the log's mutex, and package json takes three times as long.
func appendPlainCall(text []byte, line *Line) (_ []byte, ok bool) {
	e := line.Call
	if e == nil || len(e.Keys)+len(e.Grants)+len(e.Networks)+len(e.Administrators) > 0 || line.Time.Location() != time.UTC ||
		*line != (Line{Number: line.Number, PreviousHash: line.PreviousHash, Time: line.Time, Call: e}) {
		return nil, false
	}
	text = strconv.AppendUint(append(text, `{"line":`...), line.Number, 10)
	text = hex.AppendEncode(append(text, `,"previous":"`...), line.PreviousHash[:])
	text, err := line.Time.AppendText(append(text, `","time":"`...))
	if err != nil {
		return nil, false
	}
	text, ok = append(text, '"'), true
	field := func(name, value string) {
		text, ok = append(append(append(append(text, name...), '"'), value...), '"'), ok && isPlain(value)
	}
	optional := func(name, value string) {
		if value != "" {
			field(name, value)
		}
	}
	field(`,"call":{"action":`, e.Action)
	field(`,"outcome":`, string(e.Outcome))
	optional(`,"code":`, e.Code)
	field(`,"caller":`, e.Caller)
	field(`,"name":`, e.Name)
	optional(`,"role":`, e.Role)
	optional(`,"person":`, e.Person)
	optional(`,"key":`, e.Key)
	optional(`,"alias":`, e.Alias)
	optional(`,"detail":`, e.Detail)
	field(`,"correlation":`, e.CorrelationID)
	field(`,"address":`, e.Address)
	if e.Microseconds != 0 {
		text = strconv.AppendInt(append(text, `,"microseconds":`...), e.Microseconds, 10)
	}
	return append(text, "}}\n"...), ok
}

// isPlain reports whether a text has only ASCII characters that JSON writes as they are.
func isPlain(text string) bool {
	for _, c := range []byte(text) {
		if c < ' ' || c > '~' || c == '"' || c == '\\' {
			return false
		}
	}
	return true
}
