package node

import (
	"encoding/base64"
	"errors"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/api/web"
	"tumbler/node/internal/sealing"
	"tumbler/tests/fixtures/authority"
)

const minimalConfig = `instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10
number: 2
role: recovery
data_dir: data
tls: {ca: ca.pem, cert: node.pem, key: /keys/node.key}
sealing: {key_file: sealing.key}
`

const oidcSection = `
  name: Example
  issuer: https://login.example.com
  client_id: tumbler
  client_secret_file: secret
  groups:
    staff: 5d4c2a1e-1111-4222-8333-444455556666
    "4711": 5d4c2a1e-1111-4222-8333-444455556667
`

// TestOIDC checks what the web pages get: the defaults, and the groups in the order of the file. It
// also checks the errors for a missing secret and for a CA file without a certificate.
func TestOIDC(t *testing.T) {
	path := filepath.Join(t.TempDir(), "node.yaml")
	writeFile(t, path, minimalConfig+"oidc:"+oidcSection, 0o644)
	c, err := LoadConfig(path)
	if err != nil {
		t.Fatal(err)
	}
	want := web.OIDC{Name: "Example", Issuer: "https://login.example.com", ClientID: "tumbler", ClientSecretFile: filepath.Join(filepath.Dir(path), "secret"),
		Address: "https://127.0.0.1:8453", GroupsClaim: "groups",
		Groups: []web.Group{{Name: "staff", APIKeyID: "5d4c2a1e-1111-4222-8333-444455556666"}, {Name: "4711", APIKeyID: "5d4c2a1e-1111-4222-8333-444455556667"}}}
	if got := *c.OIDC.pages(); !reflect.DeepEqual(got, want) {
		t.Errorf("the pages get %+v, not %+v", got, want)
	}

	if err := c.CheckOIDCFiles(); err == nil || !strings.Contains(err.Error(), "oidc.client_secret_file: "+want.ClientSecretFile+" does not exist") {
		t.Errorf("without the secret the error is %v", err)
	}
	writeFile(t, want.ClientSecretFile, "x", 0o600)
	if err := c.CheckOIDCFiles(); err != nil {
		t.Error(err)
	}
	c.OIDC.CA = want.ClientSecretFile
	if err := c.CheckOIDCFiles(); err == nil || !strings.Contains(err.Error(), "oidc.ca: the file has no certificate") {
		t.Errorf("with a file that is no CA the error is %v", err)
	}
}

func TestEveryFileInConfigsIsValid(t *testing.T) {
	files, err := filepath.Glob("../configs/*.yaml")
	if err != nil || len(files) == 0 {
		t.Fatalf("no files in configs/: %v", err)
	}
	for _, file := range files {
		if filepath.Base(file) == "pkcs11.yaml" { // it is for the module, and pkcs11/client tests it
			continue
		}
		c, err := LoadConfig(file)
		if err != nil {
			t.Error(err)
		}
		if !filepath.IsAbs(c.DataDir) {
			t.Errorf("%s: data_dir %q is not absolute after loading", file, c.DataDir)
		}
	}
}

// TestCommentedDefaultsInConfigsAreTheDefaults parses each file twice: as it is, and with the
// defaults that it shows in comments. Both must give the same configuration.
func TestCommentedDefaultsInConfigsAreTheDefaults(t *testing.T) {
	commented := regexp.MustCompile(`(?m)^( *)# ([a-z_]+: [0-9a-z]+)( +#.*)?$`)
	for _, name := range []string{"operational.yaml", "recovery.yaml"} {
		data, err := os.ReadFile(filepath.Join("../configs", name))
		if err != nil {
			t.Fatal(err)
		}
		found := commented.FindAllSubmatch(data, -1)
		if want := map[string]int{"operational.yaml": 26, "recovery.yaml": 25}[name]; len(found) != want {
			t.Errorf("%s shows %d defaults, not %d", name, len(found), want)
		}
		asIs, err := ParseConfig(data)
		if err != nil {
			t.Fatal(err)
		}
		inForce, err := ParseConfig(commented.ReplaceAll(data, []byte("$1$2")))
		if err != nil {
			t.Fatal(err)
		}
		if !reflect.DeepEqual(asIs, inForce) {
			t.Errorf("%s: the defaults in the comments are\n%+v\nand the real ones\n%+v", name, inForce, asIs)
		}
	}
}

