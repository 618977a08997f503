package admin

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/placement"
)

// secondSiteNames has the name of each fsm.SecondSite.
var secondSiteNames = []string{
	fsm.SecondSiteOff:       client.SecondSiteOff,
	fsm.SecondSiteRequired:  client.SecondSiteRequired,
	fsm.SecondSitePreferred: client.SecondSitePreferred,
}

func policyOf(p fsm.SitePolicy) client.SitePolicy {
	return client.SitePolicy{Leader: p.Leader, SecondSite: p.SecondSite.String()}
}

// setSitePolicy changes the parts of the policy that a request names.
func (s *Server) setSitePolicy(ctx context.Context, _ request, in client.SetSitePolicyRequest) (out client.SitePolicyResult, err error) {
	if in.Leader == nil && in.SecondSite == nil {
		return out, invalid("the request changes nothing: give leader, second_site or both")
	}
	if in.SecondSite != nil && !slices.Contains(secondSiteNames, *in.SecondSite) {
		return out, invalid("second_site is %.40q: give off, required or preferred", *in.SecondSite)
	}
	var next fsm.SitePolicy
	err = s.viewLinearizable(ctx, func(v *fsm.View) error {
		if v.Cluster().FeatureLevel < fsm.SiteLevel {
			return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("a site policy needs feature level %d", fsm.SiteLevel),
				Hint: "finalize the upgrade with `tumbler cluster upgrade finalize`"}
		}
		rotation, err := s.lastRotation(v)
		if err != nil {
			return err
		}
		state, members := v.Sites(), s.membersAt(v)
		nodes := nodesOf(members, v, rotation)
		if next = state.Policy; in.Leader != nil {
			next.Leader = *in.Leader
		}
		if in.SecondSite != nil {
			next.SecondSite = fsm.SecondSite(slices.Index(secondSiteNames, *in.SecondSite))
		}
		out = client.SitePolicyResult{Policy: policyOf(next), Unchanged: next == state.Policy, Warnings: policyWarnings(state, next, nodes)}
		return checkPolicy(state.Policy, next, members, placement.HasSecondSite(nodes))
	})
	if err == nil && !out.Unchanged {
		_, err = s.backend.Proposer.Propose(ctx, &fsm.SetSitePolicy{Policy: next, At: fsm.TimeOf(s.now())})
	}
	return out, err
}

// checkPolicy checks only what the next policy demands beyond the current one. So an operator can
// always relax the policy, whatever has become of the sites.
func checkPolicy(current, next fsm.SitePolicy, members []client.Member, hasSecondSite bool) error {
	sites := sitesOf(members)
	if next.Leader != current.Leader && next.Leader != "" && !slices.Contains(sites, next.Leader) {
		hint := "give one of these: " + strings.Join(sites, ", ")
		if len(sites) == 0 {
			hint = "the nodes have no site: " + giveSite
		}
		return &client.Error{Code: client.CodeInvalidRequest, Message: fmt.Sprintf("no member is at site %.40q", next.Leader), Hint: hint}
	}
	if next.SecondSite == current.SecondSite || next.SecondSite == fsm.SecondSiteOff || current.SecondSite == fsm.SecondSiteRequired {
		return nil
	}
	if unplaced := withoutSite(members); len(unplaced) > 0 {
		return &client.Error{Code: client.CodeConflict, Hint: giveSite,
			Message: fmt.Sprintf("changes cannot wait for a second site while some nodes have no site (%s)", joinNumbers(unplaced))}
	}
	if !hasSecondSite {
		return &client.Error{Code: client.CodeConflict, Message: "changes cannot wait for a second site until members at two sites have the master key",
			Hint: "add a node at another site (docs/operate/sites.md). If there is one, `tumbler cluster status` says what it needs"}
	}
	return nil
}

// policyWarnings says what the next policy means if no second site confirms changes now.
func policyWarnings(state fsm.Sites, next fsm.SitePolicy, nodes []placement.Node) []string {
	switch up := slices.DeleteFunc(slices.Clone(nodes), func(n placement.Node) bool { return !n.Up }); {
	case state.Down.Index == 0 && placement.HasSecondSite(up):
	case next.SecondSite == fsm.SecondSiteRequired:
		return []string{"no second site confirms changes now, so the cluster refuses them until one does"}
	case next.SecondSite == fsm.SecondSitePreferred, state.Down.Index != 0:
		return []string{"no second site confirms changes now, so they would be lost with the leader's site"}
	}
	return nil
}

// sitePolicyDetail describes a request for the audit log.
func sitePolicyDetail(in client.SetSitePolicyRequest) string {
	var parts []string
	if in.Leader != nil {
		parts = append(parts, fmt.Sprintf("leader's site %.40q", *in.Leader))
	}
	if in.SecondSite != nil {
		parts = append(parts, fmt.Sprintf("second site %.40q", *in.SecondSite))
	}
	return strings.Join(parts, ", ")
}

// checkSecondSiteRemains returns an error if the cluster would refuse all changes without these
// members. It applies while the link is down too, since the link could not return without them.
func (s *Server) checkSecondSiteRemains(v *fsm.View, removed ...uint32) error {
	if v.Sites().Policy.SecondSite != fsm.SecondSiteRequired {
		return nil
	}
	rotation, err := s.lastRotation(v)
	rest := slices.DeleteFunc(s.membersAt(v), func(m client.Member) bool { return slices.Contains(removed, m.Number) })
	if err != nil || placement.HasSecondSite(nodesOf(rest, v, rotation)) {
		return err
	}
	// The remedy is in the message, since the status of a proposal has no hint.
	return &client.Error{Code: client.CodeConflict, Hint: "nothing was changed. To stay at one site for good, set --second-site off",
		Message: fmt.Sprintf("without node %s there is no second site, and the cluster would refuse all changes: "+
			"first add a node at another site, or run %s", joinNumbers(removed), relaxPolicy)}
}

// leadershipNote says that the leadership will leave a member again, or returns "". number is 0 if
// the cluster chooses the member.
func leadershipNote(v *fsm.View, number uint32) string {
	preferred := v.Sites().Policy.Leader
	if u, _ := v.Unit(number); preferred == "" || u.Site == preferred {
		return ""
	}
	return fmt.Sprintf("the policy prefers site %s, so a leader elsewhere returns the leadership some seconds after a node there is ready. "+
		"To prevent that, run `tumbler cluster sites set --no-leader`", preferred)
}
