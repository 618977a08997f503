package fsm

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

// filesWith returns the files below dir that contain a secret.
func filesWith(dir string, secret []byte) (found []string) {
	_ = filepath.WalkDir(dir, func(path string, _ fs.DirEntry, _ error) error { // files come and go
		if content, _ := os.ReadFile(path); bytes.Contains(content, secret) {
			found = append(found, path)
		}
		return nil
	})
	return found
}

func withoutLog(uint64) error { return nil }

// compactAll moves all records to the lowest level, with the deleted ones that open views show.
func (w *testCluster) compactAll() {
	if err := w.store.db.Compact(w.t.Context(), []byte{0}, []byte{0xff}, false); err != nil {
		w.t.Fatal(err)
	}
}

// mustCleanUp checks that a clean-up removes secrets from the files, and changes no record.
func (w *testCluster) mustCleanUp(secrets ...[]byte) {
	w.t.Helper()
	index := w.mustPropose(&StartCleanup{At: w.clock}).Index
	before := w.contentDigest()
	if err := w.store.Clean(w.t.Context(), withoutLog); err != nil || w.store.Cleaned() != index {
		w.t.Fatalf("cleaned up to %d, not %d: %v", w.store.Cleaned(), index, err)
	}
	for i, secret := range secrets {
		if files := filesWith(w.store.config.Dir, secret); files != nil {
			w.t.Errorf("secret %d is still in %v", i, files)
		}
	}
	if w.contentDigest() != before {
		w.t.Error("the clean-up has changed the state")
	}
}

func TestRotationLeavesNoOldBlob(t *testing.T) {
	w := newInitializedCluster(t, 3)
	w.store.config.MinIngestSize = 1
	old, late := w.blob(1), &CreateKey{Key: ID{9}, Class: ClassKMS, Material: w.material(ID{9})}
	w.compactAll()
	w.mustPropose(w.order(order.Rotate, nil))
	w.advanceTo(StateRewrapping)
	w.rewrap(1, 2)

	snapshot := must(w.store.Snapshot()).(*checkpoint) // after the cutover, with both epochs
	clean := must(w.store.CleanCopy(t.Context(), snapshot.path))
	if filesWith(snapshot.path, old) == nil || filesWith(clean, old) != nil {
		t.Error("the old blob should be in the checkpoint, and not in its copy")
	}
	err := VerifyCheckpoint(t.Context(), clean, FeatureLevel, func(uint64, []byte) error { return nil })
	if err := errors.Join(err, os.RemoveAll(clean)); err != nil {
		t.Fatal(err)
	}
	snapshot.Release()

	w.advanceTo(StateComplete)
	if w.store.CleanupDue(w.clock.Time()) {
		t.Error("a clean-up is due before Tumbler's own keys are replaced")
	}
	if !w.store.CleanupDue(w.clock.Time().Add(maxCleanupDelay)) {
		t.Error("the old epoch waits for that replacement without a limit")
	}
	w.mustPropose(&FinishReplacement{Order: w.store.control.retirement.Cutover.Order})
	if !w.store.CleanupDue(w.clock.Time()) {
		t.Error("no clean-up is due after a rotation")
	}
	w.mustCleanUp(old)
	first := w.index
	if w.store.CleanupDue(w.clock.Time()) {
		t.Error("another clean-up is due")
	}
	w.expectRejected(t, rejected{"a key from before the cutover", late, ErrMasterKeyChanged})
	if !w.store.CleanupDue(w.clock.Time()) {
		t.Error("no clean-up is due, although the log has an old blob again")
	}
	finish := &FinishCleanup{Index: w.mustPropose(&StartCleanup{}).Index}
	w.expectRejected(t, rejected{"the end of an earlier clean-up", &FinishCleanup{Index: first}, nil})
	w.mustPropose(finish)
	w.expectRejected(t, rejected{"the same end again", finish, nil})
	if w.mustPropose(&StartCleanup{Repeats: true}); w.store.control.cleanup.Finished != 0 {
		t.Error("the retirement counts as done while its clean-up is repeated")
	}
}

