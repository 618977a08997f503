package migrate

import (
	"encoding/json"
	"encoding/pem"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
)

func TestNoRecordOfAnOrchestratorIsSkipped(t *testing.T) {
	record := func(n int) oldRecord { return oldRecord{ID: fmt.Sprintf("0b9f0a1c-6c1e-4d55-9d0e-%012d", n)} }
	for _, c := range []struct{ size, changes, requests int }{{0, 0, 1}, {1000, 0, 1}, {20000, 0, 21}, {1500, 1, 4}, {1500, 99, 2 * maxListings}} {
		list, requests := []oldRecord{}, 0
		for n := range c.size {
			list = append(list, record(n))
		}
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			offset, _ := strconv.Atoi(r.FormValue("offset"))
			limit, _ := strconv.Atoi(r.FormValue("limit"))
			if r.Form.Has("offset") {
				requests++
			}
			if offset > 0 && c.changes > 0 { // two records go and one comes
				list, c.changes = append(list[2:], record(c.size+c.changes)), c.changes-1
			}
			_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 600, "total_count": len(list), "vaults": list[offset:min(offset+limit, len(list))]})
		}))
		got, err := listRecords[oldRecord](t.Context(), &oldOrchestrator{client: oldServiceAt(server.URL).client}, "vaults", "")
		server.Close()
		if (err != nil) != (c.changes > 0) || err == nil && !slices.Equal(got, list) || requests != c.requests {
			t.Errorf("%+v: %d records after %d requests, %v", c, len(got), requests, err)
		}
	}
}

func TestTheRecordsOfATumblerAreReadWithCursors(t *testing.T) {
	list := []oldRecord{{ID: "0b9f0a1c-6c1e-4d55-9d0e-000000000001"}, {ID: "0b9f0a1c-6c1e-4d55-9d0e-000000000002"}}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_ = json.NewEncoder(w).Encode(map[string]fields{
			"":      {"access_token": "a", "expires_in": 600, "total_count": 2, "templates": list[:1]},
			"start": {"templates": list[:1], "next_cursor": "a+b"},
			"a+b":   {"templates": list[:0], "next_cursor": "c"},
			"c":     {"templates": list[1:]},
		}[r.FormValue("cursor")])
	}))
	defer server.Close()
	got, err := listRecords[oldRecord](t.Context(), &oldOrchestrator{client: oldServiceAt(server.URL).client}, "templates", "")
	if err != nil || !slices.Equal(got, list) {
		t.Errorf("got %v, %v", got, err)
	}
}

func TestWhatBecomesOfAManagedKey(t *testing.T) {
	const moves, ends = "managed key: " + adviceForRootKey, "managed key: " + adviceForManagedKey
	for _, c := range []struct{ variant, instance, state, status, id, want string }{
		{"internal", "", "active", "active", "root/version", moves},
		{"internal", "", "compromised", "active", "crn:v1:old:key:ROOT", moves + stillEnabled},
		{"internal", "", "active", "error", "", "missing root key: " + adviceForLostRootKey + ends},
		{"internal", "", "pre_activation", "not_present", "", ends},
		{"internal", "", "destroyed", "not_present", "", ""},
		{"hpcs", "OLD", "active", "active", "root", moves},
		{"hpcs", "other", "active", "active", "root", "external key: " + adviceForOtherInstance + ends},
		{"key_protect", "other", "destroyed", "active", "root", "external key: " + adviceForExternalKey},
	} {
		f := (&oldOrchestrator{
			kms: &oldService{instance: "old"}, rootKeys: map[string]oldKey{"root": {Key: client.Key{ID: "root", State: client.KeyActive}}},
			keystores: []oldKeystore{{KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: c.variant, Instance: c.instance}}},
			keys:      []oldManagedKey{{State: c.state, Algorithm: "aes", Copies: []client.KeyCopy{{Status: c.status, ID: c.id}}}},
		}).decide()
		got := ""
		for _, a := range f.assets[:len(f.assets)-1] { // the last one is the keystore
			if got += a.Kind + ": " + a.Advice; strings.Contains(a.Detail, stillEnabled) {
				got += stillEnabled
			}
		}
		if got != c.want || (len(f.rootKeys) == 1) != strings.HasPrefix(c.want, moves) {
			t.Errorf("%+v:\n%s, with %d root keys", c, got, len(f.rootKeys))
		}
		if c.instance == "OLD" && f.keystores[0].fields.Variant != client.VariantInternal {
			t.Error("the cluster would put keys into the old instance")
		}
	}
}

func TestALongDescriptionKeepsTheMarkOfACopy(t *testing.T) {
	got := oldRecord{ID: "id", Description: strings.Repeat("ä\n", 100)}.markedDescription()
	if utf8.RuneCountInString(got) != 200 || !strings.HasSuffix(got, copyMark("id")) || strings.Contains(got, "\n") {
		t.Errorf("the description is %q", got)
	}
}

func TestKeystoresShareOneListOfKeyRings(t *testing.T) {
	var lists, creations atomic.Int32
	server := httptest.NewTLSServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/key_rings") {
			lists.Add(1)
		} else if strings.Contains(r.URL.Path, "/key_rings/") {
			creations.Add(1)
		}
		w.Header().Set("Content-Type", "application/json")
		_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 600, "resources": []fields{{"id": "shop"}}})
	}))
	defer server.Close()
	ca := filepath.Join(t.TempDir(), "ca.pem")
	require.NoError(t, os.WriteFile(ca, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	kms, err := client.NewKMS(client.KMSConfig{APIKey: "a", Instance: "a", Config: client.Config{Addresses: []string{server.URL}, CAFile: ca}})
	require.NoError(t, err)
	defer kms.Close()
	m := &orchestratorMove{to: kms}
	for _, ring := range []string{"shop", "bank", "bank"} {
		require.NoError(t, m.ensureKeyRing(t.Context(), ring))
	}
	require.EqualValues(t, 1, lists.Load())
	require.EqualValues(t, 1, creations.Load())
}
