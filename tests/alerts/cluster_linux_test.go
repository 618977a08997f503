package alerts_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"flag"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var oneByOne = flag.Bool("one-by-one", level.IsLong(), "cause the troubles of single nodes one after the other, and not at the same time")

const (
	backupNode  = 2 // has a schedule for backups and an audit sink, and writes its log to a pipe
	webhookPath = "/T0KEN-of-the-receiver"
)

// watched is a cluster of two operational nodes and a recovery node, which a program uses and
// Prometheus watches.
type watched struct {
	*harness.Cluster
	*prometheus
	use          func()      // wraps a data key on node 1, as a program does
	receiverDown atomic.Bool // that of the webhook
	sinkDown     atomic.Bool
}

// TestAlertsOnARealCluster causes each trouble, and waits until exactly the right alerts fire. Then
// it repairs the trouble, and waits until no alert is left.
func TestAlertsOnARealCluster(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	w := &watched{}
	receiver := httptest.NewServer(http.HandlerFunc(func(answer http.ResponseWriter, r *http.Request) {
		if isSink := r.URL.Path == "/audit"; isSink && w.sinkDown.Load() || !isSink && w.receiverDown.Load() {
			answer.WriteHeader(http.StatusServiceUnavailable)
		}
	}))
	defer receiver.Close()
	secret := filepath.Join(t.TempDir(), "secret")
	must(t, os.WriteFile(secret, []byte("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n"), 0o600))
	c := harness.NewCluster(t, 2, 1, harness.SmallDisk(3, 400, 64, 4),
		harness.Configuration(fmt.Sprintf("webhooks: [{url: %q, secret_file: %q}]", receiver.URL+webhookPath, secret)),
		func(c *harness.Cluster) { w.Cluster, w.prometheus = c, startPrometheus(t, c) }) // early, because Prometheus waits for 5 s before it scrapes
	program := c.KMS(1)
	key, err := program.Create(t.Context(), client.CreateKeyRequest{Name: "in use"})
	must(t, err)
	w.use = func() { _, _ = program.Wrap(t.Context(), key.ID, nil) } // the metrics have the result

	c.Sub("NoBackupSchedule", func(t *testing.T) {
		w.mustShow(w.use, "TumblerNoBackupSchedule")
		c.Stop(backupNode)
		w.mountBackupDisk(t, c.Dir)
		c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+"backup: {every: 2s, keep: 2, to: ../mounted/backups}\n"+
			fmt.Sprintf("audit_sinks: [{name: siem, type: http, address: %q}]\n", receiver.URL+"/audit"))
		c.Node(backupNode).PipeLog = true
		c.Start(backupNode)
		w.mustShow(w.use)
	})
	c.Sub("RequestMetrics", func(t *testing.T) { testRequestMetrics(t, c, key.ID) })
	c.Sub("DocumentedMetrics", func(t *testing.T) { testDocumentedMetrics(t, c, false) })
	c.Sub("Healthy", func(*testing.T) {
		// For longer than any rule needs, all nodes were scraped, and no alert was even pending.
		w.mustFind(w.use, `count(min_over_time(up[4s]) == 1) == 3 and absent_over_time(ALERTS[4s]) and count(tumbler_serves_keys == 1) == 2 and sum(tumbler_is_leader) == 1`)
	})
	c.Sub("Balancer", func(t *testing.T) {
		if !c.Node(1).Healthy("/readyz/keys") || !c.Ready(3) || c.Node(3).Healthy("/readyz/keys") {
			t.Error("the operational node should pass /readyz/keys, and the recovery node only /readyz")
		}
	})
	c.Sub("Bucket", func(t *testing.T) { // without credentials the node calls nobody
		config := c.ReadFile("node-2/node.yaml")
		restartWith := func(text string) { c.Kill(backupNode); c.ReplaceFile("node-2/node.yaml", text); c.Start(backupNode) }
		const cut = "backups/20260101T000000Z-node-2-00000000.tumbler"
		c.ReplaceFile(cut, "TUMBLERARCHIVE\x01")
		restartWith(strings.Replace(config, "backup: {",
			fmt.Sprintf("backup: {new_keys_within: 1s, bucket: {endpoint: %q, name: backups, credentials_file: missing}, ", receiver.URL), 1))
		w.mustShow(w.use, "TumblerBackupNeedsAttention 2", "TumblerBucketFailing 2", "TumblerKeysUnsaved")
		must(t, os.Remove(c.Path(cut)))
		admin := c.Admin(1)
		w.WaitFor("the cluster to remember the bucket", func() (bool, string) {
			status, err := admin.Status(t.Context())
			text := fmt.Sprint(status.Settings, err)
			return strings.Contains(text, "s3://backups"), text
		})
		restartWith(config)
		w.mustShow(w.use, "TumblerSettingMissing")
		w.WaitForOutput("node 2 no longer has its bucket", "cluster", "status")
		w.mustShow(func() { _, _ = c.Run("cluster", "accept", "bucket") }) // a node may still have the old report
	})
	w.testSingleNodes(t)
	c.Sub("AuditSink", w.testAuditSink)
	c.Sub("ManagedKey", w.testManagedKey)
	c.Sub("Rotation", w.testRotation)
	c.Sub("NodesFail", w.testNodesFail)
	c.Sub("Sites", w.testSites)
	c.Sub("DamagedKey", w.testDamagedKey)
	c.Sub("NoRecoveryUnit", func(*testing.T) {
		c.MustRun("tke", "standing-order", "create", "--every", "90d", "--until", "730d", "--keep", "4", "--yes")
		c.MustRun("tke", "unenroll", "--units", "3", "--yes")
		w.mustShow(w.use, "TumblerNoRecoveryUnit", "TumblerNodeDown 3", "TumblerStandingOrderEnded")
		w.WaitForOutput("the cluster has no recovery unit", "cluster", "status")
	})
	c.Sub("Dashboard", w.testDashboard)
	c.Sub("EveryRuleHasFired", func(t *testing.T) {
		for _, r := range shippedRules(t) {
			if !w.fired[r.Alert] {
				t.Errorf("%s has not fired: cause its trouble in this test", r.Alert)
			}
		}
	})
}

