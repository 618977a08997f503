package kms

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"regexp"

	"tumbler/cli/command"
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
	text := bytes.Join(bytes.Fields(content), nil)
	defer clear(text)
	encoding := i.String(flagEncoding, "")
	switch {
	case encoding == "hex":
		material, err = hex.AppendDecode(nil, text)
	case encoding == "base64":
		material, err = base64.StdEncoding.AppendDecode(nil, text)
	case encoding != "" && encoding != "raw":
		return nil, i.UsageErrorf("--%s %s is not raw, hex or base64", flagEncoding, encoding)
	case encoding == "" && isRoot && base64Text.Match(content):
		guess := "base64"
		if hexText.Match(content) {
			guess = "hex"
		}
		return nil, i.UsageErrorf("the key material looks like %s text. To decode it, give --%s %[1]s. If these characters are the key itself, give --%[2]s raw", guess, flagEncoding)
	default:
		return bytes.Clone(content), nil
	}
	if err != nil || len(material) == 0 { // err would quote key material
		clear(material)
		return nil, i.UsageErrorf("the key material is not in %s", encoding)
	}
	return material, nil
}
