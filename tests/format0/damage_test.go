package format0_test

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

const (
	logName      = "node-3/data/raft/log.bolt"
	convertNode3 = "cluster backup convert node-3/data --out out.tumbler" + keyOfNode3
)

func TestADamagedFileOfANodeIsRefused(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := thaw(t)
	metas, err := filepath.Glob(f.path("node-3/data/raft/snapshots/*/meta"))
	require.NoError(t, err)
	require.NotEmpty(t, metas)
	meta, err := filepath.Rel(f.dir, metas[len(metas)-1])
	require.NoError(t, err)
	const unitName = "node-3/data/unit/unit.sealed"
	log, unit := f.read(logName), f.read(unitName)
	for _, damage := range []struct {
		file    string
		content []byte
	}{
		{logName, bytes.ReplaceAll(log, []byte("after the backup"), []byte("after the backuq"))},
		{logName, log[:len(log)/4]},
		{logName, log[:100]},
		{logName, nil},
		{meta, bytes.Replace(f.read(meta), []byte(`"voter":true`), []byte(`"voter":null`), 1)},
		{"node-3/data/state/CURRENT", nil},
		{unitName, unit[:12]},
		{unitName, flipped(unit, 11)},
	} {
		intact := f.read(damage.file)
		f.write(damage.file, damage.content)
		f.mustRefuse(convertNode3, "damaged")
		f.write(damage.file, intact)
	}
}

// The checksum of a command does not cover its type and its term.
func TestAnEntryThatRaftCannotHaveWrittenIsRefused(t *testing.T) {
	t.Parallel()
	f := thaw(t)
	intact := f.read(logName)
	for _, change := range []func(*raft.Log){
		func(entry *raft.Log) { entry.Type = raft.LogNoop },
		func(entry *raft.Log) { entry.Type = raft.LogBarrier },
		func(entry *raft.Log) { entry.Type = 8 },
		func(entry *raft.Log) { entry.Term++ },
		func(entry *raft.Log) { entry.Term-- },
	} {
		log, err := raftboltdb.NewBoltStore(f.path(logName))
		require.NoError(t, err)
		index, err := log.LastIndex()
		require.NoError(t, err)
		var entry raft.Log
		require.NoError(t, log.GetLog(index, &entry))
		require.Equal(t, raft.LogCommand, entry.Type)
		require.NoError(t, log.SetUint64([]byte("CurrentTerm"), entry.Term+1)) // as after a later election
		change(&entry)
		require.NoError(t, log.StoreLog(&entry))
		require.NoError(t, log.Close())
		require.Regexp(t, "its (type|term) is wrong", f.mustRefuse(convertNode3, "Give the directories of other nodes"))
		f.write(logName, intact)
	}
}

func TestALogThatMayLackItsLastWriteGivesAWarning(t *testing.T) {
	level.CI(t)
	t.Parallel()
	const warning, pageSize, fieldAt = "may lack its last write", 4096, 32
	f := thaw(t)
	intact := f.read(logName)
	require.NotContains(t, f.mustRun(convertNode3), warning)
	for page := range 2 {
		require.NoError(t, os.Remove(f.path("out.tumbler")))
		f.write(logName, flipped(intact, page*pageSize+fieldAt))
		require.Contains(t, f.mustRun(convertNode3), warning)
	}
}
