package kmip_test

import (
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/harness"
)

var manyObjects = flag.Int("objects", 100_000, "objects in the larger cluster for Locate")

const callers, turns, fewObjects = 16, 5, 1000

// A target is a server, and a client that it knows.
type target struct {
	t       *testing.T
	address string
	config  *tls.Config
}

// newTarget uses the best TLS that PyKMIP's server has.
func newTarget(t *testing.T, c *harness.Cluster, address string, as kmipclient.Identity) target {
	return target{t, address, &tls.Config{
		RootCAs: authoritiesOf(c), Certificates: []tls.Certificate{as.Certificate},
		MinVersion: tls.VersionTLS12, MaxVersion: tls.VersionTLS12, CipherSuites: []uint16{tls.TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256},
	}}
}

func (to target) connect(count int) (all []*kmipclient.Conn) {
	for range count {
		conn := must(tls.Dial("tcp", to.address, to.config))
		to.t.Cleanup(func() { _ = conn.Close() })
		all = append(all, &kmipclient.Conn{Conn: conn, Minor: 2, Timeout: time.Minute})
	}
	return all
}

// onEach calls f on each connection at the same time, until it returns false.
func onEach(connections []*kmipclient.Conn, f func(*kmipclient.Conn) bool) {
	var group sync.WaitGroup
	failures := make([]error, len(connections))
	for i, conn := range connections {
		group.Go(func() {
			failures[i] = attempt(func() {
				for more := true; more; {
					more = f(conn)
				}
			})
		})
	}
	group.Wait()
	check.NoError(errors.Join(failures...))
}

// A load returns how many operations a second the server has done in one turn.
type load func() float64

func (to target) newLoad(operation func(*kmipclient.Conn)) load {
	connections := to.connect(callers)
	return func() float64 {
		var count atomic.Int64
		began := time.Now()
		onEach(connections, func(conn *kmipclient.Conn) bool {
			operation(conn)
			count.Add(1)
			return time.Since(began) < time.Second
		})
		return float64(count.Load()) / time.Since(began).Seconds()
	}
}

// medianRatio runs two loads in turns, and returns how many times as fast the first one is. format
// takes both rates.
func medianRatio(t *testing.T, format string, first, second load) float64 {
	first() // fills the caches
	second()
	var ratios []float64
	for range turns {
		a, b := first(), second()
		t.Logf(format, a, b)
		ratios = append(ratios, a/b)
	}
	slices.Sort(ratios)
	return ratios[turns/2]
}

// compareGet gets one key from a follower, and from PyKMIP's server. Both log each operation.
func (s *suite) compareGet(t *testing.T) {
	c := s.cluster
	c.TransferLeadership(firstLeader)
	identity := c.NewKMIPAdapter("speed")
	gets := func(to target) load {
		id := must(to.connect(1)[0].Do(kmip.Create, kmipclient.NewAESKey(encrypts)...)).Field(ttlv.UniqueIdentifier)
		return to.newLoad(func(conn *kmipclient.Conn) { check.Len(kmipclient.Material(must(conn.Do(kmip.Get, id))), 32) })
	}
	theirs := startPyKMIPServer(t, c, identity)
	ratio := medianRatio(t, "Gets a second: Tumbler %.0f, PyKMIP %.0f", gets(newTarget(t, c, c.Node(calledNode).KMIPAddress(), identity)), gets(theirs))
	t.Logf("median: Tumbler is %.1f times as fast as PyKMIP's server", ratio)
	assert.GreaterOrEqual(t, ratio, 10.0)
}

// startPyKMIPServer starts a server with the certificate of a node.
func startPyKMIPServer(t *testing.T, c *harness.Cluster, client kmipclient.Identity) target {
	port, dir := must(harness.FreeBasePort(1))+10, t.TempDir()
	c.ReplaceFile("speed.pem", client.PEM)
	c.ReplaceFile("pykmip-server.conf", fmt.Sprintf(`[server]
hostname=127.0.0.1
port=%d
certificate_path=%s
key_path=%s
ca_path=%s
auth_suite=TLS1.2
enable_tls_client_auth=False
logging_level=INFO
policy_path=%[5]s/policies
database_path=%[5]s/objects.db
`, port, c.Path("pki/node-1.pem"), c.Path("pki/node-1.key"), c.Path("speed.pem"), dir))
	check.NoError(os.Mkdir(filepath.Join(dir, "policies"), 0o700))
	process := daemon.Start(t, command(dir, "pykmip-server", "-f", c.Path("pykmip-server.conf"), "-l", filepath.Join(dir, "log")))
	server := newTarget(t, c, fmt.Sprint("localhost:", port), client)
	process.WaitFor(t, func() error { return attempt(func() { server.connect(1) }) })
	return server
}

// compareLocate looks for random names in two clusters, of which one has many more objects.
func compareLocate(t *testing.T) {
	format := fmt.Sprintf("Locates a second: %%.0f with %d objects, %%.0f with %d", fewObjects, *manyObjects)
	ratio := medianRatio(t, format, locates(t, fewObjects), locates(t, *manyObjects))
	t.Logf("median: Locate takes %.2f times as long with %d objects", ratio, *manyObjects)
	assert.LessOrEqual(t, ratio, 2.0)
}

// locates fills a new cluster with keys.
func locates(t *testing.T, objects int) load {
	const fillers, batchSize = 64, 20
	c := harness.NewCluster(t, 1, 1, harness.WithKMIP)
	to := newTarget(t, c, c.Node(1).KMIPAddress(), c.NewKMIPAdapter("speed"))
	name := func(n int) ttlv.Item { return kmipclient.Name(fmt.Sprint("volume-", n)) }
	ids, began := make([]string, objects), time.Now()
	var next atomic.Int64
	onEach(to.connect(fillers), func(conn *kmipclient.Conn) bool {
		first := int(next.Add(batchSize)) - batchSize
		var items []ttlv.Item
		for n := first; n < min(first+batchSize, objects); n++ {
			items = append(items, kmipclient.Item(kmip.Create, kmipclient.NewAESKey(name(n))...))
		}
		if items == nil {
			return false
		}
		for i, result := range must(conn.Exchange(kmipclient.Message(conn.Minor, items...).Encode())).Fields(ttlv.BatchItem) {
			ids[first+i] = must(kmipclient.Result(result)).Field(ttlv.UniqueIdentifier).Text()
		}
		return true
	})
	t.Logf("created %d keys in %.0f s", objects, time.Since(began).Seconds())
	return to.newLoad(func(conn *kmipclient.Conn) {
		n := rand.IntN(objects)
		found := must(conn.Do(kmip.Locate, name(n))).Items
		check.True(len(found) == 1 && found[0].Text() == ids[n])
	})
}
