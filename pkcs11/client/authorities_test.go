package client_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"tumbler/api/grep11/wire"
	"tumbler/pkcs11/client"
	"tumbler/tests/fixtures/authority"
)

// serveAs answers every call with "I am here", under a certificate of a CA.
func serveAs(t *testing.T, ca *authority.CA, address string) (bound string, stop func()) {
	files := ca.Issue("tumbler://node/1")
	pair, err := tls.LoadX509KeyPair(files.Cert, files.Key)
	require.NoError(t, err)
	l, err := new(net.ListenConfig).Listen(context.WithoutCancel(t.Context()), "tcp", address)
	require.NoError(t, err)
	server := grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(&pair)),
		grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return status.Error(codes.Internal, "I am here") }))
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	return l.Addr().String(), server.Stop
}

func TestAClientFollowsAChangeOfTheCA(t *testing.T) {
	for _, how := range []string{"in the configuration", "in a file", "in a file, for a child that cannot read the configuration"} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			dir, before, after := t.TempDir(), authority.New(t), authority.New(t)
			address, stop := serveAs(t, before, "127.0.0.1:0")
			write := func(name, text string) {
				require.NoError(t, os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600))
			}
			configure := func(ca string) {
				write("pkcs11.yaml", fmt.Sprintf("nodes: [%q]\napi_key: s3cret\ntimeout: 2s\nca: %q\n", address, ca))
			}
			trust := func(ca *authority.CA) {
				pem, err := os.ReadFile(ca.File)
				require.NoError(t, err)
				if write("ca.pem", string(pem)); how == "in the configuration" {
					configure(string(pem))
				}
			}
			configure("ca.pem")
			trust(before)
			config, err := client.ReadConfig(filepath.Join(dir, "pkcs11.yaml"))
			require.NoError(t, err)
			if how == "in a file, for a child that cannot read the configuration" {
				kept, err := config.Encode()
				require.NoError(t, err)
				require.NoError(t, os.Remove(filepath.Join(dir, "pkcs11.yaml")))
				config, err = client.ParseConfig(kept)
				require.NoError(t, err)
			}
			c, err := client.New(config)
			require.NoError(t, err)
			defer c.Close()
			call := func() error { return c.Anonymous.Call(client.Tokens+"ListTokens", &wire.Empty{}, &wire.TokenList{}) }
			meet := func(ca *authority.CA) error {
				stop()
				_, stop = serveAs(t, ca, address)
				return call()
			}
			require.ErrorContains(t, call(), "I am here")

			trust(after)
			require.ErrorContains(t, meet(after), "I am here")
			write("ca.pem", "-----BEGIN CERT")
			require.ErrorContains(t, meet(after), "I am here", "a damaged file leaves the last CAs")
			require.ErrorContains(t, meet(before), "unknown authority", "the removed CA no longer counts")
		})
	}
}
