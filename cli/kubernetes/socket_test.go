package kubernetes

import (
	"context"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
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

	require.NoError(t, first.UnixListener.Close()) // as if the plugin was killed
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

func TestARemovedSocketComesBack(t *testing.T) {
	path := filepath.Join(t.TempDir(), "s")
	listener, err := listen(path)
	require.NoError(t, err)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	ended := make(chan error, 1)
	go func() { ended <- serveUntil(ctx, grpc.NewServer(), listener, slog.New(slog.DiscardHandler)) }()
	require.NoError(t, os.Remove(path))
	require.Eventually(t, func() bool {
		connection, err := net.Dial("unix", path)
		return err == nil && connection.Close() == nil
	}, time.Minute, 10*time.Millisecond)
	stop()
	require.NoError(t, <-ended)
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
