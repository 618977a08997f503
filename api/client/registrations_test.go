package client

import (
	"encoding/json"
	"io"
	"net/http"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRegistrationsOfNodesWithAndWithoutCursors(t *testing.T) {
	all := []Registration{{KeyID: "k", ResourceCRN: "a"}, {KeyID: "k", ResourceCRN: "b"}, {KeyID: "l", ResourceCRN: "c"}}
	for hasCursors, counted := range map[bool]int{false: 2, true: 0} {
		k := newKMSClient(t, &fakeKMS{handle: func(w http.ResponseWriter, r *http.Request) {
			q := r.URL.Query()
			if q.Has("cursor") != hasCursors {
				w.WriteHeader(http.StatusBadRequest)
				_, _ = io.WriteString(w, `{"resources":[{"errorMsg":"Bad Request","reasons":[{"code":"`+reasonBadQuery+`"}]}]}`)
				return
			}
			from, _ := strconv.Atoi(q.Get("cursor") + q.Get("offset"))
			limit, _ := strconv.Atoi(q.Get("limit"))
			page := collection[Registration]{Resources: all[from:min(from+limit, len(all))]}
			if page.Metadata.HasCursors = hasCursors; hasCursors && from+limit < len(all) {
				page.Metadata.NextCursor = strconv.Itoa(from + limit)
			}
			_ = json.NewEncoder(w).Encode(page)
		}}, "secret")
		var got []Registration
		for r, err := range k.AllRegistrations(t.Context(), RegistrationOptions{Limit: 2}) {
			require.NoError(t, err)
			got = append(got, r)
		}
		require.Equal(t, all, got)
		keys := []Key{{ID: "k"}}
		_, err := k.CountRegistrations(t.Context(), keys)
		require.NoError(t, err)
		require.Equal(t, counted, keys[0].RegistrationCount)
	}
}
