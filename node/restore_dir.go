package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/user"
	"path/filepath"
	"strconv"
	"syscall"
)

// This file prepares data_dir for a restore, and says what a restore has left there.

// restoringDirName is a directory in data_dir that exists only during a restore. If it is there at
// the start, the restore was interrupted, and the other files are incomplete.
const restoringDirName = "restoring"

var errRestoreIncomplete = errors.New("a restore into data_dir was interrupted: run `tumbler cluster backup restore` again, or empty the directory")

// HasUnit reports whether data_dir has a crypto unit: a node has run there, or was restored there.
func (c Config) HasUnit() bool {
	_, err := os.Lstat(filepath.Join(c.DataDir, "unit"))
	return !errors.Is(err, fs.ErrNotExist)
}

// CheckRestoreComplete returns an error if a restore into data_dir was interrupted.
func (c Config) CheckRestoreComplete() error {
	_, err := os.Lstat(filepath.Join(c.DataDir, restoringDirName))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return errors.Join(err, fmt.Errorf("%w (%s)", errRestoreIncomplete, c.DataDir))
}

// lostAndFound is the directory that a new ext4 volume has. It belongs to root.
const lostAndFound = "lost+found"

// prepareEmptyDir returns an error if data_dir is not empty. Before that it removes the files of an
// interrupted restore.
func (c Config) prepareEmptyDir() error {
	if c.CheckRestoreComplete() != nil {
		if err := c.removeRestored(); err != nil {
			return err
		}
	}
	entries, err := os.ReadDir(c.DataDir)
	if err != nil {
		return fmt.Errorf("data_dir: %w", err)
	}
	for _, e := range entries {
		if e.Name() != lockFileName && e.Name() != lostAndFound && e.Name() != JoinPlanFile {
			return fmt.Errorf("data_dir %s is not empty (it has %s): a restore creates a new node. Use an empty directory, "+
				"or start the node if an earlier restore has created it", c.DataDir, e.Name())
		}
	}
	return nil
}

// removeRestored removes the files of a restore, and at last the directory that marks them as
// incomplete.
func (c Config) removeRestored() error {
	for _, name := range []string{"unit", "raft", "state", restoringDirName} {
		if err := os.RemoveAll(filepath.Join(c.DataDir, name)); err != nil {
			return err
		}
	}
	return syncDir(c.DataDir)
}

// giveToNodeUser gives data_dir and everything in it to the user of the node, if this process runs
// as root. It returns the name of that user, or "" if it changed nothing. The user of the node is
// the owner of secretFile, which nobody else may read.
func (c Config) giveToNodeUser() (name string, err error) {
	var key syscall.Stat_t
	if err := syscall.Stat(c.secretFile(), &key); err != nil || os.Geteuid() != 0 || key.Uid == 0 {
		return "", err
	}
	name = strconv.Itoa(int(key.Uid))
	if u, err := user.LookupId(name); err == nil {
		name = u.Username
	}
	root, err := os.OpenRoot(c.DataDir) // that user can write to the directory, and must not lead root out of it with a link
	if err != nil {
		return "", err
	}
	defer func() { _ = root.Close() }()
	err = fs.WalkDir(root.FS(), ".", func(path string, entry fs.DirEntry, err error) error {
		if path == lostAndFound && entry.IsDir() {
			return fs.SkipDir
		}
		if err != nil {
			return err
		}
		return root.Lchown(path, int(key.Uid), int(key.Gid))
	})
	if err != nil {
		return "", fmt.Errorf("giving data_dir to the user %s: %w", name, err)
	}
	return name, nil
}
