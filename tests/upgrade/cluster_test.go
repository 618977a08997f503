package upgrade_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/workstation"
)

const (
	admin      = "/admin/v1/"
	joinTokens = admin + "cluster/tokens"
)

// writeQuarantinedKey damages a key on both disks, and lets a quorum exclude it from a rotation.
func writeQuarantinedKey(s *site) {
	id := s.createKey("damaged", "--import", s.file("material", material))
	unwrap := s.wrap(id)
	s.DamageKey(id)
	s.StartRotation()
	s.WaitRotationState(client.StateBlocked)
	s.MustRun(words("tke rotation quarantine --keynum 1,2 --yes")...)
	s.WaitRotation(1, "the end of the rotation", func(r client.RotationStatus) bool { return r.State == client.StateComplete })
	s.record(unwrap.rejected(http.StatusConflict))
	s.keep(unwrap)
}

func repairQuarantinedKey(s *site) {
	unwrap := kept[call](s)
	s.run("kms key restore damaged --import-token --import", s.file("material", material), "--ciphertext", s.file("ciphertext", s.field(unwrap.Body, "ciphertext")))
	s.mustUnwrap(unwrap)
}

// restore replaces the cluster with one that is restored from a backup.
func (s *site) restore(backup string, flags ...string) {
	s.t.Helper()
	for _, n := range s.Nodes {
		if n.Running() {
			s.Kill(n.Number)
		}
	}
	s.WipeDisk(2)
	s.MustRun(append([]string{"cluster", "backup", "restore", backup, "--config", s.Node(2).Path("node.yaml"), "--lost", "--yes"}, flags...)...)
	s.StartWithoutWaiting(2)
	s.Leader()
	s.ReplaceNode(1)
	s.JoinWithoutWaiting(1)
	s.MustRun(words("tke enroll --units 1 --yes")...)
	s.MustRun(words("tke auto-recover")...)
	s.WaitReady()
	s.disconnect()
}

// saveBackup asks node 2 for a backup. That makes a snapshot there, and node 1 must keep its old
// one.
func (s *site) saveBackup(path string, flags ...string) {
	s.t.Helper()
	s.run("cluster backup save --address "+s.Node(2).Address(), append(flags, path)...)
}

// snapshotIndex returns the log index of a node's newest snapshot.
func (s *site) snapshotIndex(number uint32) string {
	snapshots, err := os.ReadDir(filepath.Join(s.Node(number).DataDir(), "raft/snapshots"))
	s.must(err)
	index, _, _ := strings.Cut(snapshots[len(snapshots)-1].Name(), "-")
	return index
}

type snapshot struct{ Index, JoinToken string }

// writeSnapshot restores a backup, because the log of the new cluster begins after a snapshot.
func writeSnapshot(s *site) {
	s.restoreToAPoint()
	s.keep(snapshot{s.snapshotIndex(1), s.field(s.run("cluster token create --unit 3 --ttl 720h"), "secret")})
}

// joinFromSnapshot adds a node. It gets the release's snapshot, applies the whole log after that,
// and must then have the same state as the nodes that have opened the release's stores.
func joinFromSnapshot(s *site) {
	s.TransferLeadership(1)
	number := s.AddNode("operational")
	s.ReplaceFile("node-3/clock", s.ReadFile("node-1/clock"))
	_, err := s.Admin(number).Join(s.t.Context(), s.Node(1).ClusterAddress(), kept[snapshot](s).JoinToken)
	s.must(err)
	s.MustHaveEqualDigests()
	// A clean-up replaces the snapshot. If the machine has stalled, node 2 may have sent its later
	// one.
	if s.Rotation().Retirement == nil && s.Leader() == 1 {
		s.equal("the index of the new node's snapshot", s.snapshotIndex(number), kept[snapshot](s).Index)
	}
	s.run("cluster leave --yes --number 3")
	if s.Node(number).Running() {
		s.Kill(number)
	}
	s.ForgetNode(number)
}

// writeOperations puts what operators do now and then into the log, and calls that arrive together.
// Node 1 applies all of that again when the test starts it.
func writeOperations(s *site) {
	s.MustCreateKeys(12)
	s.run("cluster token revoke " + s.field(s.run("cluster token create"), "id"))
	s.MustRun(words("tke cryptounit-mk-clrcur --units 1 --keynum 1,2 --yes")...)
	s.MustRun(words("tke auto-recover --keynum 1,2")...)
	s.WaitReady()
	s.run("cluster digest")
	s.recordGet(joinTokens, "/api/v2/keys?search=key-")
}

