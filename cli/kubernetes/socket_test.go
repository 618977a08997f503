package kubernetes

import (
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheSocketIsPrivateAndIsNotStolen(t *testing.T) {
	path := filepath.Join(t.TempDir(), "new", "s")
	first, err := listen(path)
	require.NoError(t, err)
	file, err := os.Stat(path)
	require.NoError(t, err)
	require.Equal(t, os.ModeSocket|0o600, file.Mode())

	_, err = listen(path)
	require.ErrorContains(t, err, "another process listens")

	require.NoError(t, first.(*socket).UnixListener.Close()) // as if the plugin was killed
	require.FileExists(t, path)
	second, err := listen(path)
	require.NoError(t, err)

	require.NoError(t, os.Remove(path))
	third, err := listen(path)
	require.NoError(t, err)
	require.NoError(t, second.Close())
	connection, err := net.Dial("unix", path)
	require.NoError(t, err, "a plugin has removed the socket of another")
	connection.Close()

	require.NoError(t, third.Close())
	require.NoFileExists(t, path)
}

func TestOtherFilesAndAbstractSocketsAreRefused(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, nil, 0o600))
	for path, want := range map[string]string{path: "no socket", "@kms": "abstract", "/@kms": "abstract"} {
		_, err := listen(path)
		require.ErrorContains(t, err, want)
	}
}
