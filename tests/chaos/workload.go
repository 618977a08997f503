//go:build linux

package main

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/api/client"
)

// The size of the workload.
const (
	callerCount = 9    // clients that make calls at the same time
	maxKeys     = 1200 // clients stop creating keys when there are so many, except while they only write
	bucketSize  = 16   // keys with the same name prefix, which a client lists with one call
	callTimeout = 4 * time.Second
)

// workload has the clients of the operational nodes. They create, use, list and delete keys.
type workload struct {
	clients   [operational]*kp.Client
	addresses []string // of these clients
	history   *history
	keys      *keys

	vaultCallers []*vaultCaller // one for each operational node
	kmipCallers  []*kmipCaller  // likewise
	restrictions restrictions
	fullDisks    fullDisks
	acknowledged changes // the creations and deletions of keys that have succeeded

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
	l := &workload{history: h, keys: &keys{byName: map[string]*key{}}, answeredWrites: make(chan time.Time, 1), failures: make(chan error, 1)}
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: authorities, MinVersion: tls.VersionTLS13}, MaxIdleConnsPerHost: 4 * callerCount}
	http.DefaultTransport = transport // the Key Protect client uses it to get tokens
	for number, n := range c.nodes[:operational] {
		kms, err := client.NewKMS(client.KMSConfig{Config: c.ClientConfig(n.Node), APIKey: c.APIKey, Instance: c.Instance})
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

// verify checks all keys. Deleted keys must still be deleted, and all other keys must unwrap what
// they have wrapped. It returns the number of keys, and a description of each lost key.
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

// caller makes calls with IBM's Key Protect client, one after the other, and records them in the
// history.
type caller struct {
	workload   *workload
	client     *kp.Client
	number     int
	random     *rand.Rand
	unanswered bool  // the last call got no answer
	refusal    error // a node has refused a call because of a rotation
}

// randomCall makes a random call with a random key.
func (c *caller) randomCall(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	keys, writesOnly := c.workload.keys, c.workload.writesOnly.Load()
	k, p := keys.random(c.random), c.random.IntN(100)
	if last := c.workload.lastChanged.Load(); last != nil && p >= 40 && p%2 == 0 && !writesOnly {
		k = last
	}
	switch {
	case k == nil, p < 30 && keys.count() < maxKeys, writesOnly && p < 60:
		c.create(ctx)
	case p < 40, writesOnly:
		c.remove(ctx, k)
	case p < 50:
		c.list(ctx, k.bucket(), c.workload.keys.inBucket(k.bucket())...)
	case p < 70:
		c.wrap(ctx, k)
	default:
		c.unwrap(ctx, k)
	}
}

func (c *caller) create(ctx context.Context) {
	k := c.workload.keys.newKey()
	began, at := c.workload.history.now(), time.Now()
	made, answer := c.client.CreateRootKey(ctx, k.name, nil)
	result, err := c.classify(answer)
	if err != nil {
		c.workload.fail("creating %s: %w", k.name, err)
		return
	}
	if result == rejected {
		c.refusal = answer // a new key conflicts with no other call
		c.workload.keys.discard(k)
		return
	}
	c.workload.history.record(c.number, k.name, began, create, result)
	if result == succeeded {
		c.workload.reportWrite(at)
		c.workload.keys.markCreated(k, made.ID)
		c.workload.acknowledged.add("keys.create", made.ID)
		c.wrap(ctx, k)
		c.workload.lastChanged.Store(k)
	}
}

func (c *caller) remove(ctx context.Context, k *key) {
	c.workload.keys.markDeleteSent(k)
	c.workload.lastChanged.Store(k)
	began, at := c.workload.history.now(), time.Now()
	_, err := c.client.DeleteKey(ctx, k.id, kp.ReturnMinimal)
	result, err := c.classify(err)
	if err != nil {
		c.workload.fail("deleting %s: %w", k.name, err)
		return
	}
	if result == rejected {
		return
	}
	c.workload.history.record(c.number, k.name, began, remove, result)
	if result == succeeded {
		c.workload.reportWrite(at)
		c.workload.acknowledged.add("keys.delete", k.id)
	}
	if result == succeeded || result == keyIsDeleted {
		c.workload.keys.markDeleted(k)
	}
}

// list searches for keys, and records for each of names whether it is in the list.
func (c *caller) list(ctx context.Context, search string, names ...string) {
	began, limit := c.workload.history.now(), uint32(4*bucketSize)
	answer, err := c.client.ListKeys(ctx, &kp.ListKeysOptions{Search: &search, Limit: &limit})
	if result, err := c.classify(err); result != succeeded {
		if err != nil {
			c.workload.fail("listing %s: %w", search, err)
		}
		return
	}
	listed := map[string]string{}
	for _, k := range answer.Keys {
		listed[k.Name] = k.ID
	}
	for _, name := range names {
		id, there := listed[name]
		if there {
			c.workload.keys.markFound(name, id)
			c.workload.history.record(c.number, name, began, list, succeeded)
		} else {
			c.workload.history.record(c.number, name, began, list, keyNotFound)
		}
	}
}

func (c *caller) wrap(ctx context.Context, k *key) observation {
	data := make([]byte, 32)
	cryptorand.Read(data)
	data = []byte(base64.StdEncoding.EncodeToString(data)) // the Key Protect client expects base64
	began := c.workload.history.now()
	wrapped, err := c.client.Wrap(ctx, k.id, data, nil)
	result, err := c.classify(err)
	if err != nil {
		c.workload.fail("wrapping under %s: %w", k.name, err)
		return result
	}
	c.workload.history.record(c.number, k.name, began, use, result)
	if result == succeeded {
		c.workload.keys.saveWrapped(k, data, wrapped)
	}
	return result
}

func (c *caller) unwrap(ctx context.Context, k *key) {
	data, wrapped := c.workload.keys.savedWrapped(k)
	if wrapped == nil {
		c.wrap(ctx, k)
		return
	}
	if _, err := c.unwrapAndCompare(ctx, k, data, wrapped); err != nil {
		c.workload.fail("unwrapping under %s: %w", k.name, err)
	}
}

// unwrapAndCompare unwraps a data key, and returns an error if the result is not the original data
// key.
func (c *caller) unwrapAndCompare(ctx context.Context, k *key, data, wrapped []byte) (observation, error) {
	began := c.workload.history.now()
	got, err := c.client.Unwrap(ctx, k.id, wrapped, nil)
	result, err := c.classify(err)
	if err != nil {
		return result, err
	}
	c.workload.history.record(c.number, k.name, began, use, result)
	if result == succeeded && !bytes.Equal(got, data) {
		return result, errors.New("the key unwraps to another data key than it wrapped")
	}
	return result, nil
}

// verifyKey checks that a key unwraps what it has wrapped, or that a client has sent a request to
// delete it.
func (c *caller) verifyKey(ctx context.Context, k *key) error {
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	for {
		data, wrapped := c.workload.keys.savedWrapped(k)
		call, cancel := context.WithTimeout(ctx, callTimeout)
		var result observation
		var err error
		switch {
		case k.id == "":
			// Its creation got no answer, so the key may exist or not. A round leaves thousands of
			// such keys, and only an exact search does not read all keys.
			c.list(call, "exact:"+k.name, k.name)
			cancel()
			return nil
		case wrapped == nil:
			result = c.wrap(call, k)
		default:
			result, err = c.unwrapAndCompare(call, k, data, wrapped)
		}
		cancel()
		switch {
		case err != nil:
			return err
		case result == keyIsDeleted && c.workload.keys.wasDeleteSent(k):
			c.workload.keys.markDeleted(k)
			return nil
		case result == keyIsDeleted:
			return errors.New("the key is deleted, but no client has deleted it")
		case result == keyNotFound:
			return errors.New("the cluster does not have the key")
		case result == succeeded:
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no answer within %v", recoveryTimeout)
		case <-again.C:
		}
	}
}

// rejected is the result of a call that a node rejected for a reason that does not show the state
// of the key. The call has changed nothing.
const rejected observation = 255

// classify returns what the error of a call says about the key. If no client should ever get this
// answer, classify also returns the error.
func (c *caller) classify(err error) (observation, error) {
	c.unanswered = false
	var answer *kp.Error
	switch {
	case err == nil:
		return succeeded, nil
	case !errors.As(err, &answer):
		c.unanswered = true
		return outcomeUnknown, nil // the connection failed before the answer
	}
	code := string(answer.BodyContent)
	switch {
	case answer.StatusCode == http.StatusGone, strings.Contains(code, "KEY_DELETED_ERR"), strings.Contains(code, "KEY_ACTION_INVALID_STATE_ERR"):
		return keyIsDeleted, nil
	case strings.Contains(code, "KEY_NOT_FOUND_ERR"):
		return keyNotFound, nil
	case strings.Contains(code, "MASTER_KEY_ROTATION_IN_PROGRESS"):
		c.refusal = err
		return rejected, nil
	case strings.Contains(code, "CONFLICT_ERR"):
		return rejected, nil // this call has changed nothing
	case answer.StatusCode >= http.StatusInternalServerError:
		return outcomeUnknown, nil
	}
	return outcomeUnknown, err
}
