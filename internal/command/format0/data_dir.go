package format0

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
	bolterrors "go.etcd.io/bbolt/errors"

	"tumbler/cluster/storage"
	"tumbler/durable"
)

// dataDir is the data_dir of a stopped node. While it is open, the node cannot start.
type dataDir struct {
	path       string
	unitFile   []byte
	log        *raftboltdb.BoltStore
	cluster    []byte // identifies the log: the same on all members, and another one after a restore
	checkpoint string // of the newest snapshot; "": there is none
	snapshot   snapshotMeta
	lastTerm   uint64 // of the last entry in the log or the snapshot
	lastIndex  uint64
}

type snapshotMeta struct {
	Index   uint64 `json:"index"`
	Term    uint64 `json:"term"`
	Servers []struct {
		Voter bool `json:"voter"`
	} `json:"servers"`
}

func unitPath(dataDir string) string { return filepath.Join(dataDir, "unit", "unit.sealed") }

func logPath(dataDir string) string { return filepath.Join(dataDir, "raft", "log.bolt") }

// openError returns the error for a log or a store that does not open.
func openError(what string, err error) error {
	if errors.Is(err, fs.ErrPermission) {
		return fmt.Errorf("opening %s: %w", what, err)
	}
	return fmt.Errorf("%w: opening %s: %w", errDamaged, what, err)
}

func noDataDirError(path string) error {
	return fmt.Errorf("%s has no unit/unit.sealed: give the data_dir of a node, or a backup", path)
}

// isDataDir reports whether a directory has a crypto unit of format 0.
func isDataDir(path string) bool {
	file, err := durable.ReadFile(unitPath(path))
	return err == nil && isUnitFile(file)
}

// recoverDamage turns a panic into an error. Bolt and Raft panic when they read a damaged log.
func recoverDamage(err *error) {
	if cause := recover(); cause != nil {
		*err = fmt.Errorf("%w: reading the log: %v", errDamaged, cause)
	}
}

func openDataDir(path string) (_ *dataDir, err error) {
	d := &dataDir{path: path}
	if d.unitFile, err = readUnitFile(unitPath(path)); errors.Is(err, fs.ErrNotExist) {
		return nil, noDataDirError(path)
	} else if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			d.close()
			err = fmt.Errorf("%s: %w", path, err)
		}
	}()
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer recoverDamage(&err)
	if _, err := os.Stat(filepath.Join(path, "restoring")); err == nil {
		return nil, errors.New("a restore into it was interrupted: convert the backup that was restored")
	}
	if info, err := os.Stat(logPath(path)); err == nil && info.Size() == 0 { // Bolt would try to write a new one
		return nil, fmt.Errorf("%w: raft/log.bolt is empty", errDamaged)
	}
	d.log, err = raftboltdb.New(raftboltdb.Options{Path: logPath(path), BoltOptions: &bbolt.Options{ReadOnly: true, Timeout: time.Second}})
	if errors.Is(err, bolterrors.ErrTimeout) {
		return nil, errors.New("its node is running: stop all nodes first")
	}
	if err != nil {
		return nil, openError("raft/log.bolt", err)
	}
	if d.cluster, err = d.log.Get([]byte("tumbler/cluster")); err != nil {
		return nil, fmt.Errorf("its node is not a member of a cluster: %w", err)
	}
	if err := d.findSnapshot(); err != nil {
		return nil, err
	}
	return d, d.checkLog()
}

func (d *dataDir) close() {
	if d.log != nil {
		_ = d.log.Close() // it was only read
	}
}

func (d *dataDir) findSnapshot() error {
	dir := filepath.Join(d.path, "raft", "snapshots")
	entries, err := os.ReadDir(dir) // the names begin with the index
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	for _, entry := range slices.Backward(entries) {
		if strings.Contains(entry.Name(), ".unfinished-") {
			continue
		}
		meta, err := durable.ReadFile(filepath.Join(dir, entry.Name(), "meta"))
		if err != nil {
			return err
		}
		line, digest, _ := bytes.Cut(meta, []byte("\n"))
		if string(digest) != fmt.Sprintf("%x\n", sha256.Sum256(meta[:len(meta)-len(digest)])) {
			return fmt.Errorf("%w: snapshot %s: the checksum of its metadata is wrong", errDamaged, entry.Name())
		}
		if err := json.Unmarshal(line, &d.snapshot); err != nil {
			return fmt.Errorf("%w: snapshot %s: %w", errDamaged, entry.Name(), err)
		}
		d.checkpoint = filepath.Join(dir, entry.Name(), "checkpoint")
		break
	}
	return nil
}

// compareLogs is Raft's rule for elections: among a majority of the voters, the highest log has
// every entry that was committed (Ongaro and Ousterhout 2014, section 5.4.1).
func compareLogs(a, b *dataDir) int {
	return cmp.Or(cmp.Compare(a.lastTerm, b.lastTerm), cmp.Compare(a.lastIndex, b.lastIndex))
}

// openStore opens the store, or the newest snapshot if that is newer.
func (d *dataDir) openStore() (*state, error) {
	name, err := durable.ReadFile(filepath.Join(d.path, "state", "CURRENT"))
	if errors.Is(err, fs.ErrNotExist) {
		return openState(d.checkpoint)
	}
	if err != nil {
		return nil, err
	}
	s, err := openState(filepath.Join(d.path, "state", filepath.Base(strings.TrimSpace(string(name)))))
	if err != nil || s.applied >= d.snapshot.Index {
		return s, err
	}
	s.close()
	return openState(d.checkpoint)
}

// members counts the nodes of a cluster that vote, and the others.
type members struct{ voters, others int }

func (m *members) add(isVoter bool) {
	if isVoter {
		m.voters++
	} else {
		m.others++
	}
}

// needed returns how many nodes include a majority of the voters. A log does not say whose it is.
func (m members) needed() int { return m.voters/2 + 1 + m.others }

// replay returns the state after the last entry of the log, and the members then. A node does
// not store which entries are committed. One that is not has a request that got no answer, and its
// caller knows that it may have been applied.
func (d *dataDir) replay(progress progressFunc) (s *state, m members, err error) {
	if s, err = d.openStore(); err != nil {
		return nil, m, err
	}
	defer func() {
		if err != nil {
			s.close()
			err = fmt.Errorf("%s: %w", d.path, err)
		}
	}()
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer recoverDamage(&err)
	if s.applied > d.lastIndex {
		return s, m, fmt.Errorf("%w: its log ends at entry %d, before its store", errDamaged, d.lastIndex)
	}
	for _, server := range d.snapshot.Servers {
		m.add(server.Voter)
	}
	for index, inStore := d.snapshot.Index+1, s.applied; index <= d.lastIndex; index++ {
		var entry raft.Log
		err := d.log.GetLog(index, &entry)
		switch {
		case err != nil:
		case entry.Type == raft.LogConfiguration:
			m = members{}
			for _, server := range raft.DecodeConfiguration(entry.Data).Servers {
				m.add(server.Suffrage == raft.Voter)
			}
		case entry.Type == raft.LogCommand && index > inStore:
			err = s.applyEntry(index, entry.Data, func() ([]byte, error) {
				return storage.ReadTable(filepath.Join(d.path, "raft"), &entry)
			})
		}
		if err != nil {
			return s, m, fmt.Errorf("entry %d of the log: %w", index, err)
		}
		if err := progress("Reading the log", int64(index-d.snapshot.Index), int64(d.lastIndex-d.snapshot.Index)); err != nil {
			return s, m, err
		}
	}
	return s, m, nil
}
