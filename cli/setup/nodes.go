package setup

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/nodesettings"
	"tumbler/cli/pki"
	"tumbler/cli/tke/auto"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/internal/format/proposal"
	"tumbler/node"
)

const flagBreakIn = "after-break-in"

// NodeCommands returns `tumbler node replace`, `add` and `remove`.
func NodeCommands(s command.Streams) []*urfave.Command {
	const (
		newNode = "The command writes an invitation, and waits until `tumbler setup` has started the new node. If you set up nodes by hand, start it with an empty data_dir. "
		signing = "Each administrator signs once, on this workstation or with `tumbler tke order sign` on their own. Then the cluster does all steps by itself. " +
			"A standing order continues, with its interval, due time and end. If the command is interrupted, run it again.\n\n"
	)
	flags := func(own ...urfave.Flag) []urfave.Flag {
		return ceremony.OrderFlags(append(own, ceremony.FingerprintsFlag(), command.YesFlag("accept the fingerprint of the new node, and sign"),
			command.BoolFlag(flagBreakIn, "somebody else may have had a node: end the standing order"),
			command.BoolFlag("detach", "wait neither for the new node to start, nor until the cluster has done all steps"),
			command.StringFlag("dir", "`DIRECTORY` of the cluster, "+pki.ClusterDir+" by default [$"+pki.EnvDir+"]"))...)
	}
	return []*urfave.Command{{
		Name: "replace", Usage: "Replace a node, lost or not, by a new one (on a workstation)", ArgsUsage: "NODE",
		Description: "NODE is a number or a host. The new node gets the number of a lost one. A node that still runs stays until the new one has the master keys, under a new number. " +
			newNode + signing + siteHelp + "Examples:\n   tumbler node replace node-3\n   tumbler node replace 2 --with node-2b",
		Flags:  flags(command.StringFlag("with", "`HOST` or HOST:PORT of the new node, with =SITE if the cluster has sites. Without this flag: the address and site of the old one")),
		Action: nodeAction(s, (*nodeChange).replace),
	}, {
		Name: "add", Usage: "Add a node to the cluster (on a workstation)", ArgsUsage: "HOST",
		Description: newNode + signing + siteHelp + "Examples:\n   tumbler node add node-4\n   tumbler node add --recovery node-5",
		Flags:       flags(command.BoolFlag("recovery", "add a recovery node, which generates master keys and makes backups")),
		Action:      nodeAction(s, (*nodeChange).add),
	}, {
		Name: "remove", Usage: "Remove a node, lost or not, from the cluster (on a workstation)", ArgsUsage: "NODE",
		Description: "NODE is a number or a host. Its disk still has the master keys: wipe it. " + signing + "Example:\n   tumbler node remove node-4",
		Flags:       flags(),
		Action:      nodeAction(s, (*nodeChange).remove),
	}}
}

// nodeChange is one run of these commands.
type nodeChange struct {
	*ceremony.Ceremony
	proposal.NodeChange
	draft     order.Order
	units     ceremony.Units // of the instance
	members   []client.Member
	directory *directory // nil if this workstation has none for the cluster
}

func nodeAction(s command.Streams, choose func(*nodeChange, context.Context) error) urfave.ActionFunc {
	return ceremony.Action(s, func(ctx context.Context, c *ceremony.Ceremony) error {
		n := &nodeChange{Ceremony: c}
		if err := n.read(ctx); err != nil {
			return err
		}
		if d, err := openDirectory(clusterDir(c.Invocation)); err == nil && d.Instance == c.Cluster.Instance {
			n.directory = d
		}
		if err := choose(n, ctx); err != nil {
			return err
		}
		return n.sign(ctx)
	})
}

func (n *nodeChange) read(ctx context.Context) (err error) {
	if err := n.Open(ctx); err != nil {
		return err
	}
	if n.draft, err = n.Draft(order.Enroll); err != nil {
		return err
	}
	if err := n.CheckNoChangeOfNodes(&n.draft); err != nil {
		return err
	}
	if err := n.CheckReady(); err != nil {
		return err
	}
	if !n.Cluster.TakesProposals {
		return errors.New("this command needs an upgrade that is final (`tumbler cluster upgrade finalize`). Until then, use the single steps in docs/operate/nodes.md")
	}
	if n.units, err = n.ReadInstanceUnits(ctx); err != nil {
		return err
	}
	list, err := n.Admin.Members(ctx)
	n.members = list.Members
	return err
}

// find returns the node with a number or host. Its unit is zero if the instance no longer has one.
func (n *nodeChange) find(word string) (m member, u ceremony.Unit, err error) {
	var all []member
	if n.directory != nil {
		all = slices.DeleteFunc(slices.Clone(n.directory.Nodes), func(m member) bool { return slices.Contains(n.units.Numbers(), m.Number) })
	}
	for _, u := range n.units {
		m, _ := parseMember(u.Shown.APIAddress, u.Role.String()) // its number still finds it
		m.Number = u.Number
		all = append(all, m)
	}
	all = slices.DeleteFunc(all, func(m member) bool {
		return word != fmt.Sprint(m.Number) && !strings.EqualFold(word, m.Host) && !strings.EqualFold(word, net.JoinHostPort(m.Host, strconv.Itoa(m.Port)))
	})
	if len(all) == 0 {
		return m, u, fmt.Errorf("the cluster has no node %q: `tumbler cluster members` lists the nodes. If it was removed already, add the new one with `tumbler node add`", word)
	}
	if len(all) > 1 {
		return m, u, n.UsageErrorf("%d nodes have the host %s: give the number of one", len(all), word)
	}
	if at := slices.Index(n.units.Numbers(), all[0].Number); at >= 0 {
		u = n.units[at]
	}
	return all[0], u, nil
}

