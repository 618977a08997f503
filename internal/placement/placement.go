// Package placement says what a cluster keeps if one of its sites is lost. It only computes, so the
// same code judges a running cluster and a planned one. It never answers [Yes] on the strength of a
// node that is down, or whose site is unknown. Backups are outside its view.
package placement

import "slices"

// Node is one node. A planned node has Voter, Up and HasMasterKey set.
type Node struct {
	Number       uint32
	Site         string // "": unknown, so the node counts as lost with every site
	Recovery     bool   // it has a recovery unit, and serves no keys
	Voter        bool   // false while it joins
	Up           bool   // it answers, and has its log
	HasMasterKey bool   // its unit is enrolled, is not fenced, and has the current master key
	NotReady     bool   // it would not work even with a leader, and its unit may have been erased
}

// SecondSite says whether changes wait for a second site.
type SecondSite int

// The values of SecondSite.
const (
	Off       SecondSite = iota
	Required             // changes are refused while the link is down
	Preferred            // changes go on while the link is down
)

// Cluster is what [Losses] judges.
type Cluster struct {
	Nodes       []Node
	RetiredKeys [][]uint32 // for each retired master key, the numbers of the nodes that keep it

	SecondSite  SecondSite
	LinkDown    bool
	Unconfirmed uint64 // changes that no second site has confirmed while the link is down
	// Stale is set if the observer follows no leader, so that the cluster may have gone on without
	// the nodes that are up.
	Stale bool
}

// Answer is the answer to one question about a loss.
type Answer string

// The answers.
const (
	Yes           Answer = "yes"
	No            Answer = "no"
	Unknown       Answer = "unknown"        // it depends on nodes that are down, behind or not ready
	AfterTakeover Answer = "after_takeover" // only for Loss.Serves
)

// Loss says what happens if a site is lost now.
type Loss struct {
	Site  string
	Nodes []uint32 // the nodes at the site

	Serves         Answer // Yes, AfterTakeover or No
	RefusesChanges bool   // Serves is Yes, but the required second site would be missing

	Keys         Answer // every acknowledged key survives
	MasterKey    Answer
	RetiredKeys  Answer // every retired master key survives; Yes if there is none
	RecoveryUnit Answer // a recovery unit with the master key survives

	// Problems has a sentence for each thing that would stop or be lost, with the remedy. It
	// ignores the need for a takeover, and what only follows from nodes or a link that are down.
	Problems []string
}

// Losses returns the result for each site, in the order of their names.
func Losses(c Cluster) (losses []Loss) {
	for _, site := range Sites(c.Nodes) {
		losses = append(losses, c.lose(site))
	}
	return losses
}

