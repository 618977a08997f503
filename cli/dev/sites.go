package dev

import (
	"io"
	"strconv"
	"strings"

	"tumbler/cli/command"
	"tumbler/cli/devcluster"
)

// readSites returns --sites, or 0 without the flag.
func readSites(i *command.Invocation) (int, error) {
	if err := i.CheckExclusive("sites", "nodes"); err != nil {
		return 0, err
	}
	sites, _, err := i.Uint("sites", 2, 3)
	return int(sites), err
}

// findNodes returns the nodes that the arguments name, by number or by site.
func findNodes(i *command.Invocation, c *devcluster.Cluster) (nodes []*devcluster.Node, err error) {
	for _, arg := range i.Args {
		number, err := strconv.Atoi(arg)
		switch atSite := c.NodesAt(arg); {
		case err == nil && number >= 1 && number <= len(c.Nodes):
			nodes = append(nodes, c.Nodes[number-1])
		case arg != "" && len(atSite) > 0:
			nodes = append(nodes, atSite...)
		case len(c.Sites()) > 0:
			return nil, i.UsageErrorf("there is no node or site %s: give numbers from 1 to %d, or the sites %s",
				strconv.Quote(arg), len(c.Nodes), strings.Join(c.Sites(), ", "))
		default:
			return nil, i.UsageErrorf("there is no node %s: give numbers from 1 to %d", strconv.Quote(arg), len(c.Nodes))
		}
	}
	return nodes, nil
}

func joinNumbers(nodes []*devcluster.Node) string {
	numbers := make([]uint32, len(nodes))
	for n := range nodes {
		numbers[n] = nodes[n].Number
	}
	return command.JoinNumbers(numbers)
}

// printSites prints a line with the nodes of each site, if the cluster has sites.
func printSites(w io.Writer, c *devcluster.Cluster) {
	var sites []string
	for _, site := range c.Sites() {
		sites = append(sites, site+" ("+joinNumbers(c.NodesAt(site))+")")
	}
	if len(sites) > 0 {
		command.PrintLine(w, "Sites:     %s", strings.Join(sites, ", "))
	}
}

// printSiteDrill suggests how to lose a site, if the cluster has sites.
func printSiteDrill(w io.Writer, c *devcluster.Cluster) {
	use := "tumbler kms key list"
	if c.New {
		use = "tumbler kms key unwrap orders --in secret.wrapped"
	}
	switch len(c.Sites()) {
	case 2:
		command.PrintLine(w, `
Then lose the smaller site. Keys still work, but changes are refused until it is back:

  tumbler cluster sites
  tumbler dev kill b
  %s
  tumbler dev start b

If you kill site a, site b serves only after `+"`tumbler cluster takeover --site b`"+`.
See docs/operate/takeover.md.`, use)
	case 3:
		command.PrintLine(w, `
Then lose the leader's site. The other two go on by themselves:

  tumbler cluster sites
  tumbler dev kill a
  %s
  tumbler dev start a`, use)
	}
}
