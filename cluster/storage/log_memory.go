package storage

import (
	"errors"
	"reflect"
	"syscall"

	"github.com/hashicorp/raft"
	"go.etcd.io/bbolt"
)

// database returns Bolt's database. raft-boltdb has no method for that.
func (s *Log) database() (*bbolt.DB, error) {
	field := reflect.ValueOf(s.Bolt).Elem().FieldByName("conn")
	if !field.IsValid() || field.Type() != reflect.TypeFor[*bbolt.DB]() {
		return nil, errors.New("this program was built with an unsupported version of raft-boltdb")
	}
	return (*bbolt.DB)(field.UnsafePointer()), nil
}

// maxTouchedBytes is how much of Bolt's file the log uses between two calls of releasePages.
const maxTouchedBytes = 8 << 20

// touch counts bytes of Bolt's file that were read or written. Call it outside of transactions.
func (s *Log) touch(bytes int) {
	if s.touched.Add(int64(bytes)) >= maxTouchedBytes {
		s.releasePages()
	}
}

// releasePages takes Bolt's file out of the node's resident memory. Bolt maps the file, so each
// page that it has looked at would stay there: hundreds of MiB after a large import. The mapping is
// shared and read-only, so nothing is lost, and the pages stay in the kernel's cache.
func (s *Log) releasePages() {
	s.touched.Store(0)
	db, err := s.database()
	if err != nil {
		return
	}
	_ = db.View(func(tx *bbolt.Tx) error { // Bolt moves no mapping during a transaction
		_, _, _ = syscall.Syscall(syscall.SYS_MADVISE, db.Info().Data, uintptr(tx.Size()), syscall.MADV_DONTNEED)
		return nil // after an error the pages only stay
	})
}

// readStub reads an entry as Bolt has it.
func (s *Log) readStub(index uint64, entry *raft.Log) error {
	err := s.Bolt.GetLog(index, entry)
	s.touch(len(entry.Data) + len(entry.Extensions))
	return err
}
