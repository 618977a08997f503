package node

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/backup/schedule"
	"tumbler/internal/bucket"
)

// listBucketTimeout is how long a node reads its bucket for a list of backups.
const listBucketTimeout = 10 * time.Second

// keptBackups asks all members for their backups, and returns them with the oldest first.
func (n *Node) keptBackups(ctx context.Context) client.KeptBackups {
	ctx, cancel := context.WithTimeout(ctx, listBucketTimeout+3*time.Second)
	defer cancel()
	asked := slices.DeleteFunc(memberNumbers(n.cluster.Members()), func(number uint32) bool {
		known := n.lastSelfCheck(number)
		return known.Certificate != nil && known.Backups == nil // it has said that it has no schedule
	})
	all := client.KeptBackups{Backups: []client.KeptBackup{}}
	for _, a := range callAll(ctx, n.cluster, asked, callKeptBackups, nil) {
		var one client.KeptBackups
		if err := cmp.Or(a.err, json.Unmarshal(a.body, &one)); err != nil {
			one.Problems = []string{fmt.Sprintf("node %d has not listed its backups: %v", a.node, err)}
		}
		all.Problems = append(all.Problems, one.Problems...)
		for _, b := range one.Backups {
			isSame := func(other client.KeptBackup) bool { return other.Location == b.Location && other.Digest == b.Digest }
			if !bucket.IsURL(b.Location) || !slices.ContainsFunc(all.Backups, isSame) { // nodes can share a bucket
				all.Backups = append(all.Backups, b)
			}
		}
	}
	slices.SortStableFunc(all.Backups, func(a, b client.KeptBackup) int { return a.Created.Compare(b.Created) })
	return all
}

// handleKeptBackups answers callKeptBackups with the backups of this instance.
func (n *Node) handleKeptBackups(ctx context.Context) ([]byte, error) {
	var out client.KeptBackups
	if n.backups == nil {
		return json.Marshal(out)
	}
	add := func(place string, kept []schedule.Kept, err error) {
		if err != nil {
			out.Problems = append(out.Problems, fmt.Sprintf("node %d cannot list all backups in its %s: %v", n.config.Number, place, err))
		}
		for _, k := range kept {
			m := k.Manifest
			b := client.KeptBackup{
				Node: n.config.Number, Location: k.Location, Digest: k.Digest.String(), Created: m.Time(),
				Incarnation: m.Incarnation, Index: m.Index, Epoch: m.Epoch, Needs: m.Patterns, Has: []string{},
			}
			if m.Unit != nil {
				b.Node = m.Unit.Number // nodes can share a bucket
				b.Has = append([]string{m.Unit.Pattern}, m.Unit.Retired...)
			}
			if m.Instance == n.config.Instance {
				out.Backups = append(out.Backups, b)
			}
		}
	}
	kept, err := n.backups.InDirectory()
	add("directory", kept, err)
	ctx, cancel := context.WithTimeout(ctx, listBucketTimeout)
	defer cancel()
	kept, err = n.backups.InBucket(ctx)
	add("bucket", kept, err)
	return json.Marshal(out)
}
