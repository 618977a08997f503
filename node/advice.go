package node

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/retry"
)

// The functions in this file say why a node does not serve, and what to do. Operators run the
// commands in these texts, so a text names a command only in a state in which that command is
// right. advice_test.go has the table of states.

// noClusterReason is for a node without a Raft log that no member has called.
func noClusterReason(unit cryptounit.Status) string {
	if unit.Cluster.IsZero() {
		return cluster.ErrNotBootstrapped.Error()
	}
	return fmt.Sprintf("the crypto unit belongs to cluster %v, but the node has no Raft log: if a disk is missing, mount it and restart the node. "+
		"Otherwise let the node join that cluster again with a new token (`tumbler cluster join`)", unit.Cluster)
}

// catchingUpReason is for a node that knows a leader, but is not up to date yet.
func (n *Node) catchingUpReason() string {
	if members := n.cluster.Members(); n.store.FeatureLevel() == 0 && len(members) == 1 && members[0].Number == n.config.Number && members[0].Leader {
		return "this node is creating a cluster: if `tumbler cluster bootstrap` was interrupted, run it again"
	}
	return "the node is catching up with its cluster"
}

// isolation is what a member without a leader knows about its cluster.
type isolation struct {
	number         uint32 // of this node
	address        string // at which other nodes reach this one now
	members        []cluster.Member
	inOtherCluster []uint32
	removed        bool // the other members have signed a membership without this node
}

func (n *Node) noLeaderReason() string {
	members := n.cluster.Members()
	left := n.caughtUp.Load() && !slices.Contains(memberNumbers(members), n.config.Number) // a node that is joining is not in the old entries either
	return isolation{n.config.Number, n.cluster.Address(), members, n.cluster.MembersInOtherCluster(), left || len(n.cluster.RemovedBy()) > 0}.reason()
}

// reason says why this node has no leader.
func (i isolation) reason() string {
	var voters, alive, lostLogs int
	var down []string
	moved := false
	for _, m := range i.members {
		moved = moved || m.Number == i.number && m.Address != i.address
		switch {
		case !m.Voter:
			continue
		case m.Alive:
			alive++
		case m.LostLog:
			lostLogs++
		default:
			down = append(down, fmt.Sprintf("node %d at %s", m.Number, m.Address))
		}
		voters++
	}
	switch {
	case i.removed:
		return "this node was removed from its cluster: stop it, or let it join again with a new token (`tumbler cluster join`)"
	case len(i.inOtherCluster) > 0:
		return admin.LeftBehindReason(i.number, i.inOtherCluster)
	case voters == 1 && alive == 1:
		return client.ReasonNoLeader + " yet: its only member is about to lead it"
	case alive > voters/2: // for some seconds, members that have just stopped still count
		return fmt.Sprintf(client.ReasonNoLeader+" yet: it elects one if more than half of its %d members with a vote run", voters)
	case voters-lostLogs <= voters/2:
		return fmt.Sprintf("%d of %d members with a vote run without their logs, so there is no leader. If their disks are missing, mount them and restart "+
			"the nodes. If the disks are lost, save the keys of the other nodes (`tumbler cluster backup save`), and see docs/operate/disasters.md", lostLogs, voters)
	case moved && alive <= 1: // members that have moved find a node that has not, so only a node with a new address needs the command
		return fmt.Sprintf("no other member answers (%s), and this node has a new address: start them. If they have new addresses too, "+
			"run `tumbler cluster join --member HOST:PORT` for this node, with the new cluster address of one of them; this needs no token", strings.Join(down, ", "))
	}
	return fmt.Sprintf(client.ReasonNoLeader+": %d of %d members with a vote answer, and more than half must. Start %s, or check the network. If their disks are lost, see docs/operate/disasters.md",
		alive, voters, strings.Join(down, ", "))
}

// unitStanding is what the cluster knows about this node's crypto unit, and what the unit says
// itself.
type unitStanding struct {
	known     bool
	record    fsm.Unit
	status    cryptounit.Status
	pattern   fsm.Pattern // of the instance's master key
	openOrder uint64      // number of the open order, or 0
}

// unitNotReadyReason returns why the crypto unit cannot do its work, or "" if it can.
func (n *Node) unitNotReadyReason(view *fsm.View) string {
	s := unitStanding{status: n.unit.Status(), pattern: view.Cluster().Pattern}
	s.record, s.known = view.Unit(n.config.Number)
	if rotation, ok := view.Rotation(); ok && rotation.State.Open() {
		s.openOrder = rotation.Number
	}
	return s.reason()
}

func (s unitStanding) reason() string {
	advise := func(problem, advice string) string {
		if s.openOrder != 0 { // the cluster rejects a second order, and the open one may be the remedy
			return fmt.Sprintf("%s: wait until order %d has ended (`tumbler tke rotation status`)", problem, s.openOrder)
		}
		return problem + ": " + advice
	}
	switch u := s.record; {
	case !s.known:
		return "the cluster does not know the crypto unit yet"
	case u.IsEnrolled() && u.Identity != s.status.Identity:
		return advise("the crypto unit was zeroized, and the cluster still has its previous identity",
			fmt.Sprintf("remove that with `tumbler tke unenroll --units %d`", u.Number))
	case u.IsFenced():
		return "the crypto unit is fenced and is installing the current master key"
	case s.pattern.IsZero():
		return "" // the instance has no master key yet
	case !u.IsEnrolled():
		return advise("the crypto unit is not enrolled", "enroll it with `tumbler tke enroll`")
	case s.status.Registers.CurrentPattern != s.pattern && s.status.Registers.NewPattern != s.pattern:
		return advise("the crypto unit does not have the instance's master key", "install it with `tumbler tke auto-recover`")
	}
	return ""
}

// nextStep returns the text that names the command for which this node waits, or "" if it waits for
// none.
func (n *Node) nextStep() string {
	reason := n.notReadyReason()
	if reason == "" {
		if view, err := n.store.View(); err == nil {
			reason = admin.NoMasterKeyReason(view)
			view.Close()
		}
	}
	if n.config.Maintenance || n.cluster.LostLog() || n.expiredReason() != "" || n.joiner.progress() != "" {
		return "" // these have their own lines
	}
	if !strings.Contains(reason, "`tumbler ") {
		return ""
	}
	return reason
}

// nextStepInterval is how often a node checks what it waits for.
const nextStepInterval = time.Second

// logNextSteps logs each step once, until ctx ends. A step must last for one interval: a node that
// has lost its log looks like a new one until a member calls it.
func (n *Node) logNextSteps(ctx context.Context) {
	var previous, logged string
	for {
		if !retry.Sleep(ctx, nextStepInterval) {
			return
		}
		step := n.nextStep()
		switch {
		case step != previous || step == logged:
		case step != "":
			n.log.Info("next step: "+step, "fingerprint", n.unit.Status().Identity.String())
			logged = step
		case n.notReadyReason() == "":
			n.log.Info("the node is ready")
			logged = ""
		}
		previous = step
	}
}
