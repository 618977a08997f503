package cli

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/audit/audittest"
	"tumbler/cli/tke/signing"
	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// realCluster is a test cluster with real crypto units, two operational ones and a recovery unit.
// Commands reach the real administration server of its first node. What a command lets the cluster
// do is done before the command gets its response, except for the generation of RSA keys.
type realCluster struct {
	*fakeNode
	testcluster.Units
	server http.Handler

	mu         sync.Mutex
	stopAt     string                  // if set, a rotation stays in this state
	parts      int                     // how often a unit has accepted a key part
	beforePart func(unit uint32) error // if it returns an error, the unit does not get the key part
}

// newRealCluster returns a cluster whose units are in imprint mode.
func newRealCluster(t *testing.T) *realCluster {
	t.Helper()
	c := &realCluster{fakeNode: newFakeNode(t), Units: testcluster.Units{Cluster: testcluster.New(t, testcluster.Options{Operational: 2, ImprintMode: true})}}
	started := time.Now()
	c.Now = func() time.Time { return started } // so that a rotation takes no time
	log, _ := audittest.Open(t)
	c.server = admin.New(admin.Backend{
		State: c.Nodes[0], Proposer: c, Node: members{nodes: c.Nodes}, Cluster: members{nodes: c.Nodes}, Units: c, Errors: adminErrors, Audit: log,
	})
	c.mux.Handle(client.AdminPrefix+"/", c.server)
	return c
}

var adminErrors = []admin.ErrorCode{
	{Err: cryptounit.ErrPartNumberTaken, Code: "key_part_waits"},
	{Err: cryptounit.ErrPartsMismatch, Code: "key_parts_mismatch"},
}

// members implements what commands use of admin.Node and admin.Cluster.
type members struct {
	admin.Node
	admin.Cluster
	nodes []*testcluster.Node
}

func (m members) Status() client.NodeStatus             { return client.NodeStatus{Number: 1, Ready: true} }
func (m members) PrepareRotation(context.Context) error { return nil }
func (m members) RemovedMembers() []uint32              { return nil }
func (m members) MembersInOtherCluster() []uint32       { return nil }
func (m members) Members() (list []client.Member) {
	for _, n := range m.nodes {
		m := client.Member{Number: n.Number, Voter: true, Alive: n.Unreachable.Get() == nil, Leader: n.Number == 1}
		for _, part := range n.Unit.Status().KeyParts {
			m.KeyParts = append(m.KeyParts, client.KeyPart(part))
		}
		list = append(list, m)
	}
	return list
}

// newInitializedCluster returns a cluster after mustAutoInit.
func newInitializedCluster(t *testing.T) *realCluster {
	t.Helper()
	c := newRealCluster(t)
	c.mustAutoInit()
	return c
}

// newPartsCluster returns a cluster with administrators. It also has a master key and 9 other keys
// if rotate is true.
func newPartsCluster(t *testing.T, threshold int, rotate bool, names ...string) *realCluster {
	t.Helper()
	c := newRealCluster(t)
	c.env[signing.EnvSigKeyPassword] = testPassword
	for _, name := range names {
		c.mustRun("", "tke", "sigkey-add", "--name", name)
	}
	if c.mustInstallAdministrators(threshold, rotate); rotate {
		c.CreateKeys(1, 9, 32)
	}
	return c
}

// mustInstallAdministrators makes the owners of all signature keys on the workstation the
// administrators. If initialize is true, it also creates a master key.
func (c *realCluster) mustInstallAdministrators(threshold int, initialize bool) {
	c.t.Helper()
	keys, err := c.workstationDir().SigKeys()
	if err != nil {
		c.t.Fatal(err)
	}
	var keyNums []string
	for _, key := range keys {
		keyNums = append(keyNums, strconv.Itoa(key.KeyNum))
	}
	flags := []string{"--signature-threshold", strconv.Itoa(threshold), "--revocation-threshold", "1", "--keynum", strings.Join(keyNums, ",")}
	if initialize {
		c.mustRun("", append([]string{"tke", "auto-init", "--administrators", strconv.Itoa(len(keys)), "--yes", "--all-administrators-must-sign"}, flags...)...)
	} else {
		for _, keyNum := range keyNums {
			c.mustRun("", "tke", "cryptounit-admin-add", "--administrator", keyNum)
		}
		c.mustRun("", append([]string{"tke", "cryptounit-thrhld-set"}, flags...)...)
	}
	c.mustRun("", "tke", "sigkey-sel", "--keynum", strings.Join(keyNums, ","))
	c.orders = nil
}

