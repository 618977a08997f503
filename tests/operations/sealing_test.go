package operations_test

import (
	"crypto/tls"
	"flag"
	"fmt"
	"net/http"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/swtpm"
	"tumbler/tests/harness"
)

var openBao = flag.String("openbao", "", "the path of the program bao: also seal with its transit engine")

// engine is a transit engine with the key "unseal".
type engine struct {
	address, ca  string
	admin, token string // token may use the key, and admin may also change it
	stop, start  func()
}

// post reports whether a call of the administrator succeeds.
func (e engine) post(path, body string) (bool, string) {
	request, err := http.NewRequest(http.MethodPost, "https://"+e.address+"/v1/"+path, strings.NewReader(body))
	if err != nil {
		return false, err.Error()
	}
	request.Header.Set("X-Vault-Token", e.admin)
	response, err := (&http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}, DisableKeepAlives: true}).RoundTrip(request)
	if err != nil {
		return false, err.Error()
	}
	defer response.Body.Close()
	return response.StatusCode < 300, response.Status
}

func (e engine) mustPost(t *testing.T, path, body string) {
	t.Helper()
	if ok, problem := e.post(path, body); !ok {
		t.Fatalf("%s: %s", path, problem)
	}
}

func TestAnotherTumblerSealsTheUnitFiles(t *testing.T) {
	level.CI(t)
	t.Parallel()
	harness.WithoutRaceDetector(t)
	other := harness.NewCluster(t, 1, 1, harness.QuickTakeover)
	e := engine{address: other.Node(1).Address(), ca: other.Path("pki/ca.pem"), admin: other.APIKey, stop: func() { other.Kill(1) }, start: func() { other.Start(1) }}
	e.mustPost(t, "transit/keys/unseal", "")
	reader, err := other.KMS().CreateAPIKey(t.Context(), client.CreateAPIKeyRequest{Name: "unseal", Grants: []client.Grant{{Role: "Reader", Key: "unseal"}}})
	if err != nil {
		t.Fatal(err)
	}
	e.token = reader.Secret
	e.mustPost(t, "transit/keys/my.signer", `{"type":"ed25519"}`)
	if out := other.MustRun("kms", "key", "show", "my.signer"); !strings.Contains(out, "signing (ed25519)") {
		t.Errorf("the command line should show a signing key as one:\n%s", out)
	}
	sealWith(t, e)
}

func TestOpenBaoSealsTheUnitFiles(t *testing.T) {
	level.OnRequest(t, *openBao != "")
	t.Parallel()
	harness.WithoutRaceDetector(t)
	port, err := harness.FreeBasePort(1)
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	e := engine{address: fmt.Sprint("127.0.0.1:", port+10), ca: filepath.Join(dir, "vault-ca.pem"), admin: "root", token: "root"}
	server := daemon.Start(t, exec.Command(*openBao, "server", "-dev-tls", "-dev-tls-cert-dir", dir, "-dev-listen-address", e.address,
		"-dev-root-token-id", e.admin, "-dev-no-store-token")).Command
	// This server has its keys only in memory, so it is paused instead of killed. The test fails
	// later if a signal has no effect.
	e.stop, e.start = func() { _ = server.Process.Signal(syscall.SIGSTOP) }, func() { _ = server.Process.Signal(syscall.SIGCONT) }
	sealWith(t, e, func(c *harness.Cluster) {
		c.WaitFor("OpenBao", func() (bool, string) { return e.post("sys/mounts/transit", `{"type":"transit"}`) })
		e.mustPost(t, "transit/keys/unseal", "")
	})
}

