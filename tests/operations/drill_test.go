package operations_test

import (
	"errors"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"

	"tumbler/tests/harness"
)

// testDrill restores a scheduled backup for practice while its cluster runs, uses the keys, and
// administers both clusters from the same workstation. held is a blob of GREP11 under another
// master key than the current one.
func testDrill(t *testing.T, live *scheduleTest, file string, keys *harness.Keys, held []byte) {
	drill, backups, otherWorkstation := live.NewDrill(t), live.files(), filepath.Join(t.TempDir(), "tke")
	live.configure(drill) // as if somebody had copied the configuration
	if err := os.CopyFS(otherWorkstation, os.DirFS(live.WorkstationDir())); err != nil {
		t.Fatal(err)
	}
	const nodeUser, administrator = 54321, 54322
	if os.Geteuid() == 0 {
		if err := errors.Join(os.Chown(drill.Node(3).Path("sealing.key"), nodeUser, nodeUser), os.Chown(live.WorkstationDir(), administrator, administrator)); err != nil {
			t.Fatal(err)
		}
	}
	restore := []string{"cluster", "backup", "restore", file, "--config", drill.Node(3).Path("node.yaml"), "--sealing-key", live.Node(3).Path("sealing.key"), "--yes"}
	mustFail(t, live.Cluster, "say why you restore", restore...)
	out := live.MustRun(append(restore, "--practice")...)
	if !strings.Contains(out, "has decrypted all") {
		t.Errorf("the restore should decrypt the keys:\n%s", out)
	}
	if os.Geteuid() == 0 {
		mustBelongTo(t, drill.Node(3).DataDir(), nodeUser)
		mustBelongTo(t, filepath.Join(live.WorkstationDir(), "identities.json"), administrator)
		mustFail(t, drill, "belongs to the user 54321", "node", "run", "--config", drill.Node(3).Path("node.yaml"))
		mustBelongTo(t, drill.Node(3).DataDir(), nodeUser)
		if out, err := exec.Command("chown", "-R", "0", drill.Node(3).DataDir()).CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, out)
		}
	}

	drill.Start(3)
	drill.ReplaceNode(1)
	drill.JoinWithoutWaiting(1)
	enroll := []string{"tke", "enroll", "--units", "1", "--yes", "--files", otherWorkstation}
	mustFail(t, drill, "tumbler cluster backup accept", enroll...)
	_, accept, _ := strings.Cut(strings.ReplaceAll(out, "\\\n", ""), "    tumbler ")
	accept, _, _ = strings.Cut(accept, "\n")
	drill.MustRun(append(strings.Fields(accept), "--files", otherWorkstation)...)
	drill.MustRun(enroll...)
	drill.MustRun("tke", "auto-recover", "--files", otherWorkstation)
	drill.WaitReady()
	keys.In(drill).MustUnwrapAll()
	mustRewrapHeldKey(t, drill, held)
	drill.MustRun("tke", "cryptounit-thrhld-set", "--signature-threshold", "1", "--revocation-threshold", "1", "--files", otherWorkstation)
	if status, err := drill.Admin(3).Status(t.Context()); err != nil || !strings.Contains(strings.Join(status.Warnings, "\n"), "restored for practice") {
		t.Errorf("the status should say that the cluster is for practice: %q, %v", status.Warnings, err)
	}
	if !slices.Equal(live.files(), backups) {
		t.Errorf("the drill has changed the backups from %v to %v", backups, live.files())
	}

	live.MustRun("tke", "auto-mk-rotate")
	receipt := filepath.Join(t.TempDir(), "receipt")
	live.MustRun("tke", "auto-mk-rotate", "--files", otherWorkstation)
	live.MustRun("tke", "rotation", "receipt", "--out", receipt)
	live.MustRun("tke", "rotation", "receipt", "--verify", receipt, "--files", otherWorkstation) // with the administrators of the live cluster
	keys.MustUnwrapAll()
}

func mustBelongTo(t *testing.T, dir string, user uint32) {
	t.Helper()
	err := filepath.WalkDir(dir, func(path string, _ fs.DirEntry, err error) error {
		var info syscall.Stat_t
		if err == nil {
			err = syscall.Lstat(path, &info)
		}
		if info.Uid != user {
			t.Errorf("%s belongs to user %d, not to %d", path, info.Uid, user)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}
