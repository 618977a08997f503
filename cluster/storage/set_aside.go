package storage

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/hashicorp/raft"
	"golang.org/x/sync/errgroup"

	"tumbler/failpoint"
)

// SetAsideDir is the directory beside the log with the commands that a leader has replaced. Usually
// they were never committed. But if a member ran with an older copy of its log, a client may have
// got their results, and this node cannot tell the two cases apart.
const SetAsideDir = "set-aside"

const commandSuffix = ".command"

// CommandPath returns the file of an entry's command in a directory.
func CommandPath(dir string, entry *raft.Log) string {
	return filepath.Join(dir, strings.TrimSuffix(tableName(entry.Index, entry.Term), tableSuffix)+commandSuffix)
}

// WriteCommands writes the command of each entry to a file in a directory, and syncs them to disk.
func WriteCommands(dir string, entries []*raft.Log) error {
	if len(entries) == 0 {
		return nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	var group errgroup.Group
	group.SetLimit(8)
	for _, entry := range entries {
		group.Go(func() error {
			path := CommandPath(dir, entry)
			if err := WriteNewFile(path+".new", entry.Data); err != nil { // readers must not see a part
				return err
			}
			return failpoint.Step("set-aside-rename", func() error { return os.Rename(path+".new", path) })
		})
	}
	if err := group.Wait(); err != nil {
		return fmt.Errorf("setting log entries aside: %w", err)
	}
	return errors.Join(SyncNames(dir), SyncNames(filepath.Dir(dir)))
}

// ReadCommands returns what WriteCommands has written, ordered by index. The directory may be
// missing.
func ReadCommands(dir string) (entries []*raft.Log, err error) {
	files, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, file := range files {
		base, isCommand := strings.CutSuffix(file.Name(), commandSuffix)
		index, term, ok := parseTableName(base + tableSuffix)
		if !isCommand || !ok {
			continue
		}
		data, readErr := os.ReadFile(filepath.Join(dir, file.Name()))
		if readErr == nil {
			entries = append(entries, &raft.Log{Index: index, Term: term, Data: data})
		} else if !errors.Is(readErr, fs.ErrNotExist) {
			err = errors.Join(err, readErr)
		}
	}
	return entries, err
}

// setAside keeps the commands from one index to another, which the caller will delete.
func (s *Log) setAside(from, to uint64) error {
	commands, err := s.Commands(from, to)
	if err != nil {
		return err
	}
	return WriteCommands(filepath.Join(s.Dir, SetAsideDir), commands)
}
