//go:build linux

package main

import (
	"context"
	"errors"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
)

// cluster has three operational and two recovery nodes.
type cluster struct {
	*devcluster.Cluster
	nodes []*node // nodes[n-1] is node n
	admin *client.Client
}

const (
	operational = 3
	recovery    = 2
)

// recoveryTimeout is how long a cluster may take to serve again after a fault has ended. It is
// long, because the machine may be busy.
const recoveryTimeout = 3 * time.Minute

// newCluster starts a cluster, and installs a master key and two administrators, who must both
// sign.
func newCluster(ctx context.Context, dir, binary string, hasSinks bool) (*cluster, error) {
	created, err := devcluster.Create(dir)
	if err != nil {
		return nil, err
	}
	c := &cluster{Cluster: created}
	c.Program = binary
	for number := uint32(1); number <= operational+recovery; number++ {
		n, err := newNode(c, number, hasSinks)
		if err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, n)
	}
	if c.admin, err = client.New(c.ClientConfig(c.Nodes...)); err != nil {
		return nil, err
	}
	if err := errors.Join(c.startStopped(), c.waitHealthy(ctx, "/healthz")); err != nil {
		return nil, err
	}
	if err := c.Bootstrap(ctx); err != nil {
		return nil, err
	}
	if err := c.Initialize(ctx, "Alice", "Bob"); err != nil {
		return nil, err
	}
	var both client.CreatedAPIKey // an API key with both roles: the workload uses keys, and checkDeletedKey purges one
	err = c.RunJSON(ctx, &both, "kms", "apikey", "create", "--name", "load", "--role", client.RoleManager, "--role", client.RoleKeyPurge)
	c.APIKey = both.Secret
	return c, err
}

// waitHealthy waits until every node passes a health check.
func (c *cluster) waitHealthy(ctx context.Context, path string) error {
	ctx, cancel := context.WithTimeout(ctx, recoveryTimeout)
	defer cancel()
	return devcluster.WaitHealthy(ctx, path, c.Nodes...)
}

// leader returns the Raft leader, or nil if no node knows a leader.
func (c *cluster) leader(ctx context.Context) *node {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	members, err := c.admin.Members(ctx)
	if err != nil {
		return nil
	}
	for _, m := range members.Members {
		if m.Leader {
			return c.nodes[m.Number-1]
		}
	}
	return nil
}

// kill ends nodes with SIGKILL.
func (c *cluster) kill(nodes ...*node) error {
	var victims []*devcluster.Node
	for _, n := range nodes {
		victims = append(victims, n.Node)
	}
	return devcluster.Kill(victims...)
}

// startStopped starts the nodes that are not running.
func (c *cluster) startStopped() error {
	var errs error
	for _, n := range c.nodes {
		if !n.Running() {
			errs = errors.Join(errs, n.start())
		}
	}
	return errs
}
