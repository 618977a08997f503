// Package tworeleases_test upgrades a cluster of an earlier release to the program of this source
// tree while clients call it. It builds that release from the Git history, so it does not run with
// -short. It needs gcc and pkcs11-tool.
package tworeleases_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
	"tumbler/tests/release"
)

var releases = flag.Bool("releases", false, "run the long form, as with TUMBLER_LONG=1")

func TestMain(m *testing.M) {
	if flag.Parse(); testing.Short() {
		os.Exit(m.Run()) // without building a program
	}
	os.Exit(harness.Main(m))
}

// upgrade is a cluster of the operational nodes 1 and 2, and the recovery node 3.
type upgrade struct {
	*harness.Cluster
	release  release.Release
	old, new string // paths of the two programs
	module   string // path of the old PKCS #11 module
	newLevel uint32 // the highest feature level that the new program supports
	isFinal  bool   // the cluster has that level
	keys     *harness.Keys
	load     *load
	uses     []func(*testing.T) // each uses again what a command line or the module has made
}

const recoveryNode = 3

func isLong() bool { return *releases || level.IsLong() }

// TestUpgrade upgrades from the newest numbered release. Its long form also does that from the
// oldest release and from the newest frozen level, and goes back in between.
func TestUpgrade(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "git", "make", "gcc", "pkcs11-tool")
	from := []release.Release{release.NewestNumbered()}
	if isLong() {
		from = slices.Compact([]release.Release{release.All[0], release.NewestNumbered(), release.Newest()})
	}
	for _, r := range from {
		t.Run(r.Version, func(t *testing.T) {
			u := newUpgrade(t, r)
			u.step("OldNodes", u.useBothCommandLines)
			u.step("UpgradeInARotation", func(t *testing.T) { u.replaceInRotation(t, u.new) })
			if isLong() {
				u.goBackAndUpgradeAgain()
			}
			u.step("Finalize", u.finalize)
			u.step("OldProgramIsRefused", u.startOldProgram)
			u.step("RotationAfterFinalize", func(t *testing.T) {
				u.isFinal = true
				u.rotateAndRetire(t)
				u.useBothCommandLines(t)
			})
			u.Sub("NothingIsLost", func(t *testing.T) {
				u.load.stop()
				u.load.mustHaveWrites(t, 0)
			})
			if isLong() {
				u.Sub("AfterABreakIn", u.rotateAfterBreakIn)
			}
		})
	}
}

// goBackAndUpgradeAgain also has both releases exchange backups, snapshots and master keys.
func (u *upgrade) goBackAndUpgradeAgain() {
	u.step("BackupOfNewNodes", u.restoreWithOldProgram)
	u.step("GoBackInARotation", func(t *testing.T) { u.replaceInRotation(t, u.old) })
	u.step("UpgradeOneNode", func(t *testing.T) {
		u.restart(t, 1, u.new)
		u.WaitForOutput("runs a release that supports feature level", finalize...)
	})
	u.step("SnapshotFromOldToNew", func(t *testing.T) { u.sendSnapshot(t, 2, 1) })
	u.step("RotationWithOldLeader", func(*testing.T) { u.rotate(2) })
	u.step("SnapshotFromNewToOld", func(t *testing.T) { u.sendSnapshot(t, 1, 2) })
	u.step("RotationWithNewLeader", func(t *testing.T) {
		u.restart(t, recoveryNode, u.new) // so that the new release generates the master key
		u.rotate(1)
		u.useBothCommandLines(t)
	})
	u.step("UpgradeTheLastNode", func(t *testing.T) {
		u.restart(t, 2, u.new)
		u.useBothCommandLines(t)
	})
}

