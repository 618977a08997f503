package main

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/google/uuid"
	"golang.org/x/sync/errgroup"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/internal/retry"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/fixtures/manykeys"
)

// contents is what a run has put into a cluster. The next run on a kept cluster reads it from
// contentsFile.
type contents struct {
	Done map[string]bool // by the names of once

	KeysOfTeam []string             // those of teamRing
	TeamKey    client.CreatedAPIKey // of the Manager of teamRing
	Generated  []string             // see generateKeys

	Vault, Keystore, Template, ManagedKey, Adapter, Token string // ids
}

const contentsFile = "bench.json"

// start starts the cluster, and adds what it lacks.
func (s *subject) start(ctx context.Context, binary string, port int) (err error) {
	s.Done = map[string]bool{}
	o := devcluster.Options{Operational: servingNodes, Recovery: 1, BasePort: port, KMIP: true}
	if s.keptIn == "" {
		s.cluster, err = startClusterWith(ctx, binary, o)
	} else if o.Program, err = filepath.Abs(binary); err == nil {
		err = s.open(ctx, o)
	}
	if err != nil {
		return err
	}
	if s.clients, err = newClients(s.cluster.Nodes[:servingNodes], s.cluster); err != nil {
		return err
	}
	if err := s.once("teams", s.createTeams)(ctx); err != nil || s.keys == 0 {
		return err
	}
	return steps(ctx, s.once("keys", s.importKeys), s.waitUntilReady, s.once("vault", s.fillVault), s.once("token", s.fillToken),
		s.once("adapter", s.createAdapter), s.addKMIPClient, s.once("objects", s.fillAdapter))
}

func (s *subject) open(ctx context.Context, o devcluster.Options) (err error) {
	if s.cluster, err = devcluster.Up(ctx, s.keptIn, o); err != nil {
		return err
	}
	data, err := os.ReadFile(s.cluster.Path(contentsFile))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return errors.Join(err, json.Unmarshal(data, &s.contents), devcluster.WaitHealthy(ctx, "/readyz", s.cluster.Nodes[0]))
}

// end stops the cluster, and deletes it unless it is kept.
func (s *subject) end() error {
	if s.signOut(); s.keptIn != "" {
		return s.cluster.Stop()
	}
	return s.delete()
}

// once returns a step that does nothing if this run or an earlier one has completed it.
func (s *subject) once(name string, step func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		if s.Done[name] {
			return nil
		}
		if err := step(ctx); err != nil {
			return fmt.Errorf("preparing the cluster (%s): %w", name, err)
		}
		if s.Done[name] = true; s.keptIn == "" {
			return nil
		}
		data, err := json.Marshal(s.contents)
		return errors.Join(err, os.WriteFile(s.cluster.Path(contentsFile), data, 0o600))
	}
}

func (s *subject) addKMIPClient(ctx context.Context) error {
	name := fmt.Sprint("bench-", time.Now().Unix())
	s.kmipClient = kmipclient.NewIdentity(name, time.Now().AddDate(1, 0, 0))
	return errorOf(s.clients[0].AddKMIPCertificate(ctx, "bench", name, s.kmipClient.PEM))
}

// importKeys imports the keys that the cluster lacks. Two things halve the time: the ids ascend,
// which saves compactions, and node 2 is stopped. It receives the store afterwards.
func (s *subject) importKeys(ctx context.Context) error {
	const perCall, atOnce, perRound = 1000, 3, 50_000
	if err := devcluster.Stop(s.cluster.Nodes[1]); err != nil {
		return err
	}
	present, err := s.clients[0].Count(ctx, client.ListOptions{KeyRing: client.DefaultKeyRing})
	// An interrupted round may have gaps, so it is repeated.
	for round := present / perRound * perRound; round < s.keys && err == nil; round += perRound {
		began, end := time.Now(), min(round+perRound, s.keys)
		group, ctx := errgroup.WithContext(ctx)
		group.SetLimit(atOnce)
		for from := round; from < end; from += perCall {
			group.Go(func() error { return s.importRange(ctx, from, min(from+perCall, end)) })
		}
		if err = group.Wait(); err == nil && (end == s.keys || end%(10*perRound) == 0) {
			fmt.Printf("imported %d of %d keys, now %.0f per second\n", end, s.keys, float64(end-round)/time.Since(began).Seconds())
		}
	}
	if err != nil {
		return err
	}
	return devcluster.Start(ctx, s.cluster.Nodes[1])
}

func (s *subject) importRange(ctx context.Context, from, to int) error {
	var keys []client.BulkKey
	for i := from; i < to; i++ {
		key := client.CreateKeyRequest{Name: fmt.Sprint("bench-", i), Payload: make([]byte, 32)}
		rand.Read(key.Payload)
		id := uuid.NewSHA1(uuid.Nil, []byte(key.Name))
		binary.BigEndian.PutUint32(id[:], uint32(uint64(i)<<32/uint64(s.keys)))
		keys = append(keys, client.BulkKey{ID: id.String(), CreateKeyRequest: key})
	}
	if _, err := s.clients[0].CreateMany(ctx, keys); !client.HasReason(err, "KEY_ID_NOT_UNIQUE_ERR") {
		return err
	}
	return nil
}

// waitUntilReady waits until node 2 has the store.
func (s *subject) waitUntilReady(ctx context.Context) error {
	n := s.cluster.Nodes[1]
	for began := time.Now(); n.Running() && !n.Healthy("/readyz") && time.Since(began) < manykeys.RetirementTimeout; {
		if !retry.Sleep(ctx, 100*time.Millisecond) {
			return ctx.Err()
		}
	}
	return devcluster.WaitHealthy(ctx, "/readyz", s.cluster.Nodes...)
}
