package admin

import (
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/placement"
)

// addSites adds the sites and their problems to a status, unless the cluster has neither a site nor
// a site policy. rotation is the result of lastRotation.
func (s *Server) addSites(out *client.Status, v *fsm.View, rotation client.RotationStatus) {
	state := v.Sites()
	if len(sitesOf(out.Members)) == 0 && state.Policy == (fsm.SitePolicy{}) {
		return
	}
	sites := &client.Sites{Policy: policyOf(state.Policy), List: []client.Site{}}
	out.Sites = sites
	warn := func(texts ...string) {
		out.Warnings, sites.Problems = append(out.Warnings, texts...), append(sites.Problems, texts...)
	}
	advise := func(texts ...string) {
		out.Advisories, sites.Problems = append(out.Advisories, texts...), append(sites.Problems, texts...)
	}
	for _, m := range out.Members {
		if m.Alive && m.TimingProblem != "" {
			warn(fmt.Sprintf("node %d: %s", m.Number, m.TimingProblem))
		}
	}
	if level := v.Cluster().FeatureLevel; level < fsm.SiteLevel {
		advise(fmt.Sprintf("the setting `site` has no effect yet, because the cluster is at feature level %d and sites need %d: "+
			"when all nodes run this release, run `tumbler cluster upgrade finalize`", level, fsm.SiteLevel))
		return
	}
	layout, err := layoutOf(*out, v, rotation)
	if err != nil {
		warn("cannot count the changes that no second site has confirmed: " + err.Error())
	}
	if sites.Link = linkOf(state, layout); sites.LinkIsDown() {
		warn(linkWarning(sites, layout.Nodes))
	}
	if out.Cluster.Leader == 0 && len(s.backend.Cluster.MembersInOtherCluster()) == 0 {
		if sites.Takeover = placement.TakeoverSites(layout); len(sites.Takeover) > 0 {
			warn(takeoverAdvice(sites.Takeover))
		}
	}
	losses := placement.Losses(layout)
	for _, loss := range losses {
		sites.List = append(sites.List, siteOf(loss, out.Members))
	}
	if !layout.Stale { // otherwise nobody could follow the advice
		advise(placementAdvisories(*out, losses)...)
	}
}

// layoutOf describes the cluster for package placement. After an error, only the number of
// unconfirmed changes is missing.
func layoutOf(status client.Status, v *fsm.View, rotation client.RotationStatus) (c placement.Cluster, err error) {
	state := v.Sites()
	c.Stale, c.LinkDown = status.Cluster.Leader == 0 || status.Node.Stale, state.Down.Index != 0
	c.SecondSite = map[fsm.SecondSite]placement.SecondSite{
		fsm.SecondSiteRequired: placement.Required, fsm.SecondSitePreferred: placement.Preferred,
	}[state.Policy.SecondSite]
	c.Nodes = nodesOf(status.Members, v, rotation)
	for i, m := range status.Members { // without a leader no node is ready
		c.Nodes[i].NotReady = !m.Ready && !c.Stale
	}
	for _, key := range v.Cluster().Retired {
		if key.DestroyOrder == 0 {
			c.RetiredKeys = append(c.RetiredKeys, key.Units)
		}
	}
	if c.LinkDown {
		c.Unconfirmed, err = v.UnconfirmedChanges()
	}
	return c, err
}

func nodesOf(members []client.Member, v *fsm.View, rotation client.RotationStatus) (nodes []placement.Node) {
	for _, m := range members {
		u, _ := v.Unit(m.Number)
		nodes = append(nodes, placement.Node{Number: m.Number, Site: m.Site, Voter: m.Voter, Up: m.Alive && !m.LostLog,
			Recovery: u.Role == fsm.RoleRecovery, HasMasterKey: hasMasterKey(u, hexText(v.Cluster().Pattern), rotation)})
	}
	return nodes
}

// hasMasterKey reports whether a unit may serve with the master key that has this pattern. Just
// after a cutover, that key is still in the new register.
func hasMasterKey(u fsm.Unit, pattern string, rotation client.RotationStatus) bool {
	if pattern == "" || !u.IsEnrolled() || u.IsFenced() {
		return false
	}
	r := lastRegisters(u, rotation)
	return r.Current.Pattern == pattern || r.New.Pattern == pattern && rotation.State == client.StateActivating
}

