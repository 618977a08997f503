package format0

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/sha256"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"

	"tumbler/backup"
	"tumbler/cluster/storage"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/node"
)

// A backup is backupHead ‖ state ‖ unit's file ‖ manifest ‖ its length (4 bytes) ‖ its SHA-256.
const (
	backupHead  = "TUMBLERARCHIVE\x01"
	backupTail  = 4 + sha256.Size
	maxManifest = 1 << 20
)

type manifest struct {
	Made  int64       `json:"made"` // seconds since 1970. Format 1 has another name for this field
	Index uint64      `json:"index"`
	State backup.Part `json:"state"`
	Unit  *struct {
		File backup.Part `json:"file"`
	} `json:"unit"`
}

// oldBackup is a backup whose manifest is intact.
type oldBackup struct {
	manifest
	file io.ReaderAt
}

// openBackup opens a backup. It returns errNotFormat0 for an intact backup of another format.
func openBackup(path string) (*oldBackup, io.Closer, error) {
	info, err := os.Stat(path)
	if err == nil && !info.Mode().IsRegular() { // opening a pipe could wait forever
		err = fmt.Errorf("%s: %w", path, errNoBackup)
	}
	if err != nil {
		return nil, nil, err
	}
	file, err := os.Open(path)
	if err != nil {
		return nil, nil, err
	}
	b, err := readBackup(file, info.Size())
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("%s: %w", path, err), file.Close())
	}
	return b, file, nil
}

var errNoBackup = errors.New("it is not a backup")

func readBackup(file io.ReaderAt, size int64) (*oldBackup, error) {
	var failed error
	read := func(at, n int64) []byte {
		b, err := io.ReadAll(io.NewSectionReader(file, max(at, 0), n))
		failed = errors.Join(failed, err)
		return b
	}
	head, tail := read(0, int64(len(backupHead))), read(size-backupTail, backupTail)
	switch {
	case failed != nil:
		return nil, failed
	case len(head) < len(backupHead) || !strings.HasPrefix(backupHead, string(head[:len(head)-1])):
		return nil, errNoBackup
	case head[len(head)-1] == 0:
		return nil, fmt.Errorf("%w: no release writes its version. Use another copy", errDamaged)
	case string(head) != backupHead:
		return nil, errNotFormat0
	case len(tail) < backupTail:
		return nil, fmt.Errorf("%w: it has only %d bytes", errDamaged, size)
	}
	length := min(int64(binary.BigEndian.Uint32(tail)), maxManifest)
	line, b := read(size-backupTail-length, length), &oldBackup{file: file}
	if failed != nil || sha256.Sum256(line) != [sha256.Size]byte(tail[4:]) {
		return nil, errors.Join(failed, fmt.Errorf("%w: it has no valid manifest. Use another copy", errDamaged))
	}
	if json.Unmarshal(line, &b.manifest) != nil || b.Made == 0 {
		return nil, errNotFormat0
	}
	parts, unit := size-int64(len(backupHead))-length-backupTail, int64(0)
	if b.Unit != nil {
		unit = b.Unit.File.Size
	}
	if unit < 0 || unit > backup.MaxUnit || b.State.Size <= 0 || b.State.Size != parts-unit {
		return nil, fmt.Errorf("%w: its size is not what its manifest says. Use another copy", errDamaged)
	}
	return b, nil
}

// copyPart copies a part of the backup, and then compares it with its digest.
func (b *oldBackup) copyPart(to io.Writer, at int64, part backup.Part, progress func(int64) error) error {
	sum := sha256.New()
	from := io.NewSectionReader(b.file, int64(len(backupHead))+at, part.Size)
	if _, err := io.Copy(io.MultiWriter(to, sum), backup.NewProgressReader(from, progress)); err != nil {
		return err
	}
	if backup.Digest(sum.Sum(nil)) != part.SHA256 {
		return fmt.Errorf("%w: its content is not what its manifest says. Use another copy", errDamaged)
	}
	return nil
}

