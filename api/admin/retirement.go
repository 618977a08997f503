package admin

import (
	"cmp"
	"fmt"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

// retirement describes the steps after the newest cutover, or returns nil if there are none.
func (s *Server) retirement(v *fsm.View) (*client.Retirement, error) {
	r, c := v.Retirement(), v.Cleanup()
	if r.Cutover.Index == 0 {
		return nil, nil
	}
	quarantined, err := v.QuarantinedBlobs()
	out := &client.Retirement{
		Order: r.Cutover.OrderNumber, CutoverAt: r.Cutover.At.Time(), LateNodes: []uint32{},
		QuarantinedBlobs: quarantined, VaultsLeft: r.VaultsLeft, UntaggedRecords: r.Untagged,
	}
	members := s.backend.Cluster.Members()
	for _, m := range members {
		out.EarlierBackups += m.Cleanup.EarlierBackups
	}
	switch {
	case r.Replacing():
		out.State, out.Summary = client.RetirementReplacingKeys, "replacing Tumbler's own keys; the clean-up follows"
	case r.CoveredBy(c.Finished):
		out.State, out.Summary = client.RetirementDone, "the clean-up is done on all nodes"
		out.FinishedAt = c.RetiredAt.Time()
	default:
		out.State, out.Summary = client.RetirementCleaning, "the clean-up is ending"
		var names []string
		for _, m := range members {
			if m.Alive && m.Cleanup.Index >= max(c.Index, r.Replaced) {
				continue
			}
			name := fmt.Sprint("node ", m.Number)
			if !m.Alive {
				name += " (down)"
			} else if m.Cleanup.Error != "" {
				name += " (" + m.Cleanup.Error + ")"
			}
			out.LateNodes, names = append(out.LateNodes, m.Number), append(names, name)
		}
		if len(names) > 0 {
			out.Summary = "the clean-up waits for " + joinNames(names)
		}
	}
	lockout, lockoutErr := v.StoredLockout()
	if r.BreakIn.Index != 0 && !lockout.BackedUp { // that backup is the last step
		out.Summary += "; `tumbler cluster exposed` lists what is left to do after the break-in"
	}
	return out, cmp.Or(err, lockoutErr)
}

// cleanupGrace is how long a step after the cutover may take before the status warns.
const cleanupGrace = 10 * time.Minute

// cleanupWarnings returns warnings about the steps after a cutover that are overdue.
func (s *Server) cleanupWarnings(v *fsm.View, members []client.Member) (list []string) {
	isOverdue := func(since fsm.Time) bool { return s.now().Sub(since.Time()) > cleanupGrace }
	if last, _ := v.Rotation(); v.Retirement().Replacing() && !last.State.Open() && isOverdue(last.Closed) {
		list = append(list, "Tumbler has not replaced its own keys since the last rotation, "+
			"so the old master key is not retired: see the log of the leader")
	}
	if last, _ := v.Rotation(); !v.CanSweep() && v.Cluster().PurgedKeys > 0 && s.now().Sub(last.Opened.Time()) > 20*time.Hour {
		list = append(list, fmt.Sprintf("purged keys (%d) stay on the disks while order %d rewraps: let it finish, or cancel it",
			v.Cluster().PurgedKeys, last.Number))
	}
	if l, err := v.StoredLockout(); err == nil && len(l.APIKeys)+int(l.Marked) > 0 {
		list = append(list, fmt.Sprintf("the intruder is not locked out, since API keys from before the break-in (%d) "+
			"still work: see `tumbler cluster exposed`", len(l.APIKeys)+int(l.Marked)))
	}
	if r := v.Retirement(); r.VaultsLeft > 0 && !r.Replacing() {
		list = append(list, fmt.Sprintf("some vaults (%d) keep a KEK from before the last rotation, because they are damaged: "+
			"the log of the leader names them. Run `tumbler cluster digest`, delete what is damaged, and rotate again", r.VaultsLeft))
	}
	c := v.Cleanup()
	for _, m := range members {
		if m.Cleanup.Index >= c.Index || m.Cleanup.Error == "" && (c.Finished == c.Index || !isOverdue(c.At)) {
			continue
		}
		reason := cmp.Or(m.Cleanup.Error, "check its disk, and whether a backup from it hangs")
		if !m.Alive {
			reason = "start it, or remove it and wipe its disk"
		}
		list = append(list, fmt.Sprintf("node %d has not finished the clean-up, so its files may still have "+
			"purged keys, or keys under an old master key: %s", m.Number, reason))
	}
	return list
}

// cleanupText returns the text of a notification of kind fsm.CleanupComplete.
func cleanupText(n fsm.Notification) string {
	text := "The clean-up is done: no node has a key under the old master key"
	if n.Keys > 0 {
		text += ", except for " + countKeys(n.Keys) + " in quarantine"
	}
	return text + ". Earlier backups still have such keys"
}
