package rest_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"tumbler/kms"
)

func TestBulkCreate(t *testing.T) {
	s := newTestServer(t)
	body := func(resources string) string {
		return `{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json"},"resources":[` + resources + `]}`
	}
	const id = `"id":"5d4c2a1e-9f1b-4c7e-8f53-2f1f0a6f6f10"`
	made := s.sendAs(kms.RoleWriter, http.MethodPost, "/api/v2/bulk/keys", body(`{"name":"one"},{"name":"two",`+id+`}`))
	if made.status != http.StatusCreated {
		t.Fatalf("status %d: %s", made.status, made.body)
	}
	var answer struct {
		Resources []struct {
			ID string `json:"id"`
		} `json:"resources"`
	}
	if err := json.Unmarshal(made.body, &answer); err != nil || len(answer.Resources) != 2 || !strings.Contains(id, answer.Resources[1].ID) {
		t.Fatalf("the answer %[2]s cannot be decoded, or does not have all keys: %[1]v", err, made.body)
	}
	for _, key := range answer.Resources {
		if got := s.sendAs(kms.RoleReader, http.MethodGet, "/api/v2/keys/"+key.ID+"/metadata", ""); got.status != http.StatusOK {
			t.Errorf("key %s: status %d", key.ID, got.status)
		}
	}
	for name, tc := range map[string]struct {
		resources string
		role      kms.Role
		status    int
		reason    kms.Code
	}{
		"an id that is taken": {`{"name":"new"},{"name":"again",` + id + `}`, kms.RoleWriter, http.StatusConflict, kms.ErrKeyExists.Code},
		"an unknown field":    {`{"name":"one","title":"one"}`, kms.RoleWriter, http.StatusBadRequest, kms.ErrBadBody.Code},
		"an import token":     {`{"name":"one","encryptedNonce":"AAAA","iv":"AAAA","payload":"AAAA"}`, kms.RoleWriter, http.StatusBadRequest, kms.ErrInvalidField.Code},
		"no key":              {``, kms.RoleWriter, http.StatusBadRequest, kms.ErrBadBody.Code},
		"a reader":            {`{"name":"one"}`, kms.RoleReader, http.StatusForbidden, kms.ErrForbidden.Code},
		"more than it reads":  {`{"name":"` + strings.Repeat("x", 5<<20) + `"}`, kms.RoleWriter, http.StatusRequestEntityTooLarge, kms.ErrBodyTooLarge.Code},
	} {
		t.Run(name, func(t *testing.T) {
			got := s.sendAs(tc.role, http.MethodPost, "/api/v2/bulk/keys", body(tc.resources))
			if got.status != tc.status || got.reason() != string(tc.reason) {
				t.Errorf("status %d, %s", got.status, got.body)
			}
		})
	}
}

// TestQuarantinedMaterialIsRestored restores the material of a key. This needs the same material,
// and a ciphertext to check the material with.
func TestQuarantinedMaterialIsRestored(t *testing.T) {
	s := newTestServer(t)
	var made struct{ Resources []struct{ ID string } }
	if err := json.Unmarshal(s.sendAs(kms.RoleWriter, "POST", "/api/v2/keys", keyBodyWith(t, `"name":"root","payload":"MDEyMzQ1Njc4OWFiY2RlZg=="`)).body,
		&made); err != nil {
		t.Fatal(err)
	}
	id := made.Resources[0].ID
	key := "/api/v2/keys/" + id
	var wrapped struct{ Ciphertext string }
	if err := json.Unmarshal(s.sendAs(kms.RoleReader, "POST", key+"/actions/wrap", `{"plaintext":"AAAA","aad":["tenant"]}`).body, &wrapped); err != nil {
		t.Fatal(err)
	}
	again := func(payload, more string) string {
		return fmt.Sprintf(`{"metadata":{"collectionType":"application/vnd.ibm.kms.key+json","collectionTotal":1},"resources":[{"payload":%q,"ciphertext":%q%s}]}`,
			payload, wrapped.Ciphertext, more)
	}
	const material, aad = "MDEyMzQ1Njc4OWFiY2RlZg==", `,"aad":["tenant"]`
	if got := s.sendAs(kms.RoleManager, "POST", key+"/restore", again(material, aad)); got.status != 409 || got.reason() != string(kms.ErrKeyState.Code) {
		t.Errorf("a key that is not quarantined: %d %s", got.status, got.reason())
	}
	s.cluster.Quarantine(id)
	two := again(material, aad)
	for name, test := range map[string]struct {
		role   kms.Role
		body   string
		status int
		reason kms.Code
	}{
		"another material":        {kms.RoleManager, again("MDEyMzQ1Njc4OWFiY2RlZA==", aad), 422, kms.ErrMaterialMismatch.Code},
		"without its aad":         {kms.RoleManager, again(material, ""), 422, kms.ErrMaterialMismatch.Code},
		"without a payload":       {kms.RoleManager, again("", aad), 400, kms.ErrInvalidField.Code},
		"with only an iv":         {kms.RoleManager, again(material, aad+`,"iv":"AAAA"`), 400, kms.ErrInvalidField.Code},
		"with an unknown field":   {kms.RoleManager, again(material, aad+`,"name":"x"`), 400, kms.ErrBadBody.Code},
		"of no type":              {kms.RoleManager, strings.Replace(two, "vnd.ibm.kms.key", "vnd.ibm.kms.other", 1), 400, kms.ErrBadBody.Code},
		"of two keys":             {kms.RoleManager, strings.Replace(two, `"resources":[`, `"resources":[{"payload":"AAAA"},`, 1), 400, kms.ErrBadBody.Code},
		"by a Writer":             {kms.RoleWriter, again(material, aad), 403, kms.ErrForbidden.Code},
		"without material at all": {kms.RoleManager, "", 409, kms.ErrKeyState.Code},
	} {
		if got := s.sendAs(test.role, "POST", key+"/restore", test.body); got.status != test.status || got.reason() != string(test.reason) {
			t.Errorf("%s: got %d %s, want %d %s", name, got.status, got.reason(), test.status, test.reason)
		}
	}
	unwrap := func() reply {
		return s.sendAs(kms.RoleReader, "POST", key+"/actions/unwrap", fmt.Sprintf(`{"ciphertext":%q,"aad":["tenant"]}`, wrapped.Ciphertext))
	}
	if got := unwrap(); got.status != 409 || got.reason() != string(kms.ErrQuarantined.Code) {
		t.Errorf("unwrap before the restore answers %d %s", got.status, got.reason())
	}
	if got := s.sendAs(kms.RoleManager, "POST", key+"/restore", two); got.status != 201 || !strings.Contains(string(got.body), id) ||
		strings.Contains(string(got.body), "payload") {
		t.Errorf("got %d %s", got.status, got.body)
	}
	if got := unwrap(); got.status != 200 || !strings.Contains(string(got.body), `"plaintext":"AAAA"`) {
		t.Errorf("unwrap after the restore answers %d %s", got.status, got.body)
	}
}
