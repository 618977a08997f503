package fsm

import (
	"errors"
	"flag"
	"go/ast"
	"go/parser"
	"go/token"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"tumbler/cryptounit/order"
)

// fault is what happens to a replica between two batches.
type fault int

const (
	noFault        fault = iota
	faultCrash           // the process is killed, and loses the changes that were not flushed
	faultSnapshot        // a snapshot is made
	faultStoreLost       // the store is lost, and restored from the last snapshot
	faultRestart         // the process stops and starts
)

// replayWithFaults applies a log to a new replica in batches of size entries. After each batch it
// causes the fault that faultAfter returns.
func replayWithFaults(t testing.TB, log []*raft.Log, size int, faultAfter func(batch int) fault) *Store {
	t.Helper()
	dir, kept := t.TempDir(), filepath.Join(t.TempDir(), "kept")
	store := openStore(t, dir)
	for i, from := 0, 0; from < len(log); i, from = i+1, from+size {
		applyEntries(t, store, log[from:min(from+size, len(log))])
		last := log[min(from+size, len(log))-1].Index
		switch faultAfter(i) {
		case noFault:
		case faultCrash:
			store = recoverStore(t, store, dir, kept, log[:last])
			applyEntries(t, store, log[:last])
		case faultRestart:
			if err := store.Close(); err != nil {
				t.Fatal(err)
			}
			store = recoverStore(t, nil, dir, kept, log[:last])
			applyEntries(t, store, log[:last])
		case faultSnapshot:
			saveSnapshot(t, store, kept)
		case faultStoreLost:
			if _, err := os.Stat(kept); err != nil {
				continue
			}
			if err := store.Close(); err != nil {
				t.Fatal(err)
			}
			dir = t.TempDir()
			store = recoverStore(t, nil, dir, kept, log[:last])
			applyEntries(t, store, log[:last])
		}
	}
	return store
}

// killStore closes a store without flushing it.
func killStore(t testing.TB, store *Store) {
	t.Helper()
	_ = store.fail(errors.New("killed"))
	if err := store.Close(); err != nil {
		t.Fatal(err)
	}
}

func applyEntries(t testing.TB, store *Store, log []*raft.Log) {
	t.Helper()
	for i, answer := range store.ApplyBatch(log) {
		if _, ok := answer.([]byte); !ok && log[i].Type == raft.LogCommand {
			t.Fatalf("log entry %d stopped the store: %v", log[i].Index, answer)
		}
	}
}

// logLookup returns the function with which Recover reads the log.
func logLookup(log []*raft.Log) func(uint64) (*raft.Log, error) {
	return func(index uint64) (*raft.Log, error) {
		if i := slices.IndexFunc(log, func(l *raft.Log) bool { return l.Index == index }); i >= 0 {
			return log[i], nil
		}
		return nil, nil
	}
}

// recoverStore opens the store in dir again, with its log and the snapshot in kept, if there is
// one. Before that it kills store, unless store is nil.
func recoverStore(t testing.TB, store *Store, dir, kept string, log []*raft.Log) *Store {
	t.Helper()
	if store != nil {
		killStore(t, store)
	}
	if _, err := os.Stat(kept); err != nil {
		kept = ""
	}
	again := openStore(t, dir)
	last := uint64(len(log))
	if err := again.Recover(kept, last, last, logLookup(log)); err != nil {
		t.Fatal(err)
	}
	return again
}

// dirSink is a raft.SnapshotSink that moves the snapshot to a directory.
type dirSink struct {
	raft.SnapshotSink
	to string
}

func (s dirSink) AdoptDir(path string) error {
	if err := os.RemoveAll(s.to); err != nil {
		return err
	}
	return os.Rename(path, s.to)
}
func (dirSink) Close() error  { return nil }
func (dirSink) Cancel() error { return nil }

func saveSnapshot(t testing.TB, store *Store, to string) {
	t.Helper()
	snap, err := store.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	if err := snap.Persist(dirSink{to: to}); err != nil {
		t.Fatal(err)
	}
	snap.Release()
}

func hashStore(t testing.TB, store *Store) [32]byte {
	t.Helper()
	v, err := store.View()
	if err != nil {
		t.Fatal(err)
	}
	defer v.Close()
	sum, err := hashRanges(v.snap.get(), [][2][]byte{{nil, nil}})
	if err != nil {
		t.Fatal(err)
	}
	return sum
}

