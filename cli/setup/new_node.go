package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/internal/retry"
	"tumbler/label"
	"tumbler/node"
)

// meet sets New to the crypto unit of the node at the address of m. If none runs there, it writes
// an invitation and waits. m.Number is 0 if the node needs a new number.
func (n *nodeChange) meet(ctx context.Context, m member) error {
	config := n.ClientConfig()
	config.Addresses = []string{m.apiAddress()}
	newNode, err := client.New(config)
	if err != nil {
		return err
	}
	defer newNode.Close()
	status, err := askNewNode(ctx, newNode)
	if err != nil {
		if err := n.invite(ctx, m); err != nil {
			return err
		}
		if status, err = n.waitForNewNode(ctx, newNode, m); err != nil {
			return err
		}
		if err := n.read(ctx); err != nil { // hours may have passed
			return err
		}
	}
	if err := n.checkNewNode(status, m); err != nil || len(status.Members) > 0 {
		return err
	}
	m.Number = n.New.Number
	if status.Node.Joining && n.hasToken(ctx, m.Number) {
		return nil
	}
	plan, err := n.joinPlan(ctx, m)
	if err != nil {
		return err
	}
	if _, err = newNode.PlanJoin(ctx, client.JoinPlan{Members: plan.Peers, Token: plan.Token}); err != nil {
		if status, _ := askNewNode(ctx, newNode); len(status.Members) == 0 { // otherwise it has joined just now
			return fmt.Errorf("telling the new node where to join: %w", err)
		}
	}
	return nil
}

// hasToken reports whether a node has a join token that outlasts the orders, whichever of its
// invitations it was given.
func (n *nodeChange) hasToken(ctx context.Context, number uint32) bool {
	all, _ := n.Admin.Tokens(ctx) // after an error the node gets another one
	own := slices.DeleteFunc(all.Tokens, func(t client.Token) bool { return t.Unit != number || t.UsedBy != 0 })
	return len(own) > 0 && !slices.ContainsFunc(own, func(t client.Token) bool { return t.ExpiresAt.Sub(n.Cluster.Now) < day+n.chosenLife() })
}

const day = 24 * time.Hour

// chosenLife returns the time for signing, and at least a day. Signing checks the flags.
func (n *nodeChange) chosenLife() time.Duration {
	ofFile, _ := n.Duration("order-life", day)
	ofProposal, _ := n.Duration("proposal-life", day)
	return min(max(ofFile, ofProposal, day), maxValidity)
}

func askNewNode(ctx context.Context, newNode *client.Client) (client.Status, error) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	return newNode.Status(ctx)
}

// checkNewNode sets New, or returns why the node at the address of m cannot be the new one.
func (n *nodeChange) checkNewNode(status client.Status, m member) error {
	s, problem := status.Node, ""
	n.New = order.UnitRef{Number: s.Number, Role: order.Operational}
	if s.Role == node.RoleRecovery {
		n.New.Role = order.Recovery
	}
	err := n.New.Identity.UnmarshalText([]byte(s.Fingerprint))
	other, isTaken := n.draft.Unit(s.Number)
	isRunning := slices.ContainsFunc(n.units, func(u ceremony.Unit) bool { return u.UnitRef == other && u.Err == nil })
	rest := slices.DeleteFunc(slices.Clone(n.members), func(o client.Member) bool { return o.Number == s.Number })
	switch {
	case err != nil:
		problem = "runs an earlier release: install that of the other nodes"
	case s.Instance != n.Cluster.Instance || status.Cluster.Bootstrapped && status.Cluster.Incarnation != n.Cluster.Incarnation:
		problem = "belongs to another cluster"
	case s.Role != m.Role:
		problem = fmt.Sprintf("has the role %s, not %s", s.Role, m.Role)
	case m.hasSite() && s.Site != m.Site:
		problem = fmt.Sprintf("is not at site %s: write `site: %[1]q` into its node.yaml, and restart it", m.Site)
	case n.New == n.Old:
		problem = "still has its crypto unit: `tumbler cluster status` says what it lacks"
	case isTaken && other != n.New && (other != n.Old || isRunning):
		problem = fmt.Sprintf("has the number of node %d: give it another one, or stop that node and run `tumbler node replace %[1]d`", s.Number)
	case isTaken && other != n.New && status.Cluster.Bootstrapped:
		problem = "has the log of the old node: stop it, move raft/ and state/ out of its data_dir, and start it again"
	case s.Site == "" && allHaveSites(rest):
		problem = "has no site, but all other members have one: write `site: NAME` into its node.yaml, and restart it"
	case n.Old.Number != 0 && !slices.Contains(n.draft.Units, n.Old):
		return errors.New("the nodes of the cluster have changed meanwhile: run the command again")
	default:
		return nil
	}
	return fmt.Errorf("nothing was signed, because the node at %s %s", m.apiAddress(), problem)
}