// A slow node cleans up after one rotation while the next one runs.
func TestCleanupKeepsTheEpochsOfAnOpenRotation(t *testing.T) {
	w := newInitializedCluster(t, 3)
	w.store.config.MinIngestSize = 1
	var retired [][]byte
	for range 2 {
		current := w.blob(1)
		w.registerAll()
		w.mustPropose(w.order(order.Rotate, nil))
		w.advanceTo(StateRewrapping)
		w.mustCleanUp(retired...)
		w.rewrap(1, 2)
		w.mustCleanUp()
		old := blobKey(w.store.control.cluster.Epochs.Old, 1)
		if kept, err := getBytes(w.store.db, old); !bytes.Equal(kept, current) {
			t.Errorf("the old epoch is gone before all units have activated: %v", err)
		}
		w.advanceTo(StateComplete)
		retired = append(retired, current)
	}
	w.mustCleanUp(retired...)
}

func TestDestroyedObjectLeavesNoBlob(t *testing.T) {
	w := newInitializedCluster(t, 0)
	token := VaultRecord{ID: ID{1}, Kind: KindToken, Name: "token", Revision: 1}
	object := VaultRecord{
		ID: ID{2}, Kind: KindObject, Vault: token.ID, Name: ID{2}.String(), Revision: 1, Body: []byte(rand.Text()),
	}
	key := &CreateKey{Key: object.ID, Class: ClassEP11, State: KeyActive, Material: w.material(object.ID)}
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{token}})
	w.mustPropose(&ChangeVaults{Put: []VaultRecord{object}, Keys: []*CreateKey{key}})
	blob, later := w.blob(1), w.clock.Time().Add(13*time.Hour)
	if w.store.CleanupDue(later) {
		t.Error("a clean-up is due, although nothing was deleted")
	}

	reader := w.view()
	w.mustPropose(&ChangeVaults{Delete: []RecordRevision{{object.ID, 1}}})
	w.mustPropose(&SweepPurged{Limit: 1})
	if w.store.CleanupDue(w.clock.Time()) || !w.store.CleanupDue(later) {
		t.Error("a clean-up should be due within a day, and not at once")
	}
	w.compactAll()
	if dir := w.store.config.Dir; filesWith(dir, blob) == nil || filesWith(dir, object.Body) == nil {
		t.Error("the search does not find the object before the clean-up")
	}
	soon, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
	defer cancel()
	if err := w.store.Clean(soon, withoutLog); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("the clean-up does not wait for a view that shows the object: %v", err)
	}
	reader.Close()
	w.mustCleanUp(blob, object.Body)

	snapshot := must(w.other.Snapshot()).(*checkpoint)
	if err := w.store.replaceDB(snapshot.path); err != nil || w.store.Cleaned() != 0 {
		t.Errorf("the snapshot of another node counts as clean: %v", err)
	}
	w.mustCleanUp(blob, object.Body)
	if w.restartStore(w.store).Cleaned() != w.index {
		t.Error("a restart repeats the clean-up")
	}
}

// Custodians may commit on Friday and rotate on Monday.
func TestPurgedKeyGoesWhileAnOrderWaitsForPeople(t *testing.T) {
	w := newInitializedCluster(t, 4)
	purge := func(id byte) {
		w.mustPropose(&DeleteKey{Key: ID{id}})
		w.mustPropose(&PurgeKey{Key: ID{id}})
	}
	w.mustPropose(w.order(order.Rotate, func(o *order.Order) { o.Activate = order.NeedsApproval }))
	w.advanceTo(StateCommitting)
	before, during := w.blob(1), w.blob(2)
	purge(1)
	w.mustPropose(&SweepPurged{Limit: 1})
	w.advanceTo(StateRewrapping)
	purge(2)
	w.expectRejected(t, rejected{"during the rewrap", &SweepPurged{Limit: 1}, ErrSweepLater})
	w.rewrap(1, 2)
	rewrapped := must(getBytes(w.store.db, blobKey(w.store.control.cluster.Epochs.Next, 2)))
	w.mustPropose(&SweepPurged{Limit: 1})
	if !w.store.CleanupDue(w.clock.Time().Add(maxCleanupInterval)) {
		t.Error("no clean-up is due within a day")
	}
	w.mustCleanUp(before, during, rewrapped)
}

// Nodes of release 0.1.0 apply the same log.
func TestLevel1SweepsDuringNoOrder(t *testing.T) {
	for state := StatePreparing; state <= StateBlocked; state++ {
		c := controlState{cluster: Cluster{FeatureLevel: 1}, rotation: &Rotation{State: state}}
		if c.canSweep() == state.Open() {
			t.Errorf("in the state %v, canSweep returns %v", state, c.canSweep())
		}
	}
}
