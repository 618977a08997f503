package schedule

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/backup"
)

func (n *busyNode) CheckHistory(_ context.Context, state io.Reader, _ string) error {
	history, err := io.ReadAll(state)
	if err == nil && uint32(history[0]) != n.history.Load() {
		return ErrOtherHistory
	}
	return err
}

func quorumAfter(successors uint32) Quorum {
	return Quorum{Keys: []string{fmt.Sprint(successors), fmt.Sprint(successors + 1), fmt.Sprint(successors + 2)}, Threshold: 2}
}

func (n *busyNode) QuorumOf(file *backup.File) (Quorum, error) {
	unit, err := file.Unit()
	return quorumAfter(uint32(unit[0])), err
}

func (n *busyNode) Present() (Quorum, uint64) { return quorumAfter(n.successors.Load()), 0 }

// waitForFindings waits until exactly these paths and URLs have a finding, all of one kind.
func (b *bucketTest) waitForFindings(kind error, want ...string) {
	b.t.Helper()
	b.waitFor(fmt.Sprint("findings for ", want), func(Status) bool {
		all := b.Findings()
		return len(all) == len(want) && !slices.ContainsFunc(all, func(f Finding) bool { return !errors.Is(f.Err, kind) || !slices.Contains(want, f.Location) })
	})
}

// testAnotherHistory sets the node back. One lost backup is only in the bucket, and the other also
// in the directory.
func testAnotherHistory(t *testing.T, b *bucketTest) {
	first := b.Status()
	b.addKeys(4)
	b.waitForCopy()
	second := b.Status()
	b.stop()
	must(t, os.Remove(first.File))
	b.node.history.Store(1)
	b.node.index.Store(2)
	for range 2 { // at the second start the new history is further than the lost one
		b.start(b.config)
		b.waitForCopy()
		b.waitForFindings(ErrOtherHistory, first.Bucket.Object, second.Bucket.Object, second.File)
		for range 3 {
			b.addKeys(4)
			b.waitForCopy()
		}
		b.waitForObjects(path.Base(first.File))
		b.stop()
	}
	if own, _ := (directory{b.config.Dir, "own"}).list(); len(own) != 3 || own[0].path != second.File {
		t.Errorf("the lost backup and two new ones should stay: %v", own)
	}
}

func testNewAdministrators(t *testing.T, b *bucketTest) {
	first := b.Status()
	b.server.Refuse(http.MethodPut, http.StatusForbidden, "AccessDenied")
	b.node.successors.Store(1)
	b.waitFor("a new backup", func(s Status) bool { return s.File != first.File && s.Bucket.Error != "" })
	if s := b.Status(); s.Bucket.Object != first.Bucket.Object {
		t.Errorf("two of its administrators are left, so the copy should count: %+v", s.Bucket)
	}
	b.node.isDamaged.Store(true)
	b.node.successors.Store(3)
	b.waitFor("no backup to count", func(s Status) bool { return s.File == "" && s.Error != "" && s.Bucket.Index == 0 })
	b.node.isDamaged.Store(false)
	b.server.Intercept(nil)
	b.waitForCopy()
}

func testDamageIsFound(t *testing.T, b *bucketTest) {
	b.stop()
	b.checksEvery = time.Second
	b.start(b.config)
	var rotten []string
	for _, offset := range []int{0, 15, 40} { // in the head, the state and the manifest
		b.addKeys(1)
		b.waitForCopy()
		file := b.Status().File
		b.node.isDamaged.Store(true) // or the next backup would be the very same
		content, err := os.ReadFile(file)
		content[offset] ^= 1
		must(t, errors.Join(err, os.WriteFile(file, content, 0o600)))
		rotten = append(rotten, file)
		b.waitForFindings(backup.ErrDamaged, rotten...)
		b.waitFor("the file not to count", func(s Status) bool { return s.File != file && s.Error != "" })
		b.node.index.Add(1)
		b.node.isDamaged.Store(false)
	}
	for _, file := range rotten {
		must(t, os.Remove(file))
	}
	b.waitForFindings(nil)
	b.waitForCopy()
	must(t, b.server.Send(http.MethodPut, b.key(path.Base(b.Status().File)), "rotten"))
	b.waitFor("the copy not to count", func(s Status) bool {
		return s.Bucket.Index == 0 && strings.Contains(s.Bucket.Error, "is not the backup")
	})
}