// Sites returns the names of the nodes' sites, sorted, and each once.
func Sites(nodes []Node) (names []string) {
	for _, n := range nodes {
		if n.Site != "" {
			names = append(names, n.Site)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// HasSecondSite reports whether the nodes that can confirm a change are at two sites or more. Only
// a voter with the master key can.
func HasSecondSite(nodes []Node) bool { return len(Sites(filter(nodes, canConfirm))) > 1 }

// TakeoverSites returns the sites that could take over now. There are none unless too few voters
// are up for a leader, and a whole site is down.
func TakeoverSites(c Cluster) []string {
	up := filter(c.Nodes, isUp)
	if votes(up) >= c.majority() || len(Sites(up)) == len(Sites(c.Nodes)) {
		return nil
	}
	return Sites(filter(up, canServe))
}

func (c Cluster) lose(site string) Loss {
	rest := filter(c.Nodes, func(n Node) bool { return n.Site != site && n.Site != "" })
	up := filter(rest, isUp)
	out := Loss{
		Site: site, Serves: No, Keys: c.keysSurvive(rest), RetiredKeys: c.retiredKeysSurvive(rest),
		MasterKey:    survives(rest, func(n Node) bool { return n.HasMasterKey }),
		RecoveryUnit: survives(rest, func(n Node) bool { return n.HasMasterKey && n.Recovery }),
	}
	for _, n := range c.Nodes {
		if n.Site == site {
			out.Nodes = append(out.Nodes, n.Number)
		}
	}
	switch {
	case !slices.ContainsFunc(up, canServe):
	case votes(up) < c.majority():
		out.Serves = AfterTakeover
	default:
		out.Serves, out.RefusesChanges = Yes, c.SecondSite == Required && !HasSecondSite(up)
	}
	out.Problems = c.problems(out, rest)
	return out
}

// keysSurvive says whether the nodes in rest have every acknowledged key between them.
func (c Cluster) keysSurvive(rest []Node) Answer {
	up := votes(filter(rest, isUp))
	if votes(c.Nodes)-up < c.majority() { // every majority includes a survivor that is up
		return Yes
	}
	commitsAlone := votes(c.Nodes)-votes(rest) >= c.majority()
	isCurrent := !c.Stale && votes(filter(c.Nodes, isUp)) >= c.majority()
	switch {
	case votes(rest) == 0, commitsAlone && c.SecondSite == Off:
		return No
	case commitsAlone && c.LinkDown && c.SecondSite == Preferred && c.Unconfirmed > 0:
		return No
	case commitsAlone && c.LinkDown, up == 0:
		// Even Required promises nothing here: it may have been set after the link went down.
		return Unknown
	case commitsAlone && !slices.ContainsFunc(filter(rest, isUp), canConfirm):
		return Unknown // the link is about to go down
	case isCurrent: // each new entry needs a survivor that is up, which then has all earlier ones
		return Yes
	}
	return Unknown // even with Required: the nodes that are down may have relaxed the policy
}

func (c Cluster) retiredKeysSurvive(rest []Node) Answer {
	all := Yes
	for _, keepers := range c.RetiredKeys {
		keeps := func(n Node) bool { return slices.Contains(keepers, n.Number) }
		if !slices.ContainsFunc(c.Nodes, keeps) { // it is gone already
			continue
		}
		if one := survives(rest, keeps); one != Yes && all != No {
			all = one
		}
	}
	return all
}

// survives says whether one of the nodes has something.
func survives(nodes []Node, has func(Node) bool) Answer {
	switch holders := filter(nodes, has); {
	case len(holders) == 0:
		return No
	case slices.ContainsFunc(holders, func(n Node) bool { return n.Up && !n.NotReady }):
		return Yes
	}
	return Unknown
}

// problems returns Loss.Problems.
func (c Cluster) problems(l Loss, rest []Node) (list []string) {
	add := func(text string) { list = append(list, "if site "+l.Site+" is lost, "+text) }
	if l.MasterKey == No {
		add("the master key is lost with it, and only a backup can bring keys back: " +
			"enroll an operational node and a recovery node at another site")
		return list
	}
	if !slices.ContainsFunc(rest, func(n Node) bool { return !n.Recovery }) {
		add("no node can serve keys: add an operational node at another site")
	}
	if l.Keys == No && c.SecondSite == Off {
		add("the newest keys can be lost, because it has a majority by itself: " +
			"run `tumbler cluster sites set --second-site required`, or spread the nodes over three sites (2 + 2 + 1)")
	}
	switch {
	case l.RecoveryUnit == No && slices.ContainsFunc(c.Nodes, func(n Node) bool { return n.Recovery }):
		add("no recovery unit with the master key is left: enroll a recovery node at another site")
	case l.RetiredKeys == No:
		add("retired master keys are lost, which older backups need: " +
			"give them to a recovery unit at another site (\"When a recovery node is replaced\" in docs/operate/rotation.md)")
	}
	return list
}

func (c Cluster) majority() int { return votes(c.Nodes)/2 + 1 }

func votes(nodes []Node) int { return len(filter(nodes, func(n Node) bool { return n.Voter })) }

func isUp(n Node) bool { return n.Up }

func canConfirm(n Node) bool { return n.Voter && n.HasMasterKey }

func canServe(n Node) bool { return canConfirm(n) && !n.Recovery && !n.NotReady }

func filter(nodes []Node, keep func(Node) bool) []Node {
	return slices.DeleteFunc(slices.Clone(nodes), func(n Node) bool { return !keep(n) })
}
