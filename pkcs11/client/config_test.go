package client_test

import (
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

const minimal = "nodes: [a:1]\napi_key: s3cret\n"

func example(t testing.TB) []byte {
	text, err := os.ReadFile("../../configs/pkcs11.yaml")
	require.NoError(t, err)
	return text
}

func TestTheExampleIsReadWithTheFilesBesideIt(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "pkcs11.yaml")
	require.NoError(t, os.WriteFile(path, example(t), 0o600))
	for _, name := range []string{"ca.pem", "web.key", "user.key", "so.key"} {
		_, err := client.ReadConfig(path)
		require.ErrorIs(t, err, os.ErrNotExist)
		require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte("in "+name+"\n"), 0o600))
	}
	c, err := client.ReadConfig(path)
	require.NoError(t, err)
	defaults, err := client.ParseConfig([]byte(minimal))
	require.NoError(t, err)
	require.Len(t, c.Nodes, 3)
	require.EqualExportedValues(t, client.Config{
		Nodes: c.Nodes, CA: "in ca.pem", Tokens: []string{"web"}, Timeout: defaults.Timeout, Log: defaults.Log,
		APIKey: client.APIKey{Secret: "in web.key"}, User: client.APIKey{Secret: "in user.key"}, SO: client.APIKey{Secret: "in so.key"},
	}, c)
}

func TestAWrongConfigurationIsExplainedWithoutItsSecret(t *testing.T) {
	for text, want := range map[string]string{
		"api_key: s3cret":                "nodes is missing",
		"nodes: [a:1]":                   "api_key_file is missing",
		"nodes: [a]\napi_key: s3cret":    "is not host:port",
		minimal + "api_key_file: f":      "not both",
		minimal + "timeout: -1s":         "negative",
		minimal + "log: some":            `"some" is not`,
		minimal + "token: web":           `unknown field "token"`,
		minimal + "so: {apikey: s3cret}": `unknown field "apikey"`,
	} {
		_, err := client.ParseConfig([]byte(text))
		require.ErrorContains(t, err, want)
		require.NotContains(t, err.Error(), "s3cret")
	}
}

func TestACallDoesNotWaitIfNoNodeHasEverAnswered(t *testing.T) {
	c, err := client.New(client.Config{Nodes: []string{"127.0.0.1:1"}, APIKey: client.APIKey{Secret: "s3cret"}, Timeout: time.Minute})
	require.NoError(t, err)
	defer c.Close()
	start := time.Now()
	err = c.Anonymous.Call(client.Tokens+"ListTokens", &wire.Empty{}, &wire.TokenList{})
	require.ErrorIs(t, err, ck.CKR_DEVICE_ERROR)
	require.ErrorContains(t, err, "connection refused")
	require.Less(t, time.Since(start), 30*time.Second)
}

// FuzzParseConfig checks that an accepted configuration is the same after Encode. A forked child
// gets its configuration in that way.
func FuzzParseConfig(f *testing.F) {
	f.Add(example(f))
	for _, more := range []string{
		"", "ca: |\n  -----BEGIN CERTIFICATE-----\n  AAAA\n  -----END CERTIFICATE-----\n", `ca: "a\r\nb"`, "tokens: []", "timeout: 1500us", "log: off",
		`tokens: ["1", "null", "a: b", "- c", "? d", "#", ".inf", "<<", "a\tb"]`, "tokens: !a b",
	} {
		f.Add([]byte(minimal + more))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		c, err := client.ParseConfig(text)
		if err != nil {
			return
		}
		encoded, err := c.Encode()
		require.NoError(t, err)
		again, err := client.ParseConfig(encoded)
		require.NoError(t, err, "%s", encoded)
		if len(c.Tokens) == 0 {
			c.Tokens = nil
		}
		require.Equal(t, c, again, "%s", encoded)
	})
}
