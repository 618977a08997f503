package cli

import (
	"bytes"
	"crypto/x509"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"unicode/utf16"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/internal/remote/bucket"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/authority"
	"tumbler/tests/fixtures/level"
)

// variant is another way to save the same content.
type variant struct {
	name string
	of   func(clean string) string
}

func replacing(name, pattern, with string) variant {
	return variant{name, func(s string) string { return regexp.MustCompile(pattern).ReplaceAllString(s, with) }}
}

func inUTF16(name, mark string, order binary.AppendByteOrder) variant {
	return variant{name, func(s string) string {
		var data []byte
		for _, unit := range utf16.Encode([]rune(mark + strings.ReplaceAll(s, "\n", "\r\n"))) {
			data = order.AppendUint16(data, unit)
		}
		return string(data)
	}}
}

// The variants of every text, and those of each kind of content.
var (
	textVariants = []variant{
		replacing("clean", `^`, ""),
		replacing("byte order mark", `^`, "\ufeff"),
		replacing("a mark on each line", `(?m)^(.)`, "\ufeff$1"),
		replacing("CRLF", `\n`, "\r\n"),
		replacing("no last line end", `\n$`, ""),
		replacing("empty lines", `(?m)^(.*\n)`, "\n$1\n"),
		inUTF16("UTF-16 of PowerShell", "\ufeff", binary.LittleEndian),
		inUTF16("UTF-16, big-endian", "\ufeff", binary.BigEndian),
		inUTF16("UTF-16 without a mark", "", binary.LittleEndian),
	}
	blankVariants = []variant{replacing("indented", `(?m)^(.)`, "    $1"), replacing("blanks at the ends", `\n`, "  \n")}
	inDER         = variant{"DER", func(s string) string { block, _ := pem.Decode([]byte(s)); return string(block.Bytes) }}
	unpadded      = replacing("no padding", `=+`, "")
	urlAlphabet   = variant{"URL alphabet", strings.NewReplacer("+", "-", "/", "_").Replace}
	folded        = replacing("folded", `(.{7})`, "$1\n  ")
	base64Forms   = []variant{unpadded, urlAlphabet, folded}
	hexForms      = []variant{
		folded, {"capitals", strings.ToUpper}, replacing("0x", `^`, "0x"), replacing("colons", `(\w\w)\B`, "$1:"), replacing("as in C", `(\w\w)`, "0x$1, "),
	}
	accessKeyForms = []variant{
		replacing("CSV of the console", `(.*)\n(.*)\n`, "\ufeffAccess key ID,Secret access key\r\n$1,$2\r\n"),
		replacing("CSV of a spreadsheet", `(.*)\n(.*)\n`, "User name;Access key ID;Secret access key\nshop;\"$1\";\"$2\"\n;;\n"),
		replacing("~/.aws/credentials", `(.*)\n(.*)\n`, "# ours\n[default]\naws_secret_access_key = $2\naws_access_key_id=$1\nregion = eu-west-2\n"),
		replacing("variables", `(.*)\n(.*)\n`, "export AWS_ACCESS_KEY_ID=\"$1\"\nAWS_SECRET_ACCESS_KEY='$2'\n"),
		replacing("JSON", `(.*)\n(.*)\n`, "{\n  \"AccessKey\": {\n    \"AccessKeyId\": \"$1\",\n    \"SecretAccessKey\": \"$2\"\n  }\n}\n"),
	}
)

// fileReader is something that reads a file which a person brings.
type fileReader struct {
	name, clean string
	read        func(path string) string // returns what was printed or sent
	want        string                   // a part of that
	forms       []variant                // besides textVariants and blankVariants
	keepsBlanks bool
}

// TestEveryReaderTakesEveryVariant gives each reader of files the same content as editors, shells
// and other tools save it. TestFilesOfPeopleHaveOneReader in tests/layers finds new readers.
func TestEveryReaderTakesEveryVariant(t *testing.T) {
	level.CI(t)
	for name, readers := range map[string]func(*testing.T) []fileReader{
		"clients": readersOfClients, "administrators": readersOfAdministrators, "nodes": readersOfNodes, "cards": readersForCards,
		"services": readersForServices, "signing": readersForASigningService, "directories": readersOfDirectories, "API keys": readersThatCheckAPIKeys,
		"format 0": readersOfFormat0,
	} {
		t.Run(name, func(t *testing.T) { feedVariants(t, readers(t)) })
	}
}

