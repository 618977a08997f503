package cluster

import (
	"crypto/x509"
	"errors"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"tumbler/tests/fixtures/authority"
)

func TestConfigErrorsNameKey(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	taken := must(net.Listen("tcp", "127.0.0.1:0"))
	defer taken.Close()
	empty := filepath.Join(t.TempDir(), "empty.pem")
	check(os.WriteFile(empty, nil, 0o600))
	longAddress := strings.Repeat("x", maxAddress) + ":1"
	file := filepath.Join(t.TempDir(), "file")
	check(os.WriteFile(file, nil, 0o600))
	for name, c := range map[string]struct {
		change func(*Config)
		key    string
		cause  error
		text   string
	}{
		"no number":                     {func(c *Config) { c.Number = 0 }, "number", nil, ""},
		"no directory":                  {func(c *Config) { c.Dir = "" }, "data_dir", nil, ""},
		"a file instead of a directory": {func(c *Config) { c.Dir = file }, "data_dir", nil, ""},
		"no address":                    {func(c *Config) { c.Address = "" }, "listen.advertise", nil, "host:port"},
		"an unspecified address":        {func(c *Config) { c.Address = "0.0.0.0:8444" }, "listen.advertise", nil, "listen"},
		"a long address": {func(c *Config) { c.Listen, c.Address = "127.0.0.1:0", longAddress }, "listen.advertise", ErrInvalidAddress,
			"listen.advertise"},
		"port in use":          {func(c *Config) { c.Address = taken.Addr().String() }, "listen", syscall.EADDRINUSE, "another port"},
		"no certificate":       {func(c *Config) { c.TLS.Certificate = "" }, "tls.cert", nil, "tumbler pki"},
		"missing certificate":  {func(c *Config) { c.TLS.Certificate = "/nowhere/node.pem" }, "tls.cert", os.ErrNotExist, "check the path"},
		"missing key":          {func(c *Config) { c.TLS.Key = "/nowhere/node.key" }, "tls.key", os.ErrNotExist, "check the path"},
		"an empty certificate": {func(c *Config) { c.TLS.Certificate = empty }, "tls.cert", nil, "PEM"},
		"an empty CA":          {func(c *Config) { c.TLS.CA = empty }, "tls.ca", nil, "authority"},
		"the certificate of another node": {func(c *Config) { c.TLS = issueCertificate(f.ca, "tumbler://node/2") }, "tls.cert", nil,
			"belongs to node 2, and this is node 1"},
		"the certificate of a client": {func(c *Config) { c.TLS = issueCertificate(f.ca, "tumbler://operator/alice") }, "tls.cert", nil,
			"operator/alice"},
		"a certificate for clients only": {func(c *Config) { c.TLS = issueCertificate(f.ca, "tumbler://node/1", x509.ExtKeyUsageClientAuth) },
			"tls.cert", nil, "servers and clients"},
		"another CA": {func(c *Config) { c.TLS.CA = issueCertificate(authority.New(t), "tumbler://node/1").CA }, "tls.cert", nil,
			"signed by tls.ca"},
		"a short heartbeat timeout": {func(c *Config) { c.HeartbeatTimeout = 1 }, "timeouts.heartbeat", nil, ""},
		"a short election timeout":  {func(c *Config) { c.ElectionTimeout = 1 }, "timeouts.election", nil, ""},
		"an address that is too long in gossip": {func(c *Config) { c.Listen, c.Address = "127.0.0.1:0", strings.Repeat("<", 100)+":1" }, "listen.advertise",
			ErrInvalidAddress, ""},
	} {
		t.Run(name, func(t *testing.T) {
			config := f.config(1)
			c.change(&config)
			config.FSM = newTestFSM(config.Dir)
			opened, err := Open(config)
			if err == nil {
				opened.Close()
				t.Fatal("Open accepted the configuration")
			}
			var wrong *ConfigError
			if !errors.As(err, &wrong) || wrong.Key != c.key || wrong.Hint == "" {
				t.Fatalf("got %v, want a ConfigError with the key %s", err, c.key)
			}
			if c.cause != nil && !errors.Is(err, c.cause) || !errorContains(err, c.text) {
				t.Errorf("got %v, want an error that wraps %v and contains %q", err, c.cause, c.text)
			}
		})
	}
	config := f.config(1)
	if _, err := Open(config); err == nil {
		t.Error("Open accepted a configuration without a state machine")
	}
	config.FSM = newTestFSM(config.Dir)
	config.Recover = func(PersistedState) error { return errors.New("foreign state") }
	if _, err := Open(config); !errorContains(err, "foreign state") {
		t.Errorf("Open returned %v, want the error of Config.Recover", err)
	}
	config.Recover = nil
	n, err := Open(config) // the failed attempts have closed everything
	f.noError(err)
	f.noError(n.Close())
}
