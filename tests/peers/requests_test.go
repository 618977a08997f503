package peers_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/internal/format/transitkey"
)

// Each line of testdata/*.requests goes to both servers:
//
//	[!] [HEADER:VALUE] METHOD PATH [BODY] [=> NAME=FIELD…] [== FIELD=VALUE] [# DIFFERENCE]
//
// With ! Vault must refuse the request, and otherwise accept it. => stores a field of each answer,
// and == says what a field must be. A FIELD is below data. $NAME is what this server has returned,
// and $~NAME what the other one has. The answers must be equal, unless the line names the entry in
// the manual that says why not. `for NAME in WORD…` repeats the indented lines after it.
var line = regexp.MustCompile(`^(! )?(?:([\w-]+):(\S*) )?([A-Z]+) (\S+) ?(.*?)(?: ?=> (.*?))?(?: ?== (\S+?)=(\S*))?(?: +# (.+))?$`)

const (
	manual = "../../docs/use/transit.md"
	// These two differences need no remark in a line.
	otherStatus = "Status of mistakes"
	otherTexts  = "Texts"
)

type comparison struct {
	*testing.T
	servers     [2]*server           // Vault first
	values      [2]map[string]string // by name
	differences map[string]bool
	sent        []string // "METHOD PATH BODY"
}

func compareRequests(t *testing.T, vault, tumbler *server) {
	c := &comparison{T: t, servers: [2]*server{vault, tumbler}, differences: map[string]bool{otherTexts: true}}
	material := newMaterial(t)
	for i, s := range c.servers {
		s.must(t, "POST", "sys/mounts/m", `{"type":"transit"}`)
		c.values[i] = material.valuesFor(t, s)
	}
	files, err := filepath.Glob("testdata/*.requests")
	require.NoError(t, err)
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		for _, request := range unroll(strings.Split(string(text), "\n")) {
			c.compare(request)
		}
	}
	t.Logf("%d requests, and %d kinds of differences", len(c.sent), len(c.differences))
	c.checkAllPathsAndParameters()
	assert.Equal(t, slices.Sorted(maps.Keys(c.differences)), listedDifferences(t), "the list in %s", manual)
}

// unroll returns the lines without comments and loops.
func unroll(lines []string) (requests []string) {
	for i := 0; i < len(lines); i++ {
		switch words := strings.Fields(lines[i]); {
		case len(words) == 0 || words[0] == "#":
		case words[0] == "for":
			var body []string
			for ; i+1 < len(lines) && strings.HasPrefix(lines[i+1], "\t"); i++ {
				body = append(body, lines[i+1][1:])
			}
			for _, word := range words[3:] {
				requests = append(requests, unroll(strings.Split(strings.ReplaceAll(strings.Join(body, "\n"), "<"+words[1]+">", word), "\n"))...)
			}
		default:
			requests = append(requests, lines[i])
		}
	}
	return requests
}

var variable = regexp.MustCompile(`\$(~?)([\w-]+)`)

func (c *comparison) expand(side int, text string) string {
	return variable.ReplaceAllStringFunc(text, func(name string) string {
		name, isOthers := strings.CutPrefix(name[1:], "~")
		value, ok := c.values[side][name]
		if isOthers {
			value, ok = c.values[1-side][name]
		}
		assert.True(c, ok, "$%s has no value in %s", name, text)
		quoted, _ := json.Marshal(value)
		return string(quoted[1 : len(quoted)-1])
	})
}

