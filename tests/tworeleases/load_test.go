package tworeleases_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/kms"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/harness"
)

const (
	// callInterval is the time between two writes of one kind on one node.
	callInterval = 200 * time.Millisecond
	// maxUnchecked is how many writes may wait for their check. Without a limit, a slow machine
	// would make more and more work for itself.
	maxUnchecked = 600
)

// A caller calls one operational node.
type caller struct {
	node    uint32
	keys    *client.KMS
	grep11  *moduleclient.Caller
	session *wire.Session // with a PKCS #11 token
	http    *http.Client
	transit string // URL of the transit interface
	apiKey  string
}

// A check uses a key that a node has acknowledged, and compares the result with the first one.
type check func(context.Context, *caller) error

// writes has the kinds of calls. Each makes a key, and uses it.
var writes = map[string]func(context.Context, *caller) (check, error){
	"root key": writeRootKey, "transit key": writeTransitKey, "GREP11 keys": writeGREP11Keys,
}

// load makes writes of every kind on each operational node, until it is stopped. Calls may fail
// while a node restarts, but a write that was acknowledged must stay.
type load struct {
	cluster *harness.Cluster
	callers []*caller
	stop    func()

	mu           sync.Mutex
	acknowledged []check
	checked      int              // how many of them mustHaveWrites has checked
	pending      map[string]error // the last error of the calls for which waitForEveryCall waits
}

func startLoad(t *testing.T, c *harness.Cluster) *load {
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	l := &load{cluster: c, stop: func() { cancel(); running.Wait() }}
	session := newToken(t, c.GREP11(1), "load")
	t.Cleanup(l.stop)
	for _, number := range c.Operational() {
		one := &caller{
			node: number, keys: c.KMS(number), grep11: c.GREP11(number), session: session, apiKey: c.APIKey,
			http: &http.Client{Transport: c.Transport()}, transit: "https://" + c.Node(number).Address() + "/v1/transit/",
		}
		l.callers = append(l.callers, one)
		for kind := range writes {
			running.Go(func() { l.run(ctx, one, kind) })
		}
	}
	return l
}

func (c *caller) describe(kind string) string { return fmt.Sprintf("%s on node %d", kind, c.node) }

func (l *load) run(ctx context.Context, c *caller, kind string) {
	ticker := time.NewTicker(callInterval)
	defer ticker.Stop()
	for name := c.describe(kind); ctx.Err() == nil; <-ticker.C {
		l.mu.Lock()
		_, awaited := l.pending[name]
		isAhead := len(l.acknowledged)-l.checked >= maxUnchecked
		l.mu.Unlock()
		if isAhead && !awaited {
			continue
		}
		check, err := writes[kind](ctx, c)
		l.mu.Lock()
		if check != nil {
			l.acknowledged = append(l.acknowledged, check)
		}
		if awaited {
			if l.pending[name] = err; err == nil {
				delete(l.pending, name)
			}
		}
		l.mu.Unlock()
	}
}

// waitForEveryCall waits until each node has served a new write of each kind.
func (l *load) waitForEveryCall(t *testing.T) {
	t.Helper()
	l.mu.Lock()
	l.pending = map[string]error{}
	for _, c := range l.callers {
		for kind := range writes {
			l.pending[c.describe(kind)] = nil
		}
	}
	l.mu.Unlock()
	l.cluster.WaitFor("every kind of call to succeed", func() (bool, string) {
		l.mu.Lock()
		defer l.mu.Unlock()
		return len(l.pending) == 0, fmt.Sprint(l.pending)
	})
}

