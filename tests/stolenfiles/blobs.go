package stolenfiles

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"tumbler/cryptounit/masterkey"
)

// FindBlobs searches a file, or all files below a directory, for blobs under the master key with a
// verification pattern (in hex). It returns their number, and the files that have some.
//
// It looks for the instance and the pattern as the header of a blob has them, so it also finds
// deleted blobs. It would miss compressed ones: check that it finds those of the current master key.
func FindBlobs(root, instance, pattern string) (count int, files []string, err error) {
	header, err := hex.DecodeString(strings.ReplaceAll(instance, "-", "") + pattern)
	if err != nil || len(header) != 16+len(masterkey.Pattern{}) {
		return 0, nil, fmt.Errorf("%q and %q are not an instance and a pattern", instance, pattern)
	}
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		var content []byte
		if err == nil && entry.Type().IsRegular() {
			content, err = os.ReadFile(path)
		}
		if n := bytes.Count(content, header[:16+masterkey.ShortPatternSize]); n > 0 {
			count, files = count+n, append(files, path)
		}
		if errors.Is(err, fs.ErrNotExist) && path != root { // a running node has removed it
			return nil
		}
		return err
	})
	return count, files, err
}