func TestCommentedExamplesInConfigsParse(t *testing.T) {
	// A setting has no value, one word or a list. More words are prose.
	setting := regexp.MustCompile(`(?m)^[ #]*(- )?[a-z0-9_-]+:( \S+| \[.*\])?( +#.*)?$`)
	marks := regexp.MustCompile(`^[ #]*`)
	for _, name := range []string{"development.yaml", "operational.yaml", "recovery.yaml"} {
		data, err := os.ReadFile(filepath.Join("../configs", name))
		if err != nil {
			t.Fatal(err)
		}
		text := setting.ReplaceAllStringFunc(string(data), func(line string) string {
			return marks.ReplaceAllStringFunc(line, strings.NewReplacer("# ", "").Replace)
		})
		if _, err := ParseConfig([]byte(text)); err != nil {
			t.Errorf("%s with all its examples: %v", name, err)
		}
	}
}

func TestDefaultsFollowTheNumber(t *testing.T) {
	c, err := ParseConfig([]byte(minimalConfig))
	if err != nil {
		t.Fatal(err)
	}
	if got := []int{c.Listen.API, c.Listen.Cluster, c.Listen.Health}; !slices.Equal(got, []int{8453, 8454, 8456}) {
		t.Errorf("ports of unit 2: %v", got)
	}
	if c.Location != "local.zone-1.01.02" || c.Listen.Advertise != "127.0.0.1" || c.Timeouts.Election != 500*time.Millisecond {
		t.Errorf("defaults: %+v", c)
	}
}

func TestAnEmptySectionHasItsDefaults(t *testing.T) {
	want, err := ParseConfig([]byte(minimalConfig))
	if err != nil {
		t.Fatal(err)
	}
	if got, err := ParseConfig([]byte(minimalConfig + "timeouts:\n  # lease: 6s\nlog: {level: }\n")); err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got %+v, %v, want the defaults %+v", got, err, want)
	}
}

func TestRelativePathsAreRelativeToTheFile(t *testing.T) {
	path := filepath.Join(t.TempDir(), "node.yaml")
	writeFile(t, path, minimalConfig, 0o644)
	c, err := LoadConfig(path)
	if err != nil {
		t.Fatal(err)
	}
	if c.DataDir != filepath.Join(filepath.Dir(path), "data") || c.TLS.Key != "/keys/node.key" {
		t.Errorf("data_dir %s, tls.key %s", c.DataDir, c.TLS.Key)
	}
}