func (n *nodeChange) joinPlan(ctx context.Context, m member) (node.JoinPlan, error) {
	valid := min(2*day+n.chosenLife(), maxValidity)
	token, err := n.Admin.CreateToken(ctx, client.CreateTokenRequest{Unit: m.Number, TTLSeconds: int64(valid / time.Second)})
	plan := node.JoinPlan{Expires: token.ExpiresAt, Token: token.Secret, AfterOrder: m.Number == n.Old.Number}
	for _, other := range n.members {
		if other.Voter && other.Number != m.Number {
			plan.Peers = append(plan.Peers, other.Address)
		}
	}
	return plan, err
}

// invite says how to start the new node, and writes its invitation if this workstation can.
func (n *nodeChange) invite(ctx context.Context, m member) error {
	d, nodes, file := n.directory, []member{m}, ""
	steps := []string{fmt.Sprintf("No node answers at %s. Start the new one there, with an empty data_dir.", m.apiAddress()),
		"If you set up nodes with invitations, run this command where `tumbler setup invite` has run."}
	if d != nil {
		others := slices.DeleteFunc(slices.Clone(n.members), func(o client.Member) bool { return o.Number == m.Number && o.Number == n.Old.Number })
		if err := cmp.Or(d.checkApartFromLive(nodes), d.assignNumbers(nodes, others)); err != nil {
			return err
		}
		d.keepSites(nodes, n.members)
		if err := checkNewSites(nodes, n.members); err != nil {
			return err
		}
		m = nodes[0]
		plan, err := n.joinPlan(ctx, m)
		if err != nil {
			return err
		}
		if _, err := d.saveInvitations([]invitation{{Node: m, Join: &plan}}); err != nil {
			return err
		}
		file = d.invitationFile(m)
		steps = []string{fmt.Sprintf("The invitation of the new node %d is %s. It is secret: delete it afterwards.", m.Number, label.ShellQuote(file)),
			"Move it to " + m.Host + ", and run there:", "    sudo tumbler setup " + filepath.Base(file)}
		staying := slices.DeleteFunc(others, func(o client.Member) bool { return o.Number == n.Old.Number })
		steps = append(steps, layoutOf(nodes, staying).advice().lines()...)
	}
	show := func(w io.Writer) {
		for _, line := range steps {
			command.PrintLine(w, "%s", line)
		}
	}
	if !n.Bool("detach") {
		show(n.HumanOutput())
		return nil
	}
	steps, n.BeforeResult = append(steps, "When the new node runs, repeat this command."), nil
	return cmp.Or[error](n.PrintResult(map[string]any{"number": m.Number, "file": file, "next": steps}, show), command.Exit(command.ExitDegraded))
}

func (n *nodeChange) waitForNewNode(ctx context.Context, newNode *client.Client, m member) (client.Status, error) {
	progress := n.NewProgress()
	defer progress.Stop()
	progress.ShowState("Waiting for the new node at " + m.apiAddress())
	for {
		status, err := askNewNode(ctx, newNode)
		if err == nil || errors.Is(err, client.ErrCertificateRejected) {
			return status, err
		}
		if !retry.Sleep(ctx, time.Second) {
			return status, fmt.Errorf("%w: nothing was signed. When the new node runs, repeat the command", command.ErrInterrupted)
		}
	}
}
