package operations_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// transit calls the transit interface of node 1.
type transit struct {
	*harness.Cluster
	t *testing.T
}

func (v transit) call(method, path, body string) (status int, answer string) {
	v.t.Helper()
	url := "https://" + v.Node(1).Address() + "/v1/transit/" + path
	request, err := http.NewRequestWithContext(v.t.Context(), method, url, strings.NewReader(body))
	require.NoError(v.t, err)
	request.Header.Set("X-Vault-Token", v.APIKey)
	transport := v.Transport()
	defer transport.CloseIdleConnections()
	response, err := transport.RoundTrip(request)
	require.NoError(v.t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	require.NoError(v.t, err)
	return response.StatusCode, string(text)
}

// post returns the ciphertext or signature in the answer, if it has one.
func (v transit) post(path, body string) string {
	v.t.Helper()
	status, answer := v.call(http.MethodPost, path, body)
	require.Less(v.t, status, 300, "%s: %s", path, answer)
	return regexp.MustCompile(`vault:v[^"]*`).FindString(answer)
}

func (v transit) mustReject(path, body, message string) {
	v.t.Helper()
	status, answer := v.call(http.MethodPost, path, body)
	require.Equal(v.t, http.StatusBadRequest, status, answer)
	require.Contains(v.t, answer, message)
}

// mustRotate rotates a key, and compares the numbers of its versions with want.
func (v transit) mustRotate(key string, want ...int) {
	v.t.Helper()
	v.post("keys/"+key+"/rotate", "")
	var read struct {
		Data struct {
			Keys   map[int]any
			Latest int `json:"latest_version"`
		}
	}
	_, answer := v.call(http.MethodGet, "keys/"+key, "")
	require.NoError(v.t, json.Unmarshal([]byte(answer), &read))
	require.Equal(v.t, want, slices.Sorted(maps.Keys(read.Data.Keys)))
	require.Equal(v.t, slices.Max(want), read.Data.Latest)
}

// TestARestoreNeverReusesAVersionNumber loses a cluster four times, each time with versions that no
// backup has.
func TestARestoreNeverReusesAVersionNumber(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	c := harness.NewCluster(t, 1, 1, func(c *harness.Cluster) {
		c.Node(1).Env = []string{"TUMBLER_FEATURE_LEVEL=2"}
	})
	v, ctx, dir := transit{c, t}, t.Context(), t.TempDir()
	unitFile := filepath.Join(dir, "unit")
	save := func(name string) string {
		c.MustRun("cluster", "backup", "save", filepath.Join(dir, name))
		mustWrite(t, unitFile, c.ReadFile("node-1/data/unit/unit.sealed"))
		return filepath.Join(dir, name)
	}
	restore := func(file string, flags ...string) string {
		c.Kill(1)
		c.WipeDisk(1)
		out := c.MustRun(append([]string{"cluster", "backup", "restore", file, "--unit-file", unitFile,
			"--config", c.Node(1).Path("node.yaml"), "--lost", "--yes"}, flags...)...)
		if !slices.Contains(flags, "json") {
			require.Contains(t, out, "Revocations after the backup will be undone")
		}
		c.Start(1)
		c.WaitFor("the restored node to be ready", func() (bool, string) { return c.Ready(1), out })
		return out
	}
	finalize := func() { c.WaitForSuccess("cluster", "upgrade", "finalize", "--yes") }
	encrypt := func(key string) string {
		return fmt.Sprintf(`{"ciphertext":%q}`, v.post("encrypt/"+key, `{"plaintext":"YQ=="}`))
	}

	v.post("keys/root", "")
	v.post("keys/signer", `{"type":"ed25519"}`)
	kept, ofLevel2 := encrypt("root"), save("level-2")
	mustFail(t, c, "tumbler cluster upgrade finalize", "pki", "revoke", c.Path("pki/client-admin.pem"), "--yes")
	c.Stop(1)
	c.Node(1).Env = nil
	c.Start(1)
	finalize()
	first := save("first")
	v.mustRotate("root", 1, 2)
	v.mustRotate("signer", 1, 2)
	v.post("keys/late", "")
	lost, late := encrypt("root"), encrypt("late")
	signature := fmt.Sprintf(`{"input":"YQ==","signature":%q}`, v.post("sign/signer", `{"input":"YQ=="}`))
	wrapped, err := c.KMS(1).Wrap(ctx, "root", nil)
	require.NoError(t, err)

	c.Kill(2)
	start := time.Now().Truncate(time.Second)
	var told struct {
		LostAfter   time.Time `json:"lost_after"`
		NextVersion int       `json:"next_version"`
	}
	require.NoError(t, json.Unmarshal([]byte(restore(first, "--output", "json")), &told))
	require.Equal(t, 10001, told.NextVersion)
	named := "from the backup of " + told.LostAfter.Format(time.RFC3339)
	v.mustRotate("root", 1, 10001)
	v.mustRotate("signer", 1, 10001)
	v.post("decrypt/root", kept)
	v.mustReject("decrypt/root", lost, named)
	v.mustReject("rewrap/root", lost, named)
	v.mustReject("verify/signer", signature, named)
	v.mustReject("decrypt/late", late, named)
	_, unwrapErr := c.KMS(1).Unwrap(ctx, "root", wrapped.Ciphertext)
	_, rewrapErr := c.KMS(1).Rewrap(ctx, "root", wrapped.Ciphertext)
	for _, err := range []error{unwrapErr, rewrapErr} {
		require.ErrorContains(t, err, named)
		rejected, _ := errors.AsType[*client.KMSError](err)
		require.Equal(t, http.StatusUnprocessableEntity, rejected.Status)
		at, err := time.Parse(time.RFC3339, regexp.MustCompile(`restored at (\S+),`).FindStringSubmatch(err.Error())[1])
		require.NoError(t, err)
		require.WithinRange(t, at, start, time.Now())
	}
	v.post("keys/late", "") // another key with the name of a lost one
	v.mustRotate("late", 1, 2)
	v.mustReject("decrypt/late", late, named)
	second := save("second")
	v.mustRotate("root", 1, 10001, 10002)
	v.post("decrypt/root", encrypt("root"))

	out := restore(first)
	require.Contains(t, out, "Keys and versions of keys from after")
	require.Contains(t, out, "gets the number 20001")
	v.mustRotate("root", 1, 20001)

	restore(second)
	v.mustRotate("late", 1, 2, 30001)
	v.post("keys/root/config", `{"min_decryption_version":5000}`)
	v.mustReject("decrypt/root", kept, "too old")
	v.mustRotate("root", 10001, 30001)

	require.Contains(t, restore(ofLevel2), "upgrade finalize")
	v.mustReject("decrypt/root", lost, "last restored at")
	v.mustRotate("root", 1, 2) // members of the former release could not apply a gap
	v.mustReject("decrypt/root", lost, "last restored at")
	finalize()
	v.mustRotate("root", 1, 2, 40001)
}
