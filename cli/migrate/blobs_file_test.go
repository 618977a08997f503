package migrate

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheNewFileGoesOnAfterEveryCutAndReplacesNoOtherFile(t *testing.T) {
	const oldLines, first, second = `{"name":"a","blob":"AQID"}` + "\n" + `{"name":"b}","blob":"BAUG"}`, `{"name":"a","blob":"Bwg="}` + "\n", `{"name":"b}","blob":"CQo="}` + "\n"
	old, err := blobsIn(strings.NewReader(oldLines), "old")
	require.NoError(t, err)
	path := filepath.Join(t.TempDir(), "new.jsonl")
	reopen := func(content string) (string, error) {
		require.NoError(t, os.WriteFile(path, []byte(content), 0o600))
		out, err := openNewBlobs(path, old, false)
		if err == nil {
			_, locked := openNewBlobs(path, old, false)
			require.ErrorContains(t, locked, "another run")
			require.NoError(t, out.finish())
		}
		text, _ := os.ReadFile(path)
		return string(text), err
	}
	for cut := range len(second) + 1 {
		got, err := reopen(first + second[:cut] + strings.Repeat("\x00", cut%3))
		require.NoError(t, err, cut)
		require.Equal(t, map[bool]string{false: first, true: first + second}[cut >= len(second)-1], got, cut)
	}
	for _, other := range []string{oldLines, "an API key", `{"name":"c","blob":"AQID"}`, `{"name":"a package", "version": 1}`, `{"name":"mine"} notes`} {
		got, err := reopen(other)
		require.Error(t, err, other)
		require.Equal(t, other, got)
	}
}

func FuzzBlobLine(f *testing.F) {
	f.Add(`{"name":"a","blob":"AQID","type":"aes"}`)
	f.Add(`{"name":"a","key_blob":"KgMBAgM="}`)
	f.Fuzz(func(t *testing.T, text string) {
		line, o, err := decodeBlobLine([]byte(text))
		if err != nil {
			return
		}
		encoded, _ := json.Marshal(line)
		_, again, err := decodeBlobLine(encoded)
		require.NoError(t, err)
		require.NotEmpty(t, o.Bytes())
		require.Equal(t, o.Bytes(), again.Bytes())
	})
}
