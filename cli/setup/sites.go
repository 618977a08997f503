package setup

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/placement"
	"tumbler/internal/sitename"
	"tumbler/node"
)

const siteHelp = "If the nodes are in several data centers, write HOST=SITE. A site's name has 1 to 32 lowercase letters, digits and inner hyphens. " +
	"A host that was invited before keeps its site. Any other host needs =SITE if all members have a site. See docs/operate/sites.md.\n\n"

// parseNewMember is parseMember for an address that may end with =SITE.
func parseNewMember(text, role string) (member, error) {
	address, site, hasSite := strings.Cut(text, "=")
	m, err := parseMember(address, role)
	if m.Site = site; err == nil && hasSite {
		err = sitename.Check(site)
	}
	return m, err
}

func (m member) hasSite() bool { return m.Site != "" }

// siteSettings returns the lines of node.yaml for a node at a site, or "".
func (m member) siteSettings() string {
	if !m.hasSite() {
		return ""
	}
	text := fmt.Sprintf("site: %q\n", m.Site)
	if m.Role == node.RoleOperational {
		text += "# The node answers wrap and unwrap without asking another site: see docs/operate/reads.md.\n" +
			"reads: kept-lease\n"
	}
	return text
}

// checkAllOrNoSites returns an error if only some nodes of a new cluster have a site.
func checkAllOrNoSites(nodes []member) error {
	for _, m := range nodes {
		if !m.hasSite() && slices.ContainsFunc(nodes, member.hasSite) {
			return fmt.Errorf("%s has no site, but other nodes have one: write HOST=SITE for each node", m.Host)
		}
	}
	return nil
}

// allHaveSites reports whether there are members, and each has a site.
func allHaveSites(members []client.Member) bool {
	return len(members) > 0 && !slices.ContainsFunc(members, func(m client.Member) bool { return m.Site == "" })
}

// checkNewSites returns an error if a new node would be the first member without a site. One such
// member ends long leases at all sites.
func checkNewSites(nodes []member, members []client.Member) error {
	for _, m := range nodes {
		if !m.hasSite() && allHaveSites(members) {
			return fmt.Errorf("%s has no site, but all members have one, so no invitation was written: write HOST=SITE. `tumbler cluster sites` lists the sites", m.Host)
		}
	}
	return nil
}

// keepSites gives each node without a site the one that its address had before. Another machine
// never inherits a site: it may be elsewhere, and the cluster would then count on a second site
// that does not exist. members are those of the running cluster, which knows of later changes.
func (d *directory) keepSites(nodes []member, members []client.Member) {
	for o := range d.Nodes {
		old := &d.Nodes[o]
		for _, m := range members {
			if m.Address == old.clusterAddress() && sitename.Check(m.Site) == nil {
				old.Site = m.Site
			}
		}
		for n := range nodes {
			if nodes[n].apiAddress() == old.apiAddress() {
				nodes[n].Site = cmp.Or(nodes[n].Site, old.Site)
			}
		}
	}
}

// layout has the nodes that a cluster will have when the invited ones have joined.
type layout []placement.Node

// layoutOf returns the layout of the invited nodes, and of the members that they do not replace.
func layoutOf(invited []member, members []client.Member) (l layout) {
	add := func(number uint32, role, site string) {
		l = append(l, placement.Node{Number: number, Site: site, Recovery: role == node.RoleRecovery, Voter: true, Up: true, HasMasterKey: true})
	}
	for _, old := range members {
		if !slices.ContainsFunc(invited, func(m member) bool { return m.Number == old.Number }) {
			add(old.Number, old.Role, old.Site)
		}
	}
	for _, m := range invited {
		add(m.Number, m.Role, m.Site)
	}
	return l
}

// siteAdvice is what the operator must know about a layout. It is empty without sites.
type siteAdvice struct {
	warnings []string
	command  string // sets the site policy that fits the layout
}

// advice judges a layout under the policy that it recommends.
func (l layout) advice() (a siteAdvice) {
	sites := placement.Sites(l)
	if len(sites) == 0 {
		return a
	}
	for _, n := range l {
		if n.Site == "" {
			a.warnings = append(a.warnings, fmt.Sprintf("node %d has no site: invite it as HOST=SITE, or add `site:` to its node.yaml", n.Number))
		}
	}
	if len(a.warnings) > 0 {
		return a
	}
	leader, secondSite := l[0].Site, ""
	for _, loss := range placement.Losses(placement.Cluster{Nodes: l, SecondSite: placement.Required}) {
		a.warnings = append(a.warnings, loss.Problems...)
		if loss.Serves == placement.AfterTakeover {
			a.warnings = append(a.warnings, "if site "+loss.Site+" is lost, no node serves until administrators sign a takeover: three sites (2 + 2 + 1) need none")
		}
		if 2*len(loss.Nodes) >= len(l) { // the others have no majority
			secondSite = " --second-site required"
		}
		if 2*len(loss.Nodes) > len(l) {
			leader = loss.Site
		}
	}
	if len(sites) > 1 {
		a.command = "tumbler cluster sites set --leader " + leader + secondSite
	}
	return a
}

// lines returns the advice for people.
func (a siteAdvice) lines() (lines []string) {
	if a.command != "" {
		lines = []string{"When the nodes have the master key, set the site policy, unless the cluster has one that fits:", "    " + a.command}
	}
	for _, warning := range a.warnings {
		var line strings.Builder
		command.PrintWarning(&line, "%s", warning)
		lines = append(lines, strings.TrimSpace(line.String()))
	}
	return lines
}

// addTo adds the advice to the result of a command with --output json.
func (a siteAdvice) addTo(result map[string]any) map[string]any {
	if len(a.warnings) > 0 {
		result["warnings"] = a.warnings
	}
	if a.command != "" {
		result["site_policy_command"] = a.command
	}
	return result
}
