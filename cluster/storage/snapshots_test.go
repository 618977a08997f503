package storage

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
)

const testClusterID = "00112233445566778899aabbccddeeff"

func testSnapshotMeta() *raft.SnapshotMeta {
	return &raft.SnapshotMeta{
		Version: 1, ID: "00000000000000000007-00000000000000000002-000001", Index: 7, Term: 2, ConfigurationIndex: 3, Size: 4096,
		Configuration: raft.Configuration{Servers: []raft.Server{
			{Suffrage: raft.Voter, ID: "1", Address: "127.0.0.1:8444"}, {Suffrage: raft.Nonvoter, ID: "2", Address: "127.0.0.1:8454"},
		}},
	}
}

func newTestSnapshotStore(t *testing.T) *Snapshots {
	t.Helper()
	return must(openTestSnapshotStore(t.TempDir()))
}

func openTestSnapshotStore(dir string) (*Snapshots, error) {
	return OpenSnapshots(dir, func() string { return testClusterID }, hclog.NewNullLogger())
}

func (s *Snapshots) createSink(t *testing.T, index uint64) *snapshotSink {
	t.Helper()
	return must(s.Create(1, index, 2, testSnapshotMeta().Configuration, 3, nil)).(*snapshotSink)
}

// addSnapshot creates a complete snapshot with one file, and returns its id.
func (s *Snapshots) addSnapshot(t *testing.T, index uint64, content string) string {
	t.Helper()
	dir := filepath.Join(filepath.Dir(s.dir), "made")
	check(os.Mkdir(dir, 0o700))
	check(os.WriteFile(filepath.Join(dir, "file"), []byte(content), 0o600))
	sink := s.createSink(t, index)
	check(sink.AdoptDir(dir))
	check(sink.Close())
	check(sink.Close()) // Raft closes the sink after the state machine has closed it
	check(sink.Cancel())
	return sink.ID()
}

func TestSnapshotIsStreamedToAnotherStore(t *testing.T) {
	s, other := newTestSnapshotStore(t), newTestSnapshotStore(t)
	id := s.addSnapshot(t, 7, "state")
	meta, r, err := s.Open(id)
	check(err)
	sink := other.createSink(t, 7)
	n, err := io.Copy(sink, r)
	check(err)
	check(r.Close())
	check(sink.Close())
	if n != meta.Size {
		t.Errorf("received %d bytes, the metadata says %d", n, meta.Size)
	}
	if b := must(os.ReadFile(filepath.Join(other.Checkpoint(sink.ID()), "file"))); string(b) != "state" {
		t.Errorf("the received file contains %q, want \"state\"", b)
	}
	metas := must(other.List())
	if len(metas) != 1 || metas[0].Index != 7 || metas[0].Term != 2 || metas[0].ConfigurationIndex != 3 || len(metas[0].Configuration.Servers) != 2 {
		t.Errorf("the received snapshot has other metadata: %+v", metas)
	}
}

func TestTruncatedSnapshotStreamIsRejected(t *testing.T) {
	s, other := newTestSnapshotStore(t), newTestSnapshotStore(t)
	_, r, err := s.Open(s.addSnapshot(t, 7, strings.Repeat("state", 1000)))
	check(err)
	whole := must(io.ReadAll(r))
	check(r.Close())
	for _, n := range []int{0, 100, 512, 1000, len(whole) - 1024, len(whole) - 1} {
		sink := other.createSink(t, 7)
		_, err := sink.Write(whole[:n])
		check(err)
		if err := sink.Close(); err == nil {
			t.Errorf("a stream with %d of %d bytes was accepted", n, len(whole))
		}
	}
	sink := other.createSink(t, 7)
	_, err = sink.Write(whole[:700])
	check(err)
	check(sink.Cancel())
	if _, err := sink.Write(whole); !errors.Is(err, errSinkClosed) {
		t.Errorf("a write after Cancel: got %v, want errSinkClosed", err)
	}
	if err := other.createSink(t, 8).Close(); err == nil {
		t.Error("an empty snapshot was accepted")
	}
	if left := must(os.ReadDir(other.dir)); len(must(other.List())) != 0 || len(left) != 0 {
		t.Errorf("remaining files: %v", left)
	}
}

