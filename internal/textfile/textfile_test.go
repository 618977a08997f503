package textfile

import (
	"bytes"
	"encoding/base64"
	"encoding/hex"
	"encoding/pem"
	"io/fs"
	"os"
	"strings"
	"testing"

	"tumbler/tests/fixtures/authority"
)

// TestEveryReaderTakesEveryVariant in package cli has the inputs that are accepted.

func TestErrorsNameTheCause(t *testing.T) {
	ca := authority.New(t)
	own, other := ca.Issue("tumbler://node/1"), ca.Issue("tumbler://node/2")
	content := func(path string) string {
		data, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(data)
	}
	block := func(kind string, headers map[string]string) string {
		return string(pem.EncodeToMemory(&pem.Block{Type: kind, Headers: headers, Bytes: []byte("hidden")}))
	}
	withKey := func(key []byte) ([]byte, error) { _, err := KeyPair([]byte(content(own.Cert)), key); return nil, err }
	withCertificate := func(c []byte) ([]byte, error) { _, err := KeyPair(c, []byte(content(own.Key))); return nil, err }
	accessKey := func(text []byte) ([]byte, error) { _, err := ParseAccessKey(text, "default"); return nil, err }
	for _, tc := range []struct {
		parse       func([]byte) ([]byte, error)
		input, says string
	}{
		{Decode, "\xff\xfea\x00\n", "UTF-16"},
		{Decode, "\xff\xfe\x00\xd8", "UTF-16"},
		{Decode, "\xff\xfe\x00\xd8a\x00", "UTF-16"},
		{Decode, "\xff\xfe\x00\x00a\x00\x00\x00", "UTF-32"},
		{Base64, "hidden!", "character 7"},
		{Base64, "hidden+_", "mixes"},
		{Base64, "hidden=", "padding"},
		{Base64, "hidden", "cut off"},
		{Hex, "abhidden", "character 3"},
		{Hex, "abc", "3 digits"},
		{Hex, "1:2:ab", "only one digit"},
		{Hex, "0x1 0x2", "only one digit"},
		{withKey, block("ENCRYPTED PRIVATE KEY", nil), "passphrase"},
		{withKey, block("RSA PRIVATE KEY", map[string]string{"Proc-Type": "4,ENCRYPTED"}), "passphrase"},
		{withKey, block("PRIVATE KEY", nil), "damaged"},
		{withKey, "\x30\x03\x02\x01\x03", "openssl pkcs12"},
		{withKey, content(own.Cert), `no private key, but a PEM block of the type "CERTIFICATE"`},
		{withKey, content(other.Key), "does not match"},
		{withCertificate, block("CERTIFICATE REQUEST", nil), "CERTIFICATE REQUEST"},
		{withCertificate, block("CERTIFICATE", nil), "not a valid certificate"},
		{withCertificate, content(own.Cert)[:200], "incomplete"},
		{accessKey, "hidden\n", "has 1 line"},
		{accessKey, "User name,Password\nshop,hidden\n", "no access key"},
		{accessKey, "[default]\naws_secret_access_key = hidden\n", "no access key"},
		{accessKey, "Access key ID,Secret access key\na,hidden\nb,hidden\n", "several"},
		{accessKey, "[a]\naws_access_key_id = a\n[b]\naws_access_key_id = b\n", "several"},
	} {
		_, err := tc.parse([]byte(tc.input))
		if err == nil || !strings.Contains(err.Error(), tc.says) || strings.Contains(err.Error(), "hidden") || strings.Contains(err.Error(), "asn1") {
			t.Errorf("%q: the error should say %q, and nothing of the content: %v", tc.input, tc.says, err)
		}
	}
}

func TestTheProfileChoosesTheAccessKey(t *testing.T) {
	const text = "[shop]\naws_access_key_id = a\naws_secret_access_key = b\n[default]\naws_access_key_id = c\naws_secret_access_key = d=\naws_session_token = e\n"
	for profile, want := range map[string]AccessKey{"shop": {"a", "b", "", "shop"}, "default": {"c", "d=", "e", "default"}, "": {}} {
		if got, _ := ParseAccessKey([]byte(text), profile); got != want {
			t.Errorf("profile %q: got %v, want %v", profile, got, want)
		}
	}
}

func TestAKubernetesSecretIsNotTakenUndecoded(t *testing.T) {
	const values = "\n  AWS_ACCESS_KEY_ID: YQ==\n  AWS_SECRET_ACCESS_KEY: Yg==\n"
	for text, rejected := range map[string]bool{
		"kind: Secret\ndata:" + values:             true,
		`"data": {` + values + `"kind": "Secret",`: true,
		"kind: Secret\nstringData:" + values:       false,
		"data:" + values:                           false,
	} {
		if _, err := ParseAccessKey([]byte(text), ""); (err != nil) != rejected {
			t.Errorf("%q: %v", text, err)
		}
	}
}

func TestBase64BetweenBeginAndEnd(t *testing.T) {
	const begin, end = "-----BEGIN CERTIFICATE-----\r\n", "\r\n-----END CERTIFICATE-----\r\n"
	const block = begin + "YWJj" + end
	if got, err := Base64([]byte(block)); string(got) != "abc" {
		t.Errorf("got %q, %v", got, err)
	}
	for _, text := range []string{block + block, begin + "YWJj", "YWJj" + end} {
		if got, err := Base64([]byte(text)); err == nil || !strings.Contains(err.Error(), "BEGIN") {
			t.Errorf("%q gives %q, %v", text, got, err)
		}
	}
}

func TestOnlyTheGroupMayReadASecretToo(t *testing.T) {
	for mode, allowed := range map[fs.FileMode]bool{0o400: true, 0o600: true, 0o440: true, 0o640: true, 0o660: false, 0o604: false, 0o602: false} {
		if err := CheckPrivate("file", mode); (err == nil) != allowed {
			t.Errorf("mode %04o: %v", mode, err)
		}
	}
}

func TestAnEndlessFileIsRejected(t *testing.T) {
	if _, err := Read("/dev/zero"); err == nil || !strings.Contains(err.Error(), "16 MiB") {
		t.Error(err)
	}
}

// FuzzText checks that no parser panics, that a clean text stays as it is, and that base64 and hex
// give back the bytes that they encode.
func FuzzText(f *testing.F) {
	for _, seed := range []string{
		"a\nb\n", "\xff\xfe=\xd8\x00\xde", "0x", "AA==", "\x30\x00", "Access key ID,Secret access key\n\"a", "-----BEGIN PRIVATE KEY-----\n-----END PRIVATE KEY-----",
	} {
		f.Add([]byte(seed))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		_, _ = Certificates(data)
		_, _ = PrivateKey(data)
		_, _ = ParseAccessKey(data, "default")
		_, _ = Base64(data)
		_, _ = Hex(data)
		if text, _ := Decode(data); !bytes.ContainsAny(data, "\r\x00\xff"+Mark) && !bytes.Equal(text, data) {
			t.Errorf("%q became %q", data, text)
		}
		for _, encoding := range []*base64.Encoding{base64.StdEncoding, base64.RawStdEncoding, base64.URLEncoding, base64.RawURLEncoding} {
			if got, err := Base64(encoding.AppendEncode(nil, data)); err != nil || !bytes.Equal(got, data) {
				t.Errorf("the base64 of %x gives %x, %v", data, got, err)
			}
		}
		if got, err := Hex(hex.AppendEncode(nil, data)); err != nil || !bytes.Equal(got, data) {
			t.Errorf("the hex of %x gives %x, %v", data, got, err)
		}
	})
}
