// Package durable writes files that survive a crash of the machine. After the crash, a file that
// Replace wrote has its old content or its new content, never a mixture. A file that Create wrote
// is complete, or does not exist.
package durable

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"tumbler/overload"
)

// maxRead is the largest size, in bytes, of a file that ReadFile reads.
const maxRead = 16 << 20

// ReadFile reads a file that a user named. The file may be a pipe. ReadFile returns an error if
// there are more than 16 MiB, for instance because the user named /dev/zero.
func ReadFile(path string) ([]byte, error) {
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, maxRead+1))
	if err == nil && len(content) > maxRead {
		return nil, fmt.Errorf("%s has more than %d MiB, which is too large: check the name of the file", path, maxRead>>20)
	}
	return content, err
}

// Replace writes a file that only its owner may read. If the file exists, it keeps its old content
// until the new content is on disk.
func Replace(path string, content []byte) error { return write(path, content, nil, os.Rename) }

// ReplaceWith is like Replace, but it calls prepare before the file gets its name. prepare can
// change the mode or the owner, so that no reader ever sees the file without them.
func ReplaceWith(path string, content []byte, prepare func(*os.File) error) error {
	return write(path, content, prepare, os.Rename)
}

// ReplacePublic is like Replace, but everybody may read the file.
func ReplacePublic(path string, content []byte) error {
	return ReplaceWith(path, content, func(file *os.File) error { return file.Chmod(0o644) })
}

// Create writes a new file that only its owner may read. If the file exists, Create returns
// fs.ErrExist and changes nothing.
func Create(path string, content []byte) error { return write(path, content, nil, os.Link) }

// write writes content to a temporary file beside path. Then it calls install, which is os.Rename
// or os.Link, to give the file the name path. prepare may be nil.
func write(path string, content []byte, prepare func(*os.File) error, install func(from, to string) error) error {
	file, err := os.CreateTemp(filepath.Dir(path), "."+filepath.Base(path)+".unfinished-*") // mode 0600
	if err != nil {
		return &fs.PathError{Op: "create", Path: path, Err: errors.Unwrap(err)} // without the temporary name
	}
	if prepare != nil {
		err = prepare(file)
	}
	if err = errors.Join(err, writeSyncClose(file, content)); err == nil {
		err = install(file.Name(), path)
	}
	if removed := os.Remove(file.Name()); !errors.Is(removed, fs.ErrNotExist) { // after os.Rename the temporary name does not exist
		err = errors.Join(err, removed)
	}
	if err != nil {
		return err
	}
	return SyncDir(filepath.Dir(path))
}

// WriteAndClose writes content to a new file and closes the file. It returns when the content and
// the file's name are on disk. After a crash before that, the file can have only a part of the
// content.
func WriteAndClose(file *os.File, content []byte) error {
	if err := writeSyncClose(file, content); err != nil {
		return err
	}
	return SyncDir(filepath.Dir(file.Name()))
}

// writeSyncClose writes content, syncs the file to disk, and closes it, also after an error.
func writeSyncClose(file *os.File, content []byte) error {
	_, err := file.Write(content)
	if err == nil {
		err = file.Sync()
	}
	return errors.Join(err, file.Close())
}

// SyncDir makes earlier changes of a directory durable: files that were created, renamed or
// removed. If the process has no free file descriptor, SyncDir closes connections to get one, see
// overload.OpenFile.
func SyncDir(path string) error {
	dir, err := overload.OpenFile(func() (*os.File, error) { return os.Open(path) })
	if err != nil {
		return err
	}
	return errors.Join(dir.Sync(), dir.Close())
}
