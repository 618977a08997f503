// Package conformance_test calls a cluster of five nodes with the clients of the published service,
// and as the programs of docs/use/programs do. The checks run on a quiet cluster, and again while
// the master key is rotated and the leader is killed: all in the long form, and those of the
// clients for Go and Node.js in the short one. No check repeats a call that has failed: only the
// clients do.
//
// `make conformance` runs the long form, and prints a line for each check.
// `make conformance ONLY=quiet/go-client/Wrap` runs some. The nodes run the build with smart cards,
// since one keystore is a PKCS #11 token.
package conformance_test

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

const (
	firstLeader, spareLeader, calledNode = 1, 2, 3 // the operational nodes

	concurrentChecks = 8

	// In this configuration a month of a rotation policy lasts a second, and 127.0.0.2 is a public
	// address.
	shortTimes = `keys: {enable_after: 1ms, restore_after: 1ms, purge_after: 1ms, destroy_after: 1ms, policy_month: 1s, private_networks: [127.0.0.1/32]}`
)

func TestConformance(t *testing.T) {
	level.CI(t)
	level.Alone(t)
	need.Programs(t, "curl", "jq", "node", "openssl")
	need.Files(t, "node_modules/@ibm-cloud/ibm-key-protect")
	keystores := fmt.Sprintf("\nkeystores: {plain_http_on_loopback: true, pkcs11_modules: {%s: %q}}", tokenModule, softhsm.New(t, tokenLabel).Module)
	c := harness.NewCluster(t, 3, 2, harness.Configuration(shortTimes+keystores))
	http.DefaultTransport = c.Transport() // the published Go client gets its tokens through it
	kp.RetryWaitMax = time.Second
	s := &suite{cluster: c, admin: c.Admin(calledNode)}
	s.secondAPIKey = s.newEnv(t).newAPIKey("Manager", "KeyPurge")
	clients := slices.Concat(goClientChecks(t), nodeClientChecks(t))
	checks := slices.Concat(clients, integrationChecks(t), exampleChecks(t), programChecks(t), ukoChecks(t, s.newEnv(t)))
	checks = append(checks, transitChecks(t)...)
	checks = append(checks, kubernetesChecks(t)...)
	keys := c.MustImportKeys(100)
	c.TransferLeadership(firstLeader)
	defer func() { fmt.Printf("conformance: %d checks passed, %d failed\n", s.passed, s.failed) }()

	c.Sub("quiet", func(t *testing.T) {
		s.pass(t, checks, func(*env) func() string { return func() string { return "" } }, func() {})
		if leader := c.Leader(); leader != firstLeader && level.IsLong() { // a busy machine can cause an election
			t.Errorf("node %d leads now, so the checks may have called the leader", leader)
		}
	})
	c.Sub("rotating", func(t *testing.T) {
		c.StartSlowRotation()
		s.pass(t, level.Pick(clients, checks), s.watchRotation, func() { s.killLeader(t) })
		s.completeRotation(t)
		c.MustHaveMasterKey(c.Rotation().PatternAfter)
		c.MustVerifyReceipt()
		keys.MustUnwrapAll()
		c.MustHaveEqualDigests()
		fmt.Println("the rotation is complete, its receipt is valid, and all five nodes have the same state")
	})
}

// suite runs checks, and counts them.
type suite struct {
	cluster      *harness.Cluster
	admin        *client.Client
	secondAPIKey string

	started, running, kills atomic.Int64
	passed, failed          int
}

func (s *suite) newEnv(t *testing.T) *env {
	c := s.cluster
	e := &env{
		T: t, cluster: c, node: calledNode, url: "https://" + c.Node(calledNode).Address(), ca: c.Path("pki/ca.pem"),
		instance: c.Instance, apiKey: c.APIKey, prefix: fmt.Sprintf("c%04d-", s.started.Add(1)), ctx: context.WithoutCancel(t.Context()),
	}
	e.kp, e.second = e.client(e.apiKey), e.client(s.secondAPIKey)
	return e
}

// run runs a check as a subtest, and reports whether it has passed. A panic ends only this check.
func (s *suite) run(t *testing.T, name string, run func(*env)) bool {
	return t.Run(name, func(t *testing.T) {
		s.running.Add(1)
		defer s.running.Add(-1)
		defer func() {
			if cause := recover(); cause != nil {
				t.Errorf("%v\n%s", cause, debug.Stack())
			}
		}()
		run(s.newEnv(t))
	})
}

// pass runs each check once, and prints a line for it. The order is random, so that other checks
// meet the disturbance in each run. pass calls watch before each check, and its result afterwards,
// for a remark. It calls disturb when a third of the checks has begun.
func (s *suite) pass(t *testing.T, checks []check, watch func(*env) func() string, disturb func()) {
	lines := make([]string, len(checks))
	run := func(i int) {
		var remark string
		var began time.Time
		passed := s.run(t, checks[i].name, func(e *env) {
			if checks[i].long {
				level.Long(e)
			}
			began = time.Now()
			end := watch(e)
			checks[i].run(e)
			remark = end()
		})
		if !began.IsZero() { // the flag -run has selected it
			verdict := map[bool]string{true: "ok", false: "FAIL"}[passed]
			lines[i] = fmt.Sprintf("%-4s %-8s %-60s %5.1fs %s", verdict, strings.TrimPrefix(t.Name(), "TestConformance/"), checks[i].name, time.Since(began).Seconds(), remark)
		}
	}
	defer s.report(lines)

	together := slices.DeleteFunc(rand.Perm(len(checks)), func(i int) bool { return checks[i].alone })
	var next atomic.Int64
	var group sync.WaitGroup
	defer group.Wait() // if disturb ends the test
	third := make(chan struct{})
	for range concurrentChecks {
		group.Go(func() {
			for n := int(next.Add(1)) - 1; n < len(together); n = int(next.Add(1)) - 1 {
				if n == len(together)/3 {
					close(third)
				}
				run(together[n])
			}
		})
	}
	<-third
	disturb()
	group.Wait()
	for i := range checks {
		if checks[i].alone {
			run(i)
		}
	}
}

func (s *suite) report(lines []string) {
	for _, line := range lines {
		switch {
		case line == "":
			continue
		case strings.HasPrefix(line, "ok"):
			s.passed++
		default:
			s.failed++
		}
		fmt.Println(strings.TrimSpace(line))
	}
}