func TestABadValueIsNamedWithWhatToDo(t *testing.T) {
	for _, tc := range []struct {
		name, from, to string
		key, says      string // key "": not a ConfigError
	}{
		{"missing instance", "instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10\n", "", "instance", "uuidgen"},
		{"instance in capitals", "0c2f8a5e", "0C2F8A5E", "instance", "lower case"},
		{"instance of zeros", "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", "00000000-0000-0000-0000-000000000000", "instance", "means none"},
		{"missing number", "number: 2\n", "", "number", "from 1"},
		{"number too high", "number: 2", "number: 6000", "number", "choose a lower one"},
		{"missing role", "role: recovery\n", "", "role", "operational or recovery"},
		{"unknown role", "role: recovery", "role: backup", "role", `"backup" is not one of operational, recovery`},
		{"location", "role: recovery", "role: recovery\nlocation: berlin", "location", "[region].[zone].[nn].[nn]"},
		{"host with port", "role: recovery", "role: recovery\nlisten: {host: 'localhost:80'}", "listen.host", "by their own keys"},
		{"nothing to advertise", "role: recovery", "role: recovery\nlisten: {host: '0.0.0.0'}", "listen.advertise", "at which other nodes reach this one"},
		{"port out of range", "role: recovery", "role: recovery\nlisten: {api: 70000}", "listen.api", "1 to 65535"},
		{"KMIP on a recovery node", "role: recovery", "role: recovery\nlisten: {kmip: 5696}", "listen.kmip", "serves no clients"},
		{"KMIP out of range", "role: recovery", "role: operational\nlisten: {kmip: -1}", "listen.kmip", "1 to 65535"},
		{"KMIP at the port of the API", "role: recovery", "role: operational\nlisten: {api: 5696, kmip: 5696}", "listen.kmip", "is also listen.api"},
		{"port twice", "role: recovery", "role: recovery\nlisten: {api: 9000, cluster: 9000}", "listen.cluster", "is also listen.api"},
		{"missing certificate", "cert: node.pem, ", "", "tls.cert", "tumbler pki node"},
		{"missing sealing key", "sealing: {key_file: sealing.key}\n", "", "sealing.key_file", "openssl rand"},
		{"sealing", "sealing: {key_file", "sealing: {type: wax, key_file", "sealing.type", "is not one of keyfile"},
		{"raw TPM", "key_file: sealing.key", "type: tpm, tpm_device: /dev/tpm0", "sealing.tpm_device", "/dev/tpmrm0"},
		{"no PKCS #11 token", "key_file: sealing.key", "type: pkcs11", "sealing.pkcs11", "give module, token, key and pin_file"},
		{"zero in a label", "key_file: sealing.key", `type: pkcs11, pkcs11: {module: m, token: t, key: "a\0b", pin_file: p}`, "sealing.pkcs11.key", "is not a label"},
		{"no transit", "key_file: sealing.key", "type: transit", "sealing.transit", "give addresses, key and token_file"},
		{"transit without TLS", "key_file: sealing.key", "type: transit, transit: {addresses: ['http://a:1'], key: k, token_file: t}", "sealing.transit.addresses", "https"},
		{"URL without quotes", "key_file: sealing.key", "transit: {addresses: [https://a:1], key: k}", "", "line 6: put the URL in quotes"},
		{"no token", "key_file: sealing.key", "type: transit, transit: {addresses: ['https://a:1'], key: k}", "sealing.transit.token_file", "is missing"},
		{"min free", "role: recovery", "role: recovery\ndisk: {min_free_mib: 100}", "disk.min_free_mib", "below twice disk.reserve_mib (64)"},
		{"reserve", "role: recovery", "role: recovery\ndisk: {reserve_mib: 9999999}", "disk.reserve_mib", "sizes are in MiB"},
		{"heartbeat", "role: recovery", "role: recovery\ntimeouts: {heartbeat: 49ms}", "timeouts.heartbeat", "at least 50ms"},
		{"election", "role: recovery", "role: recovery\ntimeouts: {election: 100ms}", "timeouts.election", "below timeouts.heartbeat"},
		{"lease", "role: recovery", "role: recovery\ntimeouts: {lease: 1s}", "timeouts.lease", "four times"},
		{"client", "role: recovery", "role: recovery\nrewrap: {max_client_latency: 1us}", "rewrap.max_client_latency", "24h turns the limit off"},
		{"fence", "role: recovery", "role: recovery\ntimeouts: {fence: 1s}", "timeouts.fence", "below timeouts.lease"},
		{"level", "role: recovery", "role: recovery\nlog: {level: loud}", "log.level", "trace, debug, info"},
		{"format", "role: recovery", "role: recovery\nlog: {format: xml}", "log.format", "json, text"},
		{"unknown key", "role: recovery", "role: recovery\nrolle: x", "", `unknown field "rolle"`},
		{"unknown key inside", "{ca: ca.pem,", "{ca: ca.pem, sni: x,", "", `unknown field "sni"`},
		{"key twice", "role: recovery", "role: recovery\nrole: operational", "", "already defined"},
		{"not a number", "number: 2", "number: two", "", "number: two"},
		{"a size with a unit", "role: recovery", "role: recovery\ndisk: {min_free_mib: 2GiB}", "", "the value of min_free_mib must be a whole number"},
		{"no for false", "role: recovery", "role: recovery\nallow_single_custodian: no", "", "the value of allow_single_custodian must be true or false"},
		{"number in octal", "number: 2", "number: 010", "", "010 is not a whole decimal number"},
		{"number with a fraction", "number: 2", "number: 2.5", "", "2.5 is not a whole decimal number"},
		{"name that is a number", "data_dir: data", "data_dir: 1_0", "", "put it in quotes"},
		{"reserve of 0", "role: recovery", "role: recovery\ndisk: {reserve_mib: 0}", "disk.reserve_mib", "is 0"},
		{"span of 0", "role: recovery", "role: recovery\ntimeouts: {lease: 0s}", "timeouts.lease", "four times"},
		{"empty role", "role: recovery", "role: ''", "role", "is missing"},
		{"not a span", "role: recovery", "role: recovery\ntimeouts: {fence: soon}", "", "soon"},
		{"span without a unit", "role: recovery", "role: recovery\ntimeouts:\n  lease: 1h30", "", "line 5: lease: "},
		{"not UTF-8", "data_dir: data", "data_dir: schl\xfcssel", "", "line 4 is not valid UTF-8"},
		{"blank path", "data_dir: data", "data_dir: '  '", "data_dir", "begins or ends with a space"},
		{"path with its line end", "data_dir: data\n", "data_dir: |\n  data\n", "data_dir", "U+000A"},
		{"key file with its line end", "key_file: sealing.key", "key_file: \"sealing.key\\n\"", "sealing.key_file", "U+000A"},
		{"host with its line end", "role: recovery", "role: recovery\nlisten:\n  advertise: |\n    node-1\n", "listen.advertise", "is not a host"},
		{"audit files of 0", "role: recovery", "role: recovery\naudit: {file_mib: 0}", "audit.file_mib", "at least 1"},
		{"a long name", "role: recovery", "role: recovery\nlisten: {advertise: " + strings.Repeat("a", 254) + "}", "listen.advertise", "at most 253"},
		{"webhook without TLS", "role: recovery", "role: recovery\nwebhooks: [{url: 'http://example.com', secret_file: s}]", "webhooks.url", "does not begin with https://"},
		{"webhook with a password", "role: recovery", "role: recovery\nwebhooks: [{url: 'https://a:b@example.com', secret_file: s}]", "webhooks.url", "without user"},
		{"webhook without a URL", "role: recovery", "role: recovery\nwebhooks: [{secret_file: s}]", "webhooks.url", "is missing"},
		{"webhook without a secret", "role: recovery", "role: recovery\nwebhooks: [{url: 'http://[::1]/'}]", "webhooks.secret_file", "whsec_"},
		{"webhook twice", "role: recovery", "role: recovery\nwebhooks: [{url: 'https://a/?1', secret_file: s}, {url: 'https://a/?2', secret_file: s}]", "webhooks.url", "twice"},
		{"nine webhooks", "role: recovery", "role: recovery\nwebhooks: [{}, {}, {}, {}, {}, {}, {}, {}, {}]", "webhooks", "at most 8"},
		{"no group may sign in", "role: recovery", "role: recovery\noidc: " + oidcSection[:strings.Index(oidcSection, "  groups:")], "oidc.groups", "is missing"},
		{"group without an API key", "role: recovery", "role: recovery\noidc: " + strings.Replace(oidcSection, "5d4c", "5D4C", 1), "oidc.groups", "apikey list --output json` shows the whole ids"},
		{"group that is a number", "role: recovery", "role: recovery\noidc: " + strings.Replace(oidcSection, `"4711"`, "4711", 1), "oidc.groups", "put the name 4711 in quotes"},
		{"issuer without TLS", "role: recovery", "role: recovery\noidc: " + strings.Replace(oidcSection, "https:", "http:", 1), "oidc.issuer", "such as https://"},
		{"address with a path", "role: recovery", "role: recovery\noidc: " + oidcSection + "  address: https://example.com/ui", "oidc.address", "without a path"},
		{"two documents", "role: recovery", "role: recovery\n---\nnumber: 3", "", ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			text := strings.Replace(minimalConfig, tc.from, tc.to, 1)
			if text == minimalConfig {
				t.Fatal("nothing was replaced")
			}
			_, err := ParseConfig([]byte(text))
			if err == nil {
				t.Fatal("ParseConfig accepted the configuration")
			}
			var bad *ConfigError
			if errors.As(err, &bad) != (tc.key != "") || tc.key != "" && bad.Key != tc.key {
				t.Errorf("the error is about %v, want the key %q", bad, tc.key)
			}
			if !strings.Contains(err.Error(), tc.says) {
				t.Errorf("the error does not contain %q: %v", tc.says, err)
			}
		})
	}
}

