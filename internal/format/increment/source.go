package increment

import (
	"crypto/sha256"
	"errors"

	"tumbler/backup"
)

// Source is the node whose changes a schedule saves.
type Source interface {
	// IsEnabled reports whether the feature level of the cluster allows increments.
	IsEnabled() bool
	// HasChanges reports whether the log may have a change after an index that must be saved.
	HasChanges(after uint64) bool
	// Changes returns what has changed after an index, and a header that describes only the state.
	Changes(after uint64) (Header, []byte, error)
	// Tag authenticates an increment with the master key of an epoch.
	Tag(epoch uint64, sum [sha256.Size]byte) ([]byte, error)
	// CheckHistory is like that of a schedule.Judge for the state after an increment.
	CheckHistory(Header) error
	// CheckIncarnation is like CheckHistory for a backup that another crypto unit has written. It
	// accepts all of this incarnation, and of other instances.
	CheckIncarnation(backup.Manifest) error
}

// ErrEnded is the error of Source.Changes and Source.Tag if the chain cannot go on.
var ErrEnded = errors.New("a whole backup must follow")