// writeWorkstation adds a fourth administrator, four key parts, and selections.
func writeWorkstation(s *site) {
	s.run("tke sigkey-add --name Dora")
	s.run("tke cryptounit-admin-add --administrator Dora --keynum 1,2")
	s.run("tke sigkey-sel --keynum 1,4")
	s.run("tke cryptounit-add --units 1,2")
	s.MustAddParts(4)
	s.keepWorkstation()
}

// keepWorkstation saves the lists for useWorkstation. A later kind that adds to them calls it too.
func (s *site) keepWorkstation() {
	defer func(running string) { s.kind = running }(s.kind)
	s.kind = "workstation"
	s.keep(object{"tke sigkeys": s.run("tke sigkeys"), "tke mks": s.run("tke mks")})
}

func useWorkstation(s *site) {
	for command, want := range kept[object](s) {
		s.equal("what differs in the output of "+command, difference(want, s.run(command), false), "")
	}
	dir, err := workstation.Open(s.WorkstationDir(), workstation.MinWorkFactor)
	s.must(err)
	knows, err := dir.KnowsUnits()
	s.must(err)
	s.equal("the workstation knows crypto units", knows, true)
}

// rotateFromKeyParts uses two key parts and all signature keys of the workstation. Without --yes
// the first command rejects crypto units whose identities the workstation does not know.
func (s *site) rotateFromKeyParts(parts string) {
	s.t.Helper()
	s.MustRun("tke", "cryptounit-mk-load", "--mk", parts, "--policy", "online")
	s.MustRun(words("tke cryptounit-mk-commit --keynum 2,3")...)
	s.MustRun(words("tke cryptounit-mk-rotate --keynum 4 --yes")...)
}

func serveWebhook(s *site) {
	s.newServer(webhookPort, func(w http.ResponseWriter, r *http.Request) {
		var event struct{ Data struct{ Number uint64 } }
		if s.webhookIsDown.Load() || json.NewDecoder(r.Body).Decode(&event) != nil {
			w.WriteHeader(http.StatusServiceUnavailable)
			return
		}
		s.firstDelivered.CompareAndSwap(0, event.Data.Number)
	}).Start()
}

// waitForWebhook waits until the receiver has all notifications, and returns the last one's number.
func (s *site) waitForWebhook() (taken uint64) {
	s.t.Helper()
	operator := s.Admin()
	s.WaitFor("the webhook to get all notifications", func() (bool, string) {
		list, err := operator.Webhooks(s.t.Context())
		if err != nil || len(list.Webhooks) != 1 {
			return false, fmt.Sprint(list, err)
		}
		taken = list.Webhooks[0].Taken
		return list.Webhooks[0].Waiting == 0, fmt.Sprint(list)
	})
	return taken
}

// writeNotifications leaves the notifications of all later kinds undelivered.
func writeNotifications(s *site) {
	s.run("notifications dismiss 1 2")
	s.keep(s.waitForWebhook())
	s.webhookIsDown.Store(true)
	s.recordGet(admin + "notifications?all=true")
}

func checkWebhook(s *site) {
	s.waitForWebhook()
	s.equal("the first notification that the webhook got", s.firstDelivered.Load(), kept[uint64](s)+1)
}

func writeAuditLogs(s *site) {
	units := s.get(admin + "units")
	s.keep([]string{s.field(units, "units", 0, "identity"), s.field(units, "units", 1, "identity")})
}

// verifyAuditLogs verifies each log from the release's first line to the last line of this test.
func verifyAuditLogs(s *site) {
	s.createKey("after-the-upgrade")
	s.Stop(s.All()...)
	for i, fingerprint := range kept[[]string](s) {
		dir := filepath.Join(s.Nodes[i].DataDir(), "audit")
		s.run("audit verify --fingerprint "+fingerprint, dir)
		files, err := os.ReadDir(dir)
		s.must(err)
		if len(files) < 2 || !strings.HasSuffix(files[0].Name(), fingerprint[:8]+"-00000001.jsonl") {
			s.t.Errorf("the log of node %d does not continue that of the release: %v", i+1, files)
		}
	}
	entries := s.MustRun("audit", "show", "--output", "json", filepath.Join(s.Node(1).DataDir(), "audit"))
	for _, alias := range []string{"quarterly", "after-the-upgrade"} {
		s.equal("the log has the creation of "+alias, strings.Contains(entries, `"`+alias+`"`), true)
	}
}

