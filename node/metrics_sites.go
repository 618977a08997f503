package node

import (
	"context"
	"slices"
	"strconv"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/placement"
)

// collectSites sends what the status says about sites. It sends nothing in a cluster without them.
func (n *Node) collectSites(send sendMetric, view *fsm.View) {
	if n.config.Site != "" {
		send(gauge, "site_info", "1, with the site of the node.", 1, "site", n.config.Site)
		send(gauge, "site_timing_problem", "1 if the node's leases or timeouts do not fit the round trips; the status has the reason.",
			oneIf(n.timingProblem() != ""))
	}
	if view.Sites().Policy == (fsm.SitePolicy{}) && !slices.ContainsFunc(view.Units(), func(u fsm.Unit) bool { return u.Site != "" }) {
		return
	}
	status, err := n.administration.Status(context.Background())
	sites := status.Sites
	if err != nil || sites == nil {
		return
	}
	send(gauge, "site_policy_info", "1, with the preferred site of the leader, and whether changes wait for a second site.", 1,
		"leader", sites.Policy.Leader, "second_site", sites.Policy.SecondSite)
	if link := sites.Link; link != nil && link.State != client.SiteLinkUnknown {
		send(gauge, "site_link_down", "1 if the policy asks for a second site, and none confirms changes.", oneIf(sites.LinkIsDown()))
		send(gauge, "site_unconfirmed_changes", "Changes that may be at one site only, while the link is down.", float64(link.Unconfirmed))
	}
	for _, m := range status.Members {
		if m.RoundTripSeconds > 0 {
			send(gauge, "site_round_trip_seconds", "Round trip from this node to another one.", m.RoundTripSeconds,
				"site", m.Site, "unit", strconv.Itoa(int(m.Number)))
		}
	}
	if status.Cluster.Initialized {
		for _, site := range sites.List {
			collectSiteLoss(send, site.Name, site.IfLost)
		}
	}
}

func collectSiteLoss(send sendMetric, site string, l client.SiteLoss) {
	const yes = string(placement.Yes)
	send(gauge, "site_loss_needs_takeover", "1 if the cluster would serve only after a takeover, if the site were lost now.",
		oneIf(l.Serves == string(placement.AfterTakeover)), "site", site)
	for what, survives := range map[string]bool{
		"service": l.Serves != string(placement.No), "keys": l.Keys == yes, "master_key": l.MasterKey == yes,
		"retired_keys": l.RetiredKeys == yes, "recovery_unit": l.RecoveryUnit == yes,
	} {
		send(gauge, "site_loss_survives", "1 if this is certain to survive if the site is lost now. The service may need a takeover.",
			oneIf(survives), "site", site, "what", what)
	}
}