func (c *comparison) compare(request string) {
	m := line.FindStringSubmatch(request)
	require.NotNil(c, m, "cannot read %q", request)
	isBad, header, value, method, path, body, stores, field, want, difference := m[1] != "", m[2], m[3], m[4], m[5], m[6], m[7], m[8], m[9], m[10]
	c.sent = append(c.sent, method+" "+path+" "+body)
	var answers [2]answer
	for i, s := range c.servers {
		var headers []string
		if header != "" {
			headers = []string{header, c.expand(i, value)}
		}
		var err error
		answers[i], err = s.send(method, c.expand(i, path), c.expand(i, body), headers...)
		assert.NoError(c, err, request)
	}
	for i, a := range answers { // only now, since $~NAME must have its old value for both
		data := answer{body: a.body}
		if inner, ok := a.at("data").(map[string]any); ok {
			data.body = inner
		}
		for store := range strings.FieldsSeq(stores) {
			name, field, _ := strings.Cut(store, "=")
			c.values[i][name] = fmt.Sprint(data.at(field))
		}
		if field != "" {
			assert.Equal(c, c.expand(i, want), fmt.Sprint(data.at(field)), "%s: server %d says %v", request, i, a)
		}
	}
	vault, tumbler := answers[0], answers[1]
	assert.Equal(c, isBad, vault.status >= http.StatusBadRequest, "%s: Vault says %.300s", request, fmt.Sprint(vault))
	if vault.status == http.StatusInternalServerError && tumbler.status == http.StatusBadRequest {
		vault.status, c.differences[otherStatus] = tumbler.status, true
	}
	switch a, b := vault.comparable(), tumbler.comparable(); {
	case difference != "":
		c.differences[difference] = true
		assert.NotEqual(c, a, b, "%s: there is no difference", request)
	case !slices.Equal(a, b):
		only := func(a, b []string) []string {
			return slices.DeleteFunc(slices.Clone(a), func(s string) bool { return slices.Contains(b, s) })
		}
		c.Errorf("%.300s\n  only Vault:   %.600q %.300v\n  only Tumbler: %.600q %.300v", request, only(a, b), vault.at("errors"), only(b, a), tumbler.at("errors"))
	}
}

// Of some fields only the length must be equal, and of others only the type.
var (
	sameLength = regexp.MustCompile(`\.(ciphertext|hmac|random_bytes|public_?key)$|^\.data\.keys\.\d+$`)
	sameType   = regexp.MustCompile(`\.(request_id|signature|backup|errors\.0|error|uuid|accessor|client_token|id|running_plugin_version|` +
		`cluster_(id|name)|build_date|storage_type|\w*time(_utc)?|ttl|lease_duration)$|^\.(version|type|t|n)$`)
	versionPrefix = regexp.MustCompile(`^vault:v\d+:`)
	roleOrName    = regexp.MustCompile(`policies(\.\d+)?$`)
)

// comparable returns the status, and a line for each field.
func (a answer) comparable() []string {
	lines := []string{fmt.Sprint("status ", a.status)}
	_, isDataKey := a.at("data.ciphertext").(string)
	var walk func(path string, value any)
	walk = func(path string, value any) {
		text, isText := value.(string)
		switch v := value.(type) {
		case map[string]any:
			for name, inner := range v {
				walk(path+"."+name, inner)
			}
			value = "{}"
		case []any:
			for i, inner := range v {
				walk(path+"."+strconv.Itoa(i), inner)
			}
			value = "[]"
		}
		switch {
		case roleOrName.MatchString(path):
			return
		case strings.HasPrefix(path, ".warnings"): // other warnings are texts of each server
			if !strings.HasPrefix(text, "Endpoint ") {
				return
			}
			path, value = "warning", slices.Sorted(strings.FieldsSeq(strings.NewReplacer("[", "", "]", "").Replace(text))) // Vault lists fields in any order
		case isText && (sameLength.MatchString(path) || isDataKey && path == ".data.plaintext") && !strings.Contains(text, "RSA PRIVATE"):
			value = fmt.Sprint(versionPrefix.FindString(text), len(text), " bytes")
		case sameType.MatchString(path) || sameLength.MatchString(path):
			value = fmt.Sprintf("%s%T", versionPrefix.FindString(text), value)
		}
		lines = append(lines, fmt.Sprint(path, ": ", value))
	}
	walk("", a.body)
	slices.Sort(lines)
	return lines
}