// writeRetiredKey makes a backup without a crypto unit, and then replaces its master key.
func writeRetiredKey(s *site) {
	s.saveBackup(s.Path("retired.tumbler"))
	s.rotateFromKeyParts("1 2")
}

// restoreWithRetiredKey restores that backup with the crypto unit's file as it is now.
func restoreWithRetiredKey(s *site) {
	s.restore(s.Path("retired.tumbler"), "--unit-file", s.file("unit.sealed", s.ReadFile("node-2/data/unit/unit.sealed")))
	s.repeatCalls("root keys")
	s.repeatCalls("standard keys")
}

// writeReceipts saves those of the last rotation and of a cancelled one.
func writeReceipts(s *site) {
	s.file("administrators.der", s.ReadFile("tke/administrators-"+s.Instance+".der"))
	s.run("tke rotation receipt --out", s.Path("complete.receipt"))
	s.StartRotation("--hold", "--policy", "online")
	s.WaitRotationState(client.StateRewrapped)
	s.MustCancelRotation()
	s.run("tke rotation receipt --out", s.Path("cancelled.receipt"))
	verified := object{}
	for _, name := range []string{"complete.receipt", "cancelled.receipt"} {
		verified[name] = s.verifyReceipt(name)
	}
	s.keep(verified)
	s.recordGet(admin + "rotations")
}

// keepReceipt saves the receipt of the last rotation for verifyReceipts.
func (s *site) keepReceipt(name string) {
	s.file("administrators.der", s.ReadFile("tke/administrators-"+s.Instance+".der"))
	s.run("tke rotation receipt --out", s.Path(name))
	s.keep(object{name: s.verifyReceipt(name)})
}

func (s *site) verifyReceipt(name string) any {
	s.t.Helper()
	return s.run("tke rotation receipt --verify", s.Path(name), "--administrators", s.Path("administrators.der"))
}

func verifyReceipts(s *site) {
	for name, want := range kept[object](s) {
		s.equal("what differs in "+name, difference(want, s.verifyReceipt(name), false), "")
	}
}

// writeOpenRotation leaves all keys under two master keys. The approval of the activation is in a
// file that nobody has signed yet, and an order with one of two signatures is in another one.
func writeOpenRotation(s *site) {
	s.StartRotation("--hold", "--policy", "online")
	s.WaitRotationState(client.StateRewrapped)
	s.keep(s.rewrappedKeys())
	s.MustRun("tke", "rotation", "activate", "--order", s.Path("activate.order"))
	s.MustRun(words("tke apikey-add --name pending --keynum 1 --order-life 720h --order", s.Path("apikey.order"), "--secret-out", s.Path("pending.key"))...)
}

func completeOpenRotation(s *site) {
	s.t.Helper()
	s.TrackOpenOrder()
	s.MustRun("tke", "order", "sign", s.Path("apikey.order"), "--keynum", "2", "--yes")
	s.MustRun("tke", "order", "submit", s.Path("apikey.order"))
	s.send(call{Request: "GET " + keys + "orders", APIKey: s.apiKey("pending", "")})
	s.MustRun("tke", "order", "sign", s.Path("activate.order"), "--keynum", "3", "--yes")
	s.MustRun("tke", "order", "submit", s.Path("activate.order"))
	s.MustHaveMasterKey(s.WaitRotationState(client.StateComplete).PatternAfter)
	s.MustVerifyReceipt()
}

func writeBackup(s *site) { s.saveBackup(s.Path("backup.tumbler"), "--unit", "2") }

func restoreBackup(s *site) {
	s.restore(s.Path("backup.tumbler"))
	// A restored cluster has no join tokens.
	s.archive.Calls["operations"] = slices.DeleteFunc(s.archive.Calls["operations"], func(c call) bool { return strings.HasSuffix(c.Request, joinTokens) })
	// Nor has it proposals.
	for i, c := range s.archive.Calls["withdrawn proposal"] {
		s.archive.Calls["withdrawn proposal"][i] = call{Request: c.Request, Status: http.StatusNotFound}
	}
	s.useAll("restored")
}
