package storage

import (
	"bytes"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/hashicorp/raft"
)

// TestErasedEntriesLeaveNoBytes erases entries of many sizes while others are written and read.
func TestErasedEntriesLeaveNoBytes(t *testing.T) {
	const cut, last = 100, 200
	s := openTestLog(t, t.TempDir())
	data := func(index uint64) []byte {
		if index < cut {
			return bytes.Repeat([]byte("secret"), int(index*index))
		}
		return bytes.Repeat([]byte{byte(index)}, int(1+index%7*1500))
	}
	mustHave := func(index uint64) {
		var got raft.Log
		if err := s.GetLog(index, &got); err != nil || !bytes.Equal(got.Data, data(index)) {
			t.Errorf("entry %d is lost: %v", index, err)
		}
	}
	entries := []*raft.Log{testEntry(1, 1, bigTable())}
	for index := uint64(2); index <= cut; index++ {
		entries = append(entries, &raft.Log{Index: index, Data: data(index)})
	}
	check(s.StoreLogs(entries))
	check(s.SetClusterID([16]byte{1}))
	if s.EraseBefore(t.Context(), cut) == nil {
		t.Error("entries were erased that no snapshot has")
	}
	s.SnapshotIndex = func() uint64 { return cut }
	var writer sync.WaitGroup
	writer.Go(func() {
		for index := uint64(cut + 1); index <= last; index++ {
			check(s.StoreLog(&raft.Log{Index: index, Data: data(index)}))
			mustHave(index - 1)
		}
	})
	check(s.EraseBefore(t.Context(), cut))
	file := must(os.ReadFile(filepath.Join(s.Dir, LogFileName)))
	if bytes.Contains(file, []byte("secret")) || len(tableFiles(t, s.Dir)) > 0 {
		t.Error("the files still have erased entries")
	}
	for range 10 {
		check(s.EraseBefore(t.Context(), cut))
	}
	writer.Wait()
	check(s.Close())
	if s = openTestLog(t, s.Dir); s.ClusterID() == "" {
		t.Error("the id of the cluster is lost")
	}
	for index := uint64(cut); index <= last; index++ {
		mustHave(index)
	}
}
