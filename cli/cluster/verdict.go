package cluster

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/operation/safeguard"
)

// The verdicts of `tumbler cluster status`.
const (
	healthy     = "healthy"     // every node serves and could start again, and there is no warning
	degraded    = "degraded"    // the cluster serves keys, but somebody should look at it
	unavailable = "unavailable" // the cluster serves no keys
)

// report is the result of `tumbler cluster status`.
type report struct {
	Verdict string `json:"verdict"`
	Summary string `json:"summary"` // one sentence for people
	client.Status
	Upgrade upgrade `json:"upgrade"`

	formerAddresses []string // see withoutFormerNodes
}

// newReport judges a cluster by the best answer of a survey. It adds a warning for each other
// address at which no sound member of that cluster answers.
func newReport(survey client.Survey) report {
	r := report{Status: survey.Best, Upgrade: upgradeOf(survey.Best)}
	r.Members = slices.Clone(r.Members)
	survey.Answers, r.formerAddresses = withoutFormerNodes(survey)
	silent := 0
	for _, a := range survey.Answers {
		if isSilent(a) {
			silent++
		}
		r.noteNotReady(a)
	}
	for _, a := range survey.Answers {
		if isSilent(a) && silent <= r.Cluster.Members-r.Cluster.Alive { // these are the nodes that are down, perhaps under other host names
			continue
		}
		if warning := addressWarning(survey.Best, a); warning != "" {
			r.Warnings = append(r.Warnings, warning)
		}
	}
	r.Verdict, r.Summary = judge(r.Status)
	if r.Margin = nil; r.Verdict != unavailable { // the survey knows more than one node, whose release may have no margin
		r.Margin = safeguard.Margin(r.Members)
	}
	if o := r.Rotation; o != nil && o.Stall != nil && r.Verdict != unavailable {
		r.Summary += ". The rotation is waiting for " + o.Stall.WaitsFor
	}
	return r
}

// noteNotReady marks a member as not ready if it says so itself, or if it answers neither this
// command nor the node that gave the status. What the other nodes know about a member can be some
// seconds old.
func (r *report) noteNotReady(a client.StatusAnswer) {
	if at := slices.IndexFunc(r.Members, func(m client.Member) bool { return m.APIAddress == a.Address }); at >= 0 && isSilent(a) && r.Members[at].Version == "" {
		r.Members[at].Ready = false
	}
	own := a.Status.Node
	at := slices.IndexFunc(r.Members, func(m client.Member) bool { return m.Number == own.Number })
	if a.Err != nil || at < 0 || a.Status.Cluster.ID != r.Cluster.ID || a.Status.Cluster.Incarnation != r.Cluster.Incarnation || own.Ready || !r.Members[at].Ready {
		return
	}
	r.Members[at].Ready, r.Members[at].NotReady = false, own.NotReady
	r.Warnings = append(r.Warnings, fmt.Sprintf("node %d does not serve: %s", own.Number, own.NotReady))
}

// isSilent reports whether nothing at all answers at an address.
func isSilent(a client.StatusAnswer) bool {
	var rejection *client.Error
	return a.Err != nil && !errors.Is(a.Err, client.ErrCertificateRejected) && !errors.As(a.Err, &rejection)
}

// addressWarning returns what is wrong at an address, or "".
func addressWarning(s client.Status, a client.StatusAnswer) string {
	if isSilent(a) && s.Cluster.Bootstrapped && s.Cluster.Alive == s.Cluster.Members &&
		!slices.ContainsFunc(s.Members, func(m client.Member) bool { return m.APIAddress == a.Address }) {
		return fmt.Sprintf("this command gets no status from %s, and no member has that address: %v. If its node was removed or lost, add a new one with `tumbler node add`, or take it out of %s",
			a.Address, a.Err, command.EnvAddress)
	}
	if a.Err != nil {
		return fmt.Sprintf("this command gets no status from %s: %v", a.Address, a.Err)
	}
	node, its := a.Status.Node.Number, a.Status.Cluster
	switch {
	case !s.Cluster.Bootstrapped:
	case its.Bootstrapped && (its.ID != s.Cluster.ID || its.Incarnation != s.Cluster.Incarnation):
		return fmt.Sprintf("node %d at %s belongs to another cluster (%s, incarnation %d)", node, a.Address, its.ID, its.Incarnation)
	case node != s.Node.Number && !slices.ContainsFunc(s.Members, func(m client.Member) bool { return m.Number == node }):
		return fmt.Sprintf("node %d at %s is not a member of this cluster", node, a.Address) // its own advice may be to create a cluster
	}
	return ""
}

// judge returns the verdict, and the reason for it.
func judge(s client.Status) (verdict, summary string) {
	var down, notReady []uint32
	serving := 0
	for _, m := range s.Members {
		switch {
		case !m.Alive && !m.LostLog:
			down = append(down, m.Number)
		case !m.Ready:
			notReady = append(notReady, m.Number)
		case m.Role != "recovery":
			serving++
		}
	}
	problems := slices.Concat(nodesAre(down, "down"), nodesAre(notReady, "not ready"))
	if s.Sites.LinkIsDown() {
		problems = append(problems, "the link to a second site is down")
	}
	switch {
	case len(s.Members) == 0:
		return unavailable, fmt.Sprintf("node %d is not a member of a cluster", s.Node.Number)
	case s.Cluster.Leader == 0:
		return unavailable, strings.Join(append([]string{fmt.Sprintf("node %d reaches no leader", s.Node.Number)}, nodesAre(down, "down")...), "; ")
	case !s.Cluster.Initialized && s.Node.Stale:
		return unavailable, fmt.Sprintf("node %d does not know the state of its cluster yet", s.Node.Number)
	case !s.Cluster.Initialized:
		return unavailable, strings.Join(append([]string{"there is no master key yet"}, problems...), "; ")
	case serving == 0:
		return unavailable, strings.Join(append([]string{"no operational node is ready"}, problems...), "; ")
	case s.Sites.RefusesChanges():
		return degraded, strings.Join(problems, "; ") + ". The cluster serves keys, but refuses changes"
	case len(problems) > 0 || len(s.Warnings) > 0:
		return degraded, cmp.Or(strings.Join(problems, "; "), command.Plural(len(s.Warnings), "warning")) + ". The cluster serves keys"
	}
	return healthy, fmt.Sprintf("%d of %d nodes are ready", len(s.Members), len(s.Members))
}

// nodesAre returns a list with one text such as "nodes 2, 3 are down", or an empty one if there are
// no nodes.
func nodesAre(numbers []uint32, what string) []string {
	switch len(numbers) {
	case 0:
		return nil
	case 1:
		return []string{fmt.Sprintf("node %d is %s", numbers[0], what)}
	}
	return []string{fmt.Sprintf("nodes %s are %s", command.JoinNumbers(numbers), what)}
}

// exit returns the error that ends the command with the exit code of the verdict.
func (r report) exit() error {
	switch r.Verdict {
	case degraded:
		return command.Exit(command.ExitDegraded)
	case unavailable:
		return command.Exit(command.ExitUnavailable)
	}
	return nil
}