// Propose implements admin.Proposer.
func (c *realCluster) Propose(ctx context.Context, command fsm.Command) (fsm.Result, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	result, err := c.Nodes[0].Propose(ctx, command)
	if err != nil {
		return result, err
	}
	switch command := command.(type) {
	case *fsm.SubmitOrder:
		signed, _ := order.DecodeSignedOrder(command.Order) // the state has accepted it
		o, _ := signed.Decode()
		c.orders = append(c.orders, o)
		if o.Suite == order.SuiteRSA { // on a busy machine, the units' RSA keys take longer than a request may
			var working sync.WaitGroup
			working.Go(func() {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.work()
			})
			c.t.Cleanup(working.Wait)
			return result, nil
		}
	case *fsm.SubmitApproval:
		signed, _ := order.DecodeSignedApproval(command.Approval)
		a, _ := order.DecodeApproval(signed.Approval)
		c.approvals = append(c.approvals, a)
	}
	c.work()
	return result, nil
}

// LoadPart implements admin.Units.
func (c *realCluster) LoadPart(ctx context.Context, number uint32, der []byte) (reply []byte, loaded bool, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.beforePart != nil {
		if err := c.beforePart(number); err != nil {
			return nil, false, err
		}
	}
	reply, loaded, err = c.Units.LoadPart(ctx, number, der)
	if err == nil {
		c.parts++
	}
	c.work()
	return reply, loaded, err
}

// Zeroize implements admin.Units.
func (c *realCluster) Zeroize(ctx context.Context, number uint32, approval []byte, masterKey string) ([]byte, error) {
	if pattern := c.pattern(); c.countHolders() == 1 && masterKey != pattern.String() {
		return nil, fmt.Errorf("crypto unit %d: %w", number, admin.ErrLastMasterKeyCopy)
	}
	return c.Units.Zeroize(ctx, number, approval, masterKey)
}

// countHolders returns how many crypto units have the current master key.
func (c *realCluster) countHolders() (n int) {
	for node := range c.Nodes {
		if c.registers(node).CurrentPattern == c.pattern() {
			n++
		}
	}
	return n
}

func (c *realCluster) identity(node int) string { return c.Nodes[node].Unit.Status().Identity.String() }

// administratorsOf returns the encoded administrators of a unit.
func (c *realCluster) administratorsOf(node int) string {
	c.t.Helper()
	signed, err := c.Nodes[node].Unit.Report()
	require.NoError(c.t, err)
	statement, err := order.DecodeStatement(signed.Statement)
	require.NoError(c.t, err)
	return string(statement.Report.Administrators)
}

func (c *realCluster) currentAdministrators() order.Administrators {
	return *mustDecodeAdministrators([]byte(c.administratorsOf(0)))
}

// work lets the cluster do all that it can.
func (c *realCluster) work() {
	c.Work(func(r fsm.Rotation) bool { return r.State.String() == c.stopAt })
}

// resume lets the order leave the state in stopAt.
func (c *realCluster) resume() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.stopAt = ""
	c.work()
}

// pattern returns the verification pattern of the current master key.
func (c *realCluster) pattern() masterkey.Pattern {
	view := c.View()
	defer view.Close()
	return view.Cluster().Pattern
}

func (c *realCluster) registers(node int) masterkey.Registers {
	return c.Nodes[node].Unit.Status().Registers
}

func (c *realCluster) checkRegisters(state masterkey.NewRegisterState, pattern masterkey.Pattern) {
	c.t.Helper()
	for node, n := range c.Nodes {
		if r := c.registers(node); r.New != state || r.NewPattern != pattern {
			c.t.Errorf("crypto unit %d: %v %v, want %v %v", n.Number, r.New, r.NewPattern, state, pattern)
		}
	}
}
