package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/internal/operation/safeguard"
)

// Margin returns how many more failures the cluster can take, or nil if it serves no keys.
func (s *Server) Margin(v *fsm.View) *client.Margin {
	if v.Cluster().Pattern.IsZero() {
		return nil
	}
	return safeguard.Margin(s.membersAt(v))
}

// addSafeguards adds the margin, the settings of the nodes and the gaps to a status.
func (s *Server) addSafeguards(out *client.Status, v *fsm.View) {
	if !out.Cluster.Initialized {
		return
	}
	out.Margin = safeguard.Margin(out.Members)
	out.Warnings = append(out.Warnings, safeguard.Stuck(out.Members)...)
	if v.Cluster().Practice { // it must not get the bucket and the receivers of the real cluster
		return
	}
	setup, err := v.Setup()
	for _, one := range setup.Settings {
		out.Settings = append(out.Settings, client.Setting{Node: one.ID.Node, Name: one.ID.Name, Values: one.Values})
	}
	if out.Node.Stale { // its state may have gaps that were closed long ago
		return
	}
	gaps, gapsErr := safeguard.Gaps(v, out.Members)
	if err := cmp.Or(err, gapsErr); err != nil {
		out.Warnings = append(out.Warnings, "cannot read the settings of the nodes: "+err.Error())
	}
	for _, g := range gaps {
		text := g.Problem + ": " + g.Advice
		if v.Cluster().FeatureLevel >= fsm.ProposalLevel {
			when := "If that is intended"
			if g.Name == safeguard.OneDisk {
				when = "If you do"
			}
			text += fmt.Sprintf(". %s, run `tumbler cluster accept %s`", when, g.Name)
		}
		out.Gaps, out.Advisories = append(out.Gaps, client.Gap{Name: g.Name, Text: text}), append(out.Advisories, text)
	}
}

func (s *Server) acceptGaps(ctx context.Context, _ request, in client.AcceptRequest) (client.Result, error) {
	if len(in.Names) == 0 || slices.ContainsFunc(in.Names, func(name string) bool { return !safeguard.IsName(name) }) {
		return client.Result{}, invalid("give names from the warnings of `tumbler cluster status`: " +
			"standing-order, one-disk, backups, bucket, audit-sink:NAME or webhook:HOST")
	}
	var gaps []safeguard.Gap
	err := s.viewLinearizable(ctx, func(v *fsm.View) (err error) {
		if v.Cluster().FeatureLevel < fsm.ProposalLevel {
			return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("accepting a warning needs feature level %d", fsm.ProposalLevel),
				Hint: "finalize the upgrade with `tumbler cluster upgrade finalize`"}
		}
		gaps, err = safeguard.Gaps(v, s.backend.Cluster.Members())
		return err
	})
	gaps = slices.DeleteFunc(gaps, func(g safeguard.Gap) bool { return !slices.Contains(in.Names, g.Name) })
	if err != nil || len(gaps) == 0 {
		return client.Result{Message: "the status has no such warning", Unchanged: true}, err
	}
	var all fsm.AcceptGaps
	var names []string
	for _, g := range gaps {
		all.Forget, names = append(all.Forget, g.Accept.Forget...), append(names, g.Name)
		all.StandingOrder, all.OneDisk = cmp.Or(g.Accept.StandingOrder, all.StandingOrder), cmp.Or(g.Accept.OneDisk, all.OneDisk)
	}
	_, err = s.backend.Proposer.Propose(ctx, &all)
	return client.Result{Message: "The status no longer warns of " + joinNames(names) + "."}, err
}
