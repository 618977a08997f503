package storage

import (
	"bytes"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"testing"

	"github.com/hashicorp/raft"
)

func TestALargeLogDoesNotStayInMemory(t *testing.T) {
	const entries, size = 256, 256 << 10
	s := openTestLog(t, t.TempDir())
	mapping := regexp.MustCompile(`(?s)` + regexp.QuoteMeta(filepath.Join(s.Dir, LogFileName)) + `\n.*?\nRss: *(\d+) kB`)
	checkMemory := func(after string) {
		kib := must(strconv.Atoi(string(mapping.FindSubmatch(must(os.ReadFile("/proc/self/smaps")))[1])))
		if kib<<10 > entries*size/2 {
			t.Errorf("after %s, %d KiB of the log are resident", after, kib)
		}
	}
	data := bytes.Repeat([]byte{1}, size)
	for index := uint64(1); index <= entries; index++ {
		check(s.StoreLog(&raft.Log{Index: index, Data: data}))
	}
	checkMemory("writing")
	for index := uint64(1); index <= entries; index++ {
		var got raft.Log
		if check(s.GetLog(index, &got)); !bytes.Equal(got.Data, data) {
			t.Fatalf("entry %d has changed", index)
		}
	}
	checkMemory("reading")
	s.SnapshotIndex = func() uint64 { return entries }
	check(s.EraseBefore(t.Context(), entries))
	checkMemory("erasing")
}
