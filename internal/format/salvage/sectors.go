package salvage

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"syscall"
)

// DirFS is like os.DirFS, but a table has zeros where the disk cannot read a sector. Its checksums
// show what is missing.
type DirFS string

// Open implements fs.FS.
func (dir DirFS) Open(name string) (fs.File, error) {
	file, err := os.DirFS(string(dir)).Open(name)
	if err != nil || filepath.Ext(name) != ".sst" {
		return file, err
	}
	info, err := file.Stat()
	if err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return tableFile{file, io.NewSectionReader(sectors{file.(io.ReaderAt)}, 0, info.Size())}, nil
}

// ReadDir implements fs.ReadDirFS. It leaves out the tables whose inodes are damaged.
func (dir DirFS) ReadDir(name string) ([]fs.DirEntry, error) {
	entries, err := fs.ReadDir(os.DirFS(string(dir)), name)
	return slices.DeleteFunc(entries, func(e fs.DirEntry) bool {
		file, err := dir.Open(filepath.Join(name, e.Name()))
		if err == nil {
			_ = file.Close() // it was not even read
		}
		return filepath.Ext(e.Name()) == ".sst" && IsLostFile(err)
	}), err
}

// IsLostFile reports whether an error says that a file is missing, or damaged on the disk.
func IsLostFile(err error) bool {
	const needsCleaning = syscall.Errno(117) // EUCLEAN, which only Linux has
	return slices.ContainsFunc([]error{fs.ErrNotExist, syscall.EIO, syscall.EBADMSG, needsCleaning},
		func(lost error) bool { return errors.Is(err, lost) })
}

type tableFile struct {
	fs.File
	content io.Reader
}

func (f tableFile) Read(to []byte) (int, error) { return f.content.Read(to) }

const sectorSize = 4096

type sectors struct{ disk io.ReaderAt }

func (s sectors) ReadAt(to []byte, at int64) (done int, err error) {
	for done < len(to) {
		n, err := s.disk.ReadAt(to[done:], at+int64(done))
		if done += n; !errors.Is(err, syscall.EIO) {
			return done, err
		}
		end := min(len(to), done+sectorSize-int((at+int64(done))%sectorSize))
		clear(to[done:end])
		done = end
	}
	return done, nil
}
