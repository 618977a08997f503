package rescue

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/orchestrator"
)

// PruneSetAside returns how many keys and versions the state lacks of those that a node has set
// aside. It deletes a command whose keys the state has: usually the proposer has repeated it. It
// deletes other commands only from before a clean-up, since they can have replaced secrets.
func PruneSetAside(raftDir string, view *fsm.View) (lacking int, err error) {
	dir := filepath.Join(raftDir, storage.SetAsideDir)
	entries, err := storage.ReadCommands(dir)
	for _, entry := range entries {
		command, _, decodeErr := fsm.Decode(entry.Data)
		found, before := fsm.KeysIn(command), lacking
		for _, f := range found {
			if view.HasEarlier(f) {
				found = nil // the command counts as one without keys
			} else if lacks, err := view.Lacks(f, orchestrator.VersionsOf); err != nil {
				return 0, err
			} else if lacks {
				lacking++
			}
		}
		if decodeErr == nil && lacking == before && (len(found) > 0 || entry.Index < view.Cleanup().Index) {
			if removeErr := os.Remove(storage.CommandPath(dir, entry)); !errors.Is(removeErr, fs.ErrNotExist) {
				err = errors.Join(err, removeErr)
			}
		}
	}
	return lacking, err
}
