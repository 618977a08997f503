package upgrade_test

import (
	"bytes"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
)

// withIncrements has node 2 write a backup to a directory, and then the changes as its increments.
// It stops both nodes afterwards.
func (s *site) withIncrements(dir string, changes ...func()) {
	const name = "node-2/node.yaml"
	config := s.ReadFile(name)
	s.ReplaceFile(name, regexp.MustCompile(`(?m)^backup:.*\n`).ReplaceAllString(config, ""))
	s.addSettings(2, "backup: {every: 24h, keep: 1, new_keys_within: 1s, to: "+s.Path(dir)+"}")
	s.waitUntilSaved()
	for _, change := range changes {
		change()
		s.waitUntilSaved()
	}
	s.Stop(s.All()...)
	s.ReplaceFile(name, config)
	s.onlyFile(dir + "/*/000002.increment")
}

func (s *site) waitUntilSaved() {
	operator := s.Admin(1)
	s.WaitFor("every change to be saved", func() (bool, string) {
		status, err := operator.Status(s.t.Context())
		u := status.Unsaved
		return u != nil && u.InNoBackup.Changes == 0 && !u.InNoBackup.OrMore, fmt.Sprint(u, err)
	})
}

// onlyFile returns the path of the one file that matches a pattern.
func (s *site) onlyFile(pattern string) string {
	s.t.Helper()
	names, err := fs.Glob(os.DirFS(s.Dir), pattern)
	s.must(err)
	s.equal("the number of files "+pattern, len(names), 1)
	return s.Path(names[0])
}

// restoreToAPoint leaves a restore order that names an increment and an undone deletion.
func (s *site) restoreToAPoint() {
	var before time.Time
	s.withIncrements("point", func() { s.createKey("undeleted") }, func() {
		before = time.Now().Add(2 * time.Second).Truncate(time.Second) // increments are dated in seconds
		time.Sleep(time.Until(before) + time.Second)
		s.send(call{Request: "DELETE " + keys + s.keyID("undeleted")})
	})
	s.restore(s.Path("point"), "--before", before.Format(time.RFC3339))
	s.must(os.RemoveAll(s.Path("point")))
}

// writeRestorePoint records what the restore of writeSnapshot has left.
func writeRestorePoint(s *site) {
	s.record(s.wrap("undeleted"))
	s.recordGet(admin + "rotations")
}

// viewOfBackup opens the state in the release's last backup.
func (s *site) viewOfBackup() *fsm.View {
	_, state, err := rescue.Open(s.t.Context(), s.Path("backup.tumbler"), s.t.TempDir(), fsm.FeatureLevel)
	s.must(err)
	s.t.Cleanup(func() { state.Close() })
	view, err := state.View()
	s.must(err)
	s.t.Cleanup(func() { view.Close() })
	return view
}

// readRestorePoint decodes the stored order, since no command shows it. The term mark of a restore
// has its digest.
func readRestorePoint(s *site) {
	view := s.viewOfBackup()
	var err error
	var at fsm.Position
	for len(at.Term) != len(fsm.Digest{}) {
		s.equal("a later entry may be the restore", at.Index < view.Index(), true)
		at, err = view.PositionAt(at.Index + 1)
		s.must(err)
	}
	record, err := view.Order(fsm.Digest(at.Term))
	s.must(err)
	signed, err := order.DecodeSignedOrder(record.Order)
	s.must(err)
	o, err := signed.Decode()
	s.must(err)
	s.equal("the order names increments", o.RestorePoint != nil && o.RestorePoint.Increments > 0, true)
	s.equal("what it undoes", o.RestorePoint.Undone, `[key `+s.keyID("undeleted")+` "undeleted" was deleted]`)
}

func writeTermMarks(s *site) {
	s.run("pkcs11 token create dropped --so-pin-file", s.Path("so.pin"), "--pin-file", s.Path("user.pin"))
	s.saveBackup(s.Path("marked.tumbler"))
	s.run("pkcs11 token delete dropped --yes")
}

// compareTermMarks needs the marks of the backup and of the cluster, which show that both have the
// same history.
func compareTermMarks(s *site) {
	out, _ := s.Run(words("cluster backup take-keys --dry-run --output json", s.Path("marked.tumbler"))...)
	s.equal("the token counts as deleted in "+out, strings.Contains(out, "the cluster has deleted it after this backup"), true)
}

// inLostHistory sets the nodes back after a function, which gets and leaves them stopped.
func (s *site) inLostHistory(f func()) {
	copies := s.t.TempDir()
	forEachDisk := func(script string) {
		for _, dir := range []string{"node-1/data", "node-2/data", "backups"} {
			s.execute(nil, "sh", "-c", script, "sh", s.Path(dir), filepath.Join(copies, strings.ReplaceAll(dir, "/", "-")))
		}
	}
	s.Stop(s.All()...)
	forEachDisk(`cp -a "$1" "$2"`)
	f()
	forEachDisk(`rm -r "$1" && mv "$2" "$1"`)
	s.startCopy()
	s.WaitReady()
	s.disconnect()
}

const (
	chainKind   = "chain of increments"
	chainBackup = "chain/*.tumbler"
)

// chain has the calls that unwrap with the two keys that only the increments have.
type chain struct {
	Taken, Skipped call
	SkippedID      string
}

func (s *site) chain() chain {
	defer func(running string) { s.kind = running }(s.kind)
	s.kind = chainKind
	return kept[chain](s)
}

func writeChain(s *site) {
	var c chain
	s.inLostHistory(func() {
		s.Start(s.All()...)
		s.withIncrements("chain", func() {
			c.Taken = s.wrap(s.createKey("taken"))
		}, func() {
			c.SkippedID = s.createKey("skipped")
			c.Skipped = s.wrap(c.SkippedID)
			s.send(call{Request: "DELETE " + keys + c.SkippedID + "/aliases/skipped"})
		})
	})
	s.keep(c)
}

func restoreChain(s *site) {
	s.restore(s.onlyFile(chainBackup))
	s.mustUnwrap(s.chain().Taken)
	s.mustUnwrap(s.chain().Skipped)
	s.send(call{Request: "GET " + keys + "skipped", Status: http.StatusNotFound})
}

// writeHoles rescues a disk whose tables have lost the record of the key "orders".
func writeHoles(s *site) {
	name := []byte("\x01\x66orders")
	s.inLostHistory(func() {
		s.must(filepath.WalkDir(s.Node(2).DataDir(), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".sst" {
				return err
			}
			table, err := os.ReadFile(path)
			s.must(err)
			return os.WriteFile(path, bytes.ReplaceAll(table, name, make([]byte, len(name))), 0o600)
		}))
		saved := s.run("cluster backup save", s.Path("holes.tumbler"), "--config", s.Node(2).Path("node.yaml"))
		s.equal("the rescue has holes", s.field(saved, "manifest", "rescue", "has_holes"), true)
	})
}

func restoreHoles(s *site) {
	s.restore(s.Path("holes.tumbler"), "--keys-from", s.onlyFile(chainBackup))
	s.repeatCalls("root keys")
}

func writeIntake(s *site) {
	s.run("cluster backup take-keys --yes --skip "+s.chain().SkippedID, s.onlyFile(chainBackup))
	s.record(s.chain().Taken)
}

// takeSkippedKey makes an intake that follows the one of the release.
func takeSkippedKey(s *site) {
	s.send(s.chain().Skipped.rejected(http.StatusNotFound))
	s.run("cluster backup take-keys --yes", s.onlyFile(chainBackup))
	s.mustUnwrap(s.chain().Skipped)
}
