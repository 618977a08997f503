package backupsim_test

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/s3server"
	"tumbler/tests/harness"
)

const (
	operational, recovery = 1, 2 // the numbers of the nodes. The recovery node writes the backups

	bucketURL = "s3://backups/"
	prefix    = bucketURL + "live"
)

// A world is a cluster, its bucket, and the model of what the bucket must have.
type world struct {
	*harness.Cluster
	*rand.Rand
	t     *testing.T
	began time.Time
	admin *client.Client
	keys  *client.KMS

	server      *s3server.Server
	trouble     atomic.Pointer[s3server.Interceptor] // nil: the bucket works
	nextTrouble uint64
	keepsAll    atomic.Bool // the bucket refuses deletions

	secrets
	history  []moment      // the last one is the present
	saved    int           // position of the last moment that the status has called saved; -1: none
	object   string        // the backup that it has last named; "": none for the present secrets
	status   client.Status // the last one
	snapshot *snapshot     // nil: there is none of this incarnation
	lost     []*lostHistory
	// lostChains are the backups of this incarnation's lost histories that have increments. Every
	// restore from the prefix must name them.
	lostChains []string

	wrapped []wrappedData  // of all histories
	had     []string       // see moment
	made    map[string]int // how often each kind of change was made
	names   int
}

// secrets are what a restore needs besides the bucket.
type secrets struct {
	signers    string // the present administrators, for --keynum
	sealingKey string // path
}

// A moment is the state after a change.
type moment struct {
	*state
	index uint64   // of the log. The change is at this index, or before it
	had   []string // ids of the keys and tokens that this state, or one that it came from, has
}

func newWorld(t *testing.T, seed uint64) *world {
	w := &world{Rand: rand.New(rand.NewPCG(seed, 1)), t: t, began: time.Now(), server: s3server.Start(t), nextTrouble: seed, made: map[string]int{}}
	w.server.Intercept(w.serveBucket)
	w.Cluster = harness.NewCluster(t, 1, 1, w.configure)
	w.secrets = secrets{"Alice,Bob", w.Path("kept.key")}
	w.copy(w.Node(recovery).Path("sealing.key"), w.sealingKey)
	w.NewKMIPAdapter(adapter)
	w.run("vault create payments")
	w.run("keystore create here --type internal")
	w.run("template create standard")
	w.run("kms apikey create purger --role KeyPurge --secret-out", w.Path("purger.key"))
	w.beginHistory()
	w.waitUntilSaved()
	return w
}

// configure lets the recovery node save changes and delete backups as early as a node can.
func (w *world) configure(c *harness.Cluster) {
	harness.Configuration("keys: {enable_after: 1ms, restore_after: 1ms, purge_after: 1ms}")(c)
	b := w.server.Proxied
	c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 24h, keep: 1, to: backups, new_keys_within: 1s, "+
		"bucket: {endpoint: %q, ca: %q, credentials_file: %q, name: backups, prefix: live}}\n", b.Endpoint, b.CAFile, b.CredentialsFile))
}

func (w *world) serveBucket(answer http.ResponseWriter, r *http.Request, service http.Handler) {
	switch trouble := w.trouble.Load(); {
	case r.Method == http.MethodDelete && w.keepsAll.Load():
		answer.WriteHeader(http.StatusServiceUnavailable)
	case trouble != nil:
		(*trouble)(answer, r, service)
	default:
		service.ServeHTTP(answer, r)
	}
}

// beginHistory starts the model anew, with the present state of the cluster.
func (w *world) beginHistory() {
	w.admin, w.keys = w.Admin(operational), w.KMS()
	w.history, w.saved, w.object = nil, -1, ""
	w.noteMoment()
}

func (w *world) present() *state { return w.history[len(w.history)-1].state }

// allowed returns the states that a restore may give. Every backup of a restored cluster has the
// first one.
func (w *world) allowed() []moment { return w.history[max(w.saved, 0):] }

func (w *world) noteMoment() {
	now := w.observe(w.admin, w.keys)
	status, err := w.admin.Status(w.t.Context())
	w.must(err)
	w.had = slices.Concat(w.had, without(idsIn(now.facts), w.had))
	w.history = append(w.history, moment{now, status.Node.AppliedIndex, w.had})
	w.believe(status)
}

// believe takes the status at its word.
func (w *world) believe(status client.Status) {
	w.status = status
	for _, b := range status.Backups {
		if b.Bucket == nil || b.Bucket.Index == 0 {
			continue
		}
		w.object = b.Bucket.Object
		for i, m := range w.history {
			if m.index <= b.Bucket.Index {
				w.saved = max(w.saved, i)
			}
		}
	}
	if status.Unsaved != nil && isNone(status.Unsaved.InNoBucket) {
		w.saved = len(w.history) - 1
	}
}

func isNone(u *client.UnsavedKeys) bool { return u != nil && u.Changes == 0 && !u.OrMore }

// waitForStatus reads the status until holds returns true.
func (w *world) waitForStatus(what string, holds func() bool) {
	w.t.Helper()
	w.WaitFor(what, func() (bool, string) {
		status, err := w.admin.Status(w.t.Context())
		if err != nil {
			return false, err.Error()
		}
		w.believe(status)
		return holds(), fmt.Sprintf("%+v %+v %q", status.Backups, status.Unsaved, status.Warnings)
	})
}

// waitUntilSaved repairs the bucket, and waits until the status calls every change saved.
func (w *world) waitUntilSaved() {
	w.t.Helper()
	w.trouble.Store(nil)
	w.waitForStatus("every change to be in the bucket", func() bool { return w.object != "" && w.saved == len(w.history)-1 })
}

// waitForPromise returns when the status has named a backup for the present secrets. It repairs the
// bucket only if the status names none.
func (w *world) waitForPromise() {
	w.waitForStatus("a backup in the bucket", func() bool {
		if w.object == "" {
			w.trouble.Store(nil)
		}
		return w.object != ""
	})
}

// nextSecond waits for a new second, and returns its start. Backups are dated in seconds, by a
// clock that may differ a little from that of the test.
func (w *world) nextSecond() time.Time {
	const slack = time.Second
	next := time.Now().Add(time.Second + slack).Truncate(time.Second)
	time.Sleep(time.Until(next) + slack)
	return next
}

// newName returns a name that no history has had.
func (w *world) newName() string {
	w.names++
	return fmt.Sprintf("sim-%03d", w.names)
}

func (w *world) run(line string, more ...string) {
	w.t.Helper()
	w.MustRun(append(strings.Fields(line), more...)...)
}

// copy replaces a file or a directory with a copy of another one.
func (w *world) copy(from, to string) {
	w.t.Helper()
	out, err := exec.CommandContext(w.t.Context(), "sh", "-c", `rm -rf "$2" && cp -a "$1" "$2"`, "sh", from, to).CombinedOutput()
	require.NoError(w.t, err, "%s", out)
}

func (w *world) must(err error) {
	w.t.Helper()
	require.NoError(w.t, err)
}

func (w *world) logf(format string, args ...any) {
	w.t.Helper()
	w.t.Logf("%5.1f s: %s", time.Since(w.began).Seconds(), fmt.Sprintf(format, args...))
}
