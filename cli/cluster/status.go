package cluster

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/node"
)

func statusCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "status",
		Usage: "Say whether the cluster is healthy, and which nodes are down",
		Description: "The command asks all addresses at once, and shows the answer of the first node that is up to date.\n\n" +
			"Exit codes:\n" +
			"   0  healthy: every node serves, and could start again\n" +
			"   1  no node answers, or the command failed for another reason\n" +
			"   2  wrong usage\n" +
			"   3  degraded: it serves keys, with a node down or a warning\n" +
			"   4  unavailable: the cluster serves no keys\n\n" +
			"Example:\n   tumbler cluster status --address localhost:8443,localhost:8453",
		Flags:  append([]urfave.Flag{command.BoolFlag("verbose", "show the nodes and all details, even if the cluster is healthy")}, command.AdminFlags()...),
		Action: command.AdminAction(s, status),
	}
}

func status(ctx context.Context, i *command.Invocation) error {
	survey, err := i.Admin.Survey(ctx)
	if unreachable := new(client.UnreachableError); errors.As(err, &unreachable) && len(unreachable.Attempts) > 1 && !errors.Is(err, client.ErrCertificateRejected) {
		return fmt.Errorf("%w\nIf the disks of the nodes are lost, see docs/operate/disasters.md", err)
	}
	if err != nil {
		return err
	}
	r := newReport(survey)
	if r.Verdict == healthy && !i.Bool("verbose") {
		return i.PrintResult(r, r.printShort)
	}
	return cmp.Or(i.PrintResult(r, r.print), r.exit())
}

func (r report) print(w io.Writer) {
	command.PrintLine(w, "%s: %s.", strings.ToUpper(r.Verdict), r.Summary)
	if r.Margin != nil && r.Margin.Failures == 0 {
		command.PrintLine(w, "One more failure can stop the service.")
	}
	command.PrintLine(w, "")
	if len(r.Members) > 0 {
		t := command.NewTable("NODE", "ADDRESS", "ROLE", "RELEASE", "STATE")
		for _, m := range r.Members {
			t.AddRow(m.Number, command.DashIfEmpty(m.APIAddress), command.DashIfEmpty(m.Role), command.DashIfEmpty(m.Version), memberState(m))
		}
		t.Print(w)
		command.PrintLine(w, "")
	}
	if r.printWarnings(w) {
		command.PrintLine(w, "")
	}
	if r.Cluster.Bootstrapped {
		r.printCluster(w)
	}
	printNode(w, r.Node)
}

// printWarnings prints the warnings and notes, and reports whether there are any.
func (r report) printWarnings(w io.Writer) bool {
	warnings := slices.Concat(r.Warnings, r.Advisories)
	for _, warning := range warnings {
		command.PrintWarning(w, "%s", warning)
	}
	r.noteFormerAddresses(w)
	unerased := r.nodesWithoutErasure()
	if len(unerased) > 0 {
		command.PrintWrapped(w, "NOTE: ", nodesAre(unerased, "running a program that does not erase keys from memory after use: ")[0]+node.ErasureAdvice())
	}
	return len(warnings)+len(unerased) > 0
}

// nodesWithoutErasure returns the nodes whose program does not erase keys from memory. They do not
// change the verdict, which is about serving keys.
func (r report) nodesWithoutErasure() (numbers []uint32) {
	for _, m := range r.Members {
		if m.ErasesKeys != nil && !*m.ErasesKeys {
			numbers = append(numbers, m.Number)
		}
	}
	if own := r.Node; own.ErasesKeys != nil && !*own.ErasesKeys && !slices.Contains(numbers, own.Number) { // it is not a member yet
		numbers = append(numbers, own.Number)
	}
	return numbers
}

