package leak

import (
	"net/http"
	"strings"
)

// useTransitKeys lets encryptions create a transit key of each cipher, if it is missing.
func (r *demoRun) useTransitKeys() {
	r.t.Helper()
	caller := &http.Client{Transport: r.Transport()}
	for _, kind := range []string{"aes128-gcm96", "aes256-gcm96", "chacha20-poly1305"} {
		for _, verb := range []string{"encrypt", "hmac"} {
			body := `{"type":"` + kind + `","convergent_encryption":true,"context":"YQ==","plaintext":"YQ==","input":"YQ=="}`
			url := "https://" + r.Node(1).Address() + "/v1/transit/" + verb + "/" + kind
			request := must[*http.Request](r.t)(http.NewRequestWithContext(r.t.Context(), http.MethodPost, url, strings.NewReader(body)))
			request.Header.Set("X-Vault-Token", r.APIKey)
			response := must[*http.Response](r.t)(caller.Do(request)) //nolint:bodyclose // the next line closes it
			if response.Body.Close(); response.StatusCode != http.StatusOK {
				r.t.Fatalf("%s: %s", url, response.Status)
			}
		}
	}
}
