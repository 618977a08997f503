package migrate

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
)

// orchestratorResult is the result of `tumbler migrate orchestrator`. Changed and Unchanged count
// the Copies. Left has all that a later run can add, also root keys.
type orchestratorResult struct {
	bulk.Result
	From        string         `json:"from"`
	DryRun      bool           `json:"dry_run"`
	Copies      []copiedRecord `json:"copies"`
	ManagedKeys []asset        `json:"managed_keys"` // those that have root keys
	RootKeys    *kmsResult     `json:"root_keys"`
	NotCopied   []asset        `json:"not_copied"` // what no run can copy
}

// copiedRecord is a vault, keystore or template that is here now, or would be after a real run.
type copiedRecord struct {
	asset
	NewID   string `json:"new_id"` // "" if only a dry run has copied it
	WasHere bool   `json:"was_here"`
}

func (r *orchestratorResult) print(i *command.Invocation, assets []asset) error {
	for _, a := range assets {
		switch a.Fate {
		case movesWhole, usedByCloud: // Copies and RootKeys have them
		case staysBehind:
			r.Left = append(r.Left, bulk.LeftKey{ID: a.ID, Name: "managed key " + a.path(), Reason: "no-root-key", Advice: a.Advice})
		case mustReplace:
			r.NotCopied = append(r.NotCopied, a)
		case movesByBridge:
			r.ManagedKeys = append(r.ManagedKeys, a)
		}
	}
	var records []string
	for _, c := range r.Copies {
		line := c.line()
		if c.WasHere {
			r.Unchanged, line = r.Unchanged+1, line+": here already"
		}
		records = append(records, line)
	}
	r.Left = append(r.Left, r.RootKeys.Left...)
	r.Changed, r.Failed = len(r.Copies)-r.Unchanged, len(r.Left)
	summary := "Vaults, keystores and templates: %d copied, %d here already."
	if r.DryRun {
		summary = "Vaults, keystores and templates: %d would be copied, %d here already."
	}
	lines := slices.Concat([]string{"From " + r.From, fmt.Sprintf(summary, r.Changed, r.Unchanged)}, records, r.linesForKeys(i), r.linesForTheRest())
	return r.Print(i, r, lines...)
}

func (a asset) line() string {
	return strings.TrimSuffix(fmt.Sprintf("  %s %s (%s)", a.Kind, a.path(), a.Detail), " ()")
}

func (r *orchestratorResult) linesForKeys(i *command.Invocation) []string {
	if len(r.ManagedKeys) == 0 {
		return nil
	}
	lines := append([]string{"",
		"Keys of internal keystores become root keys with the same ids and NEW material.",
		"They are no managed keys here: rotate, disable and delete them with `tumbler kms key`.",
	}, r.RootKeys.lines(i)...)
	for _, warning := range []string{stillEnabled, scheduleEnds} {
		var names []string
		for _, a := range r.ManagedKeys {
			if strings.Contains(a.Detail, warning) {
				names = append(names, a.path())
			}
		}
		if len(names) > 0 {
			lines = append(lines, someOf(names)+": "+warning+".")
		}
	}
	return lines
}

// linesForTheRest lists what cannot be copied, by its advice.
func (r *orchestratorResult) linesForTheRest() (lines []string) {
	const most = 10 // for each advice
	byAdvice := map[string][]string{}
	for _, a := range r.NotCopied {
		byAdvice[a.Advice] = append(byAdvice[a.Advice], a.line())
	}
	for _, advice := range slices.Sorted(maps.Keys(byAdvice)) {
		all := byAdvice[advice]
		lines = slices.Concat(lines, []string{"", command.Plural(len(all), "item") + " cannot be copied:"}, all[:min(len(all), most)])
		if len(all) > most {
			lines = append(lines, fmt.Sprintf("  and %d more: --output json lists all", len(all)-most))
		}
		var text strings.Builder
		command.PrintWrapped(&text, "  ", advice)
		lines = append(lines, strings.Split(strings.TrimSuffix(text.String(), "\n"), "\n")...)
	}
	return lines
}
