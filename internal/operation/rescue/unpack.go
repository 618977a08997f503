package rescue

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
	"tumbler/fsm"
)

// Unpacked is the state of a backup in a store.
type Unpacked struct {
	*fsm.Store
	// These are the commands of a rescue that may have been committed: the end of its log, and
	// those that a leader has replaced.
	Commands, SetAside []*raft.Log
	HasHoles           bool // the caller of Unpack sets it, see the function HasHoles
	// Committed has the commands whose effect the state may lack because of its holes. It also
	// marks the first entry that the log has lost: see isGap.
	Committed []*raft.Log
	// Broken says why Advance has stopped before the end of the increments; nil: it has not.
	Broken error
}

// Unpack opens the state of a backup as a store in a directory, which must exist and be empty.
func Unpack(state io.Reader, dir string, featureLevel uint32) (*Unpacked, error) {
	stateDir := filepath.Join(dir, fsm.FirstSubdir)
	if err := os.Mkdir(stateDir, 0o700); err != nil {
		return nil, err
	}
	if err := storage.UnpackSnapshot(state, stateDir); err != nil {
		return nil, fmt.Errorf("unpacking the state: %w", err)
	}
	commands, err := storage.ReadCommands(filepath.Join(stateDir, commandsDir))
	setAside, setAsideErr := storage.ReadCommands(filepath.Join(stateDir, commandsDir, storage.SetAsideDir))
	committed, committedErr := storage.ReadCommands(filepath.Join(stateDir, commandsDir, committedDir))
	if err := errors.Join(err, setAsideErr, committedErr, os.RemoveAll(filepath.Join(stateDir, commandsDir))); err != nil {
		return nil, err
	}
	store, err := fsm.Open(fsm.Config{Dir: dir, FeatureLevel: featureLevel})
	if err != nil {
		return nil, fmt.Errorf("opening the restored state: %w", err)
	}
	return &Unpacked{Store: store, Commands: commands, SetAside: setAside, Committed: committed}, nil
}
