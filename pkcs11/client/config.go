package client

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/goccy/go-yaml"

	"tumbler/internal/textfile"
	"tumbler/internal/yamlerror"
)

// Config is the module's YAML file. configs/pkcs11.yaml is an example. Relative paths begin in the
// directory of the file.
type Config struct {
	// Nodes has host:port of GREP11 on each operational node. Required.
	Nodes []string `yaml:"nodes"`
	// CA has the certificates of the cluster's CA: a path, or the PEM text itself. Default: the CAs
	// of this machine. The module reads it again for each new connection.
	CA string `yaml:"ca,omitempty"`
	// APIKey is used while nobody is logged in, and for User and SO if they have none. Required.
	APIKey `yaml:",inline"`
	User   APIKey `yaml:"user,omitempty"` // is used while the user is logged in
	SO     APIKey `yaml:"so,omitempty"`   // is used for C_InitToken, and while the security officer is logged in
	// Tokens has the labels of the tokens that the application sees, in the order of their slots.
	// Default: all for which the API key has a role.
	Tokens []string `yaml:"tokens,omitempty"`
	// Timeout is how long a call tries the nodes before it returns CKR_DEVICE_ERROR. Default 30s.
	// An operation that first waits for those of other threads can take twice as long, and a node
	// may take 5 minutes to generate a key.
	Timeout time.Duration `yaml:"timeout,omitempty"`
	// Log says which errors the module explains on standard error: LogProblems (the default),
	// LogAll or LogOff.
	Log string `yaml:"log,omitempty"`

	caOrigin caOrigin
}

// Values of Config.Log.
const (
	LogProblems = "problems" // those that the application has not caused: the configuration, the API key, the cluster
	LogAll      = "all"
	LogOff      = "off"
)

// APIKey is the secret of an API key, or the file that has it, or a sign-in rule with the file that
// has a JWT.
type APIKey struct {
	Secret string `yaml:"api_key,omitempty"`
	File   string `yaml:"api_key_file,omitempty"`

	SignInRule string `yaml:"sign_in_rule,omitempty"`
	TokenFile  string `yaml:"token_file,omitempty"` // is read again for each sign-in
}

// ReadConfig reads a configuration and the files that it names. The result names no file.
func ReadConfig(path string) (Config, error) {
	text, err := textfile.ReadBytes(path)
	if err != nil {
		return Config{}, err
	}
	c, err := ParseConfig(text)
	read := func(name string, readFile func(string) ([]byte, error)) string {
		if !filepath.IsAbs(name) {
			name = filepath.Join(filepath.Dir(path), name)
		}
		content, failed := readFile(name)
		err = cmp.Or(err, failed)
		return textfile.Trim(string(content))
	}
	for _, key := range c.apiKeys() {
		if key.File != "" {
			*key = APIKey{Secret: read(key.File, textfile.Read)}
		}
		if key.TokenFile != "" && !filepath.IsAbs(key.TokenFile) { // the application may change its directory
			absolute, failed := filepath.Abs(filepath.Join(filepath.Dir(path), key.TokenFile))
			key.TokenFile, err = absolute, cmp.Or(err, failed)
		}
	}
	c.caOrigin = originOf(path, c.CA)
	if c.CA != "" && !strings.Contains(c.CA, "-----BEGIN") {
		c.CA = read(c.CA, textfile.ReadPEM)
	}
	if err != nil {
		return c, fmt.Errorf("%s: %w", path, err)
	}
	return c, nil
}

func (c *Config) apiKeys() []*APIKey { return []*APIKey{&c.APIKey, &c.User, &c.SO} }

// ParseConfig decodes and checks a configuration, and sets its defaults.
func ParseConfig(text []byte) (c Config, err error) {
	if text, err = textfile.Decode(text); err != nil {
		return Config{}, err
	}
	if c, err = decodeConfig(text); err != nil {
		return Config{}, err
	}
	c.caOrigin = originIn(text)
	c.Timeout, c.Log = cmp.Or(c.Timeout, 30*time.Second), cmp.Or(c.Log, LogProblems)
	for n, node := range c.Nodes {
		c.Nodes[n] = strings.TrimRight(node, "/")
		if _, _, err := net.SplitHostPort(c.Nodes[n]); err != nil {
			return c, fmt.Errorf("nodes: %q is not host:port", node)
		}
	}
	switch {
	case len(c.Nodes) == 0:
		return c, errors.New("nodes is missing: give host:port of GREP11 on each operational node")
	case c.APIKey == APIKey{}:
		return c, errors.New("api_key_file is missing: make an API key with `tumbler kms apikey create --role KeyOperator`")
	case slices.ContainsFunc(c.apiKeys(), func(key *APIKey) bool { return key.Secret != "" && key.File != "" }):
		return c, errors.New("give api_key or api_key_file, not both")
	case slices.ContainsFunc(c.apiKeys(), func(key *APIKey) bool { return (key.SignInRule == "") != (key.TokenFile == "") }):
		return c, errors.New("sign_in_rule and token_file go together: give both")
	case slices.ContainsFunc(c.apiKeys(), func(key *APIKey) bool { return key.SignInRule != "" && key.Secret+key.File != "" }):
		return c, errors.New("give an API key or sign_in_rule, not both")
	case c.Timeout < 0:
		return c, errors.New("timeout is negative")
	case !slices.Contains([]string{LogProblems, LogAll, LogOff}, c.Log):
		return c, fmt.Errorf("log: %q is not %s, %s or %s", c.Log, LogProblems, LogAll, LogOff)
	}
	return c, nil
}

func decodeConfig(text []byte) (c Config, err error) {
	defer func() {
		if recover() != nil { // package yaml panics on some tags, and that would end the application
			err = errors.New("the YAML is malformed")
		}
	}()
	if err := yaml.NewDecoder(bytes.NewReader(text), yaml.Strict()).Decode(&c); err != nil {
		return Config{}, errors.New(yaml.FormatError(yamlerror.Plain(err), false, false)) // without the lines around it, which may have an API key
	}
	return c, nil
}

// Encode returns the configuration as YAML.
func (c Config) Encode() ([]byte, error) {
	if len(c.Tokens) == 0 {
		c.Tokens = nil // as after decoding
	}
	origin := c.caOrigin
	c.caOrigin = caOrigin{}
	text, err := yaml.Marshal(c)
	if decoded, _ := decodeConfig(text); err == nil && !reflect.DeepEqual(c, decoded) { // package yaml does not quote all that it must, such as the label "? a"
		text, err = yaml.MarshalWithOptions(c, yaml.JSON())
	}
	return origin.appendTo(text), err
}

// authorities returns the certificates in CA, or nil for those of this machine.
func (c Config) authorities() (*x509.CertPool, error) {
	if c.CA == "" {
		return nil, nil
	}
	pool := x509.NewCertPool()
	if text, err := textfile.PEM([]byte(c.CA)); err != nil || !pool.AppendCertsFromPEM(text) {
		return nil, errors.New("ca has no certificate in PEM")
	}
	return pool, nil
}