func feedVariants(t *testing.T, readers []fileReader) {
	for _, r := range readers {
		variants := slices.Concat(textVariants, r.forms)
		if !r.keepsBlanks {
			variants = append(variants, blankVariants...)
		}
		for _, v := range variants {
			if got := r.read(writeTemporary(t, v.of(r.clean))); !strings.Contains(got, r.want) {
				t.Errorf("%s, %s: the result lacks %q:\n%s", r.name, v.name, r.want, got)
				break // the other variants would mostly repeat this
			}
		}
	}
}

func writeTemporary(t *testing.T, content string) string {
	path := filepath.Join(t.TempDir(), "file")
	mustWrite(t, path, content)
	return path
}

// reading returns a function that runs a command with a path in place of FILE.
func (f *fakeNode) reading(line string) func(path string) string {
	return func(path string) string {
		code, out, errs := f.run(f.t.Context(), "", strings.Fields(strings.ReplaceAll(line, "FILE", path))...)
		return fmt.Sprintf("%s%sexit code %d", out, errs, code)
	}
}

const succeeds = "exit code 0"

func readersOfClients(t *testing.T) []fileReader {
	f := newFakeNode(t)
	f.serveKMS()
	f.env["TUMBLER_SO_PIN"] = "87654321"
	f.mux.HandleFunc("GET /api/v4/vaults", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"total_count":1,"vaults":[{"id":"`+testInstance+`","name":"shop"}]}`)
	})
	f.mux.HandleFunc("GET /api/v4/vaults/{id}", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"id":"`+testInstance+`","name":"shop"}`)
	})
	f.mux.HandleFunc("GET /api/v2/kmip_adapters/shop", func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, `{"resources":[{"id":"`+testInstance+`","name":"shop"}]}`)
	})
	var body atomic.Value
	f.mux.HandleFunc("POST /", func(w http.ResponseWriter, r *http.Request) {
		data, _ := io.ReadAll(r.Body)
		body.Store(string(data))
		w.WriteHeader(http.StatusBadRequest)
	})
	sending := func(line string) func(string) string {
		return func(path string) string {
			body.Store("")
			return f.reading(line)(path) + body.Load().(string)
		}
	}
	content := func(variable string) string { return string(mustRead(t, f.env[variable])) }
	ca, der := content(command.EnvCA), []variant{inDER}
	caFirst := variant{"the CA first", func(s string) string { return strings.TrimSpace(ca) + s }}
	const material, restore = "++++AQIDBAUGBwgJEP///w==", "kms key restore orders --output json --import "
	const keystore = "keystore create far --type "
	return []fileReader{
		{name: "--ca", clean: ca, read: f.reading("kms key list --ca FILE"), want: succeeds, forms: der},
		{name: "--cert", clean: content(command.EnvCert), read: sending("cluster join --member a:1 --cert FILE --token-file " + writeTemporary(t, "a-token")),
			want: "a-token", forms: []variant{inDER, caFirst}},
		{name: "--key", clean: content(command.EnvKey), read: sending("cluster join --member a:1 --key FILE --token-file " + writeTemporary(t, "a-token")),
			want: "a-token", forms: der},
		{name: "--token-file", clean: "a-token\n", read: sending("cluster join --member a:1 --token-file FILE"), want: `"a-token"`},
		{name: "--client-ca", clean: ca, read: sending("kms issuer add mesh --client-ca FILE"), want: strings.Split(ca, "\n")[1], forms: der},
		{name: "--certificate of a KMIP client", clean: content(command.EnvCert), read: sending("kmip client add --adapter shop db1 --certificate FILE"),
			want:  `"certificate":"` + strings.ReplaceAll(content(command.EnvCert), "\n", `\n`) + `"`,
			forms: []variant{inDER, caFirst, {"with its key", func(s string) string { return content(command.EnvKey) + s }}}},
		{name: "--keys", clean: "{\"keys\": [\"marked\"]}\n", read: sending("kms issuer add ci --keys FILE"), want: "marked"},
		{name: "--api-key-file", clean: "the-secret\n", read: f.reading("kms key list --api-key-file FILE"), want: succeeds},
		{name: "--import in base64", clean: material + "\n", read: f.reading(restore + "FILE --import-encoding base64"), want: material, forms: base64Forms},
		{name: "--import in hex", clean: "fbefbe01020304050607080910ffffff\n", read: f.reading(restore + "FILE --import-encoding hex"), want: material, forms: hexForms},
		{name: "--import without an encoding", clean: "fbefbe01020304050607080910ffffff\n", read: f.reading("kms key create --name one --import FILE"),
			want: "looks like hex", forms: hexForms},
		{name: "--ciphertext", clean: material + "\n", read: f.reading(restore + writeTemporary(t, "raw") + " --ciphertext FILE"), want: material, forms: base64Forms},
		{name: "unwrap --in", clean: base64.StdEncoding.EncodeToString([]byte("|a note???>>>")) + "\n", read: f.reading("kms key unwrap orders --in FILE"),
			want: "a note???>>>" + succeeds, forms: base64Forms},
		{name: "--bulk", clean: `{"name":"one"}` + "\n" + `{"name":"Schlüssel","payload":"` + material + `"}` + "\n", read: sending("kms import --bulk FILE"),
			want: material, forms: []variant{unpadded, urlAlphabet}},
		{name: "old ciphertexts", clean: `{"key":"orders","ciphertext":"AQID","aad":["Größe"]}` + "\n", read: sending("migrate remember FILE"), want: `"AQID","aad":["Größe"]`},
		{name: "old blobs", clean: strings.Repeat(`{"name":"Größe","blob":"`+material+`"}`+"\n", 2), read: f.reading("migrate grep11 --dry-run FILE"), want: `has the name "Größe" too`},
		{name: "--pin-file", clean: "123456\n", read: sending("pkcs11 token create web --pin-file FILE"), want: `"123456"`},
		{name: "the access key of a keystore", clean: "AKIAEXAMPLE\nthe/secret+1\n", read: sending(keystore + "aws --region eu-west-2 --credentials-file FILE"),
			want: `"AKIAEXAMPLE","aws_secret_access_key":"the/secret+1"`, forms: accessKeyForms},
		{name: "the API key of a keystore", clean: "far-secret\n", want: `"far-secret"`,
			read: sending(keystore + "kms --endpoint https://a:1 --remote-instance " + testInstance + " --credentials-file FILE")},
		{name: "the PIN of a keystore", clean: "123456\n", read: sending(keystore + "pkcs11 --module m --token t --credentials-file FILE"), want: `"123456"`, keepsBlanks: true},
		{name: "--endpoint-ca", clean: ca, want: strings.ReplaceAll(ca, "\n", `\n`), forms: der,
			read: sending(keystore + "aws --region eu-west-2 --endpoint-ca FILE --credentials-file " + writeTemporary(t, "id\nsecret"))},
	}
}

