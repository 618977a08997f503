package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/stolenfiles"
)

const (
	operational = 3 // number of operational nodes
	recovery    = 2 // number of recovery nodes
	// removedNumber is the number of a node that was a member until the administrators removed it.
	removedNumber = operational + recovery + 1
	// Nodes with the numbers from firstStranger to firstStranger+strangerCount-1 have a
	// certificate, but never joined the cluster.
	firstStranger, strangerCount = 66, 10
	// fewFilesNode is the number of a node that can open only maxOpenFiles files. The other nodes
	// have the limit of the machine.
	fewFilesNode = 2
	maxOpenFiles = 1024

	maxMiB = 512 // the most memory that a node may use

	// secretPayload is the payload of a key. Intruders try to read it.
	secretPayload = "a payload that nobody else may read"
)

// initialKeys is the number of keys that the cluster has at the start. The flag -short lowers it.
var initialKeys = 5000

// target is the cluster under attack: five members, and a sixth node that was removed.
type target struct {
	*devcluster.Cluster
	basePort  int
	scratch   string // directory for the files of this command
	admin     *client.Client
	callers   *callers
	floodTime time.Duration

	members     []client.Member     // by number
	apiKeys     []string            // IDs of all API keys
	term        uint64              // Raft term after the last check
	secrets     map[string]string   // secrets of the API keys that floods use, by role
	tokens      map[string]string   // tokens of the API keys in secrets, by role
	secretKeyID string              // ID of the key with secretPayload
	rootKeyID   string              // ID of the root key with which floods wrap data
	earlier     *earlierConnections // opened by the removed node before its removal
	kmip        *adapters           // nil until an attempt needs them

	removedNode, secondNode stolenfiles.Node   // from the disks of nodes that are or were members
	mallory                 stolenfiles.Node   // a client certificate, and a log that no member knows
	strangers               []stolenfiles.Node // nodes that never joined
}

// startTarget starts the cluster, and removes one of its nodes. The caller must call cleanUp, also
// after an error.
func startTarget(ctx context.Context, binary string, port int) (t *target, err error) {
	t = &target{basePort: port, secrets: map[string]string{}, tokens: map[string]string{}}
	if t.scratch, err = os.MkdirTemp("", "tumbler-attack-"); err != nil {
		return t, err
	}
	program, err := t.programWithFileLimit(binary)
	if err != nil {
		return t, err
	}
	options := devcluster.Options{Operational: operational, Recovery: recovery + 1, BasePort: port, Uninitialized: true, KMIP: true, Program: program}
	if t.Cluster, err = devcluster.Up(ctx, filepath.Join(t.scratch, "cluster"), options); err != nil {
		return t, err
	}
	if err := t.Initialize(ctx, "Alice", "Bob"); err != nil {
		return t, err
	}
	if t.admin, err = t.adminClient("client-admin"); err != nil {
		return t, err
	}
	for _, step := range []func(context.Context) error{t.removeSixthNode, t.createKeysAndTokens, t.recordInitialState} {
		if err := step(ctx); err != nil {
			return t, err
		}
	}
	return t, nil
}

// programWithFileLimit writes a script that runs the program, and returns the path of the script.
// If the command runs node fewFilesNode, the script limits how many files it can open.
func (t *target) programWithFileLimit(binary string) (string, error) {
	binary, err := filepath.Abs(binary)
	if err != nil {
		return "", err
	}
	script := fmt.Sprintf("#!/bin/sh\ncase \"$*\" in *'node run'*/node-%d/*) ulimit -n %d ;; esac\nexec '%s' \"$@\"\n", fewFilesNode, maxOpenFiles, binary)
	path := filepath.Join(t.scratch, "tumbler")
	return path, os.WriteFile(path, []byte(script), 0o700)
}

// adminClient returns a client of the administration interface with a certificate. certificate is
// the name of the file without .pem. The client uses the given nodes, or if there are none, nodes 1
// to 5, which stay members.
func (t *target) adminClient(certificate string, nodes ...int) (*client.Client, error) {
	config := client.Config{CAFile: t.pki("ca.pem"), CertFile: t.pki(certificate + ".pem"), KeyFile: t.pki(certificate + ".key"), Timeout: 2 * callTimeout}
	if len(nodes) == 0 {
		nodes = []int{1, 2, 3, 4, 5}
	}
	for _, n := range nodes {
		config.Addresses = append(config.Addresses, t.address(n, apiPort))
	}
	return client.New(config)
}

