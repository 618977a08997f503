package migrate

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/client"
)

// listsOf serves, by path, the pages of a []fields or an int as the status. Other lists are empty.
func listsOf(t *testing.T, lists fields) (_ *oldService, calls *atomic.Int64) {
	calls = &atomic.Int64{}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		calls.Add(1)
		answer := lists[strings.TrimPrefix(r.URL.Path, "/api/v2")]
		if status, ok := answer.(int); ok {
			w.WriteHeader(status)
		}
		list, _ := answer.([]fields)
		offset, _ := strconv.Atoi(r.FormValue("offset"))
		list = list[offset:min(offset+itemsInPage, len(list))]
		_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 3600, "metadata": fields{"collectionType": "a"}, "resources": list})
	}))
	t.Cleanup(server.Close)
	return oldServiceAt(server.URL), calls
}

func numberedID(n int) string { return fmt.Sprintf("0b9f0a1c-6c1e-4d55-9d0e-%012d", n) }

func bucketOf(key int) fields {
	return fields{"keyId": numberedID(key), "resourceCrn": "crn:v1:bluemix:public:cloud-object-storage:global:a/1:2:bucket:bills"}
}

func planOfLists(t *testing.T, lists fields) (r planResult, calls int64) {
	old, counter := listsOf(t, lists)
	p := &kmsPlan{from: old, busy: func(string) func() { return func() {} }}
	p.read(t.Context())
	r = planResult{Assets: p.assets, Gaps: p.gaps}
	r.sortAndCount()
	return r, counter.Load()
}

func TestALargePlanCostsCallsByPages(t *testing.T) {
	var keys, buckets []fields
	for n := range 20_000 {
		keys = append(keys, fields{"id": numberedID(n), "state": client.KeyActive})
	}
	for n := range 1000 {
		buckets = append(buckets, bucketOf(1000+n))
	}
	for n := range 5001 {
		keys[2000+n]["keyRingID"] = fmt.Sprint("ring-", n)
	}
	keys[60]["state"], keys[61]["state"] = client.KeyPreActive, client.KeyDestroyed
	r, calls := planOfLists(t, fields{"/keys": keys, "/keys/registrations": buckets})
	const want = "map[moves-through-bridge:18997 moves-whole:5001 must-be-replaced:0 stays-behind:4 used-by-cloud-service:2000] []"
	if got := fmt.Sprint(r.Counts, r.Gaps); got != want || calls > 120 {
		t.Errorf("%s, after %d calls", got, calls)
	}
}

func TestAPlanNamesEachListThatItCouldNotRead(t *testing.T) {
	for path, want := range map[string]string{
		"/keys": "Root keys", "/key_rings": "key rings", "/instance/policies": "does not see", "/keys/" + numberedID(1) + "/registrations": "Registrations",
		"/kmip_adapters": "KMIP adapters", "/kmip_adapters/a/certificates": "certificates of a", "/kmip_adapters/a/kmip_objects": "objects of a",
	} {
		for _, status := range []int{http.StatusUnauthorized, http.StatusNotFound} {
			lists := fields{"/keys": []fields{{"id": numberedID(1)}}, "/keys/registrations": status, "/kmip_adapters": []fields{{"id": "a"}}}
			lists[path] = status
			if r, _ := planOfLists(t, lists); len(r.Gaps) != 1 || !strings.Contains(r.Gaps[0].What, want) {
				t.Errorf("%d for %s: the gaps are %v", status, path, r.Gaps)
			}
		}
	}
}

func TestAPlanCountsAKeyOfAnInternalKeystoreOnce(t *testing.T) {
	r := planResult{Assets: []asset{
		{Kind: "root key", ID: "a", Fate: usedByCloud},
		{Kind: "managed key", Name: "orders", Where: "shop", Fate: movesByBridge, rootKeyIDs: []string{"a"}},
		{Kind: "managed key", Name: "newer", Fate: movesByBridge, rootKeyIDs: []string{"not listed"}},
	}}
	if r.sortAndCount(); r.Counts[movesByBridge] != 1 || r.Assets[0].Name != "newer" || !strings.Contains(r.Assets[1].Detail, "shop/orders") {
		t.Errorf("the assets are %+v", r.Assets)
	}
}

func TestTextOfTheOldServiceStaysTextInAPlan(t *testing.T) {
	const odd = "<img>`<img>`\x1b[2J\u202e"
	r := planResult{Assets: []asset{{Kind: odd, ID: odd + "1", Name: odd, Where: odd, Fate: mustReplace, Advice: odd, Detail: odd}}, Gaps: []gap{notRead(odd, odd)}}
	path := filepath.Join(t.TempDir(), "plan.html")
	if err := r.writePage(path); err != nil {
		t.Fatal(err)
	}
	var terminal strings.Builder
	r.print(&terminal)
	content, _ := os.ReadFile(path)
	if page := string(content); strings.Contains(page, "<img") || !strings.Contains(page, "&lt;img") || strings.ContainsAny(page+terminal.String(), "\x1b\u202e") {
		t.Errorf("%q\n%q", page, &terminal)
	}
}

func TestTheStatusNeverSaysPerhapsWhileAKeyMayHaveARegistration(t *testing.T) {
	const all = "/keys/registrations"
	of := func(key int) string { return "/keys/" + numberedID(key) + "/registrations" }
	for want, lists := range map[string]fields{
		"": {of(2): http.StatusGone},
		"cloud-object-storage in the old service: never-copied": {all: []fields{bucketOf(1)}},
		"never-copied":           {all: http.StatusNotFound, of(1): []fields{bucketOf(1)}},
		"former (deleted there)": {of(2): []fields{bucketOf(2)}},
		numberedID(3):            {all: []fields{bucketOf(3)}},
		"an unknown service":     {all: []fields{{"resourceCrn": "odd"}}},
		"answers 404":            {all: http.StatusNotFound, of(1): http.StatusNotFound},
		"answers 401":            {of(2): http.StatusUnauthorized},
		"may not see all keys":   {"/instance/policies": http.StatusUnauthorized},
		"the token endpoint":     {"/identity/token": http.StatusBadRequest},
		"Other old instances":    {},
	} {
		lists["/keys"] = []fields{{"id": numberedID(1), "name": "never-copied"}, {"id": numberedID(2), "name": "former", "state": client.KeyDestroyed}}
		old, _ := listsOf(t, lists)
		s := client.MigrationStatus{Limit: 2, Keys: []client.CopiedRootKey{{From: "a", DataKeys: 1}}}
		if want == "Other old instances" {
			s.Keys = append(s.Keys, client.CopiedRootKey{From: "b", State: client.KeyDestroyed})
		}
		r := judge(s, time.Now())
		use, _ := old.wholeCloudUse(t.Context())
		r.addCloudUse("a", use)
		if (r.Answer == answerPerhaps) != (want == "") || len(r.Objections) > 1 || !strings.Contains(strings.Join(r.Objections, ""), want) {
			t.Errorf("%q: the answer is %s, with %q", want, r.Answer, r.Objections)
		}
	}
}