func readersOfAdministrators(t *testing.T) []fileReader {
	f := newFakeCluster(t, 1, 1)
	f.mustInit()
	evidence := mustRead(t, f.writeReceipt(f.rotationEvidence()))
	receipt := pem.EncodeToMemory(&pem.Block{Type: "TUMBLER RECEIPT", Headers: map[string]string{"State": "complete"}, Bytes: evidence})
	receiptInJSON, err := json.MarshalIndent(client.Receipt{Evidence: evidence}, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	// Each run has a new workstation, since a command would find what an earlier run has made.
	other := newFakeNode(t)
	other.env["TUMBLER_KEYPART_PASSWORD"] = testPassword
	afresh := func(lines ...string) func(string) string {
		return func(path string) (out string) {
			other.env[workstation.EnvDir] = filepath.Join(t.TempDir(), "tke")
			for _, line := range lines {
				out = other.reading(line)(path)
			}
			return out
		}
	}
	const password, add, open = "quince-Caf\u00e9-58-heron-wick\n", "tke sigkey-add --name Ines --password-file ", "tke sigkey-sel --keynum 1 --password-file "
	typed, decomposed := writeTemporary(t, password), []variant{replacing("separate accent", "\u00e9", "e\u0301")}
	return []fileReader{
		{name: "a new password", clean: password, read: afresh(add+"FILE", open+typed), want: succeeds, forms: decomposed},
		{name: "an existing password", clean: password, read: afresh(add+typed, open+"FILE"), want: succeeds, forms: decomposed},
		{name: "--value-file", clean: fmt.Sprintf("%x\n", partValue(1)), read: afresh("tke mk-add --value --description one --output json --value-file FILE"),
			want: patternOf(1).String(), forms: hexForms},
		{name: "--fingerprints", clean: string(mustRead(t, f.writeFingerprints())), want: succeeds, read: func(path string) string {
			fresh := newFakeCluster(t, 1, 1)
			fresh.env[signing.EnvSigKeyPassword], fresh.rotation = testPassword, client.RotationStatus{State: client.StateComplete}
			return fresh.reading("tke auto-init --signature-threshold 1 --revocation-threshold 1 --administrators 2 --name Alice --name Bob --yes --fingerprints FILE")(path)
		}},
		{name: "a receipt", clean: string(receipt), read: f.reading("tke rotation receipt --verify FILE"), want: succeeds, forms: []variant{inDER}},
		{name: "a receipt in JSON", clean: string(receiptInJSON) + "\n", read: f.reading("tke rotation receipt --verify FILE"), want: succeeds},
		{name: "an invitation", clean: "{\n\"format\": \"tumbler-invitation-9\"\n}\n", read: other.reading("setup FILE --no-start --config-dir " + t.TempDir()), want: "it has format 9"},
	}
}

func readersOfNodes(t *testing.T) []fileReader {
	f, files := newFakeNode(t), authority.New(t).Issue("tumbler://node/1", x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
	content := func(path string) string { return string(mustRead(t, path)) }
	key := base64.StdEncoding.EncodeToString(bytes.Repeat([]byte{0xfb}, 32)) + "\n"
	sealingKey, webhookSecret := writeTemporary(t, key), writeTemporary(t, "whsec_"+key)
	config := fmt.Sprintf("instance: %s\nnumber: 1\nrole: operational\ndata_dir: data\ntls:\n  ca: %s\n  cert: %s\n  key: %s\nsealing:\n  key_file: %s\n"+
		"webhooks:\n  - url: \"https://localhost/\"\n    secret_file: %s\n", testInstance, files.CA, files.Cert, files.Key, sealingKey, webhookSecret)
	check := func(path string) string {
		out, _, _ := strings.Cut(f.reading("node run --check --config FILE")(path), "Correct the files") // that is only a warning
		return out
	}
	inPlaceOf := func(clean string) func(string) string {
		return func(path string) string { return check(writeTemporary(t, strings.Replace(config, clean, path, 1))) }
	}
	spare := filepath.Join(t.TempDir(), "spare")
	f.reading("node spare-key FILE")(spare)
	asSpareKey := func(path string) string { return inPlaceOf(sealingKey)(sealingKey + "\n  spare_public_key: " + path) }
	checkWith := func(lines string) func(string) string {
		return func(path string) string { return check(writeTemporary(t, config+lines+path)) }
	}
	module := func(path string) string { return fmt.Sprint(moduleclient.ReadConfig(path)) }
	moduleWith := func(lines string) func(string) string {
		return func(path string) string { return module(writeTemporary(t, "nodes: [\"a:1\"]\n"+lines+path)) }
	}
	var authorization atomic.Value
	s3 := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { authorization.Store(r.Header.Get("Authorization")) }))
	t.Cleanup(s3.Close)
	listBucket := func(path string) string {
		authorization.Store("")
		b, err := bucket.Open(bucket.Config{Endpoint: s3.URL, Name: "backups", CredentialsFile: path})
		if err == nil {
			_, err = b.List(t.Context(), "")
		}
		return fmt.Sprint(authorization.Load(), err)
	}
	const sink = "audit_sinks:\n  - name: siem\n    type: http\n    address: https://localhost/\n    "
	der, oneLine := []variant{inDER}, []variant{unpadded, urlAlphabet}
	caFirst := variant{"the CA first", func(s string) string { return content(files.CA) + s }}
	return []fileReader{
		{name: "node.yaml", clean: config, read: check, want: succeeds},
		{name: "tls.ca", clean: content(files.CA), read: inPlaceOf(files.CA), want: succeeds, forms: der},
		{name: "tls.cert", clean: content(files.Cert), read: inPlaceOf(files.Cert), want: succeeds, forms: []variant{inDER, caFirst}},
		{name: "tls.key", clean: content(files.Key), read: inPlaceOf(files.Key), want: succeeds, forms: der},
		{name: "sealing.key_file", clean: key, read: inPlaceOf(sealingKey), want: succeeds, forms: oneLine},
		{name: "sealing.spare_public_key", clean: content(spare + ".pub"), read: asSpareKey, want: succeeds},
		{name: "the secret half of a spare key", clean: content(spare + ".key"), read: inPlaceOf(sealingKey), want: succeeds},
		{name: "webhooks.secret_file", clean: "whsec_" + key, read: inPlaceOf(webhookSecret), want: succeeds, forms: oneLine},
		{name: "webhooks.ca", clean: content(files.CA), read: checkWith("    ca: "), want: succeeds, forms: der},
		{name: "audit_sinks.ca", clean: content(files.CA), read: checkWith(sink + "ca: "), want: succeeds, forms: der},
		{name: "audit_sinks.cert", clean: content(files.Cert), read: checkWith(sink + "key: " + files.Key + "\n    cert: "), want: succeeds, forms: der},
		{name: "audit_sinks.key", clean: content(files.Key), read: checkWith(sink + "cert: " + files.Cert + "\n    key: "), want: succeeds, forms: der},
		{name: "audit_sinks.token_file", clean: "a-token\n", read: checkWith(sink + "token_file: "), want: succeeds},
		{name: "keystores.ca", clean: content(files.CA), read: checkWith("keystores:\n  ca: "), want: succeeds, forms: der},
		{name: "the access key of a bucket", clean: "AKIAEXAMPLE\nthe/secret+1\n", read: listBucket, want: "Credential=AKIAEXAMPLE/", forms: accessKeyForms},
		{name: "pkcs11.yaml", clean: "nodes:\n  - a:1\napi_key: the-secret\n", read: module, want: "{[a:1]  {the-secret   }"},
		{name: "api_key_file of the module", clean: "the-secret\n", read: moduleWith("api_key_file: "), want: "{the-secret   }"},
		{name: "so.api_key_file of the module", clean: "the-secret\n", read: moduleWith("api_key: a\nso:\n  api_key_file: "), want: "{the-secret   }"},
		{name: "ca of the module", clean: content(files.CA), read: moduleWith("api_key: a\nca: "), want: strings.TrimSpace(content(files.CA)), forms: der},
	}
}

// TestBinaryInputIsNotChanged gives commands bytes that look like the beginning of a text.
func TestBinaryInputIsNotChanged(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	for _, data := range []string{"\ufeff a\r\n\r\n", "\xff\xfea\x00\r\x00\n\x00", "\xfe\xff\x00"} {
		if got := f.mustRun(f.mustRun(data, "kms", "key", "wrap", "orders", "--in", "-"), "kms", "key", "unwrap", "orders"); got != data {
			t.Errorf("%q was wrapped as %q", data, got)
		}
		f.mustPrint(base64.StdEncoding.EncodeToString([]byte(data)), data, "kms", "key", "restore", "orders", "--import", "-", "--output", "json")
	}
}

func TestANewPINMustBeWhatPeopleType(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	for pin, says := range map[string]string{"cafe\u0301-12": "accent", "123\u200b456": "U+200B", "123\n456": "U+000A"} {
		file := writeTemporary(t, pin)
		f.mustExit(command.ExitUsage, says, "", "pkcs11", "token", "create", "web", "--so-pin-file", file, "--pin-file", file)
	}
}
