package main

import (
	"context"
	"crypto"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"encoding/hex"
	"errors"
	"fmt"
	"net"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/keystore"
	"tumbler/keystore/external"
)

// outsideKeystore is another cluster as a keystore. The stand-ins for the other kinds are too slow
// for thousands of keys: they would hide our own time.
type outsideKeystore struct {
	cluster    *devcluster.Cluster
	link       *link
	connection keystore.Connection
	driver     keystore.Keystore // the same code that the nodes use
}

func startKeystore(ctx context.Context, binary string, port int) (o *outsideKeystore, err error) {
	o = &outsideKeystore{}
	if o.cluster, err = startCluster(ctx, binary, port, 1, 1); err != nil {
		return nil, err
	}
	ca, err := os.ReadFile(o.cluster.Path("pki/ca.pem"))
	if err == nil {
		o.link, err = newLink(o.cluster.Nodes[0].Address())
	}
	if err == nil {
		o.connection = keystore.Connection{Type: keystore.TypeKMS, Variant: keystore.VariantKeyProtect, Instance: o.cluster.Instance, CA: string(ca),
			Endpoint: fmt.Sprint("https://localhost:", o.link.Addr().(*net.TCPAddr).Port)}
		o.driver, err = external.Opener(external.Settings{})(o.connection, keystore.Credentials{Secret: o.cluster.APIKey})
	}
	if err != nil {
		return nil, errors.Join(err, o.cluster.Delete())
	}
	return o, nil
}

func (o *outsideKeystore) close() error {
	return errors.Join(o.driver.Close(), o.link.Close(), o.cluster.Delete())
}

// syncDirectly returns how long the drivers need for the work of a sync of these keys, without the
// orchestrator. They inspect each key, import changed of them, and disable as many. For that they
// have keys of their own, which replace some of the managed ones.
//
// The internal keystore has no driver that works outside of a node. So its time is missing here,
// and counts as the orchestrator's.
func syncDirectly(ctx context.Context, stores []*outsideKeystore, managed []client.ManagedKey, changed int) (time.Duration, error) {
	keys := make([][outsideKeystores]keystore.Key, len(managed)) // each keystore has its own memo
	for i, m := range managed {
		key, err := describe(m)
		if i < 2*changed {
			key, err = newClearKey()
		}
		if err != nil {
			return 0, err
		}
		for j := range stores {
			keys[i][j] = key
		}
	}
	var applied atomic.Int64
	visit := func(keys [][outsideKeystores]keystore.Key) error {
		return inParallel(ctx, len(keys), func(ctx context.Context, i int) error {
			var running sync.WaitGroup // the orchestrator also visits the keystores of a key at the same time
			failed := make([]error, len(stores))
			for j, o := range stores {
				running.Go(func() {
					key := &keys[i][j]
					h, err := o.driver.Inspect(ctx, *key)
					if key.Memo = h.Memo; err == nil && !h.InSync {
						applied.Add(1)
						h, err = o.driver.Apply(ctx, *key)
					}
					if key.Memo = h.Memo; err != nil || !h.InSync {
						failed[j] = errors.Join(err, fmt.Errorf("the key %s is not in sync. %s", key.Name, h.Detail))
					}
				})
			}
			running.Wait()
			return errors.Join(failed...)
		})
	}
	// Before the measurement all keys but the new ones are in the keystores, and have their memos.
	if err := visit(keys[changed:]); err != nil {
		return 0, err
	}
	for i := range changed {
		keys[changed+i][0].Versions[0].State = keystore.Inactive // the keystores share the slice
	}
	applied.Store(0)
	start := time.Now()
	err := visit(keys)
	if want := int64(2 * changed * len(stores)); err == nil && applied.Load() != want {
		err = fmt.Errorf("the drivers have changed %d keys instead of %d", applied.Load(), want)
	}
	return time.Since(start), err
}

// describe returns what the orchestrator tells a keystore about a key with one version, but without
// the material.
func describe(m client.ManagedKey) (keystore.Key, error) {
	v := keystore.Version{Number: 1, State: keystore.Active}
	if m.State != "active" {
		v.State = keystore.Inactive
	}
	if len(m.Patterns) == 0 || len(m.Patterns[0].Value) != 2*len(v.Check) {
		return keystore.Key{}, fmt.Errorf("the key %s has no check value: %v", m.Label, m.Patterns)
	}
	_, err := hex.Decode(v.Check[:], []byte(m.Patterns[0].Value))
	return keystore.Key{ID: m.ID, Name: m.Label, Bits: 256, InUse: 1, Versions: []keystore.Version{v}}, err
}

// clearMaterial implements keystore.Material without a crypto unit.
type clearMaterial struct {
	value []byte
	gcm   cipher.AEAD
}

func newClearKey() (keystore.Key, error) {
	m, zeros, id := clearMaterial{value: make([]byte, 32)}, make([]byte, aes.BlockSize), uuid.NewString()
	rand.Read(m.value)
	block, err := aes.NewCipher(m.value)
	if err == nil {
		block.Encrypt(zeros, zeros)
		m.gcm, err = cipher.NewGCMWithRandomNonce(block)
	}
	v := keystore.Version{Number: 1, State: keystore.Active, Check: [3]byte(zeros), Material: m}
	return keystore.Key{ID: id, Name: "direct-" + id, Bits: 256, InUse: 1, Versions: []keystore.Version{v}}, err
}

func (m clearMaterial) Wrap(public *rsa.PublicKey, hash crypto.Hash) ([]byte, error) {
	return rsa.EncryptOAEP(hash.New(), rand.Reader, public, m.value, nil)
}

// EncryptNonce knows only AES-GCM, which is what the variant key_protect asks for.
func (m clearMaterial) EncryptNonce(nonce []byte, _ bool) (encrypted, iv []byte, err error) {
	const ivSize = 12
	sealed := m.gcm.Seal(nil, nil, nonce, nil)
	return sealed[ivSize:], sealed[:ivSize], nil
}
