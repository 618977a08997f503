package orders

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/internal/format/proposal"
)

func listCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "list",
		Usage: "List the proposals that wait for signatures, or are being carried out",
		Description: "A command that lacks a quorum of signature keys proposes its order in the cluster. The list is what the node says. `tumbler tke order sign` checks\n" +
			"a proposal itself.\n\nExample:\n   tumbler tke order list --all",
		Flags:  command.AdminFlags(command.BoolFlag("all", "also list the last 16 proposals that have ended")),
		Action: command.AdminAction(s, list),
	}
}

func list(ctx context.Context, i *command.Invocation) error {
	all, err := i.Admin.Proposals(ctx)
	if err != nil {
		return err
	}
	all.Proposals = slices.DeleteFunc(all.Proposals, func(p client.Proposal) bool { return !p.IsOpen() && !i.Bool("all") })
	return i.PrintResult(all, func(w io.Writer) {
		if len(all.Proposals) == 0 {
			command.PrintLine(w, "No proposal is open.")
		}
		for _, p := range all.Proposals {
			command.PrintLine(w, "PROPOSAL %s: %s", p.ID, p.Summary)
			command.PrintFields(w, "Proposed", command.FormatTime(p.ProposedAt)+" by "+p.ProposedBy, "Signed by", command.DashIfEmpty(strings.Join(p.SignedBy, ", ")), "State", p.Progress)
			if p.Problem != "" {
				command.PrintFields(w, "Waits because", p.Problem)
			}
			if p.State == client.ProposalSigning {
				command.PrintFields(w, "Expires", command.FormatTime(p.Expires), "To sign", "tumbler tke order sign "+p.ID)
			}
		}
	})
}

func withdrawCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "withdraw",
		Usage:     "Withdraw a proposal",
		ArgsUsage: "PROPOSAL",
		Description: "PROPOSAL is an ID from `tumbler tke order list`, or its beginning. The cluster collects no more signatures for it, and submits none of its further orders. What was done stays done. The signatures that it has stay valid\n" +
			"until it expires.\n\nExample:\n   tumbler tke order withdraw 5f0c6f1b",
		Flags:  command.AdminFlags(),
		Action: command.AdminAction(s, withdraw),
	}
}

func withdraw(ctx context.Context, i *command.Invocation) error {
	id, err := pickProposal(ctx, i, i.Args[0])
	if err != nil {
		return err
	}
	p, err := i.Admin.EndProposal(ctx, id, client.EndProposalRequest{})
	if err != nil {
		return err
	}
	if p.Messages = nil; p.State == client.ProposalDone {
		return fmt.Errorf("proposal %s (%s) was carried out, and can no longer be withdrawn. `tumbler tke rotation cancel` cancels a rotation in progress", id, p.Summary)
	}
	return i.PrintResult(p, func(w io.Writer) {
		command.PrintLine(w, "OK\nProposal %s (%s) %s.", id, p.Summary, p.Progress)
		if len(p.SignedBy) > 0 && p.State == client.ProposalWithdrawn {
			command.PrintLine(w, "Its signatures stay valid until %s, for whoever has a copy.", command.FormatTime(p.Expires))
		}
		if p.Accepted > 0 {
			command.PrintWrapped(w, "", "The steps so far stay done. If a recovery of the master key is still in progress, `tumbler tke rotation cancel` ends it. "+
				"To finish the change of nodes, run its command again.")
		}
	})
}

// pickProposal returns the ID that begins with word. Without a word there must be one open
// proposal.
func pickProposal(ctx context.Context, i *command.Invocation, word string) (string, error) {
	if word = strings.ToLower(word); len(word) == proposal.ShortDigits {
		return word, nil
	}
	all, err := i.Admin.Proposals(ctx)
	var found []command.Candidate
	for _, p := range all.Proposals {
		if strings.HasPrefix(p.ID, word) && (word != "" || p.IsOpen()) {
			found = append(found, command.Candidate{ID: p.ID, Name: p.Summary})
		}
	}
	switch {
	case err != nil:
		return "", err
	case len(found) == 1:
		return found[0].ID, nil
	case len(found) > 1:
		return "", i.UsageErrorf("there are %d proposals: give the ID of one, from `tumbler tke order list`", len(found))
	case word != "":
		return "", fmt.Errorf("there is no proposal %q: `tumbler tke order list --all` lists them", word)
	}
	return "", errors.New("no proposal is open: `tumbler tke order list --all` shows how the last ones have ended")
}

// isProposalID reports whether the argument of `tke order sign` is meant for a proposal.
func isProposalID(word string) bool {
	_, err := os.Lstat(word)
	return err != nil && strings.Trim(word, "0123456789abcdefABCDEF") == ""
}

func signProposal(ctx context.Context, c *ceremony.Ceremony) error {
	if c.Bool(command.FlagYes) && len(c.Args[0]) != proposal.ShortDigits {
		return c.UsageErrorf("--yes needs a FILE, or all %d digits of the ID that you got from the proposer. Otherwise a node could choose what you sign", proposal.ShortDigits)
	}
	if err := c.Open(ctx); err != nil {
		return err
	}
	id, err := pickProposal(ctx, c.Invocation, c.Args[0])
	if err != nil {
		return err
	}
	p, r, err := c.ReadProposal(ctx, id)
	if r != nil {
		err = c.CheckAdministrators(ctx)
	}
	if err == nil && p.State == client.ProposalSigning {
		p, err = addSignature(ctx, c, r, p)
	} else if err == nil {
		c.Infof("Proposal %s needs no signature: nothing was signed.", id)
	}
	switch {
	case err != nil:
		return err
	case p.State == client.ProposalSigning:
		return c.PrintResult(p, func(w io.Writer) { ceremony.ShowMissing(w, p) })
	case r != nil && !r.IsOrder() && p.IsOpen():
		return submitProposal(ctx, c, id)
	case r == nil || len(r.Later) > 0 || c.Bool("detach") || r.CheckComplete(id) != nil || !r.IsOrder():
		return c.FinishProposal(ctx, p)
	}
	if _, err := c.FollowProposal(ctx, p); err != nil {
		return err
	}
	return submitOrder(ctx, c, r) // the cluster knows it, so this only checks and prints the result
}

func addSignature(ctx context.Context, c *ceremony.Ceremony, r *signrequest.SigningRequest, p client.Proposal) (client.Proposal, error) {
	if r.IsRestore() || r.Incarnation() != ceremony.IncarnationOf(c.Cluster) {
		return p, fmt.Errorf("proposal %s is for another cluster, or for a restore: nothing was signed. Withdraw it", p.ID)
	}
	if err := c.CheckContinuation(r); err != nil {
		return p, err
	}
	command.PrintLine(c.HumanOutput(), "PROPOSAL %s: %s", p.ID, p.Summary)
	if _, err := showAndSign(c, r, "proposal "+p.ID, func() { c.WarnAboutRequest(ctx, r) }); err != nil {
		return p, err
	}
	return c.Propose(ctx, r)
}

// submitProposal submits approvals or a revocation, with the signatures that the cluster has now.
func submitProposal(ctx context.Context, c *ceremony.Ceremony, id string) error {
	p, r, err := c.ReadProposal(ctx, id)
	if err != nil {
		return err
	}
	if r == nil {
		return c.FinishProposal(ctx, p)
	}
	if err := submitRequest(ctx, c, r); err != nil {
		return err
	}
	_, _ = c.Admin.EndProposal(ctx, id, client.EndProposalRequest{Submitted: true}) // otherwise it expires
	return nil
}
