package web

import (
	"fmt"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/internal/placement"
)

// sitesCard says what the loss of each site would mean.
type sitesCard struct {
	Rows   []siteRow
	Policy string
}

type siteRow struct {
	Name, Detail string
	Cells        []siteCell
}

// siteCell is one answer. Tag is its class, or "" if the answer needs no attention.
type siteCell struct{ Label, Text, Tag string }

// newSitesCard returns nil for a cluster without sites, or without a master key.
func newSitesCard(o client.Overview) *sitesCard {
	if o.Sites == nil || len(o.Sites.List) == 0 || !o.Cluster.Initialized {
		return nil
	}
	card := &sitesCard{Policy: sitePolicyText(o.Sites)}
	for _, site := range o.Sites.List {
		l := site.IfLost
		row := siteRow{Name: site.Name, Detail: theme.Sentence(theme.UnitNames(site.Nodes)), Cells: []siteCell{
			serviceCell(l), survivalCell("Keys", l.Keys), survivalCell("Master key", l.MasterKey),
			survivalCell("Retired keys", l.RetiredKeys), survivalCell("Recovery unit", l.RecoveryUnit),
		}}
		if site.RoundTripSeconds > 0 {
			row.Detail += fmt.Sprintf(" · round trip %.0f ms", max(1, site.RoundTripSeconds*1000))
		}
		card.Rows = append(card.Rows, row)
	}
	return card
}

func serviceCell(l client.SiteLoss) siteCell {
	switch {
	case l.RefusesChanges:
		return siteCell{"Service", "Reads only", ""}
	case l.Serves == string(placement.Yes):
		return siteCell{"Service", "Continues", ""}
	case l.Serves == string(placement.AfterTakeover):
		return siteCell{"Service", "After a takeover", ""}
	}
	return siteCell{"Service", "Stops", "tag bad"}
}

func survivalCell(label, answer string) siteCell {
	switch answer {
	case string(placement.Yes):
		return siteCell{label, "Safe", ""}
	case string(placement.No):
		return siteCell{label, "At risk", "tag bad"}
	}
	return siteCell{label, "Unknown", "tag"}
}

func sitePolicyText(s *client.Sites) string {
	text := when(s.Policy.Leader != "", "The leader prefers site "+s.Policy.Leader+". ")
	if s.Link == nil {
		return text + "Changes do not wait for a second site."
	}
	text += "A second site is " + s.Policy.SecondSite + ". "
	switch s.Link.State {
	case client.SiteLinkUp:
		return text + "The link is up."
	case client.SiteLinkDown:
		return text + "The link has been down since " + theme.Moment(s.Link.Since) + "."
	}
	return text + "This node does not know the state of the link."
}

const changesRefused = "Applications can read, wrap and unwrap. Changes are refused until a second site confirms them again."

// addLinkDown replaces the headline of a cluster that serves while its link is down.
func (p *overviewBody) addLinkDown(o client.Overview) {
	serves := false
	for _, u := range o.Units {
		serves = serves || u.Ready && u.Role == "operational"
	}
	if !o.Sites.LinkIsDown() || !serves {
		return
	}
	p.heading = heading{Headline: "The link to the second site is down",
		Text: "Applications work as usual, but new changes would be lost with the leader’s site."}
	if o.Sites.RefusesChanges() {
		p.Text = changesRefused
	}
	p.Text += " Unconfirmed changes: " + client.FormatCount(o.Sites.Link.Unconfirmed) + "."
}

// takeoverCommands returns a command for each site that could take over.
func takeoverCommands(o client.Overview) (all []theme.Command) {
	if o.Sites == nil {
		return nil
	}
	for _, site := range o.Sites.Takeover {
		all = append(all, theme.Command{Heading: "Or let site " + site + " take over, if the others are lost", Command: "tumbler cluster takeover --site " + site,
			Text: "First make sure that the nodes of all other sites are off. " + onWorkstation + ". " + signers(o) + "."})
	}
	return all
}
