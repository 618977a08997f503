package peers_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// clients has the command for each client. It makes the mount $MOUNT, and checks its own results.
// Debian's hvac is for Debian's Python.
var clients = map[string][]string{
	"vault":      {"bash", "vault.sh"},
	"hvac":       {"/usr/bin/python3", "with_hvac.py"},
	"node-vault": {"node", "with_node_vault.js"},
	"sops":       {"bash", "sops.sh"},
	"terraform":  {"bash", "terraform.sh"},
}

// runClient reports whether the client has succeeded.
func runClient(t *testing.T, s *server, name, mount string) bool {
	testdata, err := filepath.Abs("testdata")
	if err != nil {
		t.Error(err)
	}
	home := t.TempDir()
	command := exec.CommandContext(t.Context(), clients[name][0], filepath.Join(testdata, clients[name][1]))
	command.Dir = home
	command.Env = []string{
		"VAULT_ADDR=" + s.url, "VAULT_TOKEN=" + s.token, "VAULT_CACERT=" + s.ca, "NODE_EXTRA_CA_CERTS=" + s.ca, "MOUNT=" + mount,
		"PATH=" + os.Getenv("PATH"), "HOME=" + home, "CHECKPOINT_DISABLE=1", "DBUS_SESSION_BUS_ADDRESS=/dev/null", "VAULT_CLIENT_TIMEOUT=5m",
	}
	out, err := command.CombinedOutput()
	if err != nil {
		t.Errorf("%s: %v\n%s", name, err, out)
	}
	return err == nil
}

func runClientsOnce(t *testing.T, s *server) {
	level.Long(t) // the short form runs each client in the rotation
	var group sync.WaitGroup
	for name := range clients {
		group.Go(func() { t.Run(name, func(t *testing.T) { runClient(t, s, name, name) }) })
	}
	group.Wait()
}

// runClientsInRotation runs each client again and again: while the leader is killed in the middle
// of the rewrap, and through the cutover. The short form repeats only hvac.
func runClientsInRotation(t *testing.T, c *harness.Cluster, s *server) {
	keys := c.MustImportKeys(300) // the slow rotation rewraps one a second
	c.TransferLeadership(firstLeader)
	c.StartSlowRotation()

	var group sync.WaitGroup
	var isDone atomic.Bool
	stop := func() { isDone.Store(true); group.Wait() }
	defer stop()
	runs := map[string]*atomic.Int64{}
	for name := range clients {
		count := new(atomic.Int64)
		runs[name] = count
		group.Go(func() {
			for (count.Load() == 0 || !isDone.Load()) && runClient(t, s, name, fmt.Sprint(name, "-", count.Load())) {
				if count.Add(1); name != "hvac" && !level.IsLong() {
					return
				}
			}
		})
	}
	c.WaitFor("a client to end", func() (bool, string) { return runs["hvac"].Load() > 0 || t.Failed(), "" })
	c.Kill(firstLeader)
	c.Leader()
	c.Start(firstLeader)
	// Beside other suites, the clients can take longer than the rewrap.
	states := level.Pick([]string{client.StateRewrapping, client.StateVerifying, client.StateRewrapped}, []string{client.StateRewrapping})
	require.Contains(t, states, c.Rotation().State)
	c.MustRun("tke", "rotation", "throttle", "off")
	c.WaitRotationState(client.StateRewrapped)
	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitRotationState(client.StateComplete)
	stop()
	for name, count := range runs {
		t.Logf("%s ran %d times", name, count.Load())
	}
	c.MustVerifyReceipt()
	keys.MustUnwrapAll()
	c.MustHaveEqualDigests()
}