// sealWith runs a cluster whose unit files a transit engine seals.
func sealWith(t *testing.T, e engine, options ...func(*harness.Cluster)) {
	dir := t.TempDir()
	token, wrongToken := filepath.Join(dir, "token"), filepath.Join(dir, "wrong")
	mustWrite(t, token, e.token+"\n")
	mustWrite(t, wrongToken, "wrong")
	transit := fmt.Sprintf(`transit: {addresses: ["https://127.0.0.1:1", "https://%s"], key: unseal, token_file: %q, ca: %q}`, e.address, token, e.ca)
	configure := func(c *harness.Cluster, number int, sealing string) {
		name := fmt.Sprintf("node-%d/node.yaml", number)
		c.ReplaceFile(name, regexp.MustCompile(`(?m)^sealing: .*$`).ReplaceAllLiteralString(c.ReadFile(name), "sealing: {"+sealing+"}"))
	}
	c := harness.NewCluster(t, 1, 1, append(options, harness.QuickTakeover, func(c *harness.Cluster) {
		configure(c, 1, "type: transit, "+transit)
		configure(c, 2, "type: transit, "+transit)
		c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 1h, keep: 2, to: %q}\n", filepath.Join(dir, "backups")))
	})...)
	keys := c.MustCreateKeys(3)
	unitFile := func() string { return c.ReadFile("node-1/data/unit/unit.sealed") }
	waitForLog := func(text string, before int) {
		c.WaitFor("the log to say: "+text, func() (bool, string) { return strings.Contains(c.Node(1).Log(t)[before:], text), "" })
	}
	kill := func() {
		if c.Node(1).Running() {
			c.Kill(1)
		}
	}
	const changed, renewed = "the crypto unit's file is encrypted again", "sealed with the newest version of the transit key"
	restart := func(sealing, message string) {
		kill()
		configure(c, 1, sealing)
		before := len(c.Node(1).Log(t))
		c.StartWithoutWaiting(1)
		waitForLog(message, before)
	}
	refused := func(t *testing.T, sealing, message string) {
		t.Helper()
		kill()
		before := unitFile()
		configure(c, 1, sealing)
		c.StartWithoutWaiting(1)
		c.MustExitWithMessage(1, message)
		if unitFile() != before {
			t.Errorf("a start with %s has changed the unit's file", sealing)
		}
	}
	backup := filepath.Join(dir, "backup")
	c.Sub("ABackupIsChecked", func(t *testing.T) {
		c.WaitFor("a backup", func() (bool, string) {
			status, err := c.Admin(2).Status(t.Context())
			return err == nil && len(status.Backups) == 1 && status.Backups[0].File != "", fmt.Sprint(status.Backups, err)
		})
		c.MustRun("cluster", "backup", "save", "--unit", "2", backup)
	})
	c.Sub("TheStatusWarnsOfABadToken", func(t *testing.T) {
		mustWrite(t, token, "revoked")
		mustFail(t, c, "was saved, but", "cluster", "backup", "save", "--unit", "2", backup+"-doubtful")
		// A node needs two answers of the engine, and SIGHUP saves the wait for the second.
		c.WaitFor("the status to warn", func() (bool, string) {
			c.Hangup(1)
			out, _ := c.Run("cluster", "status")
			return regexp.MustCompile("node 1 could not start again.*permission denied").MatchString(out), out
		})
		mustWrite(t, token, e.token+"\n")
		c.WaitForSuccess("cluster", "status")
	})
	c.Sub("OnlyAStartNeedsTheEngine", func(*testing.T) {
		e.stop()
		c.MustRun("tke", "auto-mk-rotate")
		keys.MustUnwrapAll()
		for range 2 { // the second time, it is stopped while it waits
			c.Stop(1)
			before := len(c.Node(1).Log(t))
			c.StartWithoutWaiting(1)
			waitForLog("waiting for the transit engine", before)
		}
		e.start()
		c.WaitReady()
		keys.MustUnwrapAll()
	})
	c.Sub("AStartUsesTheNewestVersionOfTheKey", func(t *testing.T) {
		e.mustPost(t, "transit/keys/unseal/rotate", "")
		if restart("type: transit, "+transit, renewed); !strings.Contains(unitFile(), "vault:v2:") {
			t.Error("the unit's file does not name version 2")
		}
	})
	c.Sub("MistakesEndTheStartAndChangeNothing", func(t *testing.T) {
		only := "type: transit, " + strings.Replace(transit, `"https://127.0.0.1:1", `, "", 1)
		e.mustPost(t, "transit/keys/another", "")
		mustWrite(t, filepath.Join(dir, "admin"), e.admin)
		refused(t, strings.Replace(only, token, wrongToken, 1), "permission denied")
		refused(t, strings.NewReplacer("key: unseal", "key: another", token, filepath.Join(dir, "admin")).Replace(only), `cannot decrypt with the key "another"`)
		refused(t, strings.NewReplacer(e.address, c.Node(2).Address(), e.ca, c.Path("pki/ca.pem")).Replace(only), "a node of the same instance")
		refused(t, "key_file: sealing.key", "give its key as sealing.transit")
	})
	c.Sub("ToAKeyFileAndBack", func(t *testing.T) {
		restart("key_file: sealing.key, "+transit, changed)
		refused(t, "type: transit, "+transit, "keep it as sealing.key_file")
		configure(c, 1, "key_file: sealing.key")
		c.Start(1)
		restart("type: transit, key_file: sealing.key, "+transit, changed)
		restart("type: transit, "+transit, renewed)
		c.WaitReady()
		keys.MustUnwrapAll()
	})
	c.Sub("ToATPMAndBack", func(t *testing.T) {
		tpm := swtpm.New(t)
		restart(byTPM(tpm)+", "+transit, changed)
		restart(fmt.Sprintf("type: transit, tpm_device: %q, %s", tpm.Socket, transit), changed)
	})
	c.Sub("ABackupIsRestoredWithoutAKeyFile", func(t *testing.T) {
		c.Kill(1, 2)
		c.WipeDisk(2)
		restoreBackup(t, c, backup) // it decrypts every key
		c.Start(2)
	})
}
