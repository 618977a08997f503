package migrate

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"syscall"

	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	"tumbler/cli/command"
	ck "tumbler/cryptoki"
	"tumbler/durable"
	"tumbler/internal/command/keymove"
	"tumbler/internal/textfile"
	"tumbler/strictjson"
)

const (
	maxBlobName  = 1000    // bytes
	maxBlobsFile = 1 << 30 // bytes
	maxKeyBlobs  = 8       // in a message of version 2, one for each master key
)

// blobLine is a line of the lists that `tumbler migrate grep11` reads and writes.
type blobLine struct {
	Name    string `json:"name"`
	Blob    string `json:"blob,omitempty"`
	KeyBlob string `json:"key_blob,omitempty"`
	Type    string `json:"type,omitempty"` // for a service that does not tell it
}

var blobTypes = map[string]ck.KeyType{"aes": ck.CKK_AES, "des3": ck.CKK_DES3, "generic": ck.CKK_GENERIC_SECRET, "rsa": ck.CKK_RSA, "ec": ck.CKK_EC}

func decodeBlobLine(text []byte) (line blobLine, o keymove.Object, err error) {
	if strictjson.Unmarshal(text, &line) != nil || line.Name == "" || (line.Blob == "") == (line.KeyBlob == "") {
		return line, o, errors.New(`want one object with "name", and either "blob" or "key_blob". The only other field is "type"`)
	}
	raw, err := textfile.Base64([]byte(line.Blob + line.KeyBlob))
	keyType, hasType := blobTypes[strings.ToLower(line.Type)]
	switch o.Blob = (&wire.KeyBlob{KeyBlobs: [][]byte{raw}}); {
	case len(line.Name) > maxBlobName:
		return line, o, fmt.Errorf("the name has more than %d bytes", maxBlobName)
	case err != nil || len(raw) == 0:
		return line, o, errors.New("the blob is not base64")
	case line.KeyBlob != "" && (proto.Unmarshal(raw, o.Blob) != nil || len(o.Bytes()) == 0 || len(o.Blob.KeyBlobs) > maxKeyBlobs):
		return line, o, fmt.Errorf(`key_blob is no KeyBlob message with 1 to %d blobs: give a key of version 1 as "blob"`, maxKeyBlobs)
	case line.Type != "" && !hasType:
		return line, o, errors.New("the type must be aes, des3, generic, rsa or ec")
	}
	if o.Attributes = wire.TemplateOf(o.Blob.Attributes); hasType {
		o.Attributes[ck.CKA_KEY_TYPE] = ck.Number(keyType)
	}
	return line, o, nil
}

// blobList is a file of blobs.
type blobList struct {
	objects []oldObject
	lines   map[string]blobLine // by name
}

func blobsIn(r io.Reader, name string) (blobList, error) {
	list, size := blobList{lines: map[string]blobLine{}}, 0
	err := textfile.EachLine(r, name, func(number int, text []byte) error {
		line, o, err := decodeBlobLine(text)
		switch size += len(text); {
		case err != nil:
			return err
		case list.lines[line.Name].Name != "":
			return fmt.Errorf("an earlier line has the name %.100q too", line.Name)
		case len(list.objects) == keymove.MaxObjects || size > maxBlobsFile:
			return fmt.Errorf("a list can have %s keys and 1 GiB: split it", command.FormatCount(keymove.MaxObjects))
		}
		list.lines[line.Name], list.objects = line, append(list.objects, oldObject{Object: o, id: fmt.Sprint("line ", number), name: line.Name})
		return nil
	})
	return list, err
}

func readBlobList(i *command.Invocation, path string) (blobList, error) {
	in, err := openList(i, path)
	if err != nil {
		return blobList{}, err
	}
	defer in.Close()
	list, err := blobsIn(in, command.InputName(path))
	if err == nil && len(list.objects) == 0 {
		err = fmt.Errorf("%s has no blobs", command.InputName(path))
	}
	return list, err
}

// newBlobs is the file for the new blobs. A run only adds lines.
type newBlobs struct {
	file    *os.File // nil in a dry run without a file
	earlier map[string]*wire.KeyBlob
}

// openNewBlobs opens or creates the file. It refuses one that no run with this list has written.
func openNewBlobs(path string, old blobList, dryRun bool) (n newBlobs, err error) {
	mode := os.O_RDWR | os.O_CREATE | os.O_APPEND
	if dryRun {
		mode = os.O_RDONLY
	}
	if info, err := os.Stat(path); dryRun && errors.Is(err, fs.ErrNotExist) {
		return n, nil
	} else if err == nil && !info.Mode().IsRegular() {
		return n, fmt.Errorf("%s is no regular file", path)
	}
	if n.file, err = os.OpenFile(path, mode, 0o600); err != nil {
		return n, err
	}
	if err = n.resume(old, dryRun); err != nil {
		n.file.Close()
	}
	return n, err
}

// resume reads the lines of earlier runs, and removes one that a crash has cut short.
func (n *newBlobs) resume(old blobList, dryRun bool) error {
	path := n.file.Name()
	if errors.Is(syscall.Flock(int(n.file.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		return fmt.Errorf("another run is writing %s", path)
	}
	text, err := textfile.ReadAll(n.file, path, maxBlobsFile)
	if err != nil {
		return err
	}
	const start = `{"name":"`
	text = bytes.TrimRight(text, "\x00") // a power cut can leave zeros
	last := text[bytes.LastIndexByte(text, '\n')+1:]
	if strings.HasPrefix(start, string(last[:min(len(last), len(start))])) && errors.Is(json.NewDecoder(bytes.NewReader(last)).Decode(new(any)), io.ErrUnexpectedEOF) {
		text, last = text[:len(text)-len(last)], nil
	}
	list, err := blobsIn(bytes.NewReader(text), path)
	if err != nil {
		return fmt.Errorf("%w. Name a new file, or that of an earlier run", err)
	}
	if bytes.IndexByte(text, 0) >= 0 {
		return fmt.Errorf("%s was saved in UTF-16: save it in UTF-8, so that lines can be added", path)
	}
	n.earlier = map[string]*wire.KeyBlob{}
	for _, o := range list.objects {
		if was := old.lines[o.name]; was.Name == "" || was == list.lines[o.name] {
			return fmt.Errorf("%s has old blobs, or those of another list (%s): name another file", path, o.id)
		}
		n.earlier[o.name] = o.Blob
	}
	if dryRun {
		return nil
	}
	if err = n.file.Truncate(int64(len(text))); err == nil && len(last) > 0 {
		_, err = n.file.WriteString("\n")
	}
	return err
}

// add writes a key in the form of its old line.
func (n newBlobs) add(line blobLine, key keymove.Object) error {
	message, err := proto.Marshal(key.Blob)
	if line.Blob != "" {
		line.Blob = base64.StdEncoding.EncodeToString(key.Bytes())
	} else {
		line.KeyBlob = base64.StdEncoding.EncodeToString(message)
	}
	return cmp.Or(err, json.NewEncoder(n.file).Encode(line))
}

// finish returns when the file is on disk.
func (n newBlobs) finish() error { return durable.WriteAndClose(n.file, nil) }
