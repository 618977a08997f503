package migrate

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// A planPart is a part of the old service with an interface of its own.
type planPart struct {
	flags func() []urfave.Flag
	// read returns an error only for wrong usage or an interruption. What was not given, or cannot
	// be read, is a gap.
	read func(context.Context, *command.Invocation) ([]asset, []gap, error)
}

var planParts = []planPart{
	{fromFlags, planKMS},
	{orchestratorPlanFlags, planOrchestrator},
	{tokenPlanFlags, planTokens},
}

// neverListed is what the hosted service has, or serves, beyond the lists that a plan reads.
var neverListed = []gap{
	notRead("Callers without a registration", "Your programs, and some cloud services, use keys without one. Look for callers in the old service's audit log."),
	notRead("Ciphertexts", "Programs and their backups hold them. Each one must pass the bridge before the old service ends."),
	notRead("KMIP for VMware, which works only until 31 December 2026", "Its keys appear in this plan as ordinary ones, but their copies do not serve vCenter. "+
		"Add Tumbler as a key provider there, and rekey all machines and vSAN clusters. Keep the old root key enabled until then."),
	notRead("Access rights", "Roles, API keys, context-based restrictions and the client certificates for GREP11 are not copied. Give each team and program new rights in Tumbler."),
	notRead("The master key", "Tumbler gets its own master key, administrators and import tokens. Keep the old key parts and smart cards until the move is complete."),
	notRead("The audit log", "It is in a logging service of the cloud. Export what you must keep."),
}

// hostedEnd is the day on which IBM deletes the instances of Hyper Protect Crypto Services.
var hostedEnd = time.Date(2027, time.March, 28, 0, 0, 0, 0, time.UTC)

// planResult is the result of `tumbler migrate plan`.
type planResult struct {
	Instance    string       `json:"instance,omitempty"`
	ReadAt      time.Time    `json:"read_at"`
	Deadline    time.Time    `json:"deadline"`
	Counts      map[fate]int `json:"counts"`
	Gaps        []gap        `json:"gaps"`
	NeverListed []gap        `json:"never_listed"`
	Assets      []asset      `json:"assets"`
	File        string       `json:"file,omitempty"` // that this run has written
}

func planCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "plan",
		Usage: "List what an old service holds, and what can move",
		Description: "This lists what an instance of Hyper Protect Crypto Services, or a similar service, holds. Each item moves whole, " +
			"moves through the bridge, must be replaced, stays behind, or is used by a cloud service that must be moved first. " +
			"The plan also says what it could not read, and the exit code is 1 if a read has failed.\n\n" +
			"The command only reads, fetches no secret key, and needs no cluster. The API key in " + envFromAPIKey + " or --from-api-key-file " +
			"should be a Manager of the whole old instance.\n\n" +
			"Example:\n   tumbler migrate plan --from https://kms.example.com --out plan.html",
		Flags: slices.Concat(partFlags(), []urfave.Flag{
			command.StringFlag("out", "write the whole plan as a web page to `PATH`, which ends in .html"),
			command.BoolFlag("dry-run", "write no file"),
		}, command.OutputFlags()),
		Action: command.Action(s, showPlan),
	}
}

// partFlags returns the flags of all parts, each once.
func partFlags() (all []urfave.Flag) {
	for _, part := range planParts {
		for _, flag := range part.flags() {
			if !slices.ContainsFunc(all, func(f urfave.Flag) bool { return f.Names()[0] == flag.Names()[0] }) {
				all = append(all, flag)
			}
		}
	}
	return all
}

func showPlan(ctx context.Context, i *command.Invocation) error {
	path := i.String("out", "")
	if path != "" && !strings.HasSuffix(strings.ToLower(path), ".html") { // a slip must not replace the file of an API key
		return i.UsageErrorf("--out %s does not end in .html. For JSON, give --output json", path)
	}
	r := planResult{ReadAt: time.Now().UTC().Truncate(time.Second), Deadline: hostedEnd, Gaps: []gap{}, NeverListed: neverListed, Assets: []asset{}}
	r.Instance, _ = oldInstance(i) // a token has none
	for _, part := range planParts {
		assets, gaps, err := part.read(ctx, i)
		if ctx.Err() != nil {
			return command.ErrInterrupted
		}
		if err != nil {
			return err
		}
		r.Assets, r.Gaps = append(r.Assets, assets...), append(r.Gaps, gaps...)
	}
	isGiven := i.String("from", envFromAddress) != "" || slices.ContainsFunc(partFlags(), func(f urfave.Flag) bool { return i.Has(f.Names()[0]) })
	if !isGiven && len(r.Assets) == 0 {
		return i.UsageErrorf("nothing to read is given: set %s, or give --from URL or another source", envFromAddress)
	}
	r.sortAndCount()
	if path != "" && !i.Bool("dry-run") && len(r.Assets) > 0 {
		if err := r.writePage(path); err != nil {
			return fmt.Errorf("writing the plan: %w", err)
		}
		r.File = path
	}
	if err := i.PrintResult(r, r.print); err != nil || len(r.Assets) > 0 && r.Failures() == "" {
		return err
	}
	return command.Exit(command.ExitFailed)
}

// mergeManagedKeys lists a key of an internal keystore only as its root key. That has the true
// fate, since a cloud service may use it.
func (r *planResult) mergeManagedKeys() {
	roots := map[string]*asset{}
	for n, a := range r.Assets {
		if a.Kind == "root key" {
			roots[a.ID] = &r.Assets[n]
		}
	}
	for _, a := range r.Assets {
		for _, id := range a.rootKeyIDs {
			if root := roots[id]; root != nil {
				root.Detail = strings.TrimSpace(fmt.Sprintf("%s Managed there as %s (%s). It is no managed key in Tumbler.", root.Detail, a.path(), a.Detail))
			}
		}
	}
	r.Assets = slices.DeleteFunc(r.Assets, func(a asset) bool {
		return len(a.rootKeyIDs) > 0 && !slices.ContainsFunc(a.rootKeyIDs, func(id string) bool { return roots[id] == nil })
	})
}

func (r *planResult) sortAndCount() {
	r.mergeManagedKeys()
	slices.SortStableFunc(r.Assets, func(a, b asset) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Where, b.Where), cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID))
	})
	r.Counts = map[fate]int{}
	for _, s := range r.Sections() {
		r.Counts[s.Fate] = len(s.Assets)
	}
}
