package cli

import (
	"encoding/json"
	"net/http"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
)

func TestAPurgeBetweenTwoPagesHidesNoKey(t *testing.T) {
	parallel(t)
	f := newFakeNode(t)
	f.serveKMS()
	keys := make([]client.Key, 5200)
	for n := range keys {
		keys[n] = client.Key{ID: strconv.Itoa(10_000 + n), KeyVersion: &client.KeyVersion{Number: 1}}
	}
	left := keys
	// A pattern with a host comes before that of serveKMS.
	f.mux.HandleFunc("GET 127.0.0.1/api/v2/keys", func(w http.ResponseWriter, r *http.Request) {
		offset, _ := strconv.Atoi(r.FormValue("offset"))
		limit, _ := strconv.Atoi(r.FormValue("limit"))
		page := left[offset:min(offset+limit, len(left))]
		if !r.Form.Has("cursor") { // the client discards the answer of a node that ignores it
			left = keys[100:]
		}
		_ = json.NewEncoder(w).Encode(map[string]any{"resources": page})
	})
	require.Contains(t, f.mustRun("", "kms", "key", "min-version", "--all", "current"), "5,200 keys needed no change")
}
