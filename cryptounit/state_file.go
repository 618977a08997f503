package cryptounit

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"tumbler/failpoint"
)

// Sealer encrypts the file key, which has 32 bytes and encrypts the unit's file. The Sealer sees
// nothing else of the unit. Open must return what Seal was given, also after a restart, and must
// return an error if the ciphertext was changed. There are no concurrent calls.
type Sealer interface {
	Seal(plaintext []byte) ([]byte, error)
	Open(sealed []byte) ([]byte, error)
}

// DirFS is the directory of a unit's file.
type DirFS interface {
	// Read returns the content of a file, or its first most bytes if there are more. It returns
	// fs.ErrNotExist if there is no such file.
	Read(name string, most int) ([]byte, error)
	// Write writes a file. When it returns, the content would survive a power failure, but perhaps
	// not the file's name.
	Write(name string, content []byte) error
	// Rename renames a file. If another file has the new name, Rename replaces it.
	Rename(from, to string) error
	// SyncNames returns when the names of all files would survive a power failure.
	SyncNames() error
}

// The unit's file consists of the magic bytes, the format (1 byte), the length of the encrypted
// file key (4 bytes), the encrypted file key, and the content. The content is encrypted with
// XAES-256-GCM under the file key. The bytes before it are additional authenticated data.
const (
	stateFileName    = "unit.sealed"
	stateFileMagic   = "TUMBLERUNIT"
	stateFileFormat  = 1
	maxStateFileSize = 16 << 20 // bytes
	maxSealedKeySize = 64 << 10 // bytes
)

// stateFile reads and writes the file that contains a unit.
type stateFile struct {
	dir    DirFS
	path   string // for errors
	sealer Sealer
}

func newStateFile(config Config) stateFile {
	f := stateFile{dir: config.DirFS, path: filepath.Join(config.Dir, stateFileName), sealer: config.Sealer}
	if f.dir == nil {
		f.dir = localDirFS(config.Dir)
	}
	return f
}

// seal encrypts a content under a new file key, and returns the file.
func (f *stateFile) seal(content []byte) ([]byte, error) {
	key := make([]byte, xaesKeySize)
	defer erase(key)
	rand.Read(key)
	sealedKey, err := f.sealer.Seal(key)
	if err != nil {
		return nil, err
	}
	if len(sealedKey) > maxSealedKeySize {
		return nil, fmt.Errorf("the encrypted key of the crypto unit's file has %d bytes, and at most %d are allowed", len(sealedKey), maxSealedKeySize)
	}
	head := append([]byte(stateFileMagic), stateFileFormat)
	head = binary.BigEndian.AppendUint32(head, uint32(len(sealedKey)))
	head = append(head, sealedKey...)
	sealed, err := sealXAES(key, content, head)
	if err != nil {
		return nil, err
	}
	if file := append(head, sealed...); len(file) <= maxStateFileSize {
		return file, nil
	}
	return nil, fmt.Errorf("the file would have more than %d bytes", maxStateFileSize)
}

// open decrypts a file and returns the content. The caller must erase it.
func (f *stateFile) open(file []byte) ([]byte, error) {
	head := len(stateFileMagic) + 1 + 4
	if len(file) < head || !bytes.HasPrefix(file, []byte(stateFileMagic)) {
		return nil, errorf(ErrStateFile, "%s is not the file of a crypto unit", f.path)
	}
	if len(file) > maxStateFileSize {
		return nil, errorf(ErrStateFile, "%s has more than %d bytes", f.path, maxStateFileSize)
	}
	if format := file[len(stateFileMagic)]; format != stateFileFormat {
		return nil, errorf(ErrStateFile, "%s has format %d, and this release reads format %d: run the newer release that wrote the file",
			f.path, format, stateFileFormat)
	}
	n := binary.BigEndian.Uint32(file[len(stateFileMagic)+1:])
	if n > maxSealedKeySize || uint64(n) > uint64(len(file)-head) {
		return nil, errorf(ErrStateFile, "the end of %s is missing", f.path)
	}
	key, err := f.sealer.Open(file[head : head+int(n)])
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", ErrStateFile, f.path, err)
	}
	defer erase(key)
	content, err := openXAES(key, file[head+int(n):], file[:head+int(n)])
	if err != nil {
		return nil, errorf(ErrStateFile, "%s was changed or damaged: use the newest intact copy of the file, or replace the node", f.path)
	}
	return content, nil
}

