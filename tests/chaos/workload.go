//go:build linux

package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"sync"
	"sync/atomic"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
)

// The size of the workload.
const (
	callerCount = 9    // clients that make calls at the same time
	maxKeys     = 1200 // clients stop creating keys when there are so many, except while they only write
	bucketSize  = 16   // keys with the same name prefix, which a client lists with one call
	callTimeout = 4 * time.Second
)

// workload has the clients of the operational nodes. They create, use, list, rotate, disable and
// delete keys.
type workload struct {
	clients   [operational]*kp.Client
	addresses []string // of these clients
	history   *history
	keys      *keys

	vaultCallers []*vaultCaller // one for each operational node
	kmipCallers  []*kmipCaller  // likewise
	restrictions restrictions
	fullDisks    fullDisks
	needsLink    bool    // the cluster may refuse calls because its second site does not confirm
	acknowledged changes // the creations and deletions of keys that have succeeded

	rotated, disabled atomic.Int64 // how many of these calls have succeeded

	paused         sync.RWMutex        // clients make calls only with the read lock. Lock it to pause them
	answeredWrites chan time.Time      // when a write started that has succeeded. See waitForWrite
	writesOnly     atomic.Bool         // clients only write, as fast as possible
	lastChanged    atomic.Pointer[key] // the key that was last created or deleted. A node with an old state is most likely wrong about it
	failures       chan error          // the first error that ends the run
}

func newWorkload(ctx context.Context, c *cluster, h *history) (*workload, error) {
	pem, err := os.ReadFile(c.Path("pki/ca.pem"))
	if err != nil {
		return nil, err
	}
	authorities := x509.NewCertPool()
	authorities.AppendCertsFromPEM(pem)
	kp.RetryMax = 0 // no automatic retries: the history must have every request
	l := &workload{history: h, needsLink: c.sites == twoSites, keys: &keys{byName: map[string]*key{}}, answeredWrites: make(chan time.Time, 1), failures: make(chan error, 1)}
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities, MinVersion: tls.VersionTLS13}, MaxIdleConnsPerHost: 4 * callerCount}
	http.DefaultTransport = transport // the Key Protect client uses it to get tokens
	for number, n := range c.nodes[:operational] {
		kms, err := c.newKMS(n)
		if err != nil {
			return nil, err
		}
		l.vaultCallers = append(l.vaultCallers, &vaultCaller{workload: l, kms: kms, number: number})
		l.addresses = append(l.addresses, "https://"+n.Address())
	}
	return l, errors.Join(l.signIn(c), l.createAdapter(ctx, c, authorities))
}

// signIn replaces the published clients. They keep a token until it expires, even if a rotation
// after a break-in has ended it. The clients must be paused.
func (l *workload) signIn(c *cluster) error {
	for i, base := range l.addresses {
		published, err := kp.New(kp.ClientConfig{
			BaseURL: base, TokenURL: base + "/identity/token", APIKey: c.APIKey, InstanceID: c.Instance, Timeout: callTimeout.Seconds(),
		}, http.DefaultTransport)
		if err != nil {
			return err
		}
		l.clients[i] = published
	}
	return nil
}

// run makes calls with all clients until the context ends.
func (l *workload) run(ctx context.Context, seed uint64) {
	var group sync.WaitGroup
	for number := range callerCount {
		c := &caller{workload: l, number: number, random: rand.New(rand.NewPCG(seed, uint64(number)))}
		group.Go(func() {
			for ctx.Err() == nil {
				l.paused.RLock()
				restricted := l.restrictions.watch()
				c.client, c.refusal = l.clients[number%len(l.clients)], nil
				c.randomCall(ctx)
				if c.refusal != nil && !restricted() {
					l.fail("a call was refused under the policy online: %w", c.refusal)
				}
				l.paused.RUnlock()
				c.pauseBetweenCalls(ctx)
			}
		})
	}
	for _, c := range l.vaultCallers {
		group.Go(func() { c.run(ctx, rand.New(rand.NewPCG(seed, uint64(callerCount+c.number)))) })
	}
	for number, c := range l.kmipCallers {
		group.Go(func() { c.run(ctx, rand.New(rand.NewPCG(seed, uint64(callerCount+operational+number)))) })
	}
	group.Wait()
}

// pauseBetweenCalls waits for a short random time. While clients only write, it waits only after a
// call without an answer.
func (c *caller) pauseBetweenCalls(ctx context.Context) {
	switch writes := c.workload.writesOnly.Load(); {
	case !writes:
		sleep(ctx, time.Duration(c.random.IntN(60))*time.Millisecond)
	case c.unanswered:
		sleep(ctx, 10*time.Millisecond)
	}
}

// reportWrite sends the start time of a successful write to waitForWrite.
func (l *workload) reportWrite(began time.Time) {
	select {
	case l.answeredWrites <- began:
	default:
	}
}

// fail ends the run with an error. A caller uses it when a node gives an answer that is wrong in
// any state of the cluster.
func (l *workload) fail(format string, args ...any) {
	select {
	case l.failures <- fmt.Errorf(format, args...):
	default:
	}
}

// forget removes the history of keys that were removed. The clients must be paused.
func (l *workload) forget(names []string) {
	l.history.forget(names)
	l.lastChanged.Store(nil) // it may be one of these keys, and a call with it would begin a history without its creation
}

// verify checks all keys. Those that no client has deleted or disabled must unwrap what they
// have wrapped. It returns the number of keys, and a description of each lost key.
func (l *workload) verify(ctx context.Context) (count int, lost []string) {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	all := l.keys.all()
	var next atomic.Int64
	var mu sync.Mutex
	var group sync.WaitGroup
	for number := range callerCount {
		c := &caller{workload: l, client: l.clients[number%len(l.clients)], number: callerCount + number}
		group.Go(func() {
			for i := int(next.Add(1)) - 1; i < len(all); i = int(next.Add(1)) - 1 {
				if err := c.verifyKey(ctx, all[i]); err != nil {
					mu.Lock()
					lost = append(lost, fmt.Sprintf("%s: %v", all[i].name, err))
					mu.Unlock()
				}
			}
		})
	}
	group.Wait()
	return len(all), lost
}
