package main

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"time"

	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/manykeys"
)

// vaultOutcome is the last line of the output with -vault.
type vaultOutcome struct {
	Keys          int         `json:"keys"`
	Keystores     int         `json:"keystores"`
	Near          syncOutcome `json:"sync_on_loopback"`
	Far           syncOutcome `json:"sync_over_network"`
	Limited       syncOutcome `json:"sync_with_rate_limit"`
	Rotation      float64     `json:"rotation_us_per_managed_key"`
	PlainRotation float64     `json:"rotation_us_per_plain_key"`
	RotationRatio float64     `json:"rotation_ratio"` // PlainRotation / Rotation. 1: managed keys are as fast as plain ones
}

// syncOutcome compares a sync of all keys with the same work of the keystores' drivers alone.
type syncOutcome struct {
	linkShape
	Changed int     `json:"keys_changed_in_outage"`
	Sync    float64 `json:"sync_seconds"`
	Direct  float64 `json:"direct_seconds"`
	Ratio   float64 `json:"ratio"` // Direct / Sync. 1: only the keystores limit the sync
}

const (
	networkRoundTrip = 20  // milliseconds to a keystore in another region
	rateLimit        = 500 // calls a second that one crypto unit of the published service answers
	changedShare     = 20  // during an outage one of this many keys is deactivated, and as many are created
	outsideKeystores = 2
)

// vaultBench has a cluster with one vault. Its keys are in the internal keystore, and in other
// clusters.
type vaultBench struct {
	cluster  *devcluster.Cluster
	clients  []*client.KMS
	outside  []*outsideKeystore
	vault    client.Reference
	finished int      // the keys below this number are deactivated
	ids      []string // of the managed keys, by their numbers
}

// measureVault compares a rotation of the master key with managed keys and with as many plain root
// keys. Then it measures a sync of all keys after an outage, three times: with keystores that
// answer at once, with the delay of a network, and with a limit on their calls as well.
func measureVault(ctx context.Context, binary string, port, keys int) (out vaultOutcome, err error) {
	if keys < changedShare {
		return out, fmt.Errorf("-vault needs at least %d keys", changedShare)
	}
	out.Keys, out.Keystores = keys, 1+outsideKeystores
	b := &vaultBench{}
	if b.cluster, err = startCluster(ctx, binary, port, operational, recovery); err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, b.cluster.Delete()) }()
	for i := range outsideKeystores {
		store, failed := startKeystore(ctx, binary, port+10*(operational+recovery+2*i))
		if failed != nil {
			return out, failed
		}
		defer func() { err = errors.Join(err, store.close()) }()
		b.outside = append(b.outside, store)
	}
	start, changed := time.Now(), keys/changedShare
	for _, step := range []func() error{
		func() error { return b.createVault(ctx) },
		func() error { return b.createKeys(ctx, keys) },
		func() error {
			_, err := b.waitInSync(ctx)
			fmt.Printf("created and distributed %d managed keys, %.0f per second\n", keys, float64(keys)/time.Since(start).Seconds())
			return err
		},
		func() (err error) {
			out.Rotation, out.PlainRotation, err = b.compareRotations(ctx, binary, port+10*(operational+recovery+2*outsideKeystores))
			return err
		},
		func() (err error) { out.Near, err = b.measureSync(ctx, linkShape{}, changed); return err },
		func() (err error) {
			out.Far, err = b.measureSync(ctx, linkShape{networkRoundTrip, 0}, changed)
			return err
		},
		func() (err error) {
			out.Limited, err = b.measureSync(ctx, linkShape{networkRoundTrip, rateLimit}, changed)
			return err
		},
	} {
		if err := step(); err != nil {
			return out, err
		}
	}
	out.RotationRatio = out.PlainRotation / out.Rotation
	return out, nil
}

// compareRotations rotates the master key of the vault's cluster, and that of a cluster with as
// many plain root keys, in turns. It returns the median times for each key, in microseconds.
func (b *vaultBench) compareRotations(ctx context.Context, binary string, port int) (managed, plain float64, err error) {
	other, err := startCluster(ctx, binary, port, operational, recovery)
	if err != nil {
		return 0, 0, err
	}
	defer func() { err = errors.Join(err, other.Delete()) }()
	clients, err := newClients(other.Nodes[:operational], other)
	if err == nil {
		_, err = manykeys.Import(ctx, clients, len(b.ids), callers)
	}
	if err != nil {
		return 0, 0, err
	}
	var times [2][]float64
	for range vaultRounds {
		for i, c := range []*devcluster.Cluster{b.cluster, other} {
			r, _, err := manykeys.RotateAndRetire(ctx, c)
			if err != nil {
				return 0, 0, err
			}
			times[i] = append(times[i], r.Seconds*1e6/float64(len(b.ids)))
		}
	}
	return median(times[0]), median(times[1]), nil
}

func (b *vaultBench) createVault(ctx context.Context) (err error) {
	if b.clients, err = newClients(b.cluster.Nodes[:operational], b.cluster); err != nil {
		return err
	}
	vault, err := b.clients[0].Vaults().Create(ctx, client.VaultFields{Name: "bench"}, client.ChangeOptions{})
	if err != nil {
		return err
	}
	b.vault = client.Reference{ID: vault.ID}
	stores := []client.KeystoreFields{{KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal}}}
	for _, o := range b.outside {
		c := o.connection
		stores = append(stores, client.KeystoreFields{APIKey: o.cluster.APIKey,
			KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: c.Variant, Endpoint: c.Endpoint, Instance: c.Instance, CA: c.CA}})
	}
	for i, store := range stores {
		store.Vault, store.Name, store.Groups = b.vault, fmt.Sprint("keystore-", i), []string{"all"}
		if _, err := b.clients[0].Keystores().Create(ctx, store, client.ChangeOptions{}); err != nil {
			return err
		}
	}
	_, err = b.clients[0].Templates().Create(ctx, client.TemplateFields{
		Vault: b.vault, Name: "bench", Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active", Activation: "P0D", Expiration: "P1Y"},
		Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: "all"}},
	}, client.ChangeOptions{})
	return err
}