// mustHaveWrites checks the acknowledged writes from an index on, each on every operational node.
func (l *load) mustHaveWrites(t *testing.T, from int) {
	t.Helper()
	l.mu.Lock()
	checks := slices.Clone(l.acknowledged[from:])
	l.mu.Unlock()
	group, ctx := errgroup.WithContext(t.Context())
	group.SetLimit(4)
	for _, check := range checks {
		for _, c := range l.callers {
			group.Go(func() error {
				if err := check.patiently(ctx, c); err != nil {
					return fmt.Errorf("node %d: %w", c.node, err)
				}
				return nil
			})
		}
	}
	if err := group.Wait(); err != nil {
		t.Fatalf("an acknowledged write is lost or has changed: %v", err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.checked = from + len(checks)
	t.Logf("checked %d acknowledged writes", len(checks))
}

// patiently repeats a check that gets no result, since an election may come at any time. A key that
// is lost fails each attempt.
func (check check) patiently(ctx context.Context, c *caller) error {
	retry, deadline := time.NewTicker(time.Second), time.Now().Add(20*time.Second)
	defer retry.Stop()
	for ; ; <-retry.C {
		if err := check(ctx, c); err == nil || errors.Is(err, errWrongResult) || ctx.Err() != nil || time.Now().After(deadline) {
			return err
		}
	}
}

var errWrongResult = errors.New("wrong result")

// equal returns err, or an error if the results differ.
func equal(what string, got, want []byte, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	if len(want) == 0 || !bytes.Equal(got, want) {
		return fmt.Errorf("%s: %w %x, want %x", what, errWrongResult, got, want)
	}
	return nil
}

func writeRootKey(ctx context.Context, c *caller) (check, error) {
	key, err := c.keys.Create(ctx, client.CreateKeyRequest{Name: "load"})
	if err != nil {
		return nil, err
	}
	secret := []byte(rand.Text())
	wrapped, err := c.keys.Wrap(ctx, key.ID, secret)
	if err != nil { // the key was acknowledged all the same
		return func(ctx context.Context, c *caller) error {
			_, err := c.keys.Wrap(ctx, key.ID, secret)
			return err
		}, err
	}
	unwrap := func(ctx context.Context, c *caller) error {
		opened, err := c.keys.Unwrap(ctx, key.ID, wrapped.Ciphertext)
		return equal("unwrapping with key "+key.ID, opened.Plaintext, secret, err)
	}
	return unwrap, unwrap(ctx, c)
}

// transitData has the fields of requests and answers of the transit interface.
type transitData struct {
	Plaintext  []byte `json:"plaintext,omitempty"`
	Ciphertext string `json:"ciphertext,omitempty"`
}

func (c *caller) callTransit(ctx context.Context, path string, in transitData) (transitData, error) {
	var out struct{ Data transitData }
	body, _ := json.Marshal(in) // bytes and texts always encode
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, c.transit+path, bytes.NewReader(body))
	if err != nil {
		return out.Data, err
	}
	request.Header.Set("X-Vault-Token", c.apiKey)
	answer, err := c.http.Do(request)
	if err != nil {
		return out.Data, err
	}
	defer answer.Body.Close()
	if body, err = io.ReadAll(answer.Body); err != nil || answer.StatusCode == http.StatusNoContent {
		return out.Data, err
	}
	if answer.StatusCode != http.StatusOK {
		return out.Data, fmt.Errorf("%s: %s %s", path, answer.Status, body)
	}
	err = json.Unmarshal(body, &out)
	return out.Data, err
}

func writeTransitKey(ctx context.Context, c *caller) (check, error) {
	name, secret := "key-"+rand.Text(), transitData{Plaintext: []byte(rand.Text())}
	if _, err := c.callTransit(ctx, "keys/"+name, transitData{}); err != nil {
		return nil, err
	}
	encrypted, err := c.callTransit(ctx, "encrypt/"+name, secret)
	if err != nil { // the key was acknowledged all the same
		return func(ctx context.Context, c *caller) error {
			_, err := c.keys.Metadata(ctx, name)
			return err
		}, err
	}
	decrypt := func(ctx context.Context, c *caller) error {
		opened, err := c.callTransit(ctx, "decrypt/"+name, encrypted)
		return equal("decrypting with key "+name, opened.Plaintext, secret.Plaintext, err)
	}
	return decrypt, decrypt(ctx, c)
}

// newToken creates a PKCS #11 token, and returns a session of its security officer.
func newToken(t *testing.T, grep11 *moduleclient.Caller, label string) *wire.Session {
	id, pin, session := kms.NewID(), []byte(userPIN), new(wire.Session)
	err := errors.Join(
		grep11.Call(moduleclient.Tokens+"CreateToken", &wire.InitTokenRequest{ID: id[:], Label: label, OfficerPIN: pin}, &wire.Empty{}),
		grep11.Call(moduleclient.Tokens+"Login", &wire.PINRequest{Session: &wire.Session{Token: id[:]}, PIN: pin}, session))
	if err != nil {
		t.Fatal(err)
	}
	return session
}

func (c *caller) cmac(key []byte) ([]byte, error) {
	var out wire.SignSingleResponse
	in := &wire.SignSingleRequest{Mech: &wire.Mechanism{Mechanism: mechanism.Number("CKM_AES_CMAC")}, PrivKey: &wire.KeyBlob{KeyBlobs: [][]byte{key}}, Data: []byte("data")}
	err := c.grep11.Call(moduleclient.Crypto+"SignSingle", in, &out)
	return out.Signature, err
}

// writeGREP11Keys generates a blob that the client holds, and stores the same key in the token.
func writeGREP11Keys(ctx context.Context, c *caller) (check, error) {
	var held wire.GenerateKeyResponse
	generate := &wire.GenerateKeyRequest{
		Mech:     &wire.Mechanism{Mechanism: mechanism.Number("CKM_AES_KEY_GEN")},
		Template: wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}),
	}
	if err := c.grep11.Call(moduleclient.Crypto+"GenerateKey", generate, &held); err != nil {
		return nil, err
	}
	want, err := c.cmac(held.KeyBytes)
	if err != nil {
		return nil, err
	}
	id, keys := kms.NewID(), [][]byte{held.KeyBytes}
	object := &wire.Object{ID: id[:], Blob: held.KeyBytes, Attributes: wire.AttributesOf(ck.Template{ck.CKA_PRIVATE: ck.Bool(false)})}
	err = c.grep11.Call(moduleclient.Tokens+"CreateObjects", &wire.ObjectsRequest{Session: c.session, Objects: []*wire.Object{object}}, &wire.Empty{})
	if err == nil {
		keys = append(keys, ck.Reference(id, nil))
	}
	sign := func(_ context.Context, c *caller) error {
		for _, key := range keys {
			got, err := c.cmac(key)
			if err := equal(fmt.Sprintf("signing with object %s or its blob", id), got, want, err); err != nil {
				return err
			}
		}
		return nil
	}
	if err == nil {
		err = sign(ctx, c)
	}
	return sign, err
}