// newUpgrade starts a cluster of the release, and its clients. Commands run the old program.
func newUpgrade(t *testing.T, r release.Release) *upgrade {
	bin := r.Build(t, "build", "module")
	u := &upgrade{
		release: r, old: filepath.Join(bin, "tumbler"), module: filepath.Join(bin, "libtumbler-pkcs11.so"),
		new: harness.Program(t), newLevel: fsm.FeatureLevel,
	}
	u.Cluster = harness.NewCluster(t, 2, 1, harness.WithProgram(u.old))
	if r.FeatureLevel == fsm.FeatureLevel { // there would be nothing to finalize
		u.new, u.newLevel = u.NextRelease("99.0.0"), fsm.FeatureLevel+1
	}
	u.keys = u.MustImportKeys(300)
	u.createToken(t)
	u.createVault()
	if isLong() {
		u.truncateLogs(t)
	}
	u.load = startLoad(t, u.Cluster)
	return u
}

// step runs a subtest. Then both operational nodes must serve every kind of call and have the
// writes of the subtest, and all nodes must have the same state.
func (u *upgrade) step(name string, run func(*testing.T)) {
	u.Sub(name, func(t *testing.T) {
		before := u.load.checked
		run(t)
		u.load.waitForEveryCall(t)
		u.load.mustHaveWrites(t, before)
		u.MustHaveEqualDigests()
	})
}

// restart restarts a node with a program, and waits until the other nodes know its release.
func (u *upgrade) restart(t *testing.T, number uint32, program string) {
	u.Stop(number)
	u.Node(number).Program = program
	u.Start(number)
	for _, asked := range u.All() {
		admin := u.Admin(asked)
		u.WaitFor(fmt.Sprintf("node %d to know the release of each node", asked), func() (bool, string) {
			status, err := admin.Status(t.Context())
			isWrong := func(m client.Member) bool {
				if u.Node(m.Number).Program == u.old {
					return m.Version != u.release.Version || m.FeatureLevel != u.release.FeatureLevel ||
						m.Version == "0.1.0" && m.ErasesKeys != nil // that release does not say it
				}
				return m.FeatureLevel != u.newLevel || u.Node(asked).Program == u.new && m.ErasesKeys == nil
			}
			return len(status.Members) == len(u.Nodes) && !slices.ContainsFunc(status.Members, isWrong),
				fmt.Sprintf("%+v, %v", status.Members, err)
		})
	}
}

// replaceInRotation restarts one node after the other with a program, while keys are rewrapped.
// Each of the two releases leads for a while.
func (u *upgrade) replaceInRotation(t *testing.T, program string) {
	// A rotation with key parts waits for its commit, so the limit is set before the rewrap begins.
	u.MustLoadParts(u.MustAddParts(2), "--policy", "online")
	u.MustRun("tke", "rotation", "throttle", "1")
	u.MustCommitMasterKey()
	u.WaitRotation(1, "some keys to be rewrapped", harness.PartlyRewrapped)

	u.TransferLeadership(2)
	u.restart(t, 1, program)
	for _, leader := range []uint32{2, 1} {
		u.TransferLeadership(leader)
		u.load.waitForEveryCall(t)
		u.MustHaveEqualDigests()
	}
	u.restart(t, recoveryNode, program)
	u.TransferLeadership(2) // so that a leader is restarted too
	u.restart(t, 2, program)

	if status := u.Rotation(); !harness.PartlyRewrapped(status) {
		t.Fatalf("the rewrap should still be under way, but the rotation is %s: %+v", status.State, status.Keys)
	}
	u.MustRun("tke", "rotation", "throttle", "off")
	u.MustCompleteRotation(u.keys)
}

// rotate replaces the master key with one that the recovery node generates.
func (u *upgrade) rotate(leader uint32) {
	u.TransferLeadership(leader)
	u.StartRotation("--policy", "online", "--hold")
	u.MustCompleteRotation(u.keys)
}

// saveBackup has a node take a snapshot, and returns the path of a backup with that snapshot.
func (u *upgrade) saveBackup(t *testing.T, number uint32, flags ...string) string {
	file := filepath.Join(t.TempDir(), "backup")
	u.MustRun(append([]string{"cluster", "backup", "save", file, "--address", u.Node(number).Address()}, flags...)...)
	return file
}