func siteOf(loss placement.Loss, members []client.Member) client.Site {
	site := client.Site{Name: loss.Site, Nodes: loss.Nodes, IfLost: client.SiteLoss{
		Serves: string(loss.Serves), RefusesChanges: loss.RefusesChanges, Keys: string(loss.Keys),
		MasterKey: string(loss.MasterKey), RetiredKeys: string(loss.RetiredKeys), RecoveryUnit: string(loss.RecoveryUnit),
	}}
	for _, m := range members {
		if m.Site == site.Name {
			site.RoundTripSeconds = max(site.RoundTripSeconds, m.RoundTripSeconds)
		}
	}
	return site
}

func linkOf(state fsm.Sites, layout placement.Cluster) *client.SiteLink {
	switch {
	case state.Policy.SecondSite == fsm.SecondSiteOff:
		return nil
	case layout.LinkDown:
		return &client.SiteLink{State: client.SiteLinkDown, Since: state.Down.Since.Time().UTC(), Unconfirmed: layout.Unconfirmed}
	case layout.Stale:
		return &client.SiteLink{State: client.SiteLinkUnknown}
	}
	return &client.SiteLink{State: client.SiteLinkUp}
}

// The commands that let changes go on without a second site.
const (
	relaxPolicy = "`tumbler cluster sites set --second-site preferred`"
	endPolicy   = "`tumbler cluster sites set --second-site off`"
)

// linkWarning says what a link that is down means, and what to do.
func linkWarning(sites *client.Sites, nodes []placement.Node) string {
	text := fmt.Sprintf("the link to a second site has been %v. ", sites.Link)
	repair := "Start the nodes at the other site, or repair the network"
	if !placement.HasSecondSite(nodes) {
		repair = "No member at another site has the master key: add or repair one, or run " + endPolicy
	}
	if sites.RefusesChanges() {
		return text + "The cluster refuses changes, such as new keys. " + repair + ". To accept changes at one site meanwhile, run " + relaxPolicy
	}
	return text + "Changes go on, and would be lost with the leader's site. " + repair
}

func takeoverAdvice(sites []string) string {
	text := "a whole site does not answer, and the remaining nodes have no majority. If it is only cut off, it may still serve: repair the network. " +
		"If it is lost, make sure that the nodes of all other sites are off, and let administrators run `tumbler cluster takeover --site " + sites[0] + "`"
	if len(sites) > 1 {
		text += ", or the same for site " + strings.Join(sites[1:], " or ")
	}
	return text + " (docs/operate/takeover.md). With two sites, all acknowledged keys are safe if all nodes of the remaining site take part, " +
		"and `--second-site required` was set while the link was up and not relaxed since. This node cannot know whether the other site has relaxed it"
}

// placementAdvisories says what is wrong with the places of the nodes.
func placementAdvisories(status client.Status, losses []placement.Loss) (list []string) {
	if leader := status.Sites.Policy.Leader; leader != "" && !slices.Contains(sitesOf(status.Members), leader) {
		list = append(list, "the leader should be at site "+leader+", which has no member: "+
			"name another site, or run `tumbler cluster sites set --no-leader`")
	}
	if unplaced := withoutSite(status.Members); len(unplaced) > 0 { // the other problems may only follow from this one
		return append(list, fmt.Sprintf("some nodes have no site (%s), so they count as lost with every site, "+
			"and all nodes get only short read leases, which slows reads between distant sites: %s", joinNumbers(unplaced), giveSite))
	}
	if status.Cluster.Initialized && len(losses) > 1 { // nobody expects to survive the loss of the only site
		for _, loss := range losses {
			list = append(list, loss.Problems...)
		}
	}
	return list
}

const giveSite = "set `site` in the configuration file of each, and restart one node at a time"

// sitesOf returns the names of the members' sites, sorted, and each once.
func sitesOf(members []client.Member) []string {
	nodes := make([]placement.Node, len(members))
	for i, m := range members {
		nodes[i].Site = m.Site
	}
	return placement.Sites(nodes)
}

func withoutSite(members []client.Member) (numbers []uint32) {
	for _, m := range members {
		if m.Site == "" {
			numbers = append(numbers, m.Number)
		}
	}
	return numbers
}

// withoutSecondSite adds what a cluster rejects while it lacks the required second site.
func withoutSecondSite(service client.ServiceStatus) client.ServiceStatus {
	for _, operation := range []string{"create", "import", "rotate", "delete"} {
		if !slices.Contains(service.BlockedOperations, operation) {
			service.BlockedOperations = append(service.BlockedOperations, operation)
		}
	}
	service.Reason = strings.TrimSuffix("the link to the required second site is down, and "+service.Reason, ", and ")
	return service
}
