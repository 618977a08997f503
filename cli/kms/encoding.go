package kms

import (
	"bytes"
	"errors"
	"regexp"

	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

const flagEncoding = "import-encoding"

// Text that is long enough to encode a root key. Random bytes practically never match.
var (
	hexText    = regexp.MustCompile(`^\s*([0-9a-fA-F]\s*){32,}$`)
	base64Text = regexp.MustCompile(`^\s*([\w+/=-]\s*){22,}$`)
)

// decodeMaterial returns the key material in the content of --import, and clears content. Without
// --import-encoding it rejects text for a root key: 32 hex digits would pass for 32 bytes, and give
// another key than the user has.
func decodeMaterial(i *command.Invocation, content []byte, isRoot bool) (material []byte, err error) {
	defer clear(content)
	encoding := i.String(flagEncoding, "")
	switch encoding {
	case "hex":
		material, err = decodeText(content, textfile.Hex)
	case "base64":
		material, err = decodeText(content, textfile.Base64)
		if guessEncoding(content) == "hex" { // hex digits are valid base64 too
			beforeResult(i, func() {
				command.PrintWarning(i.Streams.Err, "the key material looks like hex, but was read as base64. "+
					"If it is hex, the cluster got other bytes than yours: import it again with --%s hex.", flagEncoding)
			})
		}
	case "", "raw":
		if guess := guessEncoding(content); guess != "" && encoding == "" && isRoot {
			return nil, i.UsageErrorf("the key material looks like %s text. To decode it, give --%s %[1]s. If these characters are the key itself, give --%[2]s raw", guess, flagEncoding)
		}
		material = bytes.Clone(content)
	default:
		return nil, i.UsageErrorf("--%s %s is not raw, hex or base64", flagEncoding, encoding)
	}
	if err != nil {
		return nil, i.UsageErrorf("the key material is not in %s: %v", encoding, err)
	}
	if len(material) > maxSent {
		clear(material)
		return nil, tooLargeError("the key material")
	}
	return material, nil
}

// guessEncoding returns hex or base64 if content is a text that can encode a root key, or else "".
func guessEncoding(content []byte) string {
	text, _ := textfile.Decode(content) // nil if it is no text
	defer clear(text)
	value, _ := textfile.Hex(text)
	defer clear(value)
	switch {
	case len(value) >= 16, hexText.Match(text):
		return "hex"
	case base64Text.Match(text):
		return "base64"
	}
	return ""
}

// decodeText returns the bytes that the content of a text file encodes. There is at least one.
func decodeText(content []byte, parse func([]byte) ([]byte, error)) ([]byte, error) {
	text, err := textfile.Decode(content)
	if err != nil {
		return nil, err
	}
	defer clear(text)
	value, err := parse(text)
	if err == nil && len(value) == 0 {
		err = errors.New("it is empty")
	}
	return value, err
}
