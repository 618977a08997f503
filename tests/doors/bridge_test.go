package doors_test

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"

	"github.com/stretchr/testify/require"

	"tumbler/kms"
)

var oldInstance = kms.NewID().String()

type oldCiphertext struct {
	Key        string `json:"handle"`
	Version    string `json:"version"`
	IV         []byte `json:"iv"`
	Ciphertext []byte `json:"ciphertext"`
}

// serveOldService switches on one bridge for both teams. Its API key may unwrap with both their
// root keys, so only the cluster keeps the teams apart.
func (w *world) serveOldService() {
	old := http.NewServeMux()
	old.HandleFunc("/", func(out http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(out, `{"access_token":"token","expires_in":3600,"metadata":{"collectionType":"application/vnd.ibm.kms.key+json"}}`)
	})
	for _, t := range w.teams {
		root := t.values["root"][0]
		old.HandleFunc("POST /api/v2/keys/"+root+"/actions/unwrap", func(out http.ResponseWriter, r *http.Request) {
			var in, inside oldCiphertext
			if json.NewDecoder(r.Body).Decode(&in) != nil || json.Unmarshal(in.Ciphertext, &inside) != nil || inside.Key != root {
				http.Error(out, `{"resources":[{"reasons":[{"code":"UNPROCESSABLE_CIPHERTEXT_ERR"}]}]}`, http.StatusUnprocessableEntity)
				return
			}
			fmt.Fprintf(out, `{"plaintext":%q}`, b64(t.plaintext()))
		})
	}
	server := httptest.NewTLSServer(old)
	w.t.Cleanup(server.Close)
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw})
	require.NoError(w.t, w.kms.SwitchBridgeOn(w.context(), w.manager(""), oldInstance, kms.OldService{Endpoint: server.URL, APIKey: "of-the-old-service", CA: string(ca)}))
}
