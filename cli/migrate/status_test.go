package migrate

import (
	"encoding/json"
	"encoding/pem"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
)

func TestTheStatusFindsManyStandardKeysInOneList(t *testing.T) {
	var calls atomic.Int64
	var here []client.Key
	var old []oldKey
	for n := range 500 {
		k := client.Key{ID: strconv.Itoa(n), Name: strconv.Itoa(n), Extractable: true, CopiedFrom: "old"}
		here, old = append(here, k), append(old, oldKey{Key: k})
	}
	here[1].CopiedFrom, here[2].Extractable = "other", false
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		calls.Add(1)
		_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 3600, "metadata": fields{"cursors": true}, "resources": here[1:]})
	}))
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	require.NoError(t, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	kms, err := client.NewKMS(client.KMSConfig{APIKey: "a", Instance: "a",
		Config: client.Config{Addresses: []string{server.Listener.Addr().String()}, CAFile: ca}})
	require.NoError(t, err)
	var r statusResult
	require.NoError(t, r.addMissingKeys(t.Context(), kms, old, "old"))
	require.Equal(t, []string{"0", "1", "2"}, r.MissingKeys)
	require.EqualValues(t, 2, calls.Load(), "one for the token, and one for the list")
}
