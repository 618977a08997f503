package standing

import (
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/fsm"
)

// Pruned returns the retired keys of which the next rotation under the standing order destroys the
// last copy, the oldest first. It leaves out those that a signed order destroys already.
func Pruned(view *fsm.View) (pruned []fsm.RetiredKey) {
	cluster, keep := view.Cluster(), view.StandingOrder().Keep
	held := map[uint32]uint32{} // by unit
	for _, k := range slices.Backward(cluster.Retired) {
		if k.Pattern == cluster.Pattern { // the rotation retires it again, as the newest
			continue
		}
		stays := false
		for _, unit := range k.Units {
			held[unit]++
			stays = stays || held[unit] < keep // the rotation adds one
		}
		if !stays && k.DestroyOrder == 0 {
			pruned = append(pruned, k)
		}
	}
	slices.Reverse(pruned)
	return pruned
}

// Postponed returns why the next rotation must wait because of keys that were set aside, or "". A
// unit erases retired keys in the step that activates the new master key, so the whole rotation
// waits. needsPerson is false if only the report of a member is missing.
func Postponed(view *fsm.View, members []client.Member) (why string, needsPerson bool) {
	for _, k := range Pruned(view) {
		pattern := k.Pattern.String()
		for _, m := range members {
			if keys, certain := m.SetAsideUnder(pattern); keys > 0 {
				need := "may need"
				if certain {
					need = "need"
				}
				return fmt.Sprintf("it would destroy master key %.16s, and node %d has set aside keys that %s it (%d): "+
					"see \"Keys were set aside\" in docs/operate/disasters.md", pattern, m.Number, need, keys), true
			}
			if why == "" && m.Voter && !hasCounted(m, view.CurrentEpoch()) {
				why = fmt.Sprintf("it would destroy master key %.16s, and node %d has not reported whether it has set aside "+
					"keys that need it: check that node and its log", pattern, m.Number)
			}
		}
	}
	return why, false
}

// hasCounted reports whether a member's report covers all retired keys. A node that has applied a
// cutover has no entries of another history left from before it, so any later count will do.
func hasCounted(m client.Member, epoch uint64) bool {
	if m.SetAside == nil { // no report, or an earlier release, which counts when it has caught up
		return m.Alive && m.Version != "" && m.NotReady == ""
	}
	return m.SetAside.Epoch == epoch
}