// read returns the content of the file on disk, or nil if there is no file yet.
func (f *stateFile) read() (*content, error) {
	file, err := f.dir.Read(stateFileName, maxStateFileSize+1)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return f.decode(file)
}

// decode decrypts a file and decodes its content.
func (f *stateFile) decode(file []byte) (c *content, err error) {
	inSecret(func() {
		var plain []byte
		if plain, err = f.open(file); err != nil {
			return
		}
		defer erase(plain)
		if c, err = unmarshalContent(plain); err != nil {
			err = errorf(ErrStateFile, "%s: %v", f.path, err)
		}
	})
	return c, err
}

// checkReadable returns an error if the file on disk cannot be decrypted, for instance because the
// sealer has lost the sealing key.
func (f *stateFile) checkReadable() error {
	file, err := f.dir.Read(stateFileName, maxStateFileSize+1)
	if err != nil {
		return err
	}
	inSecret(func() {
		var plain []byte
		plain, err = f.open(file)
		erase(plain)
	})
	return err
}

// errHalfWritten means that the file may have its old or its new content after a crash.
var errHalfWritten = errors.New("it is not known whether the crypto unit's file was replaced")

// write replaces the file on disk. When it returns without an error, a power failure cannot bring
// back the old content.
func (f *stateFile) write(c *content) (err error) {
	defer func() {
		if err != nil {
			err = fmt.Errorf("writing the crypto unit's file: %w", err)
		}
	}()
	if err := c.check(); err != nil {
		return err
	}
	var sealed []byte
	inSecret(func() {
		var plain []byte
		if plain, err = c.marshal(); err != nil {
			return
		}
		defer erase(plain)
		sealed, err = f.seal(plain)
	})
	if err != nil {
		return err
	}
	const temporary = stateFileName + ".tmp"
	if err := f.dir.Write(temporary, sealed); err != nil {
		return err
	}
	if err := f.dir.Rename(temporary, stateFileName); err != nil {
		return fmt.Errorf("%w: %w", errHalfWritten, err)
	}
	if err := f.dir.SyncNames(); err != nil {
		return fmt.Errorf("%w: %w", errHalfWritten, err)
	}
	return nil
}

// localDirFS is the path of a directory on this machine. Write creates the directory.
type localDirFS string

func (d localDirFS) Read(name string, most int) ([]byte, error) {
	file, err := os.Open(filepath.Join(string(d), name))
	if err != nil {
		return nil, err
	}
	content, err := io.ReadAll(io.LimitReader(file, int64(most)))
	return content, errors.Join(err, file.Close())
}

func (d localDirFS) Write(name string, content []byte) error {
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return err
	}
	file, err := os.OpenFile(filepath.Join(string(d), name), os.O_WRONLY|os.O_CREATE|os.O_TRUNC, 0o600)
	if err != nil {
		return err
	}
	if _, err = file.Write(content); err == nil {
		err = failpoint.Step("unit-file-sync", file.Sync)
	}
	return errors.Join(err, file.Close())
}

func (d localDirFS) Rename(from, to string) error {
	return failpoint.Step("unit-file-rename", func() error {
		return os.Rename(filepath.Join(string(d), from), filepath.Join(string(d), to))
	})
}

func (d localDirFS) SyncNames() error {
	dir, err := os.Open(string(d))
	if err != nil {
		return err
	}
	return errors.Join(failpoint.Step("unit-dir-sync", dir.Sync), dir.Close())
}
