package textfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// boundary matches a line such as -----BEGIN CERTIFICATE-----, which `certutil -encode` writes for
// any data. All its characters are digits of the URL alphabet, or blanks.
var boundary = regexp.MustCompile(`-----(BEGIN|END) [A-Z0-9 ]+-----`)

// Base64 decodes base64 in the standard or the URL alphabet (RFC 4648, sections 4 and 5), with or
// without padding. It ignores white space, so the text may be folded or indented. It may stand
// between a BEGIN and an END line.
func Base64(text []byte) ([]byte, error) {
	if at := boundary.FindAllIndex(text, 3); at != nil {
		if len(at) != 2 || len(bytes.TrimFunc(text, isBlank)) != at[1][1]-at[0][0] {
			return nil, errors.New("it needs one BEGIN line and one END line, and nothing around them")
		}
		text = text[at[0][1]:at[1][0]]
	}
	digits := make([]byte, 0, len(text))
	defer func() { clear(digits) }()
	for n, c := range bytes.Runes(text) {
		switch {
		case isBlank(c):
		case c >= '0' && c <= '9', c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', strings.ContainsRune("+/-_=", c):
			digits = append(digits, byte(c))
		default:
			return nil, fmt.Errorf("character %d is not a digit of base64", n+1)
		}
	}
	encoding := base64.StdEncoding
	if bytes.ContainsAny(digits, "-_") {
		if encoding = base64.URLEncoding; bytes.ContainsAny(digits, "+/") {
			return nil, errors.New("it mixes the standard alphabet (+ and /) with the URL alphabet (- and _)")
		}
	}
	if len(digits)%4 != 0 && !bytes.Contains(digits, []byte("=")) {
		encoding = encoding.WithPadding(base64.NoPadding).Strict() // unused bits that are not zero show that the text was cut off
	}
	value, err := encoding.AppendDecode([]byte{}, digits)
	if err != nil {
		clear(value)
		return nil, errors.New("it is cut off, or its padding (=) is wrong")
	}
	return value, nil
}

// dumpStart matches the first offset in the output of od, hexdump or xxd, and the group of digits
// after it. Their lengths differ, unlike those of the groups of a value that begins with zeros.
var dumpStart = regexp.MustCompile(`^\s*(0{6,8}:?)[ \t]+([[:xdigit:]]+)`)

// Hex decodes hex digits in either case. It ignores white space. The bytes may have colons, commas
// or hyphens between them, and 0x before them.
func Hex(text []byte) ([]byte, error) {
	if m := dumpStart.FindSubmatch(text); m != nil && len(m[1]) != len(m[2]) {
		return nil, errors.New("its lines begin with offsets: write only the bytes, with `od -An -v -tx1` or `xxd -p`")
	}
	digits := make([]byte, 0, len(text))
	defer func() { clear(digits) }()
	characters := bytes.Runes(text)
	defer clear(characters)
	startsWord := true
	for n := 0; n < len(characters); n++ {
		c := characters[n]
		isPrefix := startsWord && c == '0' && n+1 < len(characters) && characters[n+1]|0x20 == 'x'
		switch startsWord = false; {
		case isBlank(c):
			startsWord = true
		case isPrefix, strings.ContainsRune(":,-", c):
			if len(digits)%2 != 0 { // in 1:2:ab, the digits would join to other bytes
				return nil, fmt.Errorf("the byte before character %d has only one digit, and needs two", n+1)
			}
			if startsWord = !isPrefix; isPrefix {
				n++
			}
		case strings.ContainsRune("0123456789abcdefABCDEF", c):
			digits = append(digits, byte(c))
		default:
			return nil, fmt.Errorf("character %d is not a hex digit", n+1)
		}
	}
	if len(digits)%2 != 0 {
		return nil, fmt.Errorf("it has %d digits, and each byte needs two", len(digits))
	}
	return hex.AppendDecode([]byte{}, digits)
}

// HexDigits returns hex in any spelling that Hex accepts as plain digits in lower case, and other
// text unchanged. It is for public values with a parser of their own, such as fingerprints.
func HexDigits(text string) []byte {
	value, err := Hex([]byte(text))
	if err != nil {
		return []byte(text)
	}
	return hex.AppendEncode(nil, value)
}