// testSingleNodes causes the troubles that do not depend on each other.
func (w *watched) testSingleNodes(t *testing.T) {
	type trouble struct {
		name          string
		cause, repair func()
		alerts        []string
	}
	const day = 24 * time.Hour
	audit := filepath.Join(w.Node(1).DataDir(), "audit")
	config := w.ReadFile("node-2/node.yaml")
	transit := w.serveTransitEngine(t)
	restartWith := func(sealing, more string) {
		w.Kill(2)
		w.ReplaceFile("node-2/node.yaml", replace(t, config, `sealing: \{`, "sealing: {type: "+sealing+", transit: "+transit+", ")+more)
		w.Start(2)
	}
	renameSealingKeys := func(from, to string) {
		for _, n := range []*harness.Node{w.Node(1), w.Node(3)} { // node 2 is restarted meanwhile
			must(t, os.Rename(n.Path(from), n.Path(to)))
		}
	}
	troubles := []trouble{
		{"OldMasterKeyAndToken", // these share a restart
			func() { restartWith("transit", "keys: {max_master_key_age: 1s}\n"); w.WaitReady() }, func() { restartWith("keyfile", "") },
			[]string{"TumblerMasterKeyTooOld", "TumblerSealingTokenDue 2"}},
		{"AuditLog", func() { must(t, os.Rename(audit, audit+".away")); w.tryToCreateKey(t) }, func() { must(t, os.Rename(audit+".away", audit)) },
			[]string{"TumblerAuditLogUnwritable 1", "TumblerNodeNotReady 1", "TumblerRequestsFail 1", "TumblerLastServingNode"}},
		{"Clock", func() { w.SetClock(-time.Minute, 3) }, func() { w.SetClock(0, 3) },
			[]string{"TumblerClockWrong 3"}},
		{"CertificateFor20Days", func() { w.reissue(t, 2, 20*day) }, func() { w.reissue(t, 2, 40*day) },
			[]string{"TumblerCertificateDue 2"}},
		{"CertificateFor3Days", func() { w.reissue(t, 3, 3*day) }, func() { w.reissue(t, 3, 40*day) },
			[]string{"TumblerCertificateDue 3", "TumblerCertificateExpiring 3"}},
		{"BackupDisk", func() { w.mountBackupDisk(t, "gone") }, func() { w.mountBackupDisk(t, w.Dir) },
			[]string{"TumblerBackupDue 2"}},
		{"SealingKeys", func() { renameSealingKeys("sealing.key", "away") }, func() { renameSealingKeys("away", "sealing.key") },
			[]string{"TumblerNodeCannotStart 1", "TumblerNodeCannotStart 3", "TumblerClusterCannotStart"}},
		{"LogReader", func() { w.Node(backupNode).LogReader.Close() }, func() { w.Kill(backupNode); w.Start(backupNode) }, // each backup writes a line
			[]string{"TumblerLogLinesDropped 2"}},
	}
	size := len(troubles)
	if *oneByOne {
		size = 1
	}
	for group := range slices.Chunk(troubles, size) {
		var name string
		var alerts []string
		for _, one := range group {
			name, alerts = name+one.name, append(alerts, one.alerts...)
			one.cause()
		}
		w.Sub(name, func(*testing.T) { w.mustShow(w.use, alerts...) })
		for _, one := range group {
			one.repair()
		}
		w.mustShow(w.use)
	}
}

