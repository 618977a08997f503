package devcluster

import (
	"context"
	"errors"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/node"
)

// layouts has the sites of three operational and two recovery nodes, by the number of sites.
var layouts = map[int][]string{
	2: {"a", "a", "b", "a", "b"},
	3: {"a", "b", "c", "a", "b"},
}

// sites returns the site of each node of a new cluster. All are "" in a cluster without sites.
func (o Options) sites() ([]string, error) {
	if o.Sites == 0 {
		return make([]string, o.Operational+o.Recovery), nil
	}
	if layouts[o.Sites] == nil || o.Operational != 3 || o.Recovery != 2 {
		return nil, errors.New("a development cluster with sites has 2 or 3 of them, and 3+2 nodes")
	}
	return layouts[o.Sites], nil
}

// siteSettings returns the further lines of the configuration that Up gives a node at a site.
func (n *Node) siteSettings() string {
	if n.Site == "" || n.Role != node.RoleOperational {
		return ""
	}
	return "\nreads: kept-lease"
}

// Sites returns the names of the nodes' sites, sorted.
func (c *Cluster) Sites() (names []string) {
	for _, n := range c.Nodes {
		if n.Site != "" {
			names = append(names, n.Site)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// NodesAt returns the nodes at a site.
func (c *Cluster) NodesAt(site string) []*Node {
	return slices.DeleteFunc(slices.Clone(c.Nodes), func(n *Node) bool { return n.Site != site })
}

// setSitePolicy makes the first site that of the leader. With two sites, changes need both.
func (c *Cluster) setSitePolicy(ctx context.Context) error {
	if err := c.waitForSites(ctx); err != nil {
		return err
	}
	args := []string{"cluster", "sites", "set", "--leader", c.Nodes[0].Site}
	if len(c.Sites()) == 2 && c.Password != "" { // only a node with the master key counts as a second site
		args = append(args, "--second-site", "required")
	}
	_, err := c.Run(ctx, args...)
	return err
}

// waitForSites waits until each node has recorded its site.
func (c *Cluster) waitForSites(ctx context.Context) error {
	admin, err := client.New(c.ClientConfig(c.Nodes...))
	if err != nil {
		return err
	}
	defer admin.Close()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	if poll(ctx, func() bool {
		status, err := admin.Status(ctx)
		return err == nil && !slices.ContainsFunc(status.Members, func(m client.Member) bool { return m.Site == "" })
	}) != nil {
		return errors.New("the nodes have not recorded their sites within a minute: try again when this machine is less busy")
	}
	return nil
}