// sendSnapshot deletes the log and the store of a node, so that the leader must send it a snapshot.
// The leader's own release has written that snapshot.
func (u *upgrade) sendSnapshot(t *testing.T, leader, to uint32) {
	const installed = "Installed remote snapshot"
	before := strings.Count(u.Node(to).Log(t), installed)
	u.TransferLeadership(leader)
	u.saveBackup(t, leader)
	u.Stop(to)
	u.StartWithUnitOnly(to)
	u.MustRun("cluster", "leave", "--number", fmt.Sprint(to), "--address", u.Node(leader).Address(), "--yes")
	u.TransferLeadership(leader)
	u.JoinWithoutWaiting(to)
	u.WaitReady()
	u.WaitFor("a snapshot", func() (bool, string) {
		return strings.Count(u.Node(to).Log(t), installed) > before, fmt.Sprintf("node %d has received none", to)
	})
}

// restoreWithOldProgram restores a backup of the new nodes in a second cluster of the old release.
func (u *upgrade) restoreWithOldProgram(t *testing.T) {
	file := u.saveBackup(t, 1, "--unit", fmt.Sprint(recoveryNode))
	drill := u.NewDrill(t)
	harness.WithProgram(u.old)(drill)
	drill.MustRun(u.restoreCommand(file, drill)...)
	drill.Start(recoveryNode)
	drill.ReplaceNode(1)
	drill.JoinWithoutWaiting(1)
	drill.MustRun("tke", "enroll", "--units", "1", "--yes")
	drill.MustRun("tke", "auto-recover")
	drill.WaitReady()
	u.keys.In(drill).MustUnwrapAll()
}

func (u *upgrade) restoreCommand(file string, drill *harness.Cluster) []string {
	return []string{
		"cluster", "backup", "restore", file, "--config", drill.Node(recoveryNode).Path("node.yaml"),
		"--sealing-key", u.Node(recoveryNode).Path("sealing.key"), "--practice", "--yes",
	}
}

var finalize = []string{"cluster", "upgrade", "finalize", "--yes"}

func (u *upgrade) finalize(t *testing.T) {
	u.WaitForOutput("awaits finalize", "cluster", "status")
	u.WaitFor("the upgrade to be final", func() (bool, string) {
		out, failed := u.Run(finalize...) // it fails if a node is slow to answer
		status, err := u.Admin().Status(t.Context())
		return failed == nil && status.Cluster.FeatureLevel == u.newLevel, fmt.Sprint(out, err)
	})
}

// startOldProgram gives the old program the data of a finalized cluster. It must name the reason
// why it refuses, and leave the data as it is.
func (u *upgrade) startOldProgram(t *testing.T) {
	const reason = "the cluster was upgraded to a newer release"
	mustNotSayDamaged := func(text string) {
		if strings.Contains(strings.ReplaceAll(strings.Join(strings.Fields(text), " "), "not damaged", ""), "damaged") {
			t.Errorf("the old program calls intact data damaged:\n%s", text)
		}
	}
	// After a kill the new level may be only in the log. After a stop it is in the store.
	for _, end := range []func(...uint32){u.Kill, u.Stop} {
		end(2)
		before := len(u.Node(2).Log(t))
		u.Node(2).Program = u.old
		u.StartWithoutWaiting(2)
		code := u.WaitExit(2)
		log := u.Node(2).Log(t)[before:]
		if code != command.ExitNeedsOperator || !strings.Contains(log, reason) {
			t.Errorf("the old program ended with %d, and should say %q:\n%s", code, reason, log)
		}
		mustNotSayDamaged(log)
		u.Node(2).Program = u.new
		u.Start(2)
	}
	file := u.saveBackup(t, 1, "--unit", fmt.Sprint(recoveryNode))
	out, err := u.Run(u.restoreCommand(file, u.NewDrill(t))...)
	if err == nil || !strings.Contains(strings.Join(strings.Fields(out), " "), reason) {
		t.Errorf("the old program should refuse the backup, and say %q: %v\n%s", reason, err, out)
	}
	mustNotSayDamaged(out)
}
