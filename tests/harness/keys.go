package harness

import (
	"bytes"
	"crypto/rand"
	"encoding/base64"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/google/uuid"

	"tumbler/api/client"
)

// concurrentCalls is how many calls Keys.each makes at the same time.
const concurrentCalls = 12

// Keys are root keys of a cluster. With each of them the test has wrapped one data key, which it
// can later unwrap and compare.
type Keys struct {
	cluster *Cluster
	list    []wrappedKey
}

type wrappedKey struct {
	id         string // id of the root key
	data       []byte // the data key
	ciphertext string // the data key, wrapped with the root key
}

// In returns the same keys in another cluster, which was restored from a backup.
func (k *Keys) In(c *Cluster) *Keys { return &Keys{c, k.list} }

// MustCreateKeys creates root keys, and wraps a data key with each. It spreads the calls over all
// operational nodes that can answer.
func (c *Cluster) MustCreateKeys(count int) *Keys {
	c.t.Helper()
	k := &Keys{cluster: c, list: make([]wrappedKey, count)}
	k.each("creating", func(keys *client.KMS, i int) error {
		key, err := keys.Create(c.t.Context(), client.CreateKeyRequest{Name: fmt.Sprintf("key-%d", i)})
		if err != nil {
			return err
		}
		k.list[i].id = key.ID
		return k.wrap(keys, i)
	})
	return k
}

// MustImportKeys imports root keys with `tumbler kms import --bulk`, and wraps a data key with
// each.
func (c *Cluster) MustImportKeys(count int) *Keys {
	c.t.Helper()
	k := &Keys{cluster: c, list: make([]wrappedKey, count)}
	var lines strings.Builder
	for i := range count {
		material := make([]byte, 32)
		rand.Read(material)
		k.list[i].id = uuid.NewString()
		fmt.Fprintf(&lines, "{\"id\":%q,\"name\":\"key-%d\",\"payload\":%q}\n", k.list[i].id, i, base64.StdEncoding.EncodeToString(material))
	}
	c.writeFile("keys.jsonl", lines.String())
	c.MustRun("kms", "import", "--bulk", c.Path("keys.jsonl"))
	k.each("wrapping", k.wrap)
	return k
}

// wrap wraps a new data key with root key i.
func (k *Keys) wrap(keys *client.KMS, i int) error {
	data := make([]byte, 32)
	rand.Read(data)
	wrapped, err := keys.Wrap(k.cluster.t.Context(), k.list[i].id, data)
	k.list[i].data, k.list[i].ciphertext = data, wrapped.Ciphertext
	return err
}

// Add creates one more root key, and wraps a data key with it.
func (k *Keys) Add(name string) error {
	keys, ctx := k.cluster.KMS(), k.cluster.t.Context()
	key, err := keys.Create(ctx, client.CreateKeyRequest{Name: name})
	if err != nil {
		return err
	}
	wrapped, err := keys.Wrap(ctx, key.ID, nil)
	if err != nil {
		return err
	}
	k.list = append(k.list, wrappedKey{key.ID, wrapped.Plaintext, wrapped.Ciphertext})
	return nil
}

// Len returns the number of keys.
func (k *Keys) Len() int { return len(k.list) }

// ID returns the ID of root key i.
func (k *Keys) ID(i int) string { return k.list[i].id }

// MustUnwrapAll unwraps every data key, and compares it with the original.
func (k *Keys) MustUnwrapAll() {
	k.cluster.t.Helper()
	k.each("unwrapping", func(keys *client.KMS, i int) error {
		key := k.list[i]
		opened, err := keys.Unwrap(k.cluster.t.Context(), key.id, key.ciphertext)
		if err != nil {
			return fmt.Errorf("key %s: %w", key.id, err)
		}
		if !bytes.Equal(opened.Plaintext, key.data) {
			return fmt.Errorf("key %s unwraps to a different data key", key.id)
		}
		return nil
	})
}

// each calls do for every key i. It runs concurrentCalls calls at the same time, on all operational
// nodes that can answer. It fails the test if a call fails. what names the calls in the message.
func (k *Keys) each(what string, do func(keys *client.KMS, i int) error) {
	k.cluster.t.Helper()
	var clients []*client.KMS
	for _, number := range k.cluster.Operational() {
		if k.cluster.Node(number).canAnswer() {
			clients = append(clients, k.cluster.KMS(number))
		}
	}
	var next, failed atomic.Int64
	var first error
	var group sync.WaitGroup
	var once sync.Once
	for caller := range concurrentCalls {
		keys := clients[caller%len(clients)]
		group.Go(func() {
			for i := int(next.Add(1)) - 1; i < len(k.list); i = int(next.Add(1)) - 1 {
				if err := do(keys, i); err != nil {
					failed.Add(1)
					once.Do(func() { first = err })
				}
			}
		})
	}
	group.Wait()
	if n := failed.Load(); n > 0 {
		k.cluster.t.Fatalf("%s keys: %d of %d calls failed, for instance: %v", what, n, len(k.list), first)
	}
}
