package migrate

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

func TestNoKeyIsSkippedBetweenPages(t *testing.T) {
	for name, pageOf := range map[string]func(list *[]int, offset, limit int) []int{
		"pages":         func(list *[]int, offset, limit int) []int { return (*list)[offset:min(offset+limit, len(*list))] },
		"smaller pages": func(list *[]int, offset, _ int) []int { return (*list)[offset:min(offset+30, len(*list))] },
		"no pages":      func(list *[]int, _, _ int) []int { return *list },
		"the first keys go away": func(list *[]int, offset, limit int) []int {
			if offset > 0 && len(*list) > 700 {
				*list = (*list)[150:]
			}
			return (*list)[min(offset, len(*list)):min(offset+limit, len(*list))]
		},
	} {
		for _, size := range []int{0, 1, 2, 200, 201, 399, 1000} {
			var list []int
			for n := range size {
				list = append(list, n)
			}
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				offset, _ := strconv.Atoi(r.FormValue("offset"))
				limit, _ := strconv.Atoi(r.FormValue("limit"))
				_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 60, "metadata": fields{"collectionType": "a"}, "resources": pageOf(&list, offset, limit)})
			}))
			got, err := getAll(t.Context(), oldServiceAt(server.URL), "listing", "/keys?", strconv.Itoa)
			server.Close()
			got = slices.DeleteFunc(got, func(n int) bool { return !slices.Contains(list, n) })
			if slices.Sort(got); err != nil || !slices.Equal(got, list) {
				t.Errorf("%s: %d of %d keys, %v", name, len(got), size, err)
			}
		}
	}
}

func TestAListThatLacksKeysIsRefusedAndFaultsPass(t *testing.T) {
	var calls atomic.Int64
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		switch calls.Add(1) {
		case 1: // package http itself repeats a later one
			panic(http.ErrAbortHandler)
		case 3:
			w.WriteHeader(http.StatusInternalServerError)
		}
		w.Header().Set("Key-Total", "2")
		_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 60, "metadata": fields{"collectionType": "a"}, "resources": []fields{{"id": "a"}}})
	}))
	defer server.Close()
	if _, err := oldServiceAt(server.URL).keys(t.Context()); err == nil || !strings.Contains(err.Error(), "counts 2 keys, but lists 1") {
		t.Errorf("the error is %v", err)
	}
}

func oldServiceAt(address string) *oldService {
	patient := newPatientClient("it", "")
	patient.isKMS = true
	c, _ := kmsclient.New(patient, endpoint.Policy{PlainHTTPOnLoopback: true}, keystore.Connection{Endpoint: address, Instance: "a"}, "a")
	return &oldService{client: c}
}

func TestTheStatusObjectsToAllThatTheClusterKnows(t *testing.T) {
	now := time.Now()
	early, recent := now.Add(-2*quietTime), now.Add(-quietTime+time.Hour)
	for want, change := range map[string]func(*client.MigrationStatus, *client.CopiedRootKey){
		"":                  func(*client.MigrationStatus, *client.CopiedRootKey) {},
		"in the last week":  func(_ *client.MigrationStatus, k *client.CopiedRootKey) { k.Served.Last = recent },
		"has failed":        func(_ *client.MigrationStatus, k *client.CopiedRootKey) { k.Failed.Last = early.Add(time.Hour) },
		"no old ciphertext": func(_ *client.MigrationStatus, k *client.CopiedRootKey) { k.DataKeys = 0 },
		"disabled":          func(_ *client.MigrationStatus, k *client.CopiedRootKey) { k.State = client.KeySuspended },
		"were copied":       func(_ *client.MigrationStatus, k *client.CopiedRootKey) { k.CopiedAt = recent },
		"a restore":         func(s *client.MigrationStatus, _ *client.CopiedRootKey) { s.RestoredAt = recent },
		"full":              func(s *client.MigrationStatus, _ *client.CopiedRootKey) { s.Limit = 1 },
	} {
		s := client.MigrationStatus{DataKeys: 1, Limit: 2, Keys: []client.CopiedRootKey{{DataKeys: 1, CopiedAt: early, Served: client.CallCount{Calls: 1, Last: early}}}}
		change(&s, &s.Keys[0])
		if r := judge(s, now); (r.Answer == answerPerhaps) != (want == "") || len(r.Objections) > 1 || !strings.Contains(strings.Join(r.Objections, ""), want) {
			t.Errorf("%q: the answer is %s, with %q", want, r.Answer, r.Objections)
		}
	}
}

func TestALongListOfATumblerIsReadWithCursors(t *testing.T) {
	var list []int
	for n := range 5 * itemsInPage {
		list = append(list, n)
	}
	for _, hasCursors := range []bool{true, false} {
		var skipped atomic.Int64
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			first, _ := strconv.Atoi(r.FormValue("offset") + r.FormValue("cursor"))
			end, metadata := min(first+itemsInPage, len(list)), fields{"collectionType": "a", "cursors": r.Form.Has("cursor")}
			switch {
			case !r.Form.Has("cursor"):
				skipped.Add(int64(first))
			case !hasCursors:
				w.WriteHeader(http.StatusBadRequest)
			case end < len(list):
				metadata["nextCursor"] = strconv.Itoa(end)
			}
			_ = json.NewEncoder(w).Encode(fields{"access_token": "a", "expires_in": 60, "metadata": metadata, "resources": list[first:end]})
		}))
		got, err := getAll(t.Context(), oldServiceAt(server.URL), "listing", "/keys?", strconv.Itoa)
		if server.Close(); err != nil || !slices.Equal(got, list) || hasCursors != (skipped.Load() == 0) {
			t.Errorf("cursors %t: %d keys, %d skipped, %v", hasCursors, len(got), skipped.Load(), err)
		}
	}
}