// checkAllPathsAndParameters fails unless a request has had each method, path and parameter in
// Vault's own description of its transit engine.
func (c *comparison) checkAllPathsAndParameters() {
	api := c.servers[0].must(c.T, "GET", "m/?help=1", "")
	paths, _ := api.at("openapi.paths").(map[string]any)
	require.Greater(c, len(paths), 30)
	for path, described := range paths {
		pattern := regexp.MustCompile(`\{\w+\}`).ReplaceAllString(strings.TrimSuffix(path, "/"), `[^/ ]+`)
		for _, method := range []string{"get", "post", "delete"} {
			operation, ok := described.(map[string]any)[method].(map[string]any)
			if !ok {
				continue
			}
			fits := regexp.MustCompile(`^` + strings.ToUpper(method) + ` m` + pattern + `[ ?]`)
			assert.True(c, slices.ContainsFunc(c.sent, fits.MatchString), "no request has %s %s", method, path)
			schema, _ := answer{body: operation}.at("requestBody.content.application/json.schema.$ref").(string)
			parameters, _ := api.at("openapi.components.schemas." + filepath.Base(schema) + ".properties").(map[string]any)
			verb := strings.Split(path, "/")[1] // the forms of a path share their parameters
			for name := range parameters {
				assert.True(c, slices.ContainsFunc(c.sent, func(sent string) bool {
					return (fits.MatchString(sent) || verb != "keys" && strings.HasPrefix(sent, "POST m/"+verb)) && strings.Contains(sent, `"`+name+`"`)
				}), "no request to %s has %s", path, name)
			}
		}
	}
}

// listedDifferences returns the sorted names of the differences in the manual.
func listedDifferences(t *testing.T) (names []string) {
	text, err := os.ReadFile(manual)
	require.NoError(t, err)
	_, section, _ := strings.Cut(string(text), "\n## Differences from Vault\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, m := range regexp.MustCompile(`(?m)^- (?:\*\*(.+?)\.\*\*)?`).FindAllStringSubmatch(section, -1) {
		names = append(names, m[1])
	}
	slices.Sort(names)
	return names
}

// material has a key of each type, by its name: bytes, or a private key.
type material map[string]any

func newMaterial(t *testing.T) material {
	must := func(key any, err error) any {
		require.NoError(t, err)
		return key
	}
	random := func(size int) []byte { return []byte((rand.Text() + rand.Text())[:size]) }
	return material{
		"aes128-gcm96": random(16), "aes256-gcm96": random(32), "chacha20-poly1305": random(32), "hmac": random(40),
		"ed25519":    ed25519.NewKeyFromSeed(random(32)),
		"ecdsa-p256": must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), "rsa-2048": must(rsa.GenerateKey(rand.Reader, 2048)),
		"ecdsa-p384": must(ecdsa.GenerateKey(elliptic.P384(), rand.Reader)), "rsa-3072": must(rsa.GenerateKey(rand.Reader, 3072)),
		"ecdsa-p521": must(ecdsa.GenerateKey(elliptic.P521(), rand.Reader)), "rsa-4096": must(rsa.GenerateKey(rand.Reader, 4096)),
	}
}

// valuesFor returns the first values of the variables for a server: the keys, wrapped for it and
// as public keys, and some long inputs.
func (m material) valuesFor(t *testing.T, s *server) map[string]string {
	text, _ := s.must(t, "GET", "m/wrapping_key", "").at("data.public_key").(string)
	wrappingKey, err := transitkey.ParsePublic(text)
	require.NoError(t, err)
	wrap := func(hash crypto.Hash, secret []byte) string {
		wrapped, err := transitkey.Wrap(wrappingKey, hash, secret)
		require.NoError(t, err)
		return base64.StdEncoding.EncodeToString(wrapped)
	}
	values := map[string]string{"token": s.token, "wrapping-key": text, "long-name": strings.Repeat("n", 300), "too-long-name": strings.Repeat("n", 513)}
	for _, size := range []int{20, 28, 32, 48, 64, 1024, 700_000} {
		values[fmt.Sprint("bytes-", size)] = base64.StdEncoding.EncodeToString(make([]byte, size))
	}
	for name, key := range m {
		secret, isSymmetric := key.([]byte)
		if !isSymmetric {
			secret, err = x509.MarshalPKCS8PrivateKey(key)
			require.NoError(t, err)
			public, err := x509.MarshalPKIXPublicKey(key.(crypto.Signer).Public())
			require.NoError(t, err)
			values["public-"+name] = transitkey.FormatPublic(transitkey.RSA2048, public) // PEM for all types
		}
		values["wrapped-"+name] = wrap(crypto.SHA256, secret)
	}
	for name, hash := range map[string]crypto.Hash{"SHA1": crypto.SHA1, "SHA224": crypto.SHA224, "SHA384": crypto.SHA384, "SHA512": crypto.SHA512} {
		values["wrapped-with-"+name] = wrap(hash, m["aes256-gcm96"].([]byte))
	}
	return values
}
