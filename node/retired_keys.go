package node

import (
	"context"
	"fmt"
	"slices"
	"time"

	"tumbler/fsm"
)

// prunedKeysTimeout is how long a slow disk or bucket can delay a rotation in logPrunedKeys.
const prunedKeysTimeout = 5 * time.Second

// logPrunedKeys logs the retired keys that the next rotation of the standing order destroys, with
// the backups that need them. No person runs a command at that time.
func (n *Node) logPrunedKeys(ctx context.Context, retired []fsm.RetiredKey, keep uint32) {
	pruned := retired[:max(0, len(retired)+1-int(max(keep, 1)))] // the rotation adds one
	if len(pruned) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, prunedKeysTimeout)
	defer cancel()
	kept := n.keptBackups(ctx)
	for _, k := range pruned {
		var files []string
		for _, b := range kept.Backups {
			if slices.Contains(b.Needs, k.Pattern.String()) {
				files = append(files, fmt.Sprintf("node %d: %s", b.Node, b.Location))
			}
		}
		n.log.Info("the next rotation destroys a retired master key: these backups need it, and so "+
			"may copies that Tumbler does not know",
			"pattern", k.Pattern.String(), "needed_by", files, "not_listed", kept.Problems)
	}
}
