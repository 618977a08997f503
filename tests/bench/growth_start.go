package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/kmipclient"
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
	if err := s.program.start(ctx, binary, o); err != nil {
		return err
	}
	if data, err := os.ReadFile(s.cluster.Path(contentsFile)); !errors.Is(err, fs.ErrNotExist) {
		if err := errors.Join(err, json.Unmarshal(data, &s.contents)); err != nil {
			return err
		}
	}
	if !s.cluster.New {
		if err := s.waitForStoreCheck(ctx); err != nil {
			return err
		}
	}
	if s.clients, err = newClients(s.cluster.Nodes[:servingNodes], s.cluster); err != nil {
		return err
	}
	if err := s.once("teams", s.createTeams)(ctx); err != nil || s.keys == 0 {
		return err
	}
	importKeys := func(ctx context.Context) error { return s.importKeys(ctx, s.keys) }
	return steps(ctx, s.once("keys", importKeys), s.waitUntilReady, s.once("vault", s.fillVault), s.once("token", s.fillToken),
		s.once("adapter", s.createAdapter), s.addKMIPClient, s.once("objects", s.fillAdapter))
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
