package auditcopy

import (
	"bytes"
	"encoding/json"
	"time"
)

// This file reads single fields of a line of an audit log (audit.Line). They are at fixed places,
// so that costs far less than decoding the line.

// LineNumber returns the number of a line, or 0 if the text does not begin as a line does.
func LineNumber(line []byte) (number uint64) {
	digits, ok := bytes.CutPrefix(line, []byte(`{"line":`))
	for i := 0; ok && i < min(len(digits), 19); i++ {
		switch c := digits[i]; {
		case c == ',':
			return number
		case c < '0' || c > '9':
			return 0
		default:
			number = 10*number + uint64(c-'0')
		}
	}
	return 0
}

// TimeText returns the time of a line as it is written there, or nil. rest follows the field.
func TimeText(line []byte) (text, rest []byte) {
	const within = 160 // bytes from the beginning of a line to the end of its time
	_, after, _ := bytes.Cut(line[:min(len(line), within)], []byte(`,"time":"`))
	text, rest, ok := bytes.Cut(after, []byte(`"`))
	if !ok {
		return nil, nil
	}
	return text, rest
}

// Time returns the time of a line, or the zero time. isClusterTime is false if the node did not
// know the cluster's time, so that the time may be far off.
func Time(line []byte) (at time.Time, isClusterTime bool) {
	text, rest := TimeText(line)
	if at.UnmarshalText(text) != nil {
		return time.Time{}, false
	}
	return at, !bytes.HasPrefix(rest, []byte(`,"machine`))
}

// NodeOf returns the number of the node in the first line of a file, or 0 for any other text.
func NodeOf(line []byte) uint32 {
	var first struct{ File struct{ Node uint32 } }
	_ = json.Unmarshal(line, &first) // then the number is 0
	return first.File.Node
}
