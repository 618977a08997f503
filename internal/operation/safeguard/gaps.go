package safeguard

import (
	"fmt"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// Gap is a safeguard that has ended or is missing.
type Gap struct {
	Name    string
	Problem string
	Advice  string
	Accept  fsm.AcceptGaps // the command which says that the gap is intended
}

// Gaps returns the gaps that no operator has accepted. A cluster for practice has none.
func Gaps(v *fsm.View, members []client.Member) (gaps []Gap, err error) {
	setup, err := v.Setup()
	if err != nil || v.Cluster().Practice || v.Cluster().Pattern.IsZero() {
		return nil, err
	}
	if o := v.StandingOrder(); !o.EndedBy.IsZero() && o.Order != setup.StandingOrder && !IsStandingOrderPaused(v) {
		// A salvaged store may lack that order.
		if by, _ := v.Order(o.EndedBy); by.Kind != order.EndStanding.String() {
			gaps = append(gaps, Gap{StandingOrder,
				fmt.Sprintf("standing order %d has ended, so the master key no longer rotates automatically", o.Number),
				"sign a new one with `tumbler tke standing-order create`", fsm.AcceptGaps{StandingOrder: o.Order}})
		}
	}
	gaps = append(gaps, missingSettings(v, setup, members)...)
	if u, ok := v.Unit(onlyDisk(members)); ok && u.Identity != setup.OneDisk {
		gaps = append(gaps, Gap{OneDisk,
			fmt.Sprintf("all scheduled backups and their sealing key are on one disk of node %d", u.Number),
			"keep copies of both elsewhere (docs/operate/backup-and-restore.md)", fsm.AcceptGaps{OneDisk: u.Identity}})
	}
	return gaps, nil
}

// IsStandingOrderPaused reports whether the standing order has ended only until a change of nodes
// is complete.
func IsStandingOrderPaused(v *fsm.View) bool {
	s := v.StandingOrder()
	all, _ := v.Proposals(s.Ended.Time(), false) // the leader ends those that expire, and the status reports the error
	return s.Paused && slices.ContainsFunc(all, func(p fsm.ProposalState) bool {
		return p.End == 0 && p.Missing == 0 && p.Content.ContinuesStandingOrder()
	})
}

// missingSettings returns one gap for each name.
func missingSettings(v *fsm.View, setup fsm.Setup, members []client.Member) (gaps []Gap) {
	for _, s := range setup.Settings {
		problem := whoLacks(v, s, members)
		if problem == "" || !isSetting(s.ID.Name) {
			continue
		}
		at := slices.IndexFunc(gaps, func(g Gap) bool { return g.Name == s.ID.Name })
		if at < 0 {
			at = len(gaps)
			gaps = append(gaps, Gap{Name: s.ID.Name, Problem: problem,
				Advice: fmt.Sprintf("`tumbler cluster settings --number %d` shows what to add", s.ID.Node)})
		} else {
			gaps[at].Problem += "; " + problem
		}
		gaps[at].Accept.Forget = append(gaps[at].Accept.Forget, s.ID)
	}
	return gaps
}

// whoLacks says where a remembered setting is missing, or returns "". The member with its number
// needs the setting. Without such a member, all later nodes of its role need it, and at least one
// member. A member that has not reported lacks nothing.
func whoLacks(v *fsm.View, s fsm.NodeSetting, members []client.Member) string {
	mayHave := func(m client.Member) bool {
		return m.Setup == nil || slices.ContainsFunc(m.Setup.Settings, func(has client.Setting) bool { return has.Name == s.ID.Name })
	}
	what := describe(s.ID.Name)
	if at := slices.IndexFunc(members, func(m client.Member) bool { return m.Number == s.ID.Node }); at >= 0 {
		if mayHave(members[at]) {
			return ""
		}
		return fmt.Sprintf("node %d no longer has its %s", s.ID.Node, what)
	}
	for _, m := range members {
		if u, ok := v.Unit(m.Number); ok && u.Role == s.Role && !mayHave(m) && (!u.IsEnrolled() || enrolledBy(v, u) > s.Enrolled) {
			return fmt.Sprintf("node %d lacks the %s that node %d had", m.Number, what, s.ID.Node)
		}
	}
	if slices.ContainsFunc(members, mayHave) {
		return ""
	}
	return fmt.Sprintf("no node has the %s that node %d had", what, s.ID.Node)
}

func describe(name string) string {
	switch kind, which, _ := strings.Cut(name, ":"); kind {
	case Backups:
		return "schedule for backups"
	case AuditSink:
		return "audit sink " + which
	case Webhook:
		return "webhook to " + which
	}
	return name
}

// onlyDisk returns the node that has all backups on the disk of their sealing key, or 0.
func onlyDisk(members []client.Member) (node uint32) {
	for _, m := range members {
		switch {
		case m.SelfCheck == client.SelfCheck{}: // it has not reported, and may have backups
			return 0
		case m.Backups == nil:
		case node != 0 || m.Backups.Bucket != nil || m.Setup == nil || !m.Setup.OneDisk:
			return 0
		default:
			node = m.Number
		}
	}
	return node
}

// Stuck returns a warning for each audit sink and webhook whose receiver does not keep up.
func Stuck(members []client.Member) (warnings []string) {
	for _, m := range members {
		if !m.Alive || m.Setup == nil {
			continue
		}
		for _, name := range m.Setup.Stuck {
			switch {
			case !isSetting(name):
			case KindOf(name) == AuditSink:
				warnings = append(warnings, fmt.Sprintf("the %s of node %d takes nothing, or is far behind: "+
					"check its receiver, and the log of the node", describe(name), m.Number))
			case m.Leader: // only the leader sends
				warnings = append(warnings, fmt.Sprintf("the %s takes no notifications: "+
					"`tumbler notifications webhooks` says why", describe(name)))
			}
		}
	}
	return warnings
}
