// Package listcursor encodes the position at which a list goes on. A checksum over the position and
// the name of the list reveals a cursor that is cut off, mistyped, or from another list.
//
// The checksum has no key. A caller can read and forge a cursor, so it must never give access.
package listcursor

import (
	"encoding/base64"
	"fmt"
	"hash/crc32"
	"strings"
)

const (
	// Start is the cursor of the first page of every list.
	Start = "start"
	// MaxSize limits a cursor, in bytes. It has room for two names of 400 bytes.
	MaxSize = 2000
)

// Encode returns the cursor for a position in a list. It needs no escapes in a URL or a shell.
func Encode(list string, position ...string) string {
	parts := make([]string, len(position))
	for i, part := range position {
		parts[i] = base64.RawURLEncoding.EncodeToString([]byte(part))
	}
	text := strings.Join(parts, ".")
	return fmt.Sprintf("%s.%08x", text, crc32.ChecksumIEEE([]byte(list+" "+text)))
}

// Decode returns the count parts of the position in a cursor. For Start they are empty. For every
// other text that Encode does not return for this list they are empty too, and ok is false.
func Decode(list, cursor string, count int) (position []string, ok bool) {
	if parts := strings.SplitN(cursor, ".", count+1); len(parts) > count && len(cursor) <= MaxSize {
		for _, part := range parts[:count] {
			text, _ := base64.RawURLEncoding.DecodeString(part) // a malformed part encodes differently
			position = append(position, string(text))
		}
		if Encode(list, position...) == cursor {
			return position, true
		}
	}
	return make([]string, count), cursor == Start
}
