package storage

import (
	"archive/tar"
	"bytes"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
)

// A checkpoint directory is sent to other nodes, and stored in backups, as a tar (POSIX.1-2001). It
// has the regular files and directories in the order of their names, without owners, modes and
// times. So its size is known in advance, and every directory has only one encoding.

// walkDir calls visit for every file and directory below dir.
func walkDir(dir string, visit func(path string, header *tar.Header) error) error {
	return filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil || path == dir {
			return err
		}
		name, err := filepath.Rel(dir, path)
		if err != nil {
			return err
		}
		name = filepath.ToSlash(name)
		switch {
		case entry.IsDir():
			return visit(path, tarHeader(name+"/", true, 0))
		case entry.Type().IsRegular():
			info, err := entry.Info()
			if err != nil {
				return err
			}
			return visit(path, tarHeader(name, false, info.Size()))
		}
		return fmt.Errorf("%s is neither a regular file nor a directory", path)
	})
}

// tarHeader returns the tar header of a file or directory.
func tarHeader(name string, isDir bool, size int64) *tar.Header {
	if isDir {
		return &tar.Header{Name: name, Typeflag: tar.TypeDir, Mode: 0o700}
	}
	return &tar.Header{Name: name, Typeflag: tar.TypeReg, Mode: 0o600, Size: size}
}

// tarSize returns the number of bytes that writeTar writes.
func tarSize(dir string) (int64, error) {
	const block = 512
	size := int64(2 * block) // at the end of the tar
	err := walkDir(dir, func(_ string, header *tar.Header) error {
		var count byteCounter
		if err := tar.NewWriter(&count).WriteHeader(header); err != nil {
			return err
		}
		size += int64(count) + (header.Size+block-1)/block*block
		return nil
	})
	return size, err
}

type byteCounter int64

func (c *byteCounter) Write(b []byte) (int, error) {
	*c += byteCounter(len(b))
	return len(b), nil
}

func writeTar(w io.Writer, dir string) error {
	out := tar.NewWriter(w)
	err := walkDir(dir, func(path string, header *tar.Header) error {
		if err := out.WriteHeader(header); err != nil || header.Typeflag == tar.TypeDir {
			return err
		}
		f, err := os.Open(path)
		if err != nil {
			return err
		}
		defer f.Close()
		_, err = io.Copy(out, f)
		return err
	})
	if err != nil {
		return err
	}
	return out.Close()
}

// sameBytesWriter returns an error unless the written bytes are the next ones in its buffer.
type sameBytesWriter struct{ bytes.Buffer }

func (e *sameBytesWriter) Write(b []byte) (int, error) {
	if !bytes.Equal(e.Next(len(b)), b) {
		return 0, errors.New("the tar has other headers or padding than this release writes")
	}
	return len(b), nil
}

// PackSnapshot returns a checkpoint directory as a stream for UnpackSnapshot, and its size in
// bytes.
func PackSnapshot(dir string) (io.ReadCloser, int64, error) {
	size, err := tarSize(dir)
	if err != nil {
		return nil, 0, err
	}
	reader, writer := io.Pipe()
	go func() { writer.CloseWithError(writeTar(writer, dir)) }()
	return reader, size, nil
}

// UnpackSnapshot unpacks the stream that Snapshots.Open returns into an empty directory, and syncs
// it to disk.
func UnpackSnapshot(stream io.Reader, dir string) error {
	if err := extractTar(stream, dir); err != nil {
		return err
	}
	return syncTree(dir, "", SyncNames)
}

// ExtractSnapshot is UnpackSnapshot without the sync, for a copy that is only read and then
// deleted.
func ExtractSnapshot(stream io.Reader, dir string) error { return extractTar(stream, dir) }

// extractTar unpacks a tar into an empty directory. It accepts only what writeTar writes: it
// encodes every file again, and compares the bytes.
func extractTar(r io.Reader, dir string) error {
	var received sameBytesWriter
	in, reencoded := tar.NewReader(io.TeeReader(r, &received.Buffer)), tar.NewWriter(&received)
	var last []string
	for {
		header, err := in.Next()
		switch {
		case errors.Is(err, io.EOF):
			if err := reencoded.Close(); err != nil {
				return err
			}
			extra, err := io.Copy(io.Discard, r)
			if extra += int64(received.Len()); err == nil && extra > 0 {
				err = fmt.Errorf("the stream has %d bytes after the end of the tar", extra)
			}
			return err
		case err != nil:
			return err
		case !filepath.IsLocal(filepath.FromSlash(header.Name)):
			return fmt.Errorf("the tar has an entry outside of its directory: %q", header.Name)
		}
		plain := strings.TrimSuffix(header.Name, "/")
		name := strings.Split(plain, "/")
		if plain != path.Clean(plain) || slices.Compare(name, last) <= 0 {
			return fmt.Errorf("the entries of the tar are not in order: %q", header.Name)
		}
		last = name
		isDir := header.Typeflag == tar.TypeDir
		if err := reencoded.WriteHeader(tarHeader(header.Name, isDir, header.Size)); err != nil {
			return fmt.Errorf("encoding the header of %q again: %w", header.Name, err)
		}
		into := filepath.Join(dir, filepath.FromSlash(header.Name))
		if isDir {
			err = os.Mkdir(into, 0o700)
		} else {
			err = unpackFile(into, io.TeeReader(in, reencoded), header.Size)
		}
		if err != nil {
			return err
		}
	}
}

func unpackFile(path string, r io.Reader, size int64) error {
	f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if err != nil {
		return err
	}
	n, err := io.Copy(f, r)
	if err == nil && n != size {
		err = io.ErrUnexpectedEOF
	}
	return errors.Join(err, f.Close())
}

// syncTree calls sync for a directory and everything in it. synced is a directory that is on the
// disk already, or "". Hard links to its files need no second sync.
func syncTree(dir, synced string, sync func(path string) error) error {
	err := walkDir(dir, func(path string, header *tar.Header) error {
		if synced != "" && isSameFile(path, filepath.Join(synced, header.Name)) {
			return nil
		}
		return sync(path)
	})
	if err != nil {
		return err
	}
	return sync(dir)
}

func isSameFile(a, b string) bool {
	infoA, errA := os.Lstat(a)
	infoB, errB := os.Lstat(b)
	return errA == nil && errB == nil && os.SameFile(infoA, infoB)
}
