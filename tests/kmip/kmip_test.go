// Package kmip_test runs clients of KMIP against a cluster of five nodes: real ones, and replays of
// those that Debian lacks. Each runs on a quiet cluster, and during a rotation with the policy
// online in which the leader is killed. The long form adds the policy restricted, and measures Get
// and Locate.
//
// `make kmip` runs the long form. ONLY can be quiet, quiet/rook, online, restricted, get or locate.
package kmip_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

// Most clients know one address, so they call a node that is never killed.
const firstLeader, calledNode = 1, 3

func TestKMIP(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	need.Programs(t, "pykmip-server", "radosgw", "ceph-mon", "ceph-osd")
	c := harness.NewCluster(t, 3, 2, harness.WithProgram(harness.ProgramLikeRelease(t)), harness.WithKMIP, harness.Configuration("keys: {enable_after: 1ms}"))
	s := &suite{t: t, cluster: c}
	gateway := sync.OnceValue(s.startCeph)
	programs := append(s.replays(),
		newProgram("pykmip", s.setUpPyKMIP), newProgram("openbao", s.setUpOpenBao), newProgram("ceph-rgw", func() use { return gateway().use }))
	c.TransferLeadership(firstLeader)

	c.Sub("quiet", func(t *testing.T) {
		for _, p := range programs {
			t.Run(p.name, func(t *testing.T) { require.NoError(t, errors.Join(p.run(), p.openAll())) })
		}
		t.Run("ceph-rgw-disabled", func(t *testing.T) { require.NoError(t, attempt(func() { gateway().needsRootKey() })) })
	})
	c.Sub("online", func(t *testing.T) { runInRotation(t, c, "online", programs) })
	c.Sub("restricted", func(t *testing.T) {
		level.Long(t)
		runInRotation(t, c, "restricted", programs)
	})
	c.Sub("get", func(t *testing.T) {
		level.Long(t)
		require.NoError(t, attempt(func() { s.compareGet(t) }))
	})
	c.Sub("locate", func(t *testing.T) {
		level.Long(t)
		require.NoError(t, attempt(func() { compareLocate(t) }))
	})
}

// suite starts what several subtests share.
type suite struct {
	t       *testing.T // the whole test
	cluster *harness.Cluster
}

// check is for the assertions of clients, which run outside the goroutine of their test. A failure
// is a panic, which attempt returns.
var check = require.New(panicking{})

type panicking struct{}

func (panicking) Errorf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }
func (panicking) FailNow()                          {}

func must[T any](value T, err error) T {
	check.NoError(err)
	return value
}

func attempt(f func()) (err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("%v", cause)
		}
	}()
	f()
	return nil
}

// A use stores something as a client does. Its result reads that again, and compares it.
type use func() (open func())

// A program is a real client, or a replay. It is set up at its first run.
type program struct {
	name   string
	use    func() use
	stored []func()

	begun, ended atomic.Int64 // runs
}

func newProgram(name string, setUp func() use) *program {
	return &program{name: name, use: sync.OnceValue(setUp)}
}

// run stores something, and opens it.
func (p *program) run() error {
	p.begun.Add(1)
	defer p.ended.Add(1)
	return attempt(func() {
		open := p.use()()
		p.stored = append(p.stored, open)
		open()
	})
}

// openAll opens what all runs have stored.
func (p *program) openAll() error {
	return attempt(func() {
		for _, open := range p.stored {
			open()
		}
	})
}

// roundTime is the least time between two runs of a program in a rotation. Without it the gateway
// would store thousands of objects.
var roundTime = level.Pick(2*time.Second, time.Second/4)

