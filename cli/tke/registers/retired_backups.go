package registers

import (
	"context"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
)

// showBackupsWith names the backups on nodes and in buckets that have the master key whose
// verification pattern begins with these digits. A node or a bucket
// that does not answer causes only a warning.
func showBackupsWith(ctx context.Context, c *ceremony.Ceremony, pattern string) {
	w := c.HumanOutput()
	kept, err := c.Admin.KeptBackups(ctx)
	if err != nil {
		kept.Problems = []string{err.Error()}
	}
	isKey := func(other string) bool { return strings.HasPrefix(other, pattern) }
	const has, mayHave = 0, 1
	var groups [2][]client.KeptBackup
	var rotations []client.RotationStatus
	if len(kept.Backups) > 0 {
		history, err := c.Admin.RotationsWith(ctx, pattern)
		if rotations = history.Rotations; err != nil {
			kept.Problems = append(kept.Problems, err.Error())
		}
	}
	for _, b := range kept.Backups {
		// A manifest does not name the master key in the new register of its crypto unit.
		wasNew := func(r client.RotationStatus) bool {
			return isKey(r.PatternAfter) && len(b.Has) > 0 && slices.Contains(b.Needs, r.PatternBefore) &&
				len(r.Times) > 0 && !b.Created.Before(r.Times[0].At.Truncate(time.Second))
		}
		switch {
		case slices.ContainsFunc(b.Has, isKey):
			groups[has] = append(groups[has], b)
		case slices.ContainsFunc(rotations, wasNew):
			groups[mayHave] = append(groups[mayHave], b)
		}
	}
	for i, heading := range []string{
		has:     "These backups still have the master key. Delete them, and your own copies:",
		mayHave: "These backups are from the rotation that made the master key, and may have it too:",
	} {
		if len(groups[i]) > 0 {
			command.PrintLine(w, "%s", heading)
		}
		for _, b := range groups[i] {
			command.PrintLine(w, "  node %d: %s", b.Node, b.Location)
		}
	}
	for _, problem := range kept.Problems {
		command.PrintWarning(w, "Other backups may have the master key: %s", problem)
	}
}
