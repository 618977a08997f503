package client

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"testing"
)

// listingKMS lists its ids like a node. It skims 30 keys in a call.
type listingKMS struct {
	fakeKMS
	ids   []string
	isOld func() bool
}

func newListingKMS(t *testing.T, oldInThree int) (*listingKMS, *KMS) {
	t.Helper()
	f := new(listingKMS)
	for i := range 100 {
		f.ids = append(f.ids, strconv.Itoa(100+i))
	}
	f.handle, f.isOld = f.list, func() bool { return len(f.requests)%3 < oldInThree }
	return f, newKMSClient(t, &f.fakeKMS, "secret")
}

func (f *listingKMS) list(w http.ResponseWriter, r *http.Request) {
	q := r.URL.Query()
	if q.Has("cursor") && f.isOld() {
		w.WriteHeader(http.StatusBadRequest)
		_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"Bad Request","reasons":[{"code":"BAD_QUERY_PARAM_ERR","status":400}]}]}`)
		return
	}
	limit, _ := strconv.Atoi(q.Get("limit"))
	offset, _ := strconv.Atoi(q.Get("offset"))
	ids := slices.DeleteFunc(slices.Clone(f.ids), func(id string) bool { return q.Get("cursor") != "start" && id <= q.Get("cursor") })
	answer, part := newCollection[Key](keyMIME), limit
	if q.Has("skim") {
		part = 30
	}
	if answer.Metadata.HasCursors = q.Has("cursor"); q.Has("cursor") && len(ids) > part {
		ids, answer.Metadata.NextCursor = ids[:part], ids[part-1]
	}
	answer.Metadata.TotalCount = len(ids)
	for _, id := range ids[min(offset, len(ids)):min(offset+limit, len(ids))] {
		answer.Resources = append(answer.Resources, Key{ID: id})
	}
	_ = json.NewEncoder(w).Encode(answer)
}

func idsOfKeys(keys []Key) (ids []string) {
	for _, k := range keys {
		ids = append(ids, k.ID)
	}
	return ids
}

func TestPagesHaveEachKeyOnceWithNodesOfAnyRelease(t *testing.T) {
	for oldInThree := range 4 {
		f, k := newListingKMS(t, oldInThree)
		want, got := f.ids, []string{}
		for o := (ListOptions{Limit: 15, Cursor: "start"}); o.Cursor != ""; {
			for page, err := range k.Pages(t.Context(), o) {
				if err != nil || len(page.Keys) > o.Limit {
					t.Fatal(len(page.Keys), err)
				}
				if got, o.Cursor = append(got, idsOfKeys(page.Keys)...), page.Next; len(got) == 45 {
					f.mu.Lock()
					f.ids = want[25:] // more keys are purged than pages overlap
					f.mu.Unlock()
					break
				}
			}
		}
		if !slices.Equal(got, want) || oldInThree == 0 && len(f.requests) != 7 {
			t.Errorf("with %d old nodes in three, %d requests find %v", oldInThree, len(f.requests), got)
		}
	}
}

func TestASearchIsCountedInSeveralCalls(t *testing.T) {
	for oldInThree, calls := range []int{4, 4, 2} {
		f, k := newListingKMS(t, oldInThree)
		keys, total, err := k.ListAndCount(t.Context(), ListOptions{Search: "1", Offset: 58, Limit: 4})
		if err != nil || total != 100 || fmt.Sprint(idsOfKeys(keys)) != "[158 159 160 161]" || len(f.requests) != calls {
			t.Errorf("%v find %v of %d keys, error %v", f.requests, idsOfKeys(keys), total, err)
		}
	}
}