func TestOldSnapshotsAreRemovedAfterTheLastReader(t *testing.T) {
	s := newTestSnapshotStore(t)
	first := s.addSnapshot(t, 7, "first")
	_, r, err := s.Open(first)
	check(err)
	s.addSnapshot(t, 8, "second")
	s.addSnapshot(t, 8, "the same index again")
	third := s.addSnapshot(t, 8, "third")
	if metas := must(s.List()); len(metas) != 2 || metas[0].ID != third || metas[1].ID != first {
		t.Errorf("while the first snapshot is read, it and the third must be left: %+v", metas)
	}
	if b := must(io.ReadAll(r)); !bytes.Contains(b, []byte("first")) {
		t.Error("the snapshot was deleted while it was read")
	}
	check(r.Close())
	if metas := must(s.List()); len(metas) != 1 || s.Newest().Index != 8 {
		t.Errorf("after the last reader has closed, only the newest snapshot must be left: %+v", metas)
	}
	if _, _, err := s.Open(first); err == nil {
		t.Error("a deleted snapshot was opened")
	}
}

func TestUnfinishedSnapshotIsDeletedAtStart(t *testing.T) {
	s := newTestSnapshotStore(t)
	id := s.addSnapshot(t, 7, "good")
	_, err := s.createSink(t, 9).Write([]byte("unfinished"))
	check(err)
	again := must(openTestSnapshotStore(filepath.Dir(s.dir)))
	if left := must(os.ReadDir(s.dir)); len(left) != 1 || left[0].Name() != id || again.Newest().Index != 7 {
		t.Errorf("remaining files: %v", left)
	}
}

func TestDamagedSnapshotIsDetected(t *testing.T) {
	for name, damage := range map[string]func(dir string){
		"no metadata":        func(dir string) { check(os.Remove(filepath.Join(dir, metaName))) },
		"truncated metadata": func(dir string) { check(os.Truncate(filepath.Join(dir, metaName), 30)) },
		"huge metadata":      func(dir string) { check(os.Truncate(filepath.Join(dir, metaName), maxMetaFile+1)) },
		"metadata of another snapshot": func(dir string) {
			check(os.WriteFile(filepath.Join(dir, metaName), must(encodeMeta(testSnapshotMeta(), testClusterID)), 0o600))
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := newTestSnapshotStore(t)
			id := s.addSnapshot(t, 9, "state")
			damage(filepath.Join(s.dir, id))
			if _, err := s.List(); !errors.Is(err, ErrDamaged) {
				t.Errorf("List returned %v, want ErrDamaged", err)
			}
			if _, _, err := s.Open(id); !errors.Is(err, ErrDamaged) {
				t.Errorf("Open returned %v, want ErrDamaged", err)
			}
			if _, err := openTestSnapshotStore(filepath.Dir(s.dir)); !errors.Is(err, ErrDamaged) {
				t.Errorf("OpenSnapshots returned %v, want ErrDamaged", err)
			}
		})
	}
	s := newTestSnapshotStore(t)
	id := s.addSnapshot(t, 9, strings.Repeat("x", 1000))
	check(os.Truncate(filepath.Join(s.Checkpoint(id), "file"), 10))
	if _, _, err := s.Open(id); !errors.Is(err, ErrDamaged) {
		t.Errorf("a truncated checkpoint: Open returned %v, want ErrDamaged", err)
	}
}

func TestSnapshotOfANewerReleaseIsNotCalledDamaged(t *testing.T) {
	s := newTestSnapshotStore(t)
	id := s.addSnapshot(t, 9, "state")
	line := `{"format":2,"index":"of another type"}` + "\n"
	meta := fmt.Appendf(nil, "%s%x\n", line, sha256.Sum256([]byte(line)))
	check(os.WriteFile(filepath.Join(s.dir, id, metaName), meta, 0o600))
	if _, err := openTestSnapshotStore(filepath.Dir(s.dir)); !errors.Is(err, errNewerSnapshot) || errors.Is(err, ErrDamaged) {
		t.Errorf("OpenSnapshots returned %v, want errNewerSnapshot", err)
	}
}

func FuzzSnapshotMeta(f *testing.F) {
	good := must(encodeMeta(testSnapshotMeta(), testClusterID))
	f.Add(good)
	f.Add(bytes.Replace(good, []byte("4096"), []byte("4097"), 1))
	line, _, _ := bytes.Cut(good, []byte("\n"))
	f.Add(line)
	f.Fuzz(func(t *testing.T, b []byte) {
		// The input is tried as a whole file, and also as the first line, because it rarely has a
		// valid digest.
		if m, cluster, err := decodeMeta(b); err == nil && !bytes.Equal(must(encodeMeta(m, cluster)), b) {
			t.Errorf("%q is decoded, but has another encoding", b)
		}
		m, cluster, err := parseMeta(b)
		if err != nil {
			return
		}
		again, same, err := decodeMeta(must(encodeMeta(m, cluster)))
		if err != nil || same != cluster || again.Index != m.Index || len(again.Configuration.Servers) != len(m.Configuration.Servers) {
			t.Errorf("%q changes when it is encoded and decoded again: %v", b, err)
		}
	})
}