func TestEveryProblemIsNamedAtOnce(t *testing.T) {
	_, err := ParseConfig([]byte("log: {level: loud}\n"))
	for _, key := range []string{"instance: ", "number: ", "role: ", "data_dir: ", "tls.ca: ", "tls.cert: ", "tls.key: ", "sealing.key_file: ", "log.level: "} {
		if err == nil || !strings.Contains("\n"+err.Error(), "\n"+key) {
			t.Errorf("no problem with %q: %v", key, err)
		}
	}
}

func TestCheckFilesNamesEachProblem(t *testing.T) {
	dir, ca := t.TempDir(), authority.New(t)
	key := base64.StdEncoding.EncodeToString(make([]byte, sealing.KeySize)) + "\n"
	read := func(path string) string {
		content, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		return string(content)
	}
	own, other := ca.Issue("tumbler://node/2"), ca.Issue("tumbler://node/1")
	for name, content := range map[string]string{
		"ca.pem": read(own.CA), "node.pem": read(own.Cert), "node.key": read(own.Key), "sealing.key": "# new, then old\n" + key + key,
	} {
		writeFile(t, filepath.Join(dir, name), content, 0o600)
	}
	config := filepath.Join(dir, "node.yaml")
	writeFile(t, config, strings.Replace(minimalConfig, "/keys/node.key", "node.key", 1), 0o644)
	load := func() error {
		t.Helper()
		c, err := LoadConfig(config)
		if err != nil {
			t.Fatal(err)
		}
		return c.CheckFiles()
	}
	if err := load(); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct {
		file, content string
		mode          os.FileMode // 0: the file is missing
		key, says     string
	}{
		{"node.pem", "", 0, "tls.cert", "does not exist"},
		{"node.key", "x", 0o644, "tls.key", "chmod 600"},
		{"node.key", "x", 0o640, "tls.key", "has no private key"},
		{"node.pem", "x", 0o600, "tls.cert", "PEM"},
		{"node.pem", read(other.Cert), 0o600, "tls.cert", "does not match"},
		{"ca.pem", read(own.CA) + read(own.CA)[:300], 0o600, "tls.ca", "1 of 2 PEM blocks cannot be read"},
		{"sealing.key", "\n", 0o600, "sealing.key_file", "has no key"},
		{"sealing.key", "c2hvcnQ=\n", 0o600, "sealing.key_file", "line 1 is not the base64 of 32 bytes"},
		{"sealing.key", strings.Repeat(key, 9), 0o600, "sealing.key_file", "has 9 keys, and at most 8 are allowed"},
		{"sealing.key", "", 0, "sealing.key_file", "needs its old key"},
	} {
		path := filepath.Join(dir, tc.file)
		good, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		if tc.mode == 0 {
			if err := os.Remove(path); err != nil {
				t.Fatal(err)
			}
		} else {
			writeFile(t, path, tc.content, tc.mode)
		}
		var bad *ConfigError
		if err := load(); !errors.As(err, &bad) || bad.Key != tc.key || !strings.Contains(bad.Problem, tc.says) {
			t.Errorf("a problem in %s: got the error %v, want one about %s with %q", tc.file, err, tc.key, tc.says)
		}
		writeFile(t, path, string(good), 0o600)
	}
}

func TestAMissingConfigurationSaysWhatToDo(t *testing.T) {
	_, err := LoadConfig(filepath.Join(t.TempDir(), "none.yaml"))
	if err == nil || !strings.Contains(err.Error(), "copy one of configs/") {
		t.Error(err)
	}
}

func TestTheIssuerMayBeTheURLOfItsDocument(t *testing.T) {
	section := strings.Replace(oidcSection, ".com", ".com/.well-known/openid-configuration", 1)
	c, err := ParseConfig([]byte(minimalConfig + "oidc:" + section))
	if err != nil {
		t.Fatal(err)
	}
	if got := c.OIDC.pages().Issuer; got != "https://login.example.com" {
		t.Errorf("the pages get the issuer %s", got)
	}
}