// unitFile returns the sealed file of the crypto unit, or nil.
func (b *oldBackup) unitFile() ([]byte, error) {
	if b.Unit == nil {
		return nil, nil
	}
	var file bytes.Buffer
	err := b.copyPart(&file, b.State.Size, b.Unit.File, nil)
	return file.Bytes(), err
}

// unpackState checks the state, and then unpacks it into an empty directory.
func (b *oldBackup) unpackState(dir string, progress progressFunc) error {
	report := func(step string) func(int64) error {
		return func(done int64) error { return progress(step, done, b.State.Size) }
	}
	if err := b.copyPart(io.Discard, 0, b.State, report("Checking the backup")); err != nil {
		return err
	}
	state := io.NewSectionReader(b.file, int64(len(backupHead)), b.State.Size)
	return storage.ExtractSnapshot(backup.NewProgressReader(state, report("Unpacking the backup")), dir)
}

// The file of a unit is unitHead ‖ length (4 bytes) ‖ encrypted file key ‖ content, as in format 1.
// But the encrypted file key is a protocol buffer, whose field 1 has the nonce and the ciphertext
// of AES-256-GCM.
const (
	unitHead     = "TUMBLERUNIT\x01"
	sealedKeyTag = 1<<3 | byte(protowire.BytesType)
)

// isUnitFile reports whether a file begins like the sealed file of a unit of format 0.
func isUnitFile(file []byte) bool {
	rest, found := bytes.CutPrefix(file, []byte(unitHead))
	return found && len(rest) > 4 && rest[4] == sealedKeyTag
}

// readUnitFile returns the sealed file of a unit, from that file or from a backup.
func readUnitFile(path string) (file []byte, err error) {
	b, closer, err := openBackup(path)
	switch {
	case err == nil:
		defer closer.Close()
		if file, err = b.unitFile(); err == nil && file == nil {
			err = errors.New("it has no file of a crypto unit: give unit.sealed of a recovery node, or a backup with it (--unit-file)")
		}
	case errors.Is(err, errNoBackup):
		if file, err = durable.ReadFile(path); err != nil {
			return nil, err
		}
		if !bytes.HasPrefix(file, []byte(unitHead[:len(unitHead)-1])) {
			err = errors.New("it is neither a backup nor the file of a crypto unit")
		} else if len(file) <= len(unitHead)+4 || file[len(unitHead)-1] == 0 {
			err = errDamaged
		} else if !isUnitFile(file) {
			err = errNotFormat0
		}
	default:
		return nil, err
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return file, nil
}

// sealer implements cryptounit.Sealer. With the keys in one sealing.key_file, it decrypts a file
// key of format 0, and encrypts in the present format.
type sealer struct {
	*node.Sealer
	path string
}

func newSealer(path string) (sealer, error) {
	// NewSealer checks the form of the file. Its error advises making a new key, which cannot
	// decrypt old data.
	present, err := node.NewSealer(path)
	if err != nil && !errors.As(err, new(*fs.PathError)) {
		err = fmt.Errorf("%s is not a file with sealing keys: give sealing.key_file of the node of the crypto unit (--sealing-key)", path)
	}
	return sealer{present, path}, err
}

func (s sealer) Open(sealed []byte) ([]byte, error) {
	if len(sealed) == 0 || sealed[0] != sealedKeyTag {
		return nil, errNotFormat0
	}
	ciphertext, _ := protowire.ConsumeBytes(sealed[1:])
	lines, err := textfile.Read(s.path)
	if err != nil {
		return nil, err
	}
	defer clear(lines)
	for line := range bytes.Lines(lines) {
		key, _ := textfile.Base64(line)
		block, err := aes.NewCipher(key)
		if clear(key); err != nil { // an empty line, or a comment
			continue
		}
		gcm, err := cipher.NewGCMWithRandomNonce(block)
		if err != nil {
			return nil, err
		}
		if fileKey, err := gcm.Open(nil, nil, ciphertext, nil); err == nil {
			return fileKey, nil
		}
	}
	return nil, errWrongSealingKey
}

var errWrongSealingKey = errors.New("the sealing key is wrong")