// runInRotation runs the programs again and again, from the rewrap of a rotation to its end. Each
// has a whole run before the leader is killed, and one while that node is down.
func runInRotation(t *testing.T, c *harness.Cluster, policy string, programs []*program) {
	for _, p := range programs {
		if len(p.stored) == 0 {
			require.NoError(t, p.run(), p.name)
		}
	}
	all := programs
	if !level.IsLong() { // each run of PyKMIP makes five RSA keys, so it only opens what it has stored
		programs = slices.DeleteFunc(slices.Clone(all), func(p *program) bool { return p.name == "pykmip" })
	}
	keys := c.MustImportKeys(300)
	c.TransferLeadership(firstLeader)
	startSlowRotation(c, policy)

	var group sync.WaitGroup
	var isDone atomic.Bool
	var elections atomic.Int64 // odd from the death of the leader until there is a new one
	stop := func() { isDone.Store(true); group.Wait() }
	defer stop()
	repeat := func(some ...*program) {
		pace := time.Tick(roundTime / time.Duration(len(some)))
		for n := 0; !isDone.Load() && !t.Failed(); n++ {
			<-pace
			p, before := some[n%len(some)], elections.Load()
			err := p.run()
			// A change that was on its way to the dead leader is the one failure that is allowed.
			if metElection := before%2 == 1 || elections.Load() != before; err != nil && metElection && strings.Contains(err.Error(), "may have been done") {
				t.Logf("%s was told that the outcome of a change is unknown", p.name)
			} else {
				assert.NoError(t, err, p.name)
			}
		}
	}
	group.Go(func() { repeat(programs[:len(replays)]...) })
	for _, p := range programs[len(replays):] {
		group.Go(func() { repeat(p) })
	}
	waitForWholeRuns := func() {
		var begun []int64
		for _, p := range programs {
			begun = append(begun, p.begun.Load())
		}
		for i, p := range programs {
			c.WaitFor("a run of "+p.name, func() (bool, string) { return p.ended.Load() > begun[i] || t.Failed(), "" })
		}
		status := c.Rotation()
		require.Contains(t, []string{client.StateRewrapping, client.StateVerifying, client.StateRewrapped}, status.State)
		t.Logf("all have run, and the rotation is %s, with %d of %d keys", status.State, status.Keys.Rewrapped, status.Keys.Total)
	}

	waitForWholeRuns()
	c.TransferLeadership(firstLeader)
	elections.Add(1)
	c.Kill(firstLeader)
	c.Leader()
	elections.Add(1)
	waitForWholeRuns()
	c.Start(firstLeader)
	c.MustRun("tke", "rotation", "throttle", "off")
	c.MustCompleteRotation(keys)
	stop()
	for _, p := range all {
		assert.NoError(t, p.openAll(), p.name)
		t.Logf("%s has stored something %d times so far, and opens it all", p.name, len(p.stored))
	}
}

// startSlowRotation is like the method of the harness, for either policy.
func startSlowRotation(c *harness.Cluster, policy string) {
	var releases []func()
	for _, number := range c.All() {
		releases = append(releases, c.BlockAtFailpoint("before-partition-note", number))
	}
	c.StartRotation("--policy", policy, "--hold")
	c.MustRun("tke", "rotation", "throttle", "1")
	for _, release := range releases {
		release()
	}
	c.WaitRotationState(client.StateRewrapping)
}

// setup is what `tumbler kmip setup` prints.
type setup struct {
	Settings  string
	RootKeyID string `json:"root_key_id"`
	KeyName   string `json:"key_name"`
	Files     struct{ Certificate, Key string }
}

func (s *suite) setUp(program string) (printed setup) {
	out := s.cluster.MustRun("kmip", "setup", program, "--for", program, "--dir", s.cluster.Path(program),
		"--kmip-address", s.cluster.Node(calledNode).KMIPAddress(), "--output", "json")
	check.NoError(json.NewDecoder(strings.NewReader(out[max(strings.Index(out, "{"), 0):])).Decode(&printed), out)
	return printed
}

// command returns a program that runs in dir, and takes no settings from the environment.
func command(dir, name string, args ...string) *exec.Cmd {
	return inDir(dir, exec.Command(name, args...))
}

func inDir(dir string, c *exec.Cmd) *exec.Cmd {
	c.Dir, c.Env = dir, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir}
	return c
}

// outputOf runs a program with an input, and returns its standard output.
func outputOf(c *exec.Cmd, input string) string {
	var log strings.Builder
	c.Stdin, c.Stderr = strings.NewReader(input), &log
	out, err := c.Output()
	check.NoError(err, "%q: %s", c.Args, &log)
	return string(out)
}
