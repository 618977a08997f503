// Package services builds the services on a node of a test cluster, as package node does. It is
// apart from package testcluster, so that the tests of lower packages do not link every service.
package services

import (
	"context"
	"sync"
	"testing"

	"tumbler/ep11"
	"tumbler/internal/service/kmip"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/testcluster"
)

// Config has the settings in which a test differs. The zero value works.
type Config struct {
	KMS          kms.Config          // see testcluster.Node.NewKMS
	Orchestrator orchestrator.Config // without Open, every external keystore is unreachable
}

// Services are the services of one node.
type Services struct {
	KMS          *kms.Service
	EP11         *ep11.Service
	KMIP         kmip.Service
	Orchestrator *orchestrator.Service
}

// New returns new services, whose caches are empty. Nothing runs in the background.
func New(t testing.TB, n *testcluster.Node, c Config) Services {
	t.Helper()
	keys := n.NewKMS(c.KMS)
	c.Orchestrator.KMS, c.Orchestrator.Node = keys, n.Number
	if c.Orchestrator.Open == nil {
		c.Orchestrator.Open = FailingKeystores(keystore.ErrUnreachable)
	}
	vaults, err := orchestrator.New(c.Orchestrator)
	if err != nil {
		t.Fatal(err)
	}
	return Services{keys, ep11.New(keys), kmip.New(keys), vaults}
}

// FailingKeystores returns an opener that answers err for every external keystore.
func FailingKeystores(err error) keystore.Opener {
	return func(keystore.Connection, keystore.Credentials) (keystore.Keystore, error) { return nil, err }
}

// Distribute lets an orchestrator bring keys to their keystores, until stop is called or the test
// ends.
func Distribute(t testing.TB, vaults *orchestrator.Service) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	running.Go(func() { vaults.Run(ctx, func() bool { return true }) })
	stop = func() {
		cancel()
		running.Wait()
	}
	t.Cleanup(stop)
	return stop
}