// TestStateDoesNotDependOnBatches: a log always leads to the same bytes in the store, in whatever
// batches it is applied, and whatever faults happen.
func TestStateDoesNotDependOnBatches(t *testing.T) {
	w := newRewrappingCluster(t, 5)
	w.createKey(9)
	r, _, _ := w.evidence()
	w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Owner: 1}}, At: w.clock})
	batch, table, _ := w.rewrapBatch(w.store, 1, 0, 1, 4)
	if _, err := w.propose(batch, table); err != nil {
		t.Fatal(err)
	}
	w.mustPropose(&AssignPartitions{Order: r.Order, Assignments: []Assignment{{Lease: 1, Owner: 2, Reset: true}}, At: w.clock})
	w.rewrap(1, 3)
	w.advanceTo(StateComplete)
	for _, c := range []Command{&DeleteKey{Key: ID{2}}, &DeleteKey{Key: ID{2}}, &PurgeKey{Key: ID{2}}, &SweepPurged{Limit: 9}, &DigestState{}} {
		_, _ = w.propose(c, nil) // the second one is rejected
	}
	want := hashStore(t, w.store)
	for _, size := range []int{1, len(w.log)} {
		for _, minIngestSize := range []int{1, MaxTableSize} {
			store := openStore(t, t.TempDir())
			store.config.MinIngestSize = minIngestSize
			for from := 0; from < len(w.log); from += size {
				applyEntries(t, store, w.log[from:from+size])
			}
			if got := hashStore(t, store); got != want {
				t.Fatalf("with %d entries in a batch, and tables ingested from %d bytes on, the digest of the store is %x, not %x",
					size, minIngestSize, got, want)
			}
		}
	}
	limitRapidChecks(t, "12")
	rapid.Check(t, func(rt *rapid.T) {
		size := rapid.IntRange(len(w.log)/20, len(w.log)).Draw(rt, "size")
		events := rapid.SliceOfN(rapid.IntRange(int(noFault), int(faultRestart)), 1, 8).Draw(rt, "events")
		store := replayWithFaults(t, w.log, size, func(i int) fault { return fault(events[i%len(events)]) })
		if got := hashStore(t, store); got != want {
			rt.Fatalf("the digest of the store is %x, not %x", got, want)
		}
		if err := store.Close(); err != nil {
			rt.Fatal(err)
		}
	})
}

// limitRapidChecks sets how often rapid.Check runs a test, unless the command line sets it.
func limitRapidChecks(t *testing.T, checks string) {
	t.Helper()
	f := flag.Lookup("rapid.checks")
	if f == nil || f.Value.String() != f.DefValue {
		return
	}
	if err := f.Value.Set(checks); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = f.Value.Set(f.DefValue) })
}

