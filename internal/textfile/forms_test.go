package textfile

import (
	"encoding/base64"
	"encoding/pem"
	"os"
	"strings"
	"testing"

	"tumbler/tests/fixtures/authority"
)

func TestOtherFormsOfPEMAreReadOrNamed(t *testing.T) {
	own := authority.New(t).Issue("tumbler://node/1")
	content := func(path string) string {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	block := func(kind, der string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: []byte(der)}))
	}
	const explicit = "\x30\x09\x06\x07\x2a\x86\x48\xce\x3d\x01\x01"
	both := content(own.Cert) + content(own.Key)
	for n, c := range []struct{ input, says string }{
		{strings.Join(strings.Fields(both), " ") + "\n", ""},
		{strings.ReplaceAll(both, "\n", ""), ""},
		{strings.ReplaceAll(both, "\n", `\n`), ""},
		{base64.StdEncoding.EncodeToString([]byte(both)), ""},
		{block("TRUSTED CERTIFICATE", "a") + both, ""},
		{"# " + strings.ReplaceAll(both, "\n", " "), "no certificate"},
		{block("TRUSTED CERTIFICATE", "a"), "openssl x509"},
		{block("PKCS7", "a"), "openssl pkcs7"},
		{"\xfe\xed\xfe\xed\x00\x00\x00\x02", "keytool"},
		{content(own.Cert) + block("EC PRIVATE KEY", explicit), "named_curve"},
		{block("CERTIFICATE", explicit), "named_curve"},
		{explicit, "named_curve"},
	} {
		_, err := KeyPair([]byte(c.input), []byte(c.input))
		if (err == nil) != (c.says == "") || err != nil && !strings.Contains(err.Error(), c.says) {
			t.Errorf("input %d: the error is %v, want %q", n, err, c.says)
		}
	}
}

func TestNoWrongAccessKeyIsSent(t *testing.T) {
	const secret = "\naws_secret_access_key = b#/+"
	for _, c := range []struct{ input, says string }{
		{"aws_access_key_id = a  # checked" + secret + " ; too", ""},
		{`export AWS_ACCESS_KEY_ID="a" # "checked"` + secret, ""},
		{`export AWS_ACCESS_KEY_ID='a';` + secret, ""},
		{"aws_access_key_id\u00a0=\u00a0a" + secret, ""},
		{`{"AccessKey":{"UserName":"u","AccessKeyId":"a","SecretAccessKey":"b#/+"}}`, ""},
		{"ACCESSKEY\ta\t2026-12-29T03:00:00+00:00\tb#/+\tActive\tu\n", ""},
		{"[prod]\naws_access_key_id = a" + secret, ""},
		{"[default]\naws_access_key_id = a" + secret, ""}, // the only key: the command names its profile
		{"aws_access_key_id = a (new)" + secret, "blank"},
		{"Access key ID,Secret access key\na\x01,b\n", "invisible"},
		{"a\nb\u200bc\n", "invisible"},
	} {
		got, err := ParseAccessKey([]byte(c.input), "prod")
		if c.says == "" && (got.ID != "a" || got.Secret != "b#/+") ||
			c.says != "" && (err == nil || !strings.Contains(err.Error(), c.says)) {
			t.Errorf("%q gives %q, %v", c.input, got, err)
		}
	}
}

func TestTheOffsetsOfADumpAreNoBytes(t *testing.T) {
	for text, isDump := range map[string]bool{
		"000000 ab cd\n000002\n": true, "0000000 cdab\n0000002\n": true, "00000000: 6162  ab\n": true,
		"00000000 0000abcd": false, "00 00 ab": false, "00000000\nabcd": false,
	} {
		if got, err := Hex([]byte(text)); (err != nil) != isDump {
			t.Errorf("%q gives %x, %v", text, got, err)
		}
	}
}
