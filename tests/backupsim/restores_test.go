package backupsim_test

import (
	"cmp"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/tests/harness"
)

// loseAllNodes destroys the cluster, restores it from the bucket, and goes on with the result.
func (w *world) loseAllNodes() {
	w.waitForPromise()
	w.Kill(w.All()...)
	w.WipeDisk(recovery)
	w.must(os.RemoveAll(w.Node(recovery).Path("backups")))
	if len(w.lostChains) > 0 {
		w.trouble.Store(nil) // the restored cluster must find them
	}
	w.mustRestore(w.Cluster, w.secrets, w.allowed(), prefix, "--lost")
	w.beginHistory()
	for _, object := range w.lostChains {
		w.waitForWarning(object)
	}
	w.snapshot, w.lostChains = nil, nil
}

// newDrill returns spare machines with the configuration and the sealing key of the cluster, and
// with a copy of the workstation.
func (w *world) newDrill() *harness.Cluster {
	drill := w.NewDrill(w.t)
	w.configure(drill)
	w.copy(w.WorkstationDir(), drill.WorkstationDir())
	w.copy(w.sealingKey, drill.Node(recovery).Path("sealing.key"))
	return drill
}

// keepAll keeps the live cluster from deleting the backup that a drill is about to read.
func (w *world) keepAll() (release func()) {
	w.keepsAll.Store(true)
	return func() { w.keepsAll.Store(false) }
}

func (w *world) practice() {
	defer w.keepAll()()
	w.waitForPromise()
	drill := w.newDrill()
	w.mustRestore(drill, w.secrets, w.allowed(), prefix, "--practice")
	drill.Kill(drill.All()...)
}

// practiceWithLost is a drill with the wrong flag. Its node writes below the cluster's prefix.
func (w *world) practiceWithLost() {
	defer w.keepAll()()
	w.waitUntilSaved()
	drill := w.newDrill()
	w.restore(drill, w.secrets, prefix, "--lost")
	drill.Start(recovery)
	admin := drill.Admin()
	drill.WaitFor("a backup of the drill", func() (bool, string) {
		s, err := admin.Status(w.t.Context())
		return len(s.Backups) > 0 && s.Backups[0].Bucket.Index > 0, fmt.Sprint(s.Backups, err)
	})
	drill.Kill(recovery)
	// The bucket shows the mistake only when the live cluster has saved something later.
	w.nextSecond()
	w.change(createKey)
	w.waitUntilSaved()
}

// restoreToATime undoes a saved change in a drill.
func (w *world) restoreToATime() {
	defer w.keepAll()()
	w.waitUntilSaved()
	want, before := w.allowed(), w.nextSecond()
	w.change(w.chooseChange())
	w.waitUntilSaved()
	drill := w.newDrill()
	w.mustRestore(drill, w.secrets, want, prefix, "--practice", "--before", before.UTC().Format(time.RFC3339))
	drill.Kill(drill.All()...)
}

// restoreLostHistories checks that the bucket still has what was saved before each set-back.
func (w *world) restoreLostHistories() {
	for _, lost := range w.lost {
		drill := w.newDrill()
		w.mustRestore(drill, lost.secrets, lost.history[len(lost.history)-1:], lost.object, "--practice")
		drill.Kill(drill.All()...)
	}
}

var (
	candidate   = regexp.MustCompile(`(s3://\S+)\s+made\s+(\S+),\s+incarnation\s+(\d+)`)
	incarnation = regexp.MustCompile(`--incarnation\s+(\d+)\s+or\s+higher`)
)

// restore restores the recovery node of a cluster. If the command finds several histories, restore
// does what its message says. It returns the backups for --keys-from, and the command's output.
func (w *world) restore(c *harness.Cluster, with secrets, from ...string) (keysFrom []string, out string) {
	w.t.Helper()
	b := w.server.Direct
	command := []string{
		"cluster", "backup", "restore", "--yes", "--config", c.Node(recovery).Path("node.yaml"), "--keynum", with.signers, "--sealing-key", with.sealingKey,
		"--bucket-endpoint", b.Endpoint, "--bucket-ca", b.CAFile, "--bucket-credentials", b.CredentialsFile,
	}
	out, err := c.Run(append(command, from...)...)
	if next := incarnation.FindStringSubmatch(out); err != nil && next != nil {
		w.logf("%s", out)
		own := slices.DeleteFunc(candidate.FindAllStringSubmatch(out, -1), func(m []string) bool { return m[3] != fmt.Sprint(w.status.Cluster.Incarnation) })
		require.NotEmpty(w.t, own, "the message names no backup of the live cluster")
		slices.SortStableFunc(own, func(x, y []string) int { return cmp.Compare(y[2], x[2]) })
		from = append([]string{own[0][1], "--incarnation", next[1]}, from[1:]...)
		for _, other := range own[1:] {
			from, keysFrom = append(from, "--keys-from", other[1]), append(keysFrom, other[1])
		}
		out, err = c.Run(append(command, from...)...)
	}
	said, _, _ := strings.Cut(out, "\nOK\n")
	w.logf("restore %v, signed by %s:\n%s", from, with.signers, said)
	require.NoError(w.t, err, "what the status has called saved cannot be restored")
	for _, object := range w.lostChains {
		if !slices.Contains(keysFrom, object) && !strings.Contains(out, object) {
			w.t.Errorf("the restore hides the lost history in %s", object)
		}
	}
	return keysFrom, out
}

// mustRestore restores both nodes of a cluster, which must then be in one of the allowed states.
func (w *world) mustRestore(c *harness.Cluster, with secrets, allowed []moment, from ...string) {
	w.t.Helper()
	keysFrom, out := w.restore(c, with, from...)
	c.Start(recovery)
	c.ReplaceNode(operational)
	c.JoinWithoutWaiting(operational)
	c.MustRun("tke", "enroll", "--units", "1", "--yes", "--keynum", with.signers)
	c.MustRun("tke", "auto-recover", "--keynum", with.signers)
	c.WaitReady()

	got := w.observe(c.Admin(operational), c.KMS()).facts
	for _, lost := range w.lost {
		if slices.Contains(keysFrom, lost.object) && !strings.Contains(out, "NOT TAKEN") {
			last := lost.history[len(lost.history)-2:] // setBack has created a key between these
			require.Subset(w.t, got, without(last[1].facts, last[0].facts), "--keys-from has silently left out a saved key")
		}
	}
	var differences []string
	for i, m := range allowed {
		missing, surplus := without(m.facts, got), without(got, m.facts)
		for _, lost := range w.lost {
			if slices.Contains(keysFrom, lost.object) {
				surplus = slices.DeleteFunc(surplus, func(fact string) bool { return lost.mayGive(fact, m, out) })
				missing = append(missing, without(lost.mustGive(m, out), got)...)
			}
		}
		if len(missing)+len(surplus) == 0 {
			w.logf("the restored cluster has all saved changes, and %d of %d later ones", i, len(allowed)-1)
			return
		}
		differences = append(differences, fmt.Sprintf("of index %d: it lacks %q, and has %q", m.index, missing, surplus))
	}
	w.t.Fatalf("the restored cluster has neither the saved state nor a later one. It differs from the state\n%s", strings.Join(differences, "\n"))
}

func without(all, others []string) []string {
	return slices.DeleteFunc(slices.Clone(all), func(fact string) bool { return slices.Contains(others, fact) })
}
