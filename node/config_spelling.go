package node

import (
	"errors"
	"fmt"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/goccy/go-yaml/ast"

	"tumbler/internal/spelling"
)

// configPath is a key of the configuration whose value is a path.
type configPath struct {
	key  string
	path *string
}

// paths returns all keys with a path, except for keystores.pkcs11_modules.
func (c *Config) paths() []configPath {
	paths := []configPath{
		{"data_dir", &c.DataDir}, {"tls.ca", &c.TLS.CA}, {"tls.cert", &c.TLS.Cert}, {"tls.key", &c.TLS.Key},
		{"sealing.key_file", &c.Sealing.KeyFile}, {"keystores.ca", &c.Keystores.CA},
		{"sealing.tpm_device", &c.Sealing.TPMDevice}, {"sealing.spare_public_key", &c.Sealing.SparePublicKey},
	}
	for i := range c.Webhooks {
		w := &c.Webhooks[i]
		paths = append(paths, configPath{"webhooks.secret_file", &w.SecretFile}, configPath{"webhooks.ca", &w.CA})
	}
	for i := range c.AuditSinks {
		paths = append(paths, c.AuditSinks[i].paths()...)
	}
	if c.Backup != nil {
		paths = append(paths, configPath{"backup.to", &c.Backup.To})
		if b := c.Backup.Bucket; b != nil {
			paths = append(paths, configPath{"backup.bucket.ca", &b.CA}, configPath{"backup.bucket.credentials_file", &b.CredentialsFile})
		}
	}
	if t := c.Sealing.Transit; t != nil {
		paths = append(paths, configPath{"sealing.transit.token_file", &t.TokenFile}, configPath{"sealing.transit.ca", &t.CA})
	}
	if k := c.Sealing.PKCS11; k != nil {
		paths = append(paths, configPath{"sealing.pkcs11.module", &k.Module}, configPath{"sealing.pkcs11.pin_file", &k.PINFile})
	}
	if o := c.OIDC; o != nil {
		paths = append(paths, configPath{"oidc.client_secret_file", &o.ClientSecretFile}, configPath{"oidc.ca", &o.CA})
	}
	return paths
}

// ResolvePaths returns the configuration with absolute paths. Relative ones are relative to dir.
func (c Config) ResolvePaths(dir string) Config {
	c.Webhooks, c.AuditSinks = slices.Clone(c.Webhooks), slices.Clone(c.AuditSinks)
	for _, p := range c.paths() {
		if *p.path != "" && !filepath.IsAbs(*p.path) {
			*p.path = filepath.Join(dir, *p.path)
		}
	}
	c.Keystores.PKCS11Modules = maps.Clone(c.Keystores.PKCS11Modules)
	for name, path := range c.Keystores.PKCS11Modules {
		if !filepath.IsAbs(path) {
			c.Keystores.PKCS11Modules[name] = filepath.Join(dir, path)
		}
	}
	return c
}

// checkLocalPaths rejects a path that the node would create as a directory with a name such as ~ or
// sftp:, in dir. If it exists under that name, it may hold the data of the node, so there is only a
// warning. The same applies to the files that the node only reads.
func (c *Config) checkLocalPaths(dir string) error {
	paths := c.paths()
	for _, name := range slices.Sorted(maps.Keys(c.Keystores.PKCS11Modules)) {
		paths = append(paths, configPath{"keystores.pkcs11_modules", new(c.Keystores.PKCS11Modules[name])})
	}
	var problems []error
	for _, p := range paths {
		exists, err := spelling.CheckLocalPath(dir, *p.path)
		if err == nil {
			continue
		}
		problem := &ConfigError{p.key, fmt.Sprintf("%q %v", *p.path, err)}
		if p.key == "backup.to" && strings.ContainsAny(*p.path, `:\`) {
			problem.Problem += ". For a copy on another machine, mount its directory or use backup.bucket"
		}
		switch {
		case exists:
			literal := *p.path
			if !filepath.IsAbs(literal) {
				literal = filepath.Join(dir, literal)
			}
			c.warnings = append(c.warnings, fmt.Sprintf("%v. The node uses %s, which exists: move it before you change the key", problem, literal))
		case p.key == "data_dir" || p.key == "backup.to":
			problems = append(problems, problem)
		default: // the check of the file says whether the node needs it
			c.warnings = append(c.warnings, problem.Error())
		}
	}
	return errors.Join(problems...)
}

// respellDurations rewrites durations such as 30d in a YAML mapping, because the decoder knows no
// unit above hours. section is the struct into which the mapping is decoded.
func respellDurations(mapping ast.Node, section reflect.Type) {
	for field := range section.Fields() {
		key, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
		parent, n := findKey(mapping, key)
		if parent == nil {
			continue
		}
		value, kind := parent.Values[n].Value, field.Type
		if anchor, ok := value.(*ast.AnchorNode); ok {
			value = anchor.Value
		}
		if kind.Kind() == reflect.Pointer {
			kind = kind.Elem()
		}
		if kind.Kind() == reflect.Struct {
			respellDurations(value, kind)
		} else if text, ok := value.(*ast.StringNode); ok && kind == reflect.TypeFor[time.Duration]() {
			if d, ok := spelling.Duration(text.Value); ok {
				text.Value = d.String()
			}
		}
	}
}
