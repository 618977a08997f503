package cluster

import (
	"context"
	"errors"
	"io"
	"path"
	"slices"
	"time"

	"tumbler/cli/command"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/node"
)

// chosenTime returns the value of --before, or the zero time.
func chosenTime(i *command.Invocation) (before time.Time, err error) {
	if !i.Has("before") {
		return before, nil
	}
	if before, err = time.Parse(time.RFC3339, i.String("before", "")); err != nil || before.Unix() <= 0 {
		return before, i.UsageErrorf("--before needs a time after 1970 with its zone, such as 2026-11-28T09:30:00Z or 2026-11-28T10:30:00+01:00")
	}
	return before, nil
}

// chooseBefore returns the options that say which backup to restore, with locations for paths.
func chooseBefore(ctx context.Context, i *command.Invocation, before time.Time) (node.RestoreOptions, error) {
	chosen, others, err := choose(ctx, i, i.Args[0], before)
	if chosen == i.Args[0] && bucket.IsURL(chosen) {
		others, err = chainsBeside(ctx, i, chosen, before)
	}
	r := node.RestoreOptions{BackupFile: chosen, Before: before, PassedOver: map[string]fsm.Position{}}
	for location, last := range others {
		if !slices.Contains(i.StringSlice("keys-from"), location) {
			r.PassedOver[location] = fsm.Position{Index: last.Changed, Term: last.Term, Request: last.Request}
		}
	}
	if err != nil || before.IsZero() {
		return r, err
	}
	newest, _, err := choose(ctx, i, i.Args[0], time.Time{})
	if _, hasSeveral := errors.AsType[*bucket.HistoriesError](err); hasSeveral {
		command.PrintWarning(i.Streams.Err, "later backups are from several histories, so the list of what is undone ends with the increments of this one")
		return r, nil
	} else if newest != chosen {
		r.Newest = newest
	}
	return r, err
}

// chainsBeside returns the last increments of the other backups in the folder of an object.
func chainsBeside(ctx context.Context, i *command.Invocation, url string, before time.Time) (map[string]increment.Header, error) {
	b, key, err := openBucket(i, url)
	if err != nil {
		return nil, err
	}
	defer b.Close()
	others := map[string]increment.Header{}
	for other, last := range bucket.RecentChains(ctx, b, path.Dir(key), before) {
		if other != key {
			others[b.URL(other)] = last
		}
	}
	return others, nil
}

// restoredPoint says how far a restore has followed the increments.
type restoredPoint struct {
	Increments     uint32    `json:"increments,omitempty"`
	StateOf        time.Time `json:"state_of,omitzero"`
	Undone         []string  `json:"undone,omitempty"` // revocations and deletions after the chosen time
	BrokenChains   []string  `json:"broken_chains,omitempty"`
	OtherHistories []string  `json:"other_histories,omitempty"`
	LaterKeysIn    string    `json:"later_keys_in,omitempty"` // the backup with the keys from after the chosen time
}

func pointOf(plan node.RestorePlan) restoredPoint {
	p := restoredPoint{Undone: plan.Undone, BrokenChains: plan.BrokenChains, OtherHistories: plan.OtherHistories}
	if plan.Point != nil {
		p.Increments, p.StateOf = plan.Point.Increments, plan.Point.Time
	}
	return p
}

func (p restoredPoint) show(w io.Writer) {
	if !p.StateOf.IsZero() {
		command.PrintLine(w, "With %s, it has the state of %s.", command.Plural(int(p.Increments), "increment"), command.FormatTime(p.StateOf))
	}
	if p.warn(w); len(p.Undone) > 0 {
		command.PrintLine(w, "These later changes are undone. Repeat those that you still want:")
	}
	for _, text := range p.Undone {
		command.PrintLine(w, "  %s", text)
	}
}

func (p restoredPoint) warn(w io.Writer) {
	warnAboutBroken(w, p.BrokenChains...)
	for _, location := range p.OtherHistories {
		command.PrintWarning(w, "%s has changes that the restored state lacks: to get its keys, give it to `tumbler cluster backup take-keys` afterwards", location)
	}
}

func warnAboutBroken(w io.Writer, reasons ...string) {
	for _, reason := range reasons {
		command.PrintWarning(w, "the increments are left out from this one on: %s. Another node's backups, or the other of directory and bucket, may have those changes", reason)
	}
}
