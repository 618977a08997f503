package node

import (
	"encoding/pem"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/rest"
	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/node/internal/sealing"
	"tumbler/tests/testcluster"
)

func serveTLS(t *testing.T, handler http.Handler) *httptest.Server {
	server := httptest.NewUnstartedServer(handler)
	server.Config.ErrorLog = log.New(io.Discard, "", 0)
	server.StartTLS()
	t.Cleanup(server.Close)
	return server
}

func TestSealingWithATransitEngine(t *testing.T) {
	t.Parallel()
	var passed atomic.Int64
	other, dir := testcluster.New(t, testcluster.Options{}), t.TempDir()
	other.RunAhead(&passed)
	service := other.Nodes[0].NewKMS(kms.Config{Auditor: rest.Auditor{}})
	calls, _ := audittest.Open(t)
	handler, err := rest.New(rest.Config{Service: service, Instance: kms.FormatID(testcluster.InstanceID), Audit: calls})
	require.NoError(t, err)
	engine := serveTLS(t, handler)
	_, token := other.NewAPIKey(fsm.Grant{Role: "Manager"})
	manager := kms.Caller{Token: token, TakesAPIKey: true, Instance: kms.FormatID(testcluster.InstanceID), RemoteAddr: "192.0.2.1:1"}
	create := func() string {
		key, err := service.Create(audit.WithCall(t.Context(), calls.Begin("test", "", "")), manager,
			kms.NewKey{Name: "unseal", Aliases: []string{"unseal"}, Expires: time.Now().Add(time.Hour)})
		require.NoError(t, err)
		return key.ID
	}
	id, ca, tokenFile := create(), filepath.Join(dir, "ca.pem"), filepath.Join(dir, "token")
	writeFile(t, ca, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: engine.Certificate().Raw})), 0o600)
	writeFile(t, tokenFile, token, 0o600)
	config := func(key string, addresses ...string) Config {
		return Config{Instance: "own", Sealing: Sealing{Type: SealingTransit, Transit: &Transit{Addresses: addresses, Key: key, TokenFile: tokenFile, CA: ca}}}
	}
	errWaits := errors.New("the node waits")
	wait := func(problem error) error { return errors.Join(errWaits, problem) }
	first, err := config("unseal", engine.URL).newSealer(wait)
	require.NoError(t, err)
	sealed, err := first.Seal([]byte("file key"))
	require.NoError(t, err)
	start := func(c Config) error { // it opens the file, and seals it again
		s, err := c.newSealer(wait)
		if err != nil {
			return err
		}
		key, err := s.Open(sealed)
		if err != nil {
			return err
		}
		require.Equal(t, "file key", string(key))
		sealed, err = s.Seal(key)
		require.NoError(t, err)
		return nil
	}

	t.Log("A node skips a bad server, and waits if it has no other.")
	for _, bad := range []struct {
		status int
		body   string
	}{{200, "{}"}, {200, `{"data":{"ciphertext":"x","plaintext":"AAAAAAAAAAAAAAAAAAAAAA=="}}`}, {307, ""}, {404, "<html>"}, {408, `{"errors":["late"]}`}} {
		server := serveTLS(t, http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.WriteHeader(bad.status)
			_, _ = io.Copy(w, strings.NewReader(bad.body))
		}))
		require.NoError(t, start(config(id, server.URL, engine.URL)), bad)
		require.ErrorIs(t, start(config(id, server.URL)), errWaits, bad)
	}
	require.ErrorContains(t, start(config(id, strings.Replace(engine.URL, "127.0.0.1", "localhost", 1))), "sealing.transit.ca")

	t.Log("The error says what to do about an alias that has moved.")
	require.NoError(t, service.DeleteAlias(audit.WithCall(t.Context(), calls.Begin("test", "", "")), manager, id, "unseal"))
	create()
	err = start(config("unseal", engine.URL))
	require.NotErrorIs(t, err, errWaits)
	require.Regexp(t, "the id of the old one.*tumbler kms key restore", err)

	t.Log("A key that has expired still starts a node, also while a server is down. It seals no new node.")
	passed.Store(int64(2 * time.Hour))
	for range 2 {
		require.NoError(t, start(config(id, "https://127.0.0.1:1", engine.URL)))
	}
	fresh, err := config(id, engine.URL).newSealer(wait)
	require.NoError(t, err)
	_, err = fresh.Seal([]byte("file key"))
	require.ErrorIs(t, err, sealing.ErrTransitKeyExpired)
}

func TestTheSealingTokenIsNoKeystore(t *testing.T) {
	open, err := Config{Sealing: Sealing{PKCS11: &TokenKey{Token: "nodes"}}}.keystoreOpener()
	require.NoError(t, err)
	for token, want := range map[string]string{"nodes": "seals this node", "shop": "has no PKCS #11 module"} {
		_, err = open(keystore.Connection{Type: keystore.TypePKCS11, Module: "any", Token: token}, keystore.Credentials{Secret: "1234"})
		require.ErrorContains(t, err, want)
	}
}
