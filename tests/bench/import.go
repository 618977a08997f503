package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/google/uuid"
	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/internal/retry"
	"tumbler/tests/fixtures/manykeys"
)

// importKeys imports those of count keys that are missing. Two things halve the time: the ids
// ascend, which saves compactions, and a minority of the nodes is stopped. Call waitUntilReady
// afterwards.
func (p *program) importKeys(ctx context.Context, count int) error {
	const perCall, atOnce, perRound = 1000, 3, 50_000
	minority := p.cluster.Nodes[1 : (len(p.cluster.Nodes)+1)/2]
	if err := devcluster.Stop(minority...); err != nil {
		return err
	}
	present, err := p.clients[0].Count(ctx, client.ListOptions{KeyRing: client.DefaultKeyRing})
	// An interrupted round may have gaps, so it is repeated.
	for round := present / perRound * perRound; round < count && err == nil; round += perRound {
		began, end := time.Now(), min(round+perRound, count)
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(atOnce)
		for from := round; from < end; from += perCall {
			group.Go(func() error { return p.importRange(ctx, from, min(from+perCall, end), count) })
		}
		if err = group.Wait(); err == nil && (end == count || end%(10*perRound) == 0) {
			fmt.Printf("imported %d of %d keys, now %.0f per second\n", end, count, float64(end-round)/time.Since(began).Seconds())
		}
	}
	if err != nil {
		return err
	}
	return devcluster.Start(ctx, minority...)
}

func (p *program) importRange(ctx context.Context, from, to, count int) error {
	var keys []client.BulkKey
	for i := from; i < to; i++ {
		key := client.CreateKeyRequest{Name: fmt.Sprint("bench-", i), Payload: make([]byte, 32)}
		rand.Read(key.Payload)
		keys = append(keys, client.BulkKey{ID: importedID(i, count), CreateKeyRequest: key})
	}
	if _, err := p.clients[0].CreateMany(ctx, keys); !client.HasReason(err, "KEY_ID_NOT_UNIQUE_ERR") {
		return err
	}
	return nil
}

// importedID spreads the ids of count keys evenly over all ids.
func importedID(i, count int) string {
	id := uuid.NewSHA1(uuid.Nil, fmt.Append(nil, "bench-", i))
	binary.BigEndian.PutUint32(id[:], uint32(uint64(i)<<32/uint64(count)))
	return id.String()
}

// waitUntilReady waits until every node has received the store.
func (p *program) waitUntilReady(ctx context.Context) error {
	began := time.Now()
	for _, n := range p.cluster.Nodes {
		for n.Running() && !n.Healthy("/readyz") && time.Since(began) < manykeys.RetirementTimeout {
			if !retry.Sleep(ctx, 100*time.Millisecond) {
				return ctx.Err()
			}
		}
	}
	return devcluster.WaitHealthy(ctx, "/readyz", p.cluster.Nodes...)
}