// removeSixthNode issues the certificates of the intruders, and removes the sixth node. Before the
// removal it opens the connections of earlierConnections.
func (t *target) removeSixthNode(ctx context.Context) error {
	certificates := [][]string{{"client", "--name", "mallory"}}
	for n := range strangerCount {
		certificates = append(certificates, []string{"node", "--number", strconv.Itoa(firstStranger + n)})
	}
	for _, args := range certificates {
		if _, err := t.Run(ctx, append([]string{"pki"}, append(args, "--dir", t.pki(""))...)...); err != nil {
			return err
		}
	}
	if err := errors.Join(t.refresh(ctx), t.readDisks()); err != nil {
		return err
	}
	var err error
	if t.earlier, err = openEarlierConnections(ctx, t); err != nil {
		return err
	}
	if err := devcluster.Stop(t.Nodes[removedNumber-1]); err != nil {
		return err
	}
	if _, err := t.Run(ctx, "tke", "unenroll", "--units", strconv.Itoa(removedNumber), "--yes"); err != nil {
		return err
	}
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	for len(t.members) >= removedNumber {
		select {
		case <-again.C:
		case <-ctx.Done():
			return ctx.Err()
		}
		if err := t.refresh(ctx); err != nil {
			return err
		}
	}
	return nil
}

// readDisks reads the certificates and log keys that intruders have.
func (t *target) readDisks() (err error) {
	if t.removedNode, err = stolenfiles.ReadNode(t.pki(fmt.Sprint("node-", removedNumber)), t.dataDir(removedNumber)); err != nil {
		return err
	}
	if t.secondNode, err = stolenfiles.ReadNode(t.pki("node-2"), t.dataDir(2)); err != nil {
		return err
	}
	t.strangers = make([]stolenfiles.Node, strangerCount)
	for n := range t.strangers {
		if t.strangers[n], err = stolenfiles.NewNode(t.pki(fmt.Sprint("node-", firstStranger+n))); err != nil {
			return err
		}
	}
	t.mallory, err = stolenfiles.NewNode(t.pki("client-mallory"))
	return err
}

// refresh updates the list of members.
func (t *target) refresh(ctx context.Context) error {
	answer, err := t.admin.Members(ctx)
	t.members = answer.Members
	return err
}

// createKeysAndTokens creates the API keys that floods use, the keys that they list and wrap with,
// and the key with secretPayload.
func (t *target) createKeysAndTokens(ctx context.Context) error {
	kms, err := client.NewKMS(t.kmsConfig(1, t.APIKey))
	if err != nil {
		return err
	}
	defer kms.Close()
	for _, role := range []string{client.RoleReader, client.RoleManager} {
		made, err := kms.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "flood-" + role, Grants: []client.Grant{{Role: role}}})
		if err != nil {
			return err
		}
		t.secrets[role] = made.Secret
	}
	if err := t.fetchTokens(ctx); err != nil {
		return err
	}
	secret, err := kms.Create(ctx, client.CreateKeyRequest{Name: "secret", Extractable: true, Payload: []byte(secretPayload)})
	if err != nil {
		return err
	}
	t.secretKeyID = secret.ID
	root, err := kms.Create(ctx, client.CreateKeyRequest{Name: "root"})
	if err != nil {
		return err
	}
	t.rootKeyID = root.ID
	for left := initialKeys; left > 0; left -= 1000 {
		keys := make([]client.BulkKey, 1000)
		for i := range keys {
			keys[i].Name, keys[i].Payload = fmt.Sprintf("listed-%d", left-i), make([]byte, 32)
			rand.Read(keys[i].Payload)
		}
		if _, err := kms.CreateMany(ctx, keys); err != nil {
			return err
		}
	}
	return nil
}

// recordInitialState records the API keys and the Raft term, which attempts must not change. Then
// it starts the honest clients.
func (t *target) recordInitialState(ctx context.Context) error {
	keys, err := t.admin.APIKeys(ctx)
	if err != nil {
		return err
	}
	for _, k := range keys.APIKeys {
		t.apiKeys = append(t.apiKeys, k.ID)
	}
	end, err := t.lastLogEntry(ctx)
	if err != nil {
		return err
	}
	t.term = end.Term
	var configs []client.KMSConfig
	for n := 1; n <= operational; n++ {
		configs = append(configs, t.kmsConfig(n, t.APIKey))
	}
	t.callers = startCallers(ctx, configs)
	return t.callers.waitServed(ctx)
}

func (t *target) kmsConfig(node int, apiKey string) client.KMSConfig {
	return client.KMSConfig{
		Config: client.Config{Addresses: []string{t.address(node, apiPort)}, CAFile: t.pki("ca.pem"), Timeout: callTimeout},
		APIKey: apiKey, Instance: t.Instance,
	}
}

// The ports of a node, as offsets from its first port.
const (
	apiPort     = 0
	clusterPort = 1
	grep11Port  = client.GREP11PortOffset
	healthPort  = 3
	kmipPort    = 4
)

func (t *target) address(node, port int) string {
	return net.JoinHostPort("127.0.0.1", strconv.Itoa(t.basePort+10*node+port))
}

func (t *target) dataDir(node int) string {
	return filepath.Join(t.Dir, fmt.Sprint("node-", node), "data")
}

