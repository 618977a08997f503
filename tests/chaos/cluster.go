//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
)

// cluster has three operational and two recovery nodes.
type cluster struct {
	*devcluster.Cluster
	clusterOptions
	nodes []*node // nodes[n-1] is node n
	admin *client.Client
}

// clusterOptions decide how the nodes are configured.
type clusterOptions struct {
	mode     mode
	sites    layout // "": the nodes have no sites
	hasSinks bool   // the flag -rsyslog
}

// mode is what a run does with its cluster.
type mode int

const (
	randomFaults mode = iota
	siteFaults        // the flag -site-faults
	benchmark         // the flag -bench
)

const (
	operational = 3
	recovery    = 2
)

// recoveryTimeout is how long a cluster may take to serve again after a fault has ended. It is
// long, because the machine may be busy.
const recoveryTimeout = 3 * time.Minute

// newCluster starts a cluster, and installs a master key and two administrators, who must both
// sign.
func newCluster(ctx context.Context, dir, binary string, options clusterOptions) (*cluster, error) {
	created, err := devcluster.Create(dir)
	if err != nil {
		return nil, err
	}
	c := &cluster{Cluster: created, clusterOptions: options}
	c.Program = binary
	for number := uint32(1); number <= operational+recovery; number++ {
		n, err := newNode(c, number)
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
	if err != nil {
		return nil, err
	}
	c.APIKey = both.Secret
	for _, n := range c.nodes {
		if n.kms, err = c.newKMS(n); err != nil {
			return nil, err
		}
		if n.admin, err = client.New(c.ClientConfig(n.Node)); err != nil {
			return nil, err
		}
	}
	return c, nil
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

// except returns all other nodes.
func (c *cluster) except(some ...*node) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return slices.Contains(some, n) })
}

// at returns the nodes of a site. The first is operational.
func (c *cluster) at(site string) []*node {
	return slices.DeleteFunc(slices.Clone(c.nodes), func(n *node) bool { return c.sites.of(n.Number) != site })
}

// numbers returns the numbers of nodes, with commas between them.
func numbers(nodes []*node) string {
	var all []string
	for _, n := range nodes {
		all = append(all, fmt.Sprint(n.Number))
	}
	return strings.Join(all, ",")
}

// newKMS returns a client of one node, which has not signed in yet.
func (c *cluster) newKMS(n *node) (*client.KMS, error) {
	return client.NewKMS(client.KMSConfig{Config: c.ClientConfig(n.Node), APIKey: c.APIKey, Instance: c.Instance})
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
