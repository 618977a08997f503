// Package rescue gets keys out of nodes whose cluster has lost its majority.
//
// A rescue is a backup from one node's own files. Its state has every entry that the node knew to
// be committed. Beside the state it has the commands that may have been committed: the rest of the
// log, and what the node has set aside. A restore takes new keys and versions from those commands,
// since a client may use them. It only lists the other changes, since nobody may have wanted them
// to happen.
//
// Making a rescue only reads the node's files, and needs no key.
package rescue

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"

	"tumbler/backup"
	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
)

// commandsDir is the directory in the state of a rescue that has the commands. Those that were set
// aside are in a directory in it.
const commandsDir = "unconfirmed"

// Source is the files of a node.
type Source struct {
	RaftDir string
	Log     *storage.Log // nil: Make opens the log in RaftDir, whose node must be stopped
	// CopyStore copies the node's store to a new directory.
	CopyStore func(dir string) error
	// Pattern is the current master key of the node's crypto unit, or zero if that is unknown.
	Pattern      fsm.Pattern
	FeatureLevel uint32 // see fsm.Config
	// BeforeSalvage is called before a damaged store is written again. Its error ends a rescue that
	// has no state yet. It may be nil.
	BeforeSalvage func() error
}

// State is the state of a rescue.
type State struct {
	Dir    string // a checkpoint, with commandsDir
	Rescue backup.Rescue
	// IsComplete says that the state has all that the node knew to be committed, despite any
	// problem.
	IsComplete bool
}

// CopyStoreOf returns a Source.CopyStore for the directory of a stopped node's store.
func CopyStoreOf(stateDir string) func(string) error {
	return func(to string) error {
		current, err := os.ReadFile(filepath.Join(stateDir, "CURRENT"))
		if err != nil {
			return err
		}
		return copyDir(filepath.Join(stateDir, filepath.Base(strings.TrimSpace(string(current)))), to)
	}
}

// copyDir makes no hard links, which would change the original files' metadata.
func copyDir(from, to string) error { return os.CopyFS(to, salvage.DirFS(from)) }

// maker makes one rescue.
type maker struct {
	Source
	store    *fsm.Store
	rescue   backup.Rescue
	commands []*raft.Log
	noted    uint64 // see storage.NotedIndex

	damaged       []string      // the copies of store and snapshot that cannot be used as they are
	holes         *fsm.Salvaged // nil: the store has none
	committed     []*raft.Log   // see Unpacked
	lastCommitted uint64        // as far as the log shows
	isLogIntact   bool
}

// Make writes the state of a rescue below scratch, an empty directory that the caller must remove.
// It saves what it can read: Rescue.Problems names the damaged parts.
func Make(ctx context.Context, source Source, scratch string) (_ State, err error) {
	m := &maker{Source: source, noted: storage.NotedIndex(source.RaftDir)}
	var damage error
	if m.Log == nil {
		damage = salvage.WithoutCrash(func() (err error) {
			m.Log, err = storage.ReadLog(m.RaftDir)
			return err
		})
		if m.Log != nil {
			defer func() { _ = m.Log.Close() }() // it was only read
		}
	}
	if err := m.openStore(ctx, scratch); err != nil {
		return State{}, err
	}
	defer func() { err = errors.Join(err, m.store.Close()) }()
	beforeLog := *m
	if isWhole := m.addLog(damage); !isWhole {
		if err := m.trySalvage(ctx, beforeLog, damage); err != nil {
			return State{}, err
		}
	}
	isComplete := m.isComplete(beforeLog.rescue.LastIndex)
	setAside, err := storage.ReadCommands(filepath.Join(m.RaftDir, storage.SetAsideDir))
	m.noteProblem(err)
	m.rescue.LastIndex = max(m.rescue.LastIndex, m.store.AppliedIndex())
	m.rescue.Unconfirmed, m.rescue.SetAside = len(m.commands), len(setAside)

	checkpoint := filepath.Join(scratch, "checkpoint")
	if err := errors.Join(m.store.Flush(), m.store.Checkpoint(checkpoint)); err != nil {
		return State{}, err
	}
	dir := checkpoint
	if m.rescue.NoState = m.store.AppliedIndex() == 0; !m.rescue.NoState {
		if dir, err = m.store.CleanCopy(ctx, checkpoint); err != nil {
			return State{}, fmt.Errorf("copying the store without its deleted keys: %w", err)
		}
	}
	return State{dir, m.rescue, isComplete}, errors.Join(storage.WriteCommands(filepath.Join(dir, commandsDir), m.commands),
		storage.WriteCommands(filepath.Join(dir, commandsDir, committedDir), m.committed),
		storage.WriteCommands(filepath.Join(dir, commandsDir, storage.SetAsideDir), setAside))
}

