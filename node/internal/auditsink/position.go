package auditsink

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"tumbler/durable"
	"tumbler/failpoint"
)

// position is a place in the log of one crypto unit: the beginning of a line.
type position struct {
	File   uint64 `json:"file"`   // number of a file, which need not exist yet
	Offset int64  `json:"offset"` // in bytes
}

// savedPosition is the content of the file that a sink has.
type savedPosition struct {
	Receiver string              `json:"receiver"` // see receiverID
	Units    map[string]position `json:"units"`    // the receiver has the lines before these, by auditcopy.Name.Unit
	Gaps     uint64              `json:"gaps"`
}

// receiverID returns the SHA-256, in hex, of the type of a target, a blank, and its address without
// the query, which may have a secret that changes.
func receiverID(t Target) string {
	address, _, _ := strings.Cut(t.Address, "?")
	return fmt.Sprintf("%x", sha256.Sum256([]byte(t.Type+" "+address)))
}

// positionFile keeps the position of a sink across restarts.
type positionFile struct {
	savedPosition
	path      string
	isChanged bool
	tried     time.Time // to save it
	err       error     // of that attempt
}

// open reads the file. Without it, and after an error, the sink begins with the oldest line.
func (f *positionFile) open(path string, target Target) error {
	f.path, f.savedPosition = path, savedPosition{Receiver: receiverID(target), Units: map[string]position{}}
	dir, prefix := filepath.Dir(path), "."+filepath.Base(path)+".unfinished-"
	entries, _ := os.ReadDir(dir) // it may not exist yet
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), prefix) {
			_ = os.Remove(filepath.Join(dir, e.Name())) // a crash has left it, and it does no harm
		}
	}
	text, err := durable.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	saved, err := decodePosition(text)
	if err != nil {
		return fmt.Errorf("%s: %w", path, err)
	}
	for unit, p := range saved.Units {
		if saved.Receiver != f.Receiver {
			p.Offset = 0 // the new receiver gets whole files
		}
		f.Units[unit] = p
	}
	f.Gaps = saved.Gaps
	return nil
}

func decodePosition(text []byte) (saved savedPosition, _ error) {
	if err := json.Unmarshal(text, &saved); err != nil {
		return saved, err
	}
	for _, p := range saved.Units {
		if p.File == 0 || p.Offset < 0 {
			return saved, errors.New("it has a position that no log has")
		}
	}
	return saved, nil
}

func (f *positionFile) set(unit string, p position) { f.Units[unit], f.isChanged = p, true }

// save writes the file if it has changed, unless the last attempt is less than interval ago.
func (f *positionFile) save(interval time.Duration) {
	if !f.isChanged || time.Since(f.tried) < interval {
		return
	}
	f.tried = time.Now()
	f.err = failpoint.Step("audit-sink-position", func() error {
		text, err := json.Marshal(f.savedPosition)
		if err != nil {
			return err
		}
		if err := os.Mkdir(filepath.Dir(f.path), 0o700); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
		return durable.Replace(f.path, text)
	})
	f.isChanged = f.err != nil
}