func (n *nodeChange) remove(context.Context) error {
	m, u, err := n.find(n.Args[0])
	if n.Old = u.UnitRef; err == nil && u.Number == 0 && slices.ContainsFunc(n.members, func(o client.Member) bool { return o.Number == m.Number }) {
		return fmt.Errorf("node %d never had the master key, so nobody needs to sign: run `tumbler cluster leave --number %[1]d`", m.Number)
	}
	return err
}

func (n *nodeChange) add(ctx context.Context) error {
	role := node.RoleOperational
	if n.Bool("recovery") {
		role = node.RoleRecovery
	}
	m, err := parseNewMember(n.Args[0], role)
	if err != nil {
		return n.UsageErrorf("%v", err)
	}
	return n.meet(ctx, m)
}

func (n *nodeChange) replace(ctx context.Context) error {
	old, u, err := n.find(n.Args[0])
	if err != nil {
		return err
	}
	m := old
	if n.Has("with") {
		if m, err = parseNewMember(n.String("with", ""), old.Role); err != nil {
			return n.UsageErrorf("%v", err)
		}
	}
	switch s := n.Cluster.StandingOrder; {
	case u.Report == nil: // lost, or removed by an earlier run
		n.Old, m.Number = u.UnitRef, old.Number
	case m.apiAddress() != old.apiAddress():
		n.Old = u.UnitRef
	case u.HasMasterKey() && (s == nil || s.InForce || s.Since.IsZero()): // otherwise this is the new node, and steps are left
		return fmt.Errorf("node %d runs and has the master key, so nothing was changed. To replace it all the same, name another machine with --with", old.Number)
	}
	nodesettings.Print(ctx, n.Admin, n.HumanOutput(), old.Number)
	return n.meet(ctx, m)
}

// sign checks the whole change, and has its orders signed.
func (n *nodeChange) sign(ctx context.Context) error {
	left := slices.DeleteFunc(append(slices.Clone(n.draft.Units), n.New), func(u order.UnitRef) bool { return u == n.Old || u.Number == 0 })
	has := func(role order.Role) bool {
		return slices.ContainsFunc(left, func(u order.UnitRef) bool { return u.Role == role })
	}
	if n.Old.Number != 0 && (!has(order.Operational) || len(left) < 2) {
		return fmt.Errorf("node %d cannot be removed: a cluster needs two nodes, and one that is operational. Add another one first (`tumbler node add`)", n.Old.Number)
	}
	if err := n.chooseSource(ctx); err != nil {
		return err
	}
	if s := n.Cluster.StandingOrder; s != nil && has(order.Recovery) && !n.Bool(flagBreakIn) && s.Until.After(failpoint.Now()) && (!s.InForce || len(n.Orders(n.draft)) > 0) {
		n.Schedule, n.Since = order.Schedule{Seconds: s.IntervalSeconds, Until: s.Until, Keep: s.Keep}, s.Since
	}
	orders := n.Orders(n.draft)
	if s := n.Cluster.StandingOrder; n.Bool(flagBreakIn) && s != nil && !s.InForce && !s.Since.IsZero() {
		return errors.New("an earlier change of nodes has only paused the standing order, so nothing was signed: first end it (`tumbler tke standing-order end`)")
	}
	if len(orders) == 0 {
		return n.PrintOK(client.Result{Message: "this was done before", Unchanged: true}, "This was done before: nothing was signed.")
	}
	if err := n.CheckOrderUnits(&n.draft); err != nil {
		return err
	}
	if n.New.Number != 0 && !slices.Contains(n.draft.Units, n.New) {
		if err := n.CheckAddedUnits(ceremony.Identities([]order.UnitRef{n.New}), true); err != nil {
			return err
		}
	}
	if n.Old.Role == order.Recovery && !has(order.Recovery) {
		command.PrintWarning(n.HumanOutput(), "No recovery node will be left, to generate master keys and to make backups.")
	}
	if n.Bool(flagBreakIn) {
		n.Infof("Afterwards, replace the master key: `tumbler tke auto-mk-rotate --%s`.", flagBreakIn)
	}
	return n.SignAndCarryOut(ctx, orders, "Do you want to continue?")
}

// chooseSource chooses the crypto unit that gives the master keys to the new one.
func (n *nodeChange) chooseSource(ctx context.Context) error {
	if n.New.Number == 0 || slices.ContainsFunc(n.units, func(u ceremony.Unit) bool { return u.UnitRef == n.New && u.HasMasterKey() }) {
		return nil
	}
	for _, u := range n.Cluster.Units {
		if u.Fenced && u.Number != n.New.Number {
			return fmt.Errorf("no master key moves while crypto unit %d is fenced, so nothing was signed: start its node, or remove it (`tumbler node remove %[1]d`)", u.Number)
		}
	}
	sources := slices.DeleteFunc(slices.Clone(n.units), func(u ceremony.Unit) bool {
		return u.Err != nil || u.Number == n.New.Number || u.UnitRef == n.Old && n.Bool(flagBreakIn)
	})
	o := n.draft
	o.Subject.Units = []order.UnitRef{n.New}
	err := auto.ChooseSource(ctx, n.Ceremony, &o, sources)
	n.Source, n.Retired = o.Generator, o.Retired
	return err
}