// TestApplyIsDeterministic reads the source code of the package. No function uses anything that
// differs between nodes, or checks a signature.
func TestApplyIsDeterministic(t *testing.T) {
	forbidden := map[string]string{
		"Verify": "a signature", "VerifyFor": "a signature", "VerifyASN1": "a signature", "VerifyUnit": "a signature", "VerifyAdministrator": "a signature",
		"EstimateDiskUsage": "an estimate", "Metrics": "an estimate", "Hostname": "the machine", "Getenv": "the machine", "Statfs": "the machine",
	}
	exceptions := []string{"NewRequestID", "EpochBytes", "PaceBackgroundWork"} // no command calls these functions
	exceptions = append(exceptions, "CleanupBytes", "CleanCopy", "poll", "waitForViews")
	packages := []string{"math/rand", "math/rand/v2", "net", "net/http"}
	entries, err := os.ReadDir(".")
	if err != nil {
		t.Fatal(err)
	}
	files, seen := token.NewFileSet(), 0
	for _, e := range entries {
		if !strings.HasSuffix(e.Name(), ".go") || strings.HasSuffix(e.Name(), "_test.go") {
			continue
		}
		file, err := parser.ParseFile(files, e.Name(), nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		for _, i := range file.Imports {
			if slices.Contains(packages, strings.Trim(i.Path.Value, `"`)) {
				t.Errorf("%s imports %s", e.Name(), i.Path.Value)
			}
		}
		for _, d := range file.Decls {
			f, ok := d.(*ast.FuncDecl)
			if !ok || slices.Contains(exceptions, f.Name.Name) {
				continue
			}
			seen++
			ast.Inspect(f, func(n ast.Node) bool {
				s, ok := n.(*ast.SelectorExpr)
				if !ok {
					return true
				}
				what := forbidden[s.Sel.Name]
				switch of, _ := s.X.(*ast.Ident); {
				case of != nil && of.Name == "rand":
					what = "random numbers"
				case of != nil && of.Name == "time" && s.Sel.Name != "Time" && s.Sel.Name != "Unix" && s.Sel.Name != "UTC":
					what = "a clock"
				}
				if what != "" {
					t.Errorf("%s: %s uses %s (%s)", files.Position(s.Pos()), f.Name.Name, what, s.Sel.Name)
				}
				return true
			})
		}
	}
	if seen < 100 {
		t.Errorf("only %d functions were read", seen)
	}
}

// TestGroupAppliesEachCommandSeparately: each command of a group sees the changes of the commands
// before it. If one is rejected, the others are still applied.
func TestGroupAppliesEachCommandSeparately(t *testing.T) {
	w := newInitializedCluster(t, 0)
	create := func(id byte) GroupedCommand {
		return GroupedCommand{&CreateKey{Key: ID{id}, Class: ClassKMS, State: KeyActive, Material: w.material(ID{id}), At: w.clock}}
	}
	steps := []struct {
		command GroupedCommand
		want    error
	}{
		{create(1), nil},
		{create(1), ErrKeyExists},
		{create(2), nil},
		{GroupedCommand{&DeleteKey{Key: ID{1}, ExpectedRevision: 1}}, nil},
		{GroupedCommand{&RestoreKey{Key: ID{1}, ExpectedRevision: 1}}, ErrRevisionConflict},
		{GroupedCommand{&RestoreKey{Key: ID{1}, ExpectedRevision: 2}}, nil},
		{GroupedCommand{&AddKeyVersion{Key: ID{2}, ExpectedRevision: 1, Version: ID{3}, Material: w.material(ID{2})}}, nil},
	}
	var group Group
	for _, s := range steps {
		group.Commands = append(group.Commands, s.command)
	}
	result := w.mustPropose(&group)
	if len(result.GroupResults) != len(steps) {
		t.Fatalf("%d results of %d commands", len(result.GroupResults), len(steps))
	}
	for i, r := range result.GroupResults {
		if err := r.Err(); !errors.Is(err, steps[i].want) || r.Index != result.Index {
			t.Errorf("command %d has the result %+v, the error must be %v", i, r, steps[i].want)
		}
	}
	blobs := []uint64{result.GroupResults[0].BlobNumber, result.GroupResults[2].BlobNumber, result.GroupResults[6].BlobNumber}
	if !reflect.DeepEqual(blobs, []uint64{1, 2, 3}) {
		t.Errorf("the new blobs have the numbers %v, not 1 to 3", blobs)
	}
	v := w.view()
	defer v.Close()
	one, err := v.Key(ID{1})
	if err != nil || one.State != KeyActive || one.Revision != 3 || v.KeyCounts() != (Counts{0, 3, 0}) {
		t.Errorf("after the group, key 1 is %+v, %v, and there are %v keys", one, err, v.KeyCounts())
	}
}

// TestGroupDuringRewrap: a key that was encrypted before the rewrap has no blob for the next epoch,
// and is rejected. The other key in the group is created.
func TestGroupDuringRewrap(t *testing.T) {
	w := newInitializedCluster(t, 1)
	one := w.material(ID{3})
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	result := w.mustPropose(&Group{Commands: []GroupedCommand{
		{&CreateKey{Key: ID{2}, Class: ClassKMS, State: KeyActive, Material: w.material(ID{2}), At: w.clock}},
		{&CreateKey{Key: ID{3}, Class: ClassKMS, State: KeyActive, Material: one, At: w.clock}},
	}})
	if err := result.GroupResults[1].Err(); result.GroupResults[0].Err() != nil || !errors.Is(err, ErrMasterKeyChanged) {
		t.Fatalf("the results are %+v", result.GroupResults)
	}
	w.rewrap(1, 2)
	w.advanceTo(StateComplete)
	v := w.view()
	defer v.Close()
	for n := uint64(1); n <= 2; n++ {
		if err := v.Blobs(v.CurrentEpoch(), n, n, func(_ uint64, b []byte) (bool, error) { return true, w.units[0].Check(b) }); err != nil {
			t.Errorf("blob %d: %v", n, err)
		}
	}
}

func TestRepeatedGroupIsAppliedOnce(t *testing.T) {
	w := newInitializedCluster(t, 0)
	s := &testStore{t: t, store: w.store, index: w.index}
	group := &Group{Commands: []GroupedCommand{
		{&CreateKey{Key: ID{1}, Class: ClassKMS, State: KeyActive, Material: w.material(ID{1}), At: w.clock}},
		{&DeleteKey{Key: ID{9}}},
	}}
	request := NewRequestID(s.index)
	first, err := s.proposeWithID(request, group)
	if err != nil {
		t.Fatal(err)
	}
	if again, err := s.proposeWithID(request, group); err != nil || !reflect.DeepEqual(again, first) {
		t.Errorf("the repeated group has the result %+v, %v, not %+v", again, err, first)
	}
	if !errors.Is(first.GroupResults[1].Err(), ErrKeyNotFound) {
		t.Errorf("deleting an unknown key is not rejected: %+v", first)
	}
	v, err := s.store.View()
	if err != nil {
		t.Fatal(err)
	}
	defer v.Close()
	if v.KeyCounts() != (Counts{0, 1, 0}) {
		t.Errorf("there are %v keys, not one", v.KeyCounts())
	}
}

// TestGroupLimits: a group has 1 to MaxGroupCommands commands, and only commands that change one
// key.
func TestGroupLimits(t *testing.T) {
	purge := GroupedCommand{&PurgeKey{Key: ID{1}}}
	s := newTestStore(t)
	s.expect(nil, &Group{Commands: []GroupedCommand{purge}})
	s.expect(ErrInvalid, &Group{})
	full := &Group{}
	for range MaxGroupCommands {
		full.Commands = append(full.Commands, purge)
	}
	s.expect(nil, full)
	s.expect(ErrInvalid, &Group{Commands: append(full.Commands, purge)})
	for _, sample := range sampleCommands() {
		c := sample.command
		data, err := Encode(&Group{Commands: []GroupedCommand{{c}}}, RequestID{1})
		if err != nil {
			t.Fatal(err)
		}
		if _, _, err := Decode(data); (err == nil) != CanGroup(c) || err != nil && !errors.Is(err, ErrUndecodable) {
			t.Errorf("%T in a group: %v", c, err)
		}
	}
}