// serveTransitEngine starts an imitation of a transit engine, whose token ends in an hour, and
// whose ciphertext is the plaintext. It returns the value for sealing.transit.
func (w *watched) serveTransitEngine(t *testing.T) string {
	engine := httptest.NewTLSServer(http.HandlerFunc(func(answer http.ResponseWriter, r *http.Request) {
		var in struct{ Plaintext, Ciphertext string }
		_ = json.NewDecoder(r.Body).Decode(&in) // lookup-self has no body
		fmt.Fprintf(answer, `{"data":{"ttl":3600,"ciphertext":%q,"plaintext":%q}}`, in.Plaintext, in.Ciphertext)
	}))
	t.Cleanup(engine.Close)
	w.ReplaceFile("engine.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: engine.Certificate().Raw})))
	must(t, os.WriteFile(w.Path("engine.token"), []byte("token"), 0o600))
	return fmt.Sprintf("{addresses: [%q], key: unseal, token_file: ../engine.token, ca: ../engine.pem}", engine.URL)
}

// testAuditSink removes the files of an audit log while the receiver of its sink is down.
func (w *watched) testAuditSink(t *testing.T) {
	w.sinkDown.Store(true)
	w.Kill(backupNode)
	must(t, os.RemoveAll(filepath.Join(w.Node(backupNode).DataDir(), "audit")))
	w.Start(backupNode)
	w.mustShow(w.use, "TumblerAuditSinkBehind 2")
	w.sinkDown.Store(false)
	w.mustShow(w.use, "TumblerAuditSinkGap 2")
	w.mustShow(w.use)
}

// testManagedKey creates a managed key whose alias another key has in its keystore.
func (w *watched) testManagedKey(t *testing.T) {
	keys, ctx, groups := w.KMS(1), t.Context(), []string{"all"}
	foreign, err := keys.Create(ctx, client.CreateKeyRequest{Name: "foreign", Aliases: []string{"orders"}})
	must(t, err)
	made, err := keys.Vaults().Create(ctx, client.VaultFields{Name: "shop"}, client.ChangeOptions{})
	must(t, err)
	vault := client.Reference{ID: made.ID}
	_, err = keys.Keystores().Create(ctx, client.KeystoreFields{
		Vault: vault, Name: "here", Groups: groups,
		KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal},
	}, client.ChangeOptions{})
	must(t, err)
	_, err = keys.Templates().Create(ctx, client.TemplateFields{
		Vault: vault, Name: "aes", Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active"},
		Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: groups[0]}},
	}, client.ChangeOptions{})
	must(t, err)
	fields := client.ManagedKeyFields{Vault: vault, Template: "aes", Label: "orders"}
	key, err := keys.ManagedKeys().Create(ctx, fields, client.ChangeOptions{})
	must(t, err)
	w.mustShow(w.use, "TumblerManagedKeysOutOfSync")
	// The recovery node knows it from the reports of the others.
	w.WaitForOutput("stay out of sync with their keystores (1)", "cluster", "status", "--address", w.Node(3).Address())
	must(t, keys.DeleteAlias(ctx, foreign.ID, "orders"))
	_, err = keys.SyncManagedKey(ctx, key.ID)
	must(t, err)
	w.mustShow(w.use)
}

// testRotation lets a rotation wait for a crypto unit that hangs, then for a full disk, then for an
// operator, and then for an administrator.
func (w *watched) testRotation(t *testing.T) {
	release := w.BlockAtFailpoint(client.StateCommitting, 3)
	w.StartRotation("--hold")
	w.FillDisk(3, 40)
	w.mustShow(w.use, "TumblerRotationStalled committing", "TumblerDiskLow 3")
	for _, number := range w.All() {
		admin := w.Admin(number)
		w.WaitFor("every node to know of the full disk", func() (bool, string) {
			list, err := admin.Members(t.Context())
			return err == nil && list.Members[2].DiskLow, fmt.Sprint(list, err)
		})
	}
	release()
	w.mustShow(w.use, "TumblerRotationStalled rewrapping", "TumblerDiskLow 3")
	for _, args := range [][]string{{"notifications", "list"}, {"tke", "rotation", "status"}, {"cluster", "status"}} {
		w.WaitFor(fmt.Sprint(args, " to name the full disk"), func() (bool, string) {
			out, _ := w.Run(args...) // the status of a degraded cluster has an exit code
			return strings.Contains(strings.Join(strings.Fields(out), " "), "waiting for free space on the disk of node 3"), out
		})
	}
	w.MustRun("tke", "rotation", "pause")
	w.UndoFillDisk(3)
	w.mustShow(w.use, "TumblerRotationWaitsForPeople")
	w.MustRun("tke", "rotation", "resume")
	w.mustFind(w.use, `tumbler_rotation_keys > 0 and tumbler_rotation_keys_rewrapped == tumbler_rotation_keys and tumbler_rotation_keys_verified == tumbler_rotation_keys
		and tumbler_rotation_waits_for_people == 1 and on (instance) tumbler_rotation_state{state="rewrapped"}`)
	w.MustRun("tke", "rotation", "activate", "--keynum", "1")
	w.WaitRotationState(client.StateComplete)
	w.mustShow(w.use)
}

