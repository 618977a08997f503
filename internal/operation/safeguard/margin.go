// Package safeguard finds out how many failures a cluster can take, and which of its safeguards
// have ended: the standing order, backups, buckets, audit sinks and webhooks. Its results are only
// shown to people. They come from what nodes say about themselves, and a node can lie.
package safeguard

import (
	"fmt"
	"slices"

	"tumbler/api/client"
)

// Margin returns the margin of a cluster that has a master key, or nil if it serves no keys.
func Margin(members []client.Member) *client.Margin {
	var voters, alive int
	ready := map[string][]uint32{}
	for _, m := range members {
		if m.Voter {
			voters++
		}
		if m.Voter && m.Alive {
			alive++
		}
		if m.Ready {
			ready[m.Role] = append(ready[m.Role], m.Number)
		}
	}
	serving, recovery, spareVotes := ready["operational"], ready["recovery"], alive-(voters/2+1)
	out := &client.Margin{Failures: min(spareVotes, len(serving)-1), Serving: len(serving), Recovery: len(recovery)}
	switch {
	case out.Failures < 0:
		return nil
	case spareVotes == 0:
		out.Summary = fmt.Sprintf("0: one more failure stops the service (%d of %d votes)", alive, voters)
	case len(serving) == 1:
		out.Summary = fmt.Sprintf("0: one more failure stops the service, if it is node %d", serving[0])
	default:
		out.Summary = fmt.Sprint(out.Failures)
	}
	if len(recovery) == 1 {
		out.Summary += fmt.Sprintf("; node %d is the only ready recovery node", recovery[0])
	} else if len(recovery) == 0 && slices.ContainsFunc(members, func(m client.Member) bool { return m.Role == "recovery" }) {
		out.Summary += "; no recovery node is ready"
	}
	return out
}
