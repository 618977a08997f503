package migrate

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func vaultAt(t *testing.T, handler http.HandlerFunc) *vault {
	server := httptest.NewServer(handler)
	t.Cleanup(server.Close)
	return &vault{http: newPatientClient("Vault", ""), address: server.URL, mount: "transit", header: http.Header{}}
}

func TestAllNamesAreListedWithAndWithoutPages(t *testing.T) {
	var want []string
	for n := range 2*namesInPage + 1 {
		want = append(want, fmt.Sprintf("k%05d", n))
	}
	for _, hasPages := range []bool{true, false} {
		v := vaultAt(t, func(w http.ResponseWriter, r *http.Request) {
			page := want
			if limit, _ := strconv.Atoi(r.FormValue("limit")); hasPages {
				page = slices.DeleteFunc(slices.Clone(want), func(name string) bool { return name <= r.FormValue("after") })
				page = page[:min(len(page), limit)]
			}
			if len(page) == 0 {
				http.Error(w, `{"errors":[]}`, http.StatusNotFound)
				return
			}
			_ = json.NewEncoder(w).Encode(fields{"data": fields{"keys": page}})
		})
		if got, err := v.names(t.Context()); err != nil || !slices.Equal(got, want) {
			t.Errorf("with pages %t: %d names, %v", hasPages, len(got), err)
		}
	}
}

func TestACallWaitsAsLongAsVaultAsks(t *testing.T) {
	var calls atomic.Int64
	v := vaultAt(t, func(w http.ResponseWriter, _ *http.Request) {
		if calls.Add(1) == 1 {
			w.Header().Set("Retry-After", "1")
			http.Error(w, `{"errors":["rate limit quota exceeded"]}`, http.StatusTooManyRequests)
		}
	})
	began := time.Now()
	if err := v.call(t.Context(), http.MethodGet, "keys/a", nil, nil); err != nil || time.Since(began) < time.Second {
		t.Errorf("after %v: %v", time.Since(began), err)
	}
}

func TestTheTokenFollowsNoRedirect(t *testing.T) {
	other := vaultAt(t, func(http.ResponseWriter, *http.Request) { t.Error("the other server was called") })
	v := vaultAt(t, func(w http.ResponseWriter, r *http.Request) {
		http.Redirect(w, r, other.address, http.StatusTemporaryRedirect)
	})
	if _, err := v.names(t.Context()); err == nil || !strings.Contains(err.Error(), "active node") {
		t.Errorf("the error is %v", err)
	}
}