// pki returns the path of a file in the directory of certificates and their keys.
func (t *target) pki(name string) string { return filepath.Join(t.Dir, "pki", name) }

// cleanUp stops the cluster and the honest clients, and removes all files.
func (t *target) cleanUp() error {
	if t.callers != nil {
		t.callers.stopAndWait()
	}
	if t.earlier != nil {
		t.earlier.close()
	}
	var err error
	if t.Cluster != nil {
		err = t.Stop()
	}
	return errors.Join(err, os.RemoveAll(t.scratch))
}

// check compares the cluster with its state before the attempt. It returns an error that says what
// has changed.
func (t *target) check(ctx context.Context) error {
	if err := t.checkRunning(); err != nil {
		return err
	}
	if err := t.callers.waitServed(ctx); err != nil {
		return errors.Join(err, t.checkRunning())
	}
	members, err := t.admin.Members(ctx)
	if err != nil {
		return err
	}
	same := slices.EqualFunc(members.Members, t.members, func(a, b client.Member) bool {
		return a.Number == b.Number && a.Address == b.Address && a.Voter == b.Voter
	})
	if !same {
		t.members = members.Members // so that the check after the next attempt does not report this change again
		return fmt.Errorf("the members have changed: %+v", members.Members)
	}
	keys, err := t.admin.APIKeys(ctx)
	if err != nil {
		return err
	}
	for _, k := range keys.APIKeys {
		if !slices.Contains(t.apiKeys, k.ID) {
			t.apiKeys = append(t.apiKeys, k.ID)
			return fmt.Errorf("the attempt created an API key with the name %q and the grants %s", k.Name, k.Grants)
		}
	}
	if len(keys.APIKeys) != len(t.apiKeys) {
		return errors.New("the attempt deleted an API key")
	}
	end, err := t.lastLogEntry(ctx)
	if err != nil {
		return err
	}
	previous := t.term
	t.term = end.Term
	if t.term-previous >= termJump {
		return fmt.Errorf("the attempt raised the Raft term from %d to %d", previous, t.term)
	}
	return nil
}

// checkRunning returns an error if the process of a member has ended.
func (t *target) checkRunning() error {
	for _, m := range t.members {
		if !t.Nodes[m.Number-1].Running() {
			return fmt.Errorf("node %d has ended", m.Number)
		}
	}
	return nil
}

// restartFailedNodes starts the nodes that have ended, and restarts the nodes that used too much
// memory, so that the cluster works before the next attempt.
func (t *target) restartFailedNodes(ctx context.Context) error {
	for _, m := range t.members {
		n := t.Nodes[m.Number-1]
		if peak, err := n.PeakMemory(); err == nil && peak <= maxMiB {
			continue
		}
		if err := devcluster.Kill(n); err != nil {
			return err
		}
		if err := devcluster.Start(ctx, n); err != nil {
			return err
		}
	}
	t.callers.resetStats()
	err := t.callers.waitServed(ctx)
	for tries := 0; err != nil && tries < 3; tries++ {
		err = t.callers.waitServed(ctx)
	}
	return err
}

// lastLogEntry returns the last entry in the log of node 1.
func (t *target) lastLogEntry(ctx context.Context) (client.LogEntry, error) {
	all, err := t.admin.Log(ctx, 0, 1)
	if err != nil {
		return client.LogEntry{}, err
	}
	end, err := t.admin.Log(ctx, all.Last, 1)
	if err != nil {
		return client.LogEntry{}, err
	}
	if len(end.Entries) == 0 {
		return client.LogEntry{}, fmt.Errorf("node 1 does not return entry %d of its log", all.Last)
	}
	return end.Entries[0], nil
}

// resetPeaks makes the kernel forget the peak memory of all nodes, so that highestPeak returns the
// peak since this call. If the kernel does not allow that, highestPeak returns the peak since the
// nodes started.
func (t *target) resetPeaks() {
	for _, m := range t.members {
		_ = os.WriteFile(fmt.Sprintf("/proc/%d/clear_refs", t.Nodes[m.Number-1].PID()), []byte("5"), 0) // see proc(5)
	}
}

// highestPeak returns the most memory that a node has used since resetPeaks, in MiB. It returns an
// error if a node has used more than maxMiB.
func (t *target) highestPeak() (most int, err error) {
	for _, m := range t.members {
		peak, gone := t.Nodes[m.Number-1].PeakMemory()
		if gone == nil && peak > maxMiB {
			err = errors.Join(err, fmt.Errorf("node %d used %d MiB of memory, more than is allowed", m.Number, peak))
		}
		most = max(most, peak)
	}
	return most, err
}

// describeImpact describes how a flood affected the memory of the nodes and the calls of honest
// clients.
func (t *target) describeImpact(peak int) string {
	return fmt.Sprintf("; no node used more than %d MiB, and no call of an honest client took longer than %v", peak, t.callers.slowestCall().Round(time.Millisecond))
}