// isComplete returns State.IsComplete. inSnapshot is the index of the newest snapshot.
func (m *maker) isComplete(inSnapshot uint64) bool {
	switch applied := m.store.AppliedIndex(); {
	case applied == 0 || m.rescue.HasHoles:
		return false
	case m.isLogIntact: // but a damaged snapshot may have replaced the log
		return len(m.rescue.Problems) == 0 || applied >= inSnapshot
	default:
		return m.noted != 0 && applied >= max(m.noted, m.lastCommitted, inSnapshot)
	}
}

// addLog adds the log to the state, and reports whether nothing is missing between them. damage is
// the error of opening the log.
func (m *maker) addLog(damage error) (isWhole bool) {
	if damage == nil {
		damage = salvage.WithoutCrash(m.readLog)
	}
	if m.isLogIntact = damage == nil; damage != nil {
		m.noteProblem(damage)
		if err := m.searchLog(); !errors.Is(err, fs.ErrNotExist) {
			m.noteProblem(err)
		}
	}
	if len(m.rescue.Problems) > 0 && (damage != nil || m.store.AppliedIndex() == 0) {
		m.rescue.LastEntryAt = 0 // earlier keys may be missing too
		return false
	}
	return true
}

func (m *maker) noteProblem(err error) {
	if err != nil {
		// The advice of a node would be to empty the directories.
		text := strings.ReplaceAll(err.Error(), "; "+storage.ReplaceHint, "")
		for _, dir := range m.damaged { // nobody knows the temporary copy
			text = strings.ReplaceAll(text, dir+"/", "")
		}
		text, _, _ = strings.Cut(text, "\n")
		m.rescue.Problems = append(m.rescue.Problems, strings.ToValidUTF8(text, "?"))
	}
}

// openStore opens a copy of the store, or of the newest snapshot if that is newer or the only one
// without damage.
func (m *maker) openStore(ctx context.Context, scratch string) error {
	snapshot, index, term, err := storage.NewestSnapshot(m.RaftDir, func() string { return "" })
	m.noteProblem(err)
	m.rescue.LastIndex, m.rescue.LastTerm = index, term
	dir := filepath.Join(scratch, "store")
	applied, err := m.copyVerified(ctx, dir, m.CopyStore)
	if err != nil {
		m.noteProblem(fmt.Errorf("the store cannot be used: %w", err))
	}
	if snapshot != "" && applied < index {
		other := filepath.Join(scratch, "snapshot")
		inSnapshot, snapshotErr := m.copyVerified(ctx, other, func(to string) error { return copyDir(snapshot, to) })
		if snapshotErr != nil {
			m.noteProblem(fmt.Errorf("the snapshot cannot be used: %w", snapshotErr))
		} else if inSnapshot > applied {
			dir, err = other, nil
		}
	}
	if errors.Is(err, fsm.ErrNewerCluster) || ctx.Err() != nil {
		return errors.Join(err, ctx.Err())
	}
	if err != nil { // the log may have all entries
		dir = filepath.Join(scratch, "empty")
	}
	m.store, err = fsm.Open(fsm.Config{Dir: dir, FeatureLevel: m.FeatureLevel})
	return err
}

// copyVerified copies a store to where fsm.Open finds it, reads all of it, and returns its index.
func (m *maker) copyVerified(ctx context.Context, dir string, copyTo func(string) error) (uint64, error) {
	if err := os.Mkdir(dir, 0o700); err != nil {
		return 0, err
	}
	dir = filepath.Join(dir, fsm.FirstSubdir)
	if err := copyTo(dir); err != nil {
		return 0, err
	}
	if err := salvage.WithoutCrash(func() error {
		return cmp.Or(fsm.CheckTables(dir), fsm.VerifyCheckpoint(ctx, dir, m.FeatureLevel, func(uint64, []byte) error { return nil }))
	}); err != nil {
		m.damaged = append(m.damaged, dir)
		return 0, err
	}
	index, _, err := fsm.InspectCheckpoint(dir, hclog.NewNullLogger())
	return index, err
}
