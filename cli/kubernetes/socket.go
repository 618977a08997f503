package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
)

// socketMode lets only the owner connect. Whoever can connect can decrypt all Secrets.
const socketMode = 0o600

// socket is a listener that removes its file when it is closed, unless another file has taken its
// place.
type socket struct {
	*net.UnixListener
	path    string
	file    fs.FileInfo
	closing sync.Once
}

// listen creates a Unix socket, and its directory if that is missing. It replaces a socket on which
// nobody listens, and no other file.
func listen(path string) (_ *socket, err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("creating the socket %s: %w", path, err)
		}
	}()
	if strings.HasPrefix(strings.TrimPrefix(path, "/"), "@") {
		return nil, errors.New("every user can connect to an abstract socket: give the path of a file")
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return nil, err
	}
	// Without the lock two plugins could both find the old socket unused, and the second would
	// remove the new socket of the first.
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	defer func() { _ = dir.Close() }()
	if err := syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB); err != nil {
		return nil, fmt.Errorf("locking its directory: %w: start again if another plugin was starting at the same time", err)
	}
	if err := removeUnused(path); err != nil {
		return nil, err
	}

	// On Linux the file gets the mode of the descriptor, so it is never open to others. Other
	// systems need the Chmod below.
	config := net.ListenConfig{Control: func(_, _ string, raw syscall.RawConn) error {
		return raw.Control(func(fd uintptr) { _ = syscall.Fchmod(int(fd), socketMode) })
	}}
	listener, err := config.Listen(context.Background(), "unix", path)
	if err != nil {
		return nil, err
	}
	s := &socket{UnixListener: listener.(*net.UnixListener), path: path}
	s.file, err = os.Lstat(path)
	if err := errors.Join(err, os.Chmod(path, socketMode)); err != nil {
		return nil, errors.Join(err, listener.Close())
	}
	s.SetUnlinkOnClose(false)
	return s, nil
}

// removeUnused removes the socket that a killed plugin has left. It returns an error if anything
// else is at path.
func removeUnused(path string) error {
	file, err := os.Lstat(path)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case err != nil:
		return err
	case file.Mode().Type() != fs.ModeSocket:
		return errors.New("a file that is no socket has this name: choose another path")
	}
	connection, err := net.Dial("unix", path)
	if errors.Is(err, syscall.ECONNREFUSED) {
		return os.Remove(path)
	}
	if err != nil {
		return fmt.Errorf("another process may listen on it: %w", err)
	}
	return errors.Join(errors.New("another process listens on it: stop that process, or choose another path"), connection.Close())
}

// isInPlace reports whether the path still leads to this socket.
func (s *socket) isInPlace() bool {
	now, err := os.Lstat(s.path)
	return err == nil && os.SameFile(now, s.file)
}

// Close removes the file first: as long as this process listens, no other plugin replaces it.
// Only the first call counts, since a later socket may get the same inode.
func (s *socket) Close() (err error) {
	s.closing.Do(func() {
		if s.isInPlace() {
			err = os.Remove(s.path)
		}
		err = errors.Join(err, s.UnixListener.Close())
	})
	return err
}
