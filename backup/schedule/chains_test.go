package schedule

import (
	"crypto/sha256"
	"errors"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/backup"
	"tumbler/internal/format/increment"
)

// changingNode gives a busyNode increments of a size.
type changingNode struct {
	*busyNode
	size int
}

func (changingNode) IsEnabled() bool                        { return true }
func (n changingNode) HasChanges(after uint64) bool         { return n.HasNewKeys(after) }
func (changingNode) CheckIncarnation(backup.Manifest) error { return nil }

func (changingNode) Tag(_ uint64, sum [sha256.Size]byte) ([]byte, error) { return sum[:], nil }

func (n changingNode) Changes(uint64) (increment.Header, []byte, error) {
	return increment.Header{Index: n.index.Load(), Changed: n.index.Load(), CreatedAt: n.now().Unix(), Term: []byte{byte(n.size)}}, make([]byte, n.size), nil
}

func (n changingNode) CheckHistory(h increment.Header) error {
	if h.Term[0] != byte(n.size) {
		return ErrOtherHistory
	}
	return nil
}

// restartWithIncrements keeps one backup, and makes a regular one at every hundredth index. Another
// size is another history.
func (b *bucketTest) restartWithIncrements(size int) {
	b.stop()
	config := b.config
	config.Increments, config.Keep, config.Every, b.checksEvery = changingNode{b.node, size}, 1, 100*time.Hour, time.Second
	b.start(config)
	b.waitForCopy()
}

func (b *bucketTest) save(hours uint64) Status {
	b.t.Helper()
	b.addKeys(hours)
	b.waitForCopy()
	return b.Status()
}

func (b *bucketTest) waitForBackupAfter(before Status) {
	b.t.Helper()
	b.waitFor("a whole backup in both places", func(s Status) bool {
		return s.File != "" && s.File != before.File && path.Base(s.Bucket.Object) == path.Base(s.File)
	})
}

func testAChainGoesOnUntilItIsReplaced(t *testing.T, b *bucketTest) {
	first := b.Status()
	b.restartWithIncrements(1)
	b.save(1)
	b.restartWithIncrements(1)
	b.server.Intercept(func(w http.ResponseWriter, r *http.Request, service http.Handler) {
		if r.Method != http.MethodPut {
			service.ServeHTTP(w, r)
			return
		}
		if !strings.HasSuffix(r.URL.Path, suffix) { // only the answer is lost
			service.ServeHTTP(httptest.NewRecorder(), r)
		}
		w.WriteHeader(http.StatusBadGateway)
	})
	if s := b.save(1); s.File != first.File || s.Increments.Count != 2 || s.Bucket.Increments.Count != 2 {
		t.Errorf("the first backup should have two increments: %+v, %+v", s, s.Bucket)
	}
	b.addKeys(100)
	b.waitFor("a whole backup", func(s Status) bool { return s.File != first.File })
	b.addKeys(1)
	b.waitFor("an increment while its copy fails", func(s Status) bool { return s.Bucket.Index == 104 && s.Bucket.Object == first.Bucket.Object })
	b.server.Intercept(nil)
	b.waitFor("only the new backup and its increment", func(s Status) bool {
		if s.Bucket.Index != 104 {
			t.Fatalf("the bucket has gone back: %+v", s.Bucket)
		}
		return isGone(entry{path: increment.FolderOf(first.File)}) && slices.Equal(slices.Sorted(slices.Values(b.objects())), []string{"000001.increment", path.Base(s.File)})
	})
}

func testAChainOfAnotherHistoryStays(t *testing.T, b *bucketTest) {
	b.restartWithIncrements(1)
	lost := b.save(5)
	b.stop()
	b.node.index.Store(2)
	b.restartWithIncrements(2)
	b.waitForBackupAfter(lost)
	b.waitFor("the marks", func(Status) bool {
		return slices.Contains(b.objects(), otherHistoryFile) && !isGone(entry{path: path.Join(increment.FolderOf(lost.File), otherHistoryFile)})
	})
	b.restartWithIncrements(1) // the node can no longer tell
	replaced := b.save(1)
	b.save(100)
	b.waitForBackupAfter(replaced)
	// If the next backup were deleted before that, this one would stay as one of the two newest.
	b.waitFor("the verdicts about its chains", func(Status) bool {
		return b.inDirectory.mayDelete(path.Base(replaced.File)) && b.inBucket.mayDelete(path.Base(replaced.File))
	})
	b.save(100)
	b.waitFor("a deletion", func(Status) bool {
		return isGone(entry{path: replaced.File}) && !slices.Contains(b.objects(), path.Base(replaced.File))
	})
	b.waitForFindings(ErrOtherHistory, lost.File, lost.Bucket.Object)
	if isGone(entry{path: lost.File}) || !slices.Contains(b.objects(), path.Base(lost.File)) {
		t.Error("the backup of the lost increments was deleted")
	}
}

func testABrokenOrLongChainIsReplaced(t *testing.T, b *bucketTest) {
	b.restartWithIncrements(1)
	b.save(1)
	first := b.save(1)
	must(t, b.bucket.Delete(t.Context(), b.key(increment.Beside(path.Base(first.File)).Path(1))))
	b.waitForBackupAfter(first)
	b.waitForFindings(backup.ErrDamaged, first.Bucket.Object)

	second := b.save(1)
	chain := increment.Beside(second.File)
	b.waitFor("its increment", func(s Status) bool { return s.Increments.Count == 1 })
	i, err := chain.Read(t.Context(), 1)
	forged, _ := increment.Encode(i.Header, []byte("forged"), func([sha256.Size]byte) ([]byte, error) { return i.Tag, nil })
	must(t, errors.Join(err, os.WriteFile(chain.Path(1), forged, 0o600)))
	b.waitForBackupAfter(second)

	third := b.Status()
	b.restartWithIncrements(minChainSize + 1)
	b.addKeys(1)
	b.waitForBackupAfter(third)
}
