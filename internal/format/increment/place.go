package increment

import (
	"cmp"
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"tumbler/durable"
	"tumbler/failpoint"
)

// Place is the file system or a bucket. The error for a missing file has fs.ErrNotExist.
type Place interface {
	// Names returns the names of the files and folders in a folder. A missing folder has none.
	Names(ctx context.Context, folder string) ([]string, error)
	// Read returns the beginning of a file: at most one byte more than MaxSize.
	Read(ctx context.Context, path string) ([]byte, error)
	// Write stores a new file durably, whole or not at all.
	Write(ctx context.Context, path string, content []byte) error
	// Delete removes a file, and its folder if that is empty then.
	Delete(ctx context.Context, path string) error
	// URL returns the name of a path for people.
	URL(path string) string
	Close()
}

// Files is the file system as a Place.
type Files struct{}

func (Files) URL(path string) string { return path }
func (Files) Close()                 {}

func (Files) Names(_ context.Context, folder string) (names []string, err error) {
	all, err := os.ReadDir(folder)
	if errors.Is(err, fs.ErrNotExist) || errors.Is(err, syscall.ENAMETOOLONG) {
		return nil, nil
	}
	for _, found := range all {
		names = append(names, found.Name())
	}
	return names, err
}

func (Files) Read(ctx context.Context, path string) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && !info.Mode().IsRegular() {
		return nil, Broken("it is not a regular file")
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer file.Close()
	content, err := io.ReadAll(io.LimitReader(file, MaxSize+1))
	if errors.Is(err, syscall.EIO) {
		err = Broken(err.Error())
	}
	return content, cmp.Or(ctx.Err(), err)
}

// Write renames the file, since not every file system for backups has hard links.
func (Files) Write(_ context.Context, path string, content []byte) error {
	folder := filepath.Dir(path)
	if _, err := os.Lstat(path); err == nil {
		return fs.ErrExist
	}
	if err := os.Mkdir(folder, 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
		return err
	}
	err := failpoint.Step("increment-write", func() error { return cmp.Or(durable.Replace(path, content), durable.SyncDir(filepath.Dir(folder))) })
	if err != nil {
		_ = os.Remove(path) // it may be there without being on the disk
	}
	return err
}

func (Files) Delete(_ context.Context, path string) error {
	err := os.Remove(path)
	_ = syscall.Rmdir(filepath.Dir(path)) // fails unless it is empty
	return err
}