// inParallel calls do for each number below count, with the concurrency that the distributing node
// has.
func inParallel(ctx context.Context, count int, do func(ctx context.Context, i int) error) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(orchestrator.ConcurrentTurns)
	for i := 0; i < count && ctx.Err() == nil; i++ {
		group.Go(func() error { return do(ctx, i) })
	}
	return group.Wait()
}

func (b *vaultBench) createKeys(ctx context.Context, count int) error {
	first := len(b.ids)
	b.ids = append(b.ids, make([]string, count)...)
	return inParallel(ctx, count, func(ctx context.Context, i int) error {
		fields := client.ManagedKeyFields{Vault: b.vault, Template: "bench", Label: fmt.Sprint("bench-", first+i)}
		key, err := b.clients[i%len(b.clients)].ManagedKeys().Create(ctx, fields, client.ChangeOptions{NoWait: true})
		b.ids[first+i] = key.ID
		return err
	})
}

// waitInSync waits until no key is pending, and returns when a keystore last answered. A list reads
// all keys and would slow the sync down, so waitInSync asks for one only while the keystores get no
// calls.
func (b *vaultBench) waitInSync(ctx context.Context) (lastAnswer time.Time, err error) {
	const silence, patience = 500 * time.Millisecond, time.Minute
	for began := time.Now(); ; {
		select {
		case <-ctx.Done():
			return lastAnswer, ctx.Err()
		case <-time.After(silence):
		}
		if lastAnswer = b.lastAnswer(); time.Since(lastAnswer) < silence {
			continue
		}
		vault, err := b.clients[0].Vaults().Get(ctx, b.vault.ID)
		if err != nil {
			return lastAnswer, err
		}
		pending, err := b.countKeys(ctx, "pending", "true")
		switch {
		case err != nil:
			return lastAnswer, err
		case !vault.Syncing && pending == 0:
			wrong, err := b.countKeys(ctx, "keystore_sync_flag", "out_of_sync")
			if wrong > 0 {
				err = fmt.Errorf("%d keys are out of sync, and none is pending", wrong)
			}
			return b.lastAnswer(), err
		case min(time.Since(began), time.Since(lastAnswer)) > patience:
			return lastAnswer, fmt.Errorf("%d keys are pending, but the keystores have had no call for %v", pending, patience)
		}
	}
}

func (b *vaultBench) lastAnswer() time.Time {
	var last int64
	for _, o := range b.outside {
		last = max(last, o.link.lastUsed.Load())
	}
	return time.Unix(0, last)
}

func (b *vaultBench) countKeys(ctx context.Context, filter, value string) (int, error) {
	return b.clients[0].ManagedKeys().Count(ctx, url.Values{"vault.id": {b.vault.ID}, filter: {value}})
}

// measureSync cuts off the outside keystores, deactivates count keys, and creates as many. It
// measures the time from the end of the outage until a sync of all keys has ended. Then it lets the
// drivers alone do the same.
func (b *vaultBench) measureSync(ctx context.Context, shape linkShape, count int) (out syncOutcome, err error) {
	for _, o := range b.outside {
		o.link.cut()
	}
	err = inParallel(ctx, count, func(ctx context.Context, i int) error {
		_, err := b.clients[i%len(b.clients)].ManagedKeys().Do(ctx, b.ids[b.finished+i], client.ActionDeactivate, client.ChangeOptions{NoWait: true})
		return err
	})
	b.finished += count
	if err = errors.Join(err, b.createKeys(ctx, count)); err != nil {
		return out, err
	}
	if wrong, err := b.countKeys(ctx, "keystore_sync_flag", "out_of_sync"); err != nil || wrong != 2*count {
		return out, errors.Join(err, fmt.Errorf("%d keys were changed during the outage, and %d are out of sync", 2*count, wrong))
	}
	fmt.Printf("the keystores are back: %+v\n", shape)
	start := time.Now()
	for _, o := range b.outside {
		o.link.mend(shape)
	}
	if _, err := b.clients[0].SyncVault(ctx, b.vault.ID); err != nil {
		return out, err
	}
	end, err := b.waitInSync(ctx)
	if err != nil {
		return out, err
	}
	keys, err := b.clients[0].ManagedKeys().List(ctx, url.Values{"vault.id": {b.vault.ID}})
	if err != nil {
		return out, err
	}
	for _, o := range b.outside {
		if answers := o.link.answers.Load(); answers < int64(len(keys)) {
			return out, fmt.Errorf("the sync has left out keys: a keystore has answered %d times, for %d keys", answers, len(keys))
		}
	}
	direct, err := syncDirectly(ctx, b.outside, keys, count)
	out = syncOutcome{shape, 2 * count, end.Sub(start).Seconds(), direct.Seconds(), direct.Seconds() / end.Sub(start).Seconds()}
	fmt.Printf("a sync of %d keys took %.1f s, and the drivers alone %.1f s\n", len(keys), out.Sync, out.Direct)
	return out, err
}