func (r report) printCluster(w io.Writer) {
	c := r.Cluster
	command.PrintLine(w, "CLUSTER")
	command.PrintFields(w, "Cluster", c.ID, "Incarnation", c.Incarnation, "Instance", c.Instance, "Feature level", c.FeatureLevel)
	r.printMarginAndUpgrade(w)
	if c.Initialized {
		first, second := command.SplitPattern(c.CurrentPattern)
		command.PrintFields(w, "Current pattern", first)
		command.PrintLine(w, "%22s%s", "", second)
		if age := c.MasterKeyAge; age != nil {
			command.PrintFields(w, "Master key age", age.String()+", since "+command.FormatTime(age.Since))
		}
		command.PrintFields(w, "Epoch", c.Epoch, "Keys", fmt.Sprintf("%s (system internal %s, KMS %s, EP11 %s)", command.FormatCount(c.Blobs.Total()),
			command.FormatCount(c.Blobs.SystemInternal), command.FormatCount(c.Blobs.KMS), command.FormatCount(c.Blobs.EP11)))
	}
	if o := r.StandingOrder; o != nil {
		command.PrintFields(w, "Standing order", o.Summary)
	}
	r.printProposals(w)
	if blocked := r.Service.BlockedOperations; len(blocked) > 0 {
		list := strings.Join(blocked, ", ")
		if slices.Contains(blocked, "list") {
			list = "all"
		}
		command.PrintFields(w, "Blocked operations", list, "Because", r.Service.Reason)
	}
	if o := r.Rotation; o != nil {
		command.PrintLine(w, "ROTATION %d", o.Number)
		command.PrintFields(w, "State", fmt.Sprintf("%s, %.0f%%", o.State, o.Percent), "Waiting for", o.WaitingFor)
		if o.Stall != nil {
			command.PrintFields(w, "Stalled", "waiting for "+o.Stall.WaitsFor, "What to do", o.Stall.Advice)
		}
	}
	printSites(w, r.Status)
	command.PrintRetirement(w, r.Retirement)
	showSealing(w, r.Members)
	showFIPS(w, r.Members)
	showBackups(w, r.Status)
	if keys := slices.DeleteFunc(slices.Clone(r.RetiredKeys), func(k client.RetiredKey) bool { return len(k.Units) == 0 }); len(keys) > 0 {
		command.PrintLine(w, "RETIRED MASTER KEYS")
		command.PrintFields(w, "Kept", fmt.Sprintf("%d: see `tumbler tke retired-key list`", len(keys)), "Oldest retired", command.FormatTime(keys[0].Since))
	}
}

// showSealing says how each node is sealed, unless no node has reported that.
func showSealing(w io.Writer, members []client.Member) {
	if !slices.ContainsFunc(members, func(m client.Member) bool { return m.Sealing.Type != "" }) {
		return
	}
	command.PrintLine(w, "SEALING")
	for _, m := range members {
		text := cmp.Or(m.Sealing.Type, "unknown")
		if m.Sealing.SpareKey != "" {
			text += ", and the spare key " + m.Sealing.SpareKey
		}
		command.PrintFields(w, fmt.Sprint("Node ", m.Number), text)
	}
}

// showFIPS prints the mode and the module of each node, unless no node is in a FIPS mode.
func showFIPS(w io.Writer, members []client.Member) {
	if !slices.ContainsFunc(members, func(m client.Member) bool { return m.FIPS.Mode != "" && m.FIPS.Mode != "off" }) {
		return
	}
	command.PrintLine(w, "FIPS MODE")
	for _, m := range members {
		if !m.Alive { // it may run another program by now
			m.FIPS = client.FIPS{}
		}
		command.PrintFields(w, fmt.Sprint("Node ", m.Number), m.FIPS.String())
	}
}

func (r report) printMarginAndUpgrade(w io.Writer) {
	if r.Margin != nil {
		command.PrintFields(w, "Failures tolerated", r.Margin.Summary)
	}
	if r.Upgrade.State == upgradeInProgress || r.Upgrade.State == upgradeAwaitsFinalize {
		command.PrintFields(w, "Upgrade", strings.ReplaceAll(r.Upgrade.State, "_", " ")+": see `tumbler cluster upgrade status`")
	} else if b := r.Cluster.IndexBuild; b != nil && len(b.Missing) > 0 {
		command.PrintFields(w, "Indexes", fmt.Sprintf("%d to build; %s: %s records done", len(b.Missing), b.Missing[0], command.FormatCount(b.Records)))
	}
}

func (r report) printProposals(w io.Writer) {
	if len(r.Proposals) > 0 {
		command.PrintFields(w, "Proposals", fmt.Sprintf("%d open: see `tumbler tke order list`", len(r.Proposals)))
	}
}

// printNode prints the details of the node that answered.
func printNode(w io.Writer, n client.NodeStatus) {
	disk := ""
	if n.Disk.MinFree > 0 {
		disk = fmt.Sprintf("%s free, %s needed, %s reserved", command.FormatMiB(n.Disk.Free), command.FormatMiB(n.Disk.MinFree), command.FormatMiB(n.Disk.Reserved))
	}
	command.PrintLine(w, "ANSWERED BY NODE %d", n.Number)
	command.PrintFields(w,
		"Location", n.Location,
		"Release", n.Version,
		"Started", command.FormatTime(n.StartedAt),
		"Reconciled", command.YesNo(n.Reconciled),
		"Applied index", command.FormatCount(n.AppliedIndex),
		"Disk", disk,
		"Clock", formatClock(n.Clock))
}

// formatClock returns how a node's clock differs from the cluster's time.
func formatClock(c *client.Clock) string {
	switch {
	case c == nil:
		return "-"
	case c.Wrong:
		return c.String() + " (WRONG)"
	}
	return c.String()
}
