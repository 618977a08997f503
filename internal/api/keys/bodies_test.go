package keys

import (
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"

	"tumbler/internal/service/route/routetest"
	"tumbler/kms"
)

const (
	policyMetadata     = `{"metadata":{"collectionType":"` + policyMediaType + `"},`
	keyPolicyBody      = policyMetadata + `"resources":[{"rotation":{"interval_month":3}},{"dualAuthDelete":{"enabled":false}}]}`
	instancePolicyBody = policyMetadata + `"resources":[{"policy_type":"allowedIP","policy_data":{"enabled":false,"attributes":{"allowed_ip":["::/0"]}}}]}`
	registrationBody   = `{"metadata":{"collectionType":"` + registrationInputMediaType + `"},"resources":[{"description":"d","preventKeyDeletion":true}]}`
)

// FuzzBodies checks that an accepted body has only known fields, and encodes to a body with the
// same content.
func FuzzBodies(f *testing.F) {
	for _, body := range []string{
		`{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"type":"t","name":"orders","payload":"AAAA","tags":["a"],"extractable":true,"rotation":{"interval_month":1}}]}`,
		`{"metadata":{},"resources":[{"id":"11220000-0000-0000-0000-000000000000","name":"orders","expirationDate":"2027-01-02T03:04:05Z"}]}`,
		`{"plaintext":"AAAA","aad":["a","b"]}`, `{"ciphertext":"e30=","keyVersion":{"id":"x"}}`, `{"payload":"AAAA","iv":"x"}`,
		`{"metadata":{},"resources":[{"payload":"AAAA","ciphertext":"e30=","aad":["a"]}]}`,
		`{"plaintext":"AA\nAA"}`, `{"plaintext":null}`, `{} {}`, `{}]`, `null`, `{"Plaintext":""}`, "\x00",
		keyPolicyBody, instancePolicyBody, registrationBody, `{"keyRingID":"a"}`, `{"expiration":300,"maxAllowedRetrievals":2}`,
	} {
		f.Add(body)
	}
	p := Protocol(new(kms.Service), nil)
	f.Fuzz(func(t *testing.T, body string) {
		routetest.CheckRoundTrip[createKeyRequest](t, p, body)
		routetest.CheckRoundTrip[bulkCreateRequest](t, p, body)
		routetest.CheckRoundTrip[wrapRequest](t, p, body)
		routetest.CheckRoundTrip[unwrapRequest](t, p, body)
		routetest.CheckRoundTrip[material](t, p, body)
		routetest.CheckRoundTrip[patchKeyRequest](t, p, body)
		routetest.CheckRoundTrip[importTokenRequest](t, p, body)
		routetest.CheckRoundTrip[collectionRequest[newKeyPolicy]](t, p, body)
		routetest.CheckRoundTrip[collectionRequest[newInstancePolicy]](t, p, body)
		routetest.CheckRoundTrip[collectionRequest[newRegistration]](t, p, body)
		routetest.CheckRoundTrip[restoreRequest](t, p, body)
	})
}

// FuzzTokenRequest checks that the secret is the only value of the field apikey in the form.
func FuzzTokenRequest(f *testing.F) {
	const grant = "grant_type=" + apiKeyGrant
	for _, form := range []string{grant + "&apikey=a%2B", grant + "&apikey=a&apikey=b", grant, "%zz"} {
		f.Add(form)
	}
	f.Fuzz(func(t *testing.T, form string) {
		r := httptest.NewRequest("POST", "/?apikey=other", strings.NewReader(form))
		r.Header.Set("Content-Type", "application/x-www-form-urlencoded")
		secret, workload, err := parseTokenRequest(r)
		if workload != nil {
			return // see FuzzVerify in package workload
		}
		if values, _ := url.ParseQuery(form); err == nil && !slices.Equal(values["apikey"], []string{secret}) {
			t.Errorf("%q has the secret %q", form, secret)
		}
	})
}
