package admin

import (
	"bytes"
	"compress/gzip"
	"context"
	"crypto/rand"
	"errors"
	"io"
	"net/http"
	"runtime/pprof"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
)

func compareUntilDone(ctx context.Context, secret []byte) {
	for other := bytes.Clone(secret); ctx.Err() == nil && bytes.Equal(secret, other); {
		continue
	}
}

func TestProfileHasFunctionsAndNoData(t *testing.T) {
	ca, address := serveFake(t, &fakeNode{})
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	secret := []byte(rand.Text())
	go compareUntilDone(ctx, secret)
	p, err := ca.newClient("alice", address).Profile(ctx, 1)
	require.NoError(t, err)
	unpacked, err := gzip.NewReader(bytes.NewReader(p.Data))
	require.NoError(t, err)
	content, err := io.ReadAll(unpacked)
	require.NoError(t, err)
	assert.True(t, bytes.Contains(content, []byte("admin.compareUntilDone")))
	assert.False(t, bytes.Contains(content, secret[:8]))
}

func TestProfilesAreLimited(t *testing.T) {
	ca, address := serveFake(t, &fakeNode{})
	for _, query := range []string{"seconds=0", "seconds=301", "seconds=-1", "seconds=1s", "debug=2", "kind=heap"} {
		target := "https://" + address + client.AdminPrefix + "/cluster/profile?" + query
		status, _, _ := doRequest(t, ca.httpClient("tumbler://operator/alice"), "GET", target, "", "")
		assert.Equal(t, http.StatusBadRequest, status, query)
	}
	c := ca.newClient("alice", address)
	require.NoError(t, pprof.StartCPUProfile(io.Discard))
	_, err := c.Profile(t.Context(), 1)
	pprof.StopCPUProfile()
	rejection, ok := errors.AsType[*client.Error](err)
	require.True(t, ok, err)
	assert.Equal(t, client.CodeConflict, rejection.Code)

	impatient, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()
	_, err = c.Profile(impatient, client.MaxProfileSeconds)
	require.Error(t, err)
	require.Eventually(t, func() bool {
		_, err := c.Profile(t.Context(), 1)
		return err == nil
	}, time.Minute, 50*time.Millisecond, "the profile of a client that has left goes on")
}
