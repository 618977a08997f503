package ceremony

import (
	"context"
	"io"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

// This file says which backups need a master key, before a command removes its last copy. It only
// prints. It asks no question and returns no error, because a lost or stolen crypto unit must be
// removable whatever else is broken.

// WarnAboutLostKeys prints the master keys of which an order removes the last copy, and the backups
// and set-aside keys that need them. It prints nothing if there are none.
func (c *Ceremony) WarnAboutLostKeys(ctx context.Context, o *order.Order) {
	if o.Number < c.Cluster.NextNumber { // it was submitted before, or will be rejected
		return
	}
	switch o.Kind { //nolint:exhaustive // orders of other kinds remove no master key
	case order.Unenroll:
		c.WarnAboutKeysIn(ctx, NumbersOf(o.Subject.Units))
	case order.DestroyRetiredKey:
		keys := slices.DeleteFunc(readRetiredKeys(ctx, c.Invocation), func(k client.RetiredKey) bool {
			return k.Pattern != o.Subject.Pattern.String()
		})
		showLostKeys(ctx, c.Invocation, "This destroys every copy of %s in the crypto units.", keys, setAsideIsLost)
	case order.Standing:
		WarnAboutPrunedKeys(ctx, c.Invocation, o.Schedule.Keep, "first")
	case order.Rotate:
		c.WarnAboutReplacedKey(ctx, o.RetiredKey)
	}
}

// WarnAboutReplacedKey is WarnAboutLostKeys for a rotation with this policy.
func (c *Ceremony) WarnAboutReplacedKey(ctx context.Context, policy order.RetiredKeyPolicy) {
	keeps := func(u client.OrderUnit) bool {
		return policy == order.Keep && u.Enrolled && u.Role == order.Recovery.String()
	}
	if c.Cluster.CurrentPattern == "" || slices.ContainsFunc(c.Cluster.Units, keeps) {
		return
	}
	command.PrintWarning(c.HumanOutput(), "No crypto unit will keep the replaced master key.")
	replaced := []client.RetiredKey{{Pattern: c.Cluster.CurrentPattern}}
	showBackupsThatNeed(ctx, c.Invocation, replaced)
	showSetAside(ctx, c.Invocation, replaced, setAsideIsLost)
}

// WarnAboutPrunedKeys is WarnAboutLostKeys for one rotation under a standing order that keeps so
// many retired keys. which is "first" or "next".
func WarnAboutPrunedKeys(ctx context.Context, i *command.Invocation, keep uint32, which string) {
	keys := readRetiredKeys(ctx, i)
	keys = keys[:max(0, len(keys)+1-int(max(keep, 1)))] // the rotation adds one
	showLostKeys(ctx, i, "The "+which+" rotation destroys %s.", keys, setAsidePostpones)
}

// WarnAboutKeysIn is WarnAboutLostKeys for crypto units that are removed or zeroized. Another
// unit's copy counts only if that unit signs a report now: the cluster also lists lost and zeroized
// units.
func (c *Ceremony) WarnAboutKeysIn(ctx context.Context, removed []uint32) {
	isRemoved := func(n uint32) bool { return slices.Contains(removed, n) }
	keys := slices.DeleteFunc(readRetiredKeys(ctx, c.Invocation), func(k client.RetiredKey) bool {
		return !slices.ContainsFunc(k.Units, isRemoved)
	})
	if len(keys) == 0 {
		return
	}
	units, _ := c.ReadInstanceUnits(ctx) // after an error no other copy counts
	stays := func(n uint32) bool {
		return !isRemoved(n) && slices.ContainsFunc(units, func(u Unit) bool { return u.Number == n && u.Err == nil })
	}
	keys = slices.DeleteFunc(keys, func(k client.RetiredKey) bool { return slices.ContainsFunc(k.Units, stays) })
	if len(keys) == 0 {
		return
	}
	var silent []uint32
	for _, k := range keys {
		silent = append(silent, slices.DeleteFunc(slices.Clone(k.Units), isRemoved)...)
	}
	slices.Sort(silent)
	w := c.HumanOutput()
	if len(silent) == 0 {
		showLostKeys(ctx, c.Invocation, "This removes the last copy of %s.", keys, setAsideIsLost)
	} else {
		showLostKeys(ctx, c.Invocation, "This may remove the last copy of %s.", keys, setAsideIsLost)
		command.PrintLine(w, "Crypto unit %s had a copy too, but does not respond or was zeroized.",
			command.JoinNumbers(slices.Compact(silent)))
	}
	if len(units) > 0 && !slices.ContainsFunc(units, func(u Unit) bool { return isRemoved(u.Number) && u.Err == nil }) {
		command.PrintWrapped(w, "", "If the old node can still run, start it first. Otherwise keep its sealing key, "+
			"and its unit/, its scheduled backups, or a backup that was saved with `--unit`.")
		return
	}
	command.PrintWrapped(w, "", "To keep a key while a crypto unit that has it still runs, first add another "+
		"recovery unit (`tumbler tke enroll`, `tumbler tke auto-recover`), or save a backup with "+
		"`--unit` and keep that node's sealing key.")
}

// readRetiredKeys returns the retired keys that no order destroys yet, the oldest first.
func readRetiredKeys(ctx context.Context, i *command.Invocation) []client.RetiredKey {
	status, err := i.Admin.Status(ctx)
	if err != nil {
		command.PrintWarning(i.HumanOutput(), "Cannot tell whether retired master keys are lost: %v", err)
	}
	return slices.DeleteFunc(status.RetiredKeys, func(k client.RetiredKey) bool { return k.DestroyedBy != 0 })
}

// showLostKeys prints nothing without keys. warning has one %s, for the number of keys.
// consequence is that of showSetAside.
func showLostKeys(ctx context.Context, i *command.Invocation, warning string, keys []client.RetiredKey, consequence string) {
	if len(keys) > 0 {
		command.PrintWarning(i.HumanOutput(), warning, command.Plural(len(keys), "retired master key"))
		showBackupsThatNeed(ctx, i, keys)
		showSetAside(ctx, i, keys, consequence)
	}
}

func showBackupsThatNeed(ctx context.Context, i *command.Invocation, keys []client.RetiredKey) {
	w := i.HumanOutput()
	kept, err := i.Admin.KeptBackups(ctx)
	for _, k := range keys {
		showBackupsOfKey(w, k, kept.Backups)
	}
	if err != nil {
		command.PrintLine(w, "The backups of the nodes could not be listed: %v", err)
	}
	for _, problem := range kept.Problems {
		command.PrintLine(w, "The list may be incomplete: %s", problem)
	}
	command.PrintWrapped(w, "", "Tumbler looks only into the directories and buckets of its backup schedules. "+
		"It cannot know of backups that were saved or copied elsewhere: `tumbler cluster backup show FILE` "+
		"names the master key of one. Without the key, a backup can be restored only with the file of a "+
		"crypto unit that still has it, and the sealing key of that unit's node.")
}

func showBackupsOfKey(w io.Writer, k client.RetiredKey, backups []client.KeptBackup) {
	when := "the current one"
	if !k.Since.IsZero() {
		when = "retired " + k.Since.UTC().Format(time.RFC3339)
	}
	command.PrintLine(w, "Backups that need master key %s (%s):", command.ShortHash(k.Pattern), when)
	found := false
	for _, b := range backups {
		if !slices.Contains(b.Needs, k.Pattern) {
			continue
		}
		own := "has no copy of the key"
		if slices.Contains(b.Has, k.Pattern) {
			own = "has its own copy of the key"
		}
		command.PrintLine(w, "  node %d: %s (%s)", b.Node, b.Location, own)
		found = true
	}
	if !found {
		command.PrintLine(w, "  none was found")
	}
}
