package node

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"tumbler/internal/installation"
)

var errWrongUser = errors.New("wrong user")

// CheckOwner returns an error if the data in data_dir belongs to another user than uid. That user
// could not open the files that uid writes. Call it before anything is written there.
func (c Config) CheckOwner(uid int) error {
	if owner, has := c.dataOwner(uid); has && owner != uid {
		return fmt.Errorf("%w: %s", errWrongUser, installation.WrongUser(c.DataDir, owner, uid))
	}
	return nil
}

// dataOwner returns the owner of the node's data. An empty directory has none for a user whom its
// mode lets in: the volume of a container often belongs to root. No mode keeps root out.
func (c Config) dataOwner(uid int) (owner int, has bool) {
	isClosed := false
	for _, name := range []string{restoringDirName, "unit", "raft", "state"} {
		owner, err := ownerOf(filepath.Join(c.DataDir, name))
		if isClosed = errors.Is(err, fs.ErrPermission); err != nil {
			continue
		}
		if name == restoringDirName { // the next restore removes what an interrupted one has left
			break
		}
		return owner, true
	}
	owner, err := ownerOf(c.DataDir)
	return owner, err == nil && (uid == 0 || isClosed && owner != 0) // root's may await a mount
}

func ownerOf(path string) (uid int, err error) {
	var info syscall.Stat_t
	err = syscall.Stat(path, &info)
	return int(info.Uid), err
}

// restoringUser returns the user who gets the files of a restore: see giveToNodeUser.
func (c Config) restoringUser() int {
	if uid, err := ownerOf(c.secretFile()); err == nil && os.Geteuid() == 0 {
		return uid
	}
	return os.Geteuid()
}
