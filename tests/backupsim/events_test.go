package backupsim_test

import (
	"cmp"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/node"
	"tumbler/tests/fixtures/s3server"
)

func (w *world) rotateMasterKey() { w.run("tke auto-mk-rotate --policy online --keynum", w.signers) }

func (w *world) restart() {
	numbers := [][]uint32{{operational}, {recovery}, w.All()}[w.IntN(3)]
	w.Kill(numbers...)
	w.Start(numbers...)
	w.WaitReady()
}

func (w *world) replaceAdministrators() {
	units, err := w.admin.Units(w.t.Context())
	w.must(err)
	successors := []string{w.newName(), w.newName()}
	for _, name := range successors {
		w.run("tke sigkey-add --name", name)
		w.run("tke cryptounit-admin-add --administrator", name, "--keynum", w.signers)
	}
	w.signers = strings.Join(successors, ",")
	for _, a := range units.Units[0].Administrators.List {
		w.run("tke cryptounit-admin-rm --yes --administrator", a.Name, "--keynum", w.signers)
	}
	w.forgetPromise()
}

func (w *world) replaceSealingKey() {
	name := w.newName() + ".key"
	w.ReplaceFile(name, node.NewSealingKey())
	w.Kill(recovery)
	w.ReplaceFile("node-2/sealing.key", w.ReadFile(name)+"\n"+w.ReadFile("node-2/sealing.key"))
	w.Start(recovery)
	w.sealingKey = w.Path(name)
	w.Kill(recovery) // its file has the new key now, so the old one can go
	w.copy(w.sealingKey, w.Node(recovery).Path("sealing.key"))
	w.Start(recovery)
	w.WaitReady()
	w.forgetPromise()
}

// forgetPromise follows a change of the secrets. The status needs a moment to notice that, so it
// counts again when it knows of a later change in the node's directory.
func (w *world) forgetPromise() {
	w.change(createKey)
	w.waitForStatus("a change in the directory", func() bool { return w.status.Unsaved != nil && isNone(&w.status.Unsaved.InNoBackup) })
	w.object = ""
}

// troubles are the ways in which the bucket fails.
var troubles = map[string]s3server.Interceptor{
	"is away": func(w http.ResponseWriter, _ *http.Request, _ http.Handler) {
		w.WriteHeader(http.StatusServiceUnavailable)
	},
	"is full":       answerUploads(http.StatusInsufficientStorage, false),
	"drops answers": answerUploads(http.StatusBadGateway, true),
	"loses uploads": answerUploads(http.StatusOK, false),
}

func answerUploads(status int, stores bool) s3server.Interceptor {
	return func(w http.ResponseWriter, r *http.Request, service http.Handler) {
		if r.Method != http.MethodPut {
			service.ServeHTTP(w, r)
			return
		}
		if stores {
			service.ServeHTTP(httptest.NewRecorder(), r)
		}
		w.WriteHeader(status)
	}
}

// breakBucket lets the bucket fail until an event needs it.
func (w *world) breakBucket() {
	name := slices.Sorted(maps.Keys(troubles))[w.nextTrouble%uint64(len(troubles))]
	w.nextTrouble++
	w.logf("the bucket %s", name)
	w.trouble.Store(new(troubles[name]))
	w.change(w.chooseChange())
	w.waitForStatus("an attempt to copy", func() bool {
		b := w.status.Backups
		return w.saved == len(w.history)-1 || len(b) > 0 && b[0].Bucket.Error != ""
	})
}

// A snapshot is a copy of all machines.
type snapshot struct {
	secrets
	dir string
	had []string // see moment
}

// disks are the files in a snapshot.
var disks = []string{"node-1/data", "node-2/data", "node-2/sealing.key", "node-2/backups"}

func (s *snapshot) path(disk string) string {
	return filepath.Join(s.dir, strings.ReplaceAll(disk, "/", "-"))
}

func (w *world) takeSnapshot() {
	w.waitForPromise() // so that the directory of the backups exists
	w.snapshot = &snapshot{w.secrets, w.t.TempDir(), w.had}
	w.Kill(w.All()...)
	for _, disk := range disks {
		w.copy(w.Path(disk), w.snapshot.path(disk))
	}
	w.Start(w.All()...)
}

// A lostHistory is what the cluster had, and had saved, before its machines were set back.
type lostHistory struct {
	secrets
	history []moment
	object  string // URL of its newest backup
}

func (w *world) setBack() {
	if w.snapshot == nil {
		w.takeSnapshot()
	}
	w.change(createKey)
	w.waitUntilSaved()
	w.Kill(w.All()...)
	newest := slices.MaxFunc(w.backupsBeside(w.object), func(a, b bucket.Backup) int {
		return cmp.Or(cmp.Compare(a.Manifest.CreatedAt, b.Manifest.CreatedAt), cmp.Compare(a.Manifest.Index, b.Manifest.Index))
	})
	w.lost = append(w.lost, &lostHistory{secrets: w.secrets, history: w.history, object: bucketURL + newest.Key})
	if first := increment.FolderOf(newest.Key) + "/000001.increment"; w.server.Send(http.MethodGet, first, "") == nil {
		w.lostChains = append(w.lostChains, bucketURL+newest.Key)
	}
	setBack := disks[:len(disks)-w.IntN(2)] // the backups may have a disk of their own
	w.logf("setting back %v. The lost history is in %s", setBack, newest.Key)
	for _, disk := range setBack {
		w.copy(w.snapshot.path(disk), w.Path(disk))
	}
	for _, n := range w.Nodes {
		n.Flags = []string{"--accept-copy"} // a hypervisor keeps the inodes
		defer func() { n.Flags = nil }()
	}
	w.nextSecond()
	w.Start(w.All()...)
	w.secrets, w.had = w.snapshot.secrets, w.snapshot.had
	w.beginHistory()
	w.change(w.chooseChange())
	w.waitUntilSaved() // until then the bucket rightly restores the lost history
	w.waitForWarning(bucketURL + newest.Key)
}

// backupsBeside returns the backups in the folder of an object, each as of its last increment.
func (w *world) backupsBeside(url string) []bucket.Backup {
	b, err := bucket.Open(w.server.Direct)
	w.must(err)
	defer b.Close()
	objects, err := b.ListBackups(w.t.Context(), path.Dir(strings.TrimPrefix(url, bucketURL)))
	w.must(err)
	all := b.Describe(w.t.Context(), objects...)
	for i, found := range all {
		last, err := increment.Chain{Place: b, Folder: increment.FolderOf(found.Key)}.Last(w.t.Context(), found.Digest, time.Time{})
		w.must(err)
		all[i].Manifest = last.Extend(found.Manifest)
	}
	return all
}

// waitForWarning waits until the status warns of another history, and the list marks its backup.
func (w *world) waitForWarning(object string) {
	w.waitForStatus("a warning about "+object, func() bool {
		w.mustKeepLostHistories()
		kept, err := w.admin.KeptBackups(w.t.Context())
		return err == nil && strings.Contains(strings.Join(w.status.Warnings, " "), "another history") &&
			slices.ContainsFunc(kept.Backups, func(b client.KeptBackup) bool { return b.Location == object && b.Problem != "" })
	})
}

func (w *world) mustKeepLostHistories() {
	for _, lost := range w.lost {
		err := w.server.Send(http.MethodGet, strings.TrimPrefix(lost.object, bucketURL), "")
		require.NoError(w.t, err, "the node has deleted the only backup of keys from before a set-back")
	}
}