// testNodesFail kills one node after the other, while the receiver of the webhook is down.
func (w *watched) testNodesFail(*testing.T) {
	nothing := func() {}
	w.receiverDown.Store(true)
	w.Kill(3)
	w.mustShow(w.use, "TumblerNodeDown 3", "TumblerUnitMissing 3", "TumblerQuorumAtRisk", "TumblerWebhookStuck 1")
	w.Kill(2)
	w.mustShow(nothing, "TumblerNodeDown 2", "TumblerNodeDown 3", "TumblerNoLeader", "TumblerNodeNotReady 1")
	w.Kill(1)
	w.mustShow(nothing, "TumblerNodeDown 1", "TumblerNodeDown 2", "TumblerNodeDown 3", "TumblerAllNodesDown")
	w.receiverDown.Store(false)
	w.Start(w.All()...)
	w.mustShow(w.use)
}

// testDamagedKey damages a key on every disk. Backups fail, a rotation is blocked by it,
// administrators quarantine it, and its owner imports it again.
func (w *watched) testDamagedKey(t *testing.T) {
	material := []byte("thirty-two bytes of key material")
	key, err := w.KMS().Create(t.Context(), client.CreateKeyRequest{Name: "imported", Payload: material})
	must(t, err)
	wrapped, err := w.KMS().Wrap(t.Context(), key.ID, nil)
	must(t, err)
	w.DamageKey(key.ID)
	w.mustShow(w.use, "TumblerKeyUndecryptable", "TumblerBackupDue 2")
	w.mustFind(w.use, "sum(tumbler_blobs_undecryptable) == 2") // node 1 has found it in one call of DamageKey, and node 2 in its backup
	w.StartRotation()
	w.mustShow(w.use, "TumblerKeyUndecryptable", "TumblerBackupDue 2", "TumblerRotationBlocked")
	w.mustFind(w.use, "sum(tumbler_blobs_undecryptable) == 3")
	w.MustRun("tke", "rotation", "quarantine", "--yes")
	w.mustShow(w.use, "TumblerKeyQuarantined")
	w.WaitRotationState(client.StateComplete)
	_, err = w.KMS().RestoreMaterial(t.Context(), key.ID, material, wrapped.Ciphertext)
	must(t, err)
	w.mustShow(w.use)
}

// tryToCreateKey makes node 1 write to its audit log at once.
func (w *watched) tryToCreateKey(t *testing.T) {
	_, _ = w.KMS(1).Create(t.Context(), client.CreateKeyRequest{Name: "rejected"}) // the metrics have the result
}

// mountBackupDisk atomically makes the parent of the directory for backups a link to dir.
func (w *watched) mountBackupDisk(t *testing.T, dir string) {
	must(t, os.Symlink(dir, w.Path("mounted.new")))
	must(t, os.Rename(w.Path("mounted.new"), w.Path("mounted")))
}

// reissue gives a node a certificate that is like its current one, and expires after valid.
func (w *watched) reissue(t *testing.T, number uint32, valid time.Duration) {
	name := fmt.Sprintf("pki/node-%d", number)
	ca, err := tls.LoadX509KeyPair(w.Path("pki/ca.pem"), w.Path("pki/ca.key"))
	must(t, err)
	node, err := tls.LoadX509KeyPair(w.Path(name+".pem"), w.Path(name+".key"))
	must(t, err)
	node.Leaf.NotAfter = time.Now().Add(valid)
	der, err := x509.CreateCertificate(rand.Reader, node.Leaf, ca.Leaf, node.Leaf.PublicKey, ca.PrivateKey)
	must(t, err)
	w.ReplaceFile(name+".pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})))
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
