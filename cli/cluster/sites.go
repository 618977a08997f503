package cluster

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/placement"
	"tumbler/internal/sitename"
)

func sitesCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "sites",
		Usage: "Show what the loss of each site would mean, or set the site policy",
		Description: "A site is a group of nodes that can be lost together, such as a data center. Each node has its site in its configuration file.\n\n" +
			"Without a COMMAND, this says for each site: if it is lost now, does the cluster serve, and do all keys, the master key, " +
			"the retired master keys and a recovery unit survive? Backups do not count. \"unknown\" means that the answer depends on nodes " +
			"that are down or behind. The command needs no leader.\n\n" +
			"Example:\n   tumbler cluster sites",
		Flags:       command.AdminFlags(),
		Action:      command.AdminAction(s, showSites),
		Subcommands: []*urfave.Command{setSitesCommand(s)},
	}
}

func showSites(ctx context.Context, i *command.Invocation) error {
	survey, err := i.Admin.Survey(ctx)
	if err != nil {
		return err
	}
	s := survey.Best
	if !s.Cluster.Bootstrapped {
		return fmt.Errorf("node %d knows no cluster: `tumbler cluster status` says what to do", s.Node.Number)
	}
	out := client.Sites{Policy: client.SitePolicy{SecondSite: client.SecondSiteOff}, List: []client.Site{}}
	if s.Sites != nil {
		out = *s.Sites
	}
	return i.PrintResult(out, func(w io.Writer) {
		if s.Sites == nil {
			command.PrintLine(w, "No node has a site. See docs/operate/sites.md.")
			return
		}
		printSites(w, s)
		if s.Cluster.Leader == 0 {
			command.PrintWarning(w, "node %d reaches no leader, so this may be out of date", s.Node.Number)
		}
		for _, problem := range out.Problems {
			command.PrintWarning(w, "%s", problem)
		}
	})
}

// printSites prints the policy, the nodes of each site, and what its loss would mean. It prints
// nothing for a cluster without sites.
func printSites(w io.Writer, s client.Status) {
	if s.Sites == nil {
		return
	}
	command.PrintLine(w, "SITES")
	printSitePolicy(w, s.Sites.Policy)
	if link := s.Sites.Link; link != nil {
		command.PrintFields(w, "Link", link.String())
	}
	losses := command.NewTable("IF LOST", "SERVES", "KEYS", "MASTER KEY", "RETIRED KEYS", "RECOVERY UNIT")
	for _, site := range s.Sites.List {
		command.PrintFields(w, "Site "+site.Name, describeSite(site, s))
		l := site.IfLost
		serves := answerText(l.Serves)
		if l.RefusesChanges {
			serves = "reads only"
		}
		losses.AddRow(site.Name, serves, survivalText(l.Keys), survivalText(l.MasterKey), survivalText(l.RetiredKeys), survivalText(l.RecoveryUnit))
	}
	if len(s.Sites.List) > 0 && s.Cluster.Initialized {
		losses.Print(w)
	}
}

// answerText returns an answer of client.SiteLoss in words. Capitals mean trouble.
func answerText(answer string) string {
	if answer == string(placement.No) {
		return "NO"
	}
	return strings.ReplaceAll(answer, "_", " ")
}

func survivalText(answer string) string {
	return cmp.Or(map[placement.Answer]string{placement.Yes: "safe", placement.No: "AT RISK"}[placement.Answer(answer)], answer)
}

// describeSite returns text such as "nodes 4, 5 (DOWN 3m); round trip from node 1: 30.2 ms".
func describeSite(site client.Site, s client.Status) string {
	var nodes []string
	for _, m := range s.Members {
		if m.Site == site.Name {
			nodes = append(nodes, strings.TrimSuffix(fmt.Sprintf("%d (%s)", m.Number, memberState(m)), " (ready)"))
		}
	}
	text := map[bool]string{true: "node ", false: "nodes "}[len(nodes) == 1] + strings.Join(nodes, ", ")
	if site.RoundTripSeconds > 0 {
		text += fmt.Sprintf("; round trip from node %d: %.1f ms", s.Node.Number, site.RoundTripSeconds*1000)
	}
	return text
}

func printSitePolicy(w io.Writer, p client.SitePolicy) {
	command.PrintFields(w, "Leader prefers", map[bool]string{true: "no site", false: "site " + p.Leader}[p.Leader == ""], "Second site", p.SecondSite)
}

func setSitesCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "set",
		Usage: "Choose the leader's site, and whether changes wait for a second site",
		Description: "The command changes only what you name. It needs an operator's certificate and a leader, and works while the link between the sites is down.\n\n" +
			"With a second site, the cluster acknowledges a change only when two sites have it. Use that if one site has a majority by itself. " +
			"Every node needs a site, and two sites need a node with the master key. The mode says what happens while the link is down:\n" +
			"   required   changes are refused; wrap and unwrap go on\n" +
			"   preferred  changes go on at one site, and the status counts them\n\n" +
			"Examples:\n   tumbler cluster sites set --leader fra --second-site required\n   tumbler cluster sites set --no-leader",
		Flags: command.AdminFlags(
			command.StringFlag("leader", "the `SITE` to which the leadership returns whenever a node there is ready"),
			command.BoolFlag("no-leader", "let the leader stay at any site"),
			command.StringFlag("second-site", "the `MODE`: off, required or preferred")),
		Action: command.Action(s, setSites),
	}
}

func setSites(ctx context.Context, i *command.Invocation) error {
	request, err := readSitePolicy(i)
	if err != nil {
		return err
	}
	if err := i.Connect(); err != nil {
		return err
	}
	done, err := i.Admin.SetSitePolicy(ctx, request)
	if err != nil {
		return err
	}
	return i.PrintResult(done, func(w io.Writer) {
		command.PrintLine(w, "OK")
		if done.Unchanged {
			command.PrintLine(w, "The cluster already has this policy: nothing was changed.")
		}
		printSitePolicy(w, done.Policy)
		for _, warning := range done.Warnings {
			command.PrintWarning(w, "%s", warning)
		}
	})
}

func readSitePolicy(i *command.Invocation) (r client.SetSitePolicyRequest, err error) {
	if err := i.CheckExclusive("leader", "no-leader"); err != nil {
		return r, err
	}
	if i.Has("leader") {
		r.Leader = new(i.String("leader", ""))
		if err := sitename.Check(*r.Leader); err != nil {
			return r, i.UsageErrorf("--leader: %v", err)
		}
	} else if i.Bool("no-leader") {
		r.Leader = new("")
	}
	if i.Has("second-site") {
		r.SecondSite = new(i.String("second-site", ""))
		if !slices.Contains([]string{client.SecondSiteOff, client.SecondSiteRequired, client.SecondSitePreferred}, *r.SecondSite) {
			return r, i.UsageErrorf("--second-site is %.40q: give off, required or preferred", *r.SecondSite)
		}
	}
	if r.Leader == nil && r.SecondSite == nil {
		return r, i.UsageErrorf("give --leader, --no-leader or --second-site")
	}
	return r, nil
}
