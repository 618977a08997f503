package storage

import (
	"fmt"
	"path/filepath"
	"time"

	"github.com/hashicorp/go-hclog"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"go.etcd.io/bbolt"
)

// ReadLog opens the log of a stopped node without changing any file. Use only methods that read.
func ReadLog(dir string) (*Log, error) {
	path := filepath.Join(dir, LogFileName)
	if err := checkNotTruncated(path); err != nil {
		return nil, err
	}
	bolt, err := raftboltdb.New(raftboltdb.Options{
		Path: path, BoltOptions: &bbolt.Options{Timeout: time.Second, ReadOnly: true}, MsgpackUseNewTimeFormat: true,
	})
	if err != nil {
		return nil, fmt.Errorf("opening %s: %w", path, err)
	}
	return &Log{
		Dir: dir, Bolt: bolt, logger: hclog.NewNullLogger(),
		SnapshotIndex: func() uint64 { return 0 }, OnFatal: func(error) {},
	}, nil
}

// NewestSnapshot returns the checkpoint directory, the index and the term of the newest snapshot
// beside a log, without changing any file. checkpoint is "" if there is no snapshot.
func NewestSnapshot(dir string, cluster func() string) (checkpoint string, index, term uint64, err error) {
	s := &Snapshots{dir: filepath.Join(dir, "snapshots"), cluster: cluster}
	metas, err := s.List()
	if err != nil || len(metas) == 0 {
		return "", 0, 0, err
	}
	return s.Checkpoint(metas[0].ID), metas[0].Index, metas[0].Term, nil
}
