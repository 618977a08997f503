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

// SetAsideNeeds counts the keys and versions that a node has set aside and the state lacks, by the
// master key that they need. A key from the time of a rewrap counts for both master keys. The zero
// pattern has the keys whose master key is unknown. After an error the counts may be too low.
func SetAsideNeeds(raftDir string, view *fsm.View) (map[fsm.Pattern]int, error) {
	needs := map[fsm.Pattern]int{}
	entries, err := storage.ReadCommands(filepath.Join(raftDir, storage.SetAsideDir))
	for _, entry := range entries {
		if command, _, decodeErr := fsm.Decode(entry.Data); decodeErr == nil { // no restore takes others
			err = errors.Join(err, addNeeds(needs, command, view))
		}
	}
	return needs, err
}

func addNeeds(needs map[fsm.Pattern]int, command fsm.Command, view *fsm.View) (err error) {
	if group, ok := command.(*fsm.Group); ok {
		for _, grouped := range group.Commands {
			err = errors.Join(err, addNeeds(needs, grouped.Command, view))
		}
		return err
	}
	patterns, err := masterKeysOf(command, view)
	for _, f := range fsm.KeysIn(command) {
		if lacks, err := view.Lacks(f, orchestrator.VersionsOf); err != nil {
			return err
		} else if lacks {
			for _, pattern := range patterns {
				needs[pattern]++
			}
		}
	}
	return err
}

// masterKeysOf returns the master keys of the key material in a command, or the zero pattern.
// Material without a blob is encrypted under another key of the state, so it needs a state with the
// master key of its time.
func masterKeysOf(command fsm.Command, view *fsm.View) (patterns []fsm.Pattern, err error) {
	var material fsm.Material
	var at fsm.Time
	switch c := command.(type) {
	case *fsm.CreateKeys:
		return c.Patterns, nil
	case *fsm.CreateKey:
		material = c.Material
	case *fsm.AddKeyVersion:
		material = c.Material
	case *fsm.CopyKey:
		material = c.Create.Material
	case *fsm.CreateKeyWithVersions:
		if len(c.Versions) > 0 {
			material = c.Versions[0].Material
		}
	case *fsm.ChangeVaults:
		if at = c.At; len(c.Keys) > 0 && c.Keys[0] != nil {
			material = c.Keys[0].Material
		}
	case *fsm.TakeKey:
		if at = c.At; len(c.Find.Material) > 0 {
			material = c.Find.Material[0]
		}
	case *fsm.RememberDataKey:
		at = c.At
	}
	for _, blob := range material.Blobs {
		patterns = append(patterns, blob.Pattern)
	}
	if len(patterns) > 0 {
		return patterns, nil
	}
	if at == 0 {
		return []fsm.Pattern{{}}, nil
	}
	pattern := view.Cluster().Pattern
	err = view.EachRotation(func(r fsm.Rotation) bool { // the newest first
		if r.CutoverAt > at {
			pattern = r.OldPattern
		}
		return r.CutoverAt > at || r.CutoverAt == 0
	})
	return []fsm.Pattern{pattern}, err
}
