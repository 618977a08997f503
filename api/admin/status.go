package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

// status returns what this node knows about itself and the cluster. It calls no other node, so that
// it also works without a leader.
func (s *Server) status(context.Context, request) (out client.Status, err error) {
	err = s.viewLocal(func(v *fsm.View) error {
		rotation, err := s.lastRotation(v)
		out = s.statusAt(v, rotation)
		return err
	})
	return out, err
}

// Status returns what this node knows about itself and the cluster. It works without a leader.
func (s *Server) Status(ctx context.Context) (client.Status, error) {
	out, err := s.status(ctx, request{})
	return out, s.explain(err)
}

// statusAt returns the status in a view. rotation is the result of lastRotation.
func (s *Server) statusAt(v *fsm.View, rotation client.RotationStatus) client.Status {
	out := client.Status{Node: s.backend.Node.Status(), Members: s.membersAt(v)}
	isOpen := !client.Finished(rotation.State) && rotation.Order != nil
	for _, m := range out.Members {
		out.Cluster.Members++
		if m.Alive {
			out.Cluster.Alive++
		}
		if m.Leader {
			out.Cluster.Leader = m.Number
		}
		if m.LostLog {
			out.Warnings = append(out.Warnings, cmp.Or(s.replacementWarning(v, m.Number, out.Members), lostLogWarning(m.Number, slices.ContainsFunc(out.Members, isLeader), isOpen)))
		}
	}
	if elsewhere := s.backend.Cluster.MembersInOtherCluster(); len(elsewhere) > 0 {
		out.Warnings = append(out.Warnings, LeftBehindReason(out.Node.Number, elsewhere))
	}
	if !v.ServiceState().Bootstrapped {
		out.Service = client.ServiceStatus{BlockedOperations: allOperations(), Reason: cmp.Or(out.Node.NotReady, "this node belongs to no cluster yet")}
		out.Warnings = append(out.Warnings, ownWarning(out)...)
		return out
	}
	fillClusterStatus(&out.Cluster, v)
	out.Cluster.MasterKeyAge = s.MasterKeyAge(v)
	out.Warnings = append(out.Warnings, rotationWarnings(out.Cluster.MasterKeyAge, rotation)...)
	out.Service = nodeService(out, v)
	if isOpen {
		out.Rotation = &client.RotationSummary{Digest: rotation.Order.Digest, Number: rotation.Order.Number, Kind: rotation.Order.Kind,
			State: rotation.State, Percent: rotation.Keys.Percent, WaitingFor: rotation.WaitingFor, Stall: rotation.Stall}
	}
	if rotation.State == client.StateBlocked {
		out.Warnings = append(out.Warnings, "the rotation is blocked: see `tumbler tke rotation status`")
	}
	out.RetiredKeys = retiredKeys(v.Cluster())
	out.Warnings = slices.Concat(out.Warnings, clusterWarnings(out, v), s.memberWarnings())
	if !v.StandingOrder().InForce() { // otherwise administrators have signed how many to keep
		out.Warnings = append(out.Warnings, s.retiredKeyWarnings(out.RetiredKeys)...)
	}
	s.addStandingOrder(&out, v)
	out.Retirement, out.Warnings = rotation.Retirement, append(out.Warnings, s.cleanupWarnings(v, out.Members)...)
	s.addProposals(&out, v)
	s.addSelfCheck(&out, v)
	s.addUnsavedKeys(&out, v)
	s.addSafeguards(&out, v)
	s.addSites(&out, v, rotation)
	out.Warnings = append(out.Warnings, keyWarnings(v, out.Members)...)
	if out.Cluster.Initialized && RecoveryUnits(v) == 0 {
		out.Advisories = append(out.Advisories, noRecoveryUnit)
	}
	out.Advisories = append(out.Advisories, strictModeAdvisory(out.Members)...)
	if s.backend.Findings != nil {
		warnings, advisories := s.backend.Findings()
		out.Warnings, out.Advisories = append(out.Warnings, warnings...), append(out.Advisories, advisories...)
	}
	return out
}

// strictModeAdvisory returns an advisory if only some of the running operational nodes are in
// strict FIPS mode. No policy of mechanisms hides that, since the mode also limits other calls.
func strictModeAdvisory(members []client.Member) []string {
	var strict, others []uint32
	for _, m := range members {
		switch {
		case !m.Alive || m.Role == "recovery":
		case m.FIPS.Mode == "strict":
			strict = append(strict, m.Number)
		case m.SelfCheck != client.SelfCheck{}: // it has reported, perhaps with a release that has no mode
			others = append(others, m.Number)
		}
	}
	if len(strict) == 0 || len(others) == 0 {
		return nil
	}
	return []string{fmt.Sprintf("some operational nodes are in strict FIPS mode (%s) and others are not (%s), "+
		"so the same call can fail on one node and work on another: set GODEBUG=fips140=only on all or on none "+
		"(docs/operate/fips.md)", joinNumbers(strict), joinNumbers(others))}
}

const noRecoveryUnit = "the cluster has no recovery unit, so no unit keeps retired master keys, " +
	"and a backup opens only with a unit's file from the same period: " +
	"add a recovery node (\"Add or replace a node\" in docs/operate/nodes.md)"

// RecoveryUnits returns how many recovery units are enrolled.
func RecoveryUnits(v *fsm.View) (count int) {
	for _, u := range v.Units() {
		if u.IsEnrolled() && u.Role == fsm.RoleRecovery {
			count++
		}
	}
	return count
}

// keyWarnings returns warnings about keys in quarantine, and managed keys that stay out of sync.
func keyWarnings(v *fsm.View, members []client.Member) (list []string) {
	switch count, err := v.QuarantinedBlobs(); {
	case err != nil:
		list = append(list, "cannot count the keys in quarantine: "+err.Error())
	case count > 0:
		list = append(list, fmt.Sprintf("some keys are in quarantine (%d), and programs cannot use them: "+
			"import their material again with `tumbler kms key restore`, or delete and purge them. "+
			"See \"A rotation is blocked\" in docs/operate/troubleshooting.md", count))
	}
	outOfSync := 0
	for _, m := range members {
		if m.Alive {
			outOfSync = max(outOfSync, m.OutOfSync)
		}
	}
	if outOfSync > 0 {
		list = append(list, fmt.Sprintf("some managed keys stay out of sync with their keystores (%d): "+
			"`tumbler key list --out-of-sync` lists those of a vault, and `tumbler key show KEY` says why",
			outOfSync))
	}
	return list
}

func isLeader(m client.Member) bool { return m.Leader }

// lostLogWarning says what to do about a member that runs without its log. Without a leader no
// member can be removed, and no crypto unit while an order is open.
func lostLogWarning(number uint32, hasLeader, isOrderOpen bool) string {
	text := fmt.Sprintf("node %d runs without the log that it had as a member, so it cannot vote: if a disk is missing, mount it and restart the node", number)
	if !hasLeader {
		return text
	}
	if isOrderOpen {
		return text + ". If the disk is lost, first cancel the open order (`tumbler tke rotation cancel`). If it can no longer be cancelled, wait until it ends"
	}
	return text + fmt.Sprintf(". If it is a new node, run `tumbler node replace %d`, or resume that command. If only the log is lost, and its data directory still has unit/, "+
		"remove it with `tumbler cluster leave --number %[1]d`, and let it join again", number)
}

// LeftBehindReason says what to do with a node whose fellow members, elsewhere, belong to another
// cluster now.
func LeftBehindReason(number uint32, elsewhere []uint32) string {
	return fmt.Sprintf("other nodes (%s) belong to another cluster now. Find out why before you change anything. "+
		"If somebody has created a new cluster there by mistake, node %d has the real keys: start the other members of its cluster. "+
		"Only if the cluster was restored from a backup, stop node %[2]d, move its data_dir away, and let it join as a new one",
		joinNumbers(elsewhere), number)
}

// NoMasterKeyReason says what to do if the instance has no master key, and returns "" if it has
// one. The view must be up to date.
func NoMasterKeyReason(v *fsm.View) string {
	if !v.Cluster().Pattern.IsZero() {
		return ""
	}
	if rotation, ok := v.Rotation(); ok && rotation.State.Open() {
		return fmt.Sprintf("there is no master key yet: order %d is creating it (`tumbler tke rotation status`)", rotation.Number)
	}
	return "there is no master key yet: when all nodes have joined, create one with `tumbler tke auto-init`"
}

func fillClusterStatus(out *client.ClusterStatus, v *fsm.View) {
	if missing, records := v.MissingIndexes(); len(missing) > 0 {
		out.IndexBuild = &client.IndexBuild{Missing: missing, Records: records}
	}
	c := v.Cluster()
	out.Bootstrapped = true
	out.ID, out.Incarnation, out.Instance = uuidText(c.ID), c.Incarnation, uuidText(c.Instance)
	out.FeatureLevel, out.Epoch, out.Blobs = c.FeatureLevel, c.Epochs.Current, keyCounts(c.KeyCounts)
	out.CurrentPattern, out.Initialized = hexText(c.Pattern), c.Pattern != fsm.Pattern{}
}

func allOperations() []string {
	return []string{"create", "import", "rotate", "delete", "wrap", "unwrap", "list", "metadata", "grep11", "pkcs11"}
}

// nodeService returns which operations on keys the answering node rejects now, and why. A node that
// is not up to date may have missed the first master key.
func nodeService(out client.Status, v *fsm.View) client.ServiceStatus {
	switch {
	case out.Cluster.Leader == 0:
		return client.ServiceStatus{BlockedOperations: allOperations(), Reason: "this node reaches no leader"}
	case out.Node.Stale:
		return client.ServiceStatus{BlockedOperations: allOperations(), Reason: "this node has not caught up with its cluster"}
	case v.Sites().RefusesChanges():
		return withoutSecondSite(serviceStatus(v))
	}
	return serviceStatus(v)
}

// serviceStatus returns which operations on keys the cluster rejects in a view, and why.
func serviceStatus(v *fsm.View) client.ServiceStatus {
	switch noKey := NoMasterKeyReason(v); {
	case noKey != "":
		return client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate", "wrap", "unwrap", "grep11", "pkcs11"}, Reason: noKey}
	case v.ServiceState().MasterKeyRotationInProgress:
		return client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate", "grep11", "pkcs11"},
			Reason: "a master key rotation with the policy restricted is in progress"}
	}
	return client.ServiceStatus{BlockedOperations: []string{}}
}

// staleDataNote is the end of the warnings that a node gives when it knows no leader.
const staleDataNote = "this node shows its last state, which may be out of date"

// ownWarning returns why the answering node does not serve, unless it serves or another warning
// says so.
func ownWarning(out client.Status) []string {
	if out.Node.NotReady == "" || slices.Contains(out.Warnings, out.Node.NotReady) {
		return nil
	}
	return []string{fmt.Sprintf("node %d does not serve: %s", out.Node.Number, out.Node.NotReady)}
}

// clusterWarnings returns warnings about the leader, and about nodes that are down, gone or fenced.
func clusterWarnings(out client.Status, v *fsm.View) []string {
	list := ownWarning(out)
	if out.Cluster.Leader == 0 {
		list = append(list, "without a leader, "+staleDataNote)
	}
	for _, m := range out.Members {
		if m.Alive || m.LostLog {
			continue
		}
		text := fmt.Sprintf("node %d does not answer", m.Number)
		if d := m.Down; d != nil {
			since := map[bool]string{false: "since", true: "at least since"}[d.OrLonger]
			text = fmt.Sprintf("node %d has not answered %s %s (%s)", m.Number, since, d.Since.Format(time.RFC3339), d.Duration())
		}
		if out.Cluster.Leader != 0 && !out.Node.Stale {
			text += ": start it, or check its network" + startAdvice(m) +
				". If it stops by itself, keep its disk, and read its log. If it is lost for good, run " + lostNodeCommand(v, m.Number)
		} else if strings.HasPrefix(out.Node.NotReady, client.ReasonNoLeader) { // otherwise a start may be wrong
			text += startAdvice(m)
		}
		list = append(list, text)
	}
	for _, u := range v.Units() {
		isMember := slices.ContainsFunc(out.Members, func(m client.Member) bool { return m.Number == u.Number })
		if u.IsEnrolled() && !isMember && out.Cluster.Leader != 0 && !out.Node.Stale {
			list = append(list, fmt.Sprintf("crypto unit %d belongs to the instance, but its node is not a member, so no rotation can start: let the node join again. "+
				"If the unit is lost, run `tumbler node replace %[1]d`, or remove it with `tumbler tke unenroll --units %[1]d`", u.Number))
		}
		if u.IsFenced() {
			list = append(list, fmt.Sprintf("crypto unit %d is fenced: it did not confirm the end of a rotation in time, "+
				"and must install the current master key before it serves", u.Number))
		}
	}
	return list
}

// memberWarnings returns warnings about the log, disk and clock of nodes, and about nodes that do
// not serve.
func (s *Server) memberWarnings() (list []string) {
	own := s.backend.Node.Status()
	if own.DroppedLines > 0 {
		list = append(list, fmt.Sprintf("node %d has dropped %d lines of its log since it started, because nothing read them in time: "+
			"check the program that reads its standard error", own.Number, own.DroppedLines))
	}
	for _, number := range lowOnDisk(s.backend.Cluster.Members()) {
		list = append(list, fmt.Sprintf("the disk of node %d is nearly full: until there is free space, no node rewraps, and new keys may be rejected", number))
	}
	for _, m := range s.backend.Cluster.Members() {
		if m.Alive && m.NotReady != "" && m.Number != own.Number && !strings.HasPrefix(m.NotReady, client.ReasonNoLeader) { // all would give that reason
			list = append(list, fmt.Sprintf("node %d does not serve: %s", m.Number, m.NotReady))
		}
		if m.Clock != nil && m.Clock.Wrong {
			list = append(list, fmt.Sprintf("the clock of node %d is %s: set it (the cluster ignores this clock now)", m.Number, m.Clock))
		}
	}
	return list
}

// retiredKeyWarningAge is the age from which on the status warns about a retired key that a
// recovery unit keeps.
const retiredKeyWarningAge = 90 * 24 * time.Hour

// retiredKeys returns the retired keys that recovery units keep, oldest first.
func retiredKeys(c fsm.Cluster) []client.RetiredKey {
	var out []client.RetiredKey
	for _, k := range c.Retired {
		out = append(out, client.RetiredKey{Pattern: hexText(k.Pattern), Since: k.Since.Time(), Units: k.Units, DestroyedBy: k.DestroyOrder})
	}
	return out
}

// retiredKeyWarnings returns a warning for each retired key that is older than
// retiredKeyWarningAge, unless an order to destroy the key exists.
func (s *Server) retiredKeyWarnings(keys []client.RetiredKey) (warnings []string) {
	for _, k := range keys {
		if age := s.now().Sub(k.Since); age > retiredKeyWarningAge && k.DestroyedBy == 0 {
			warnings = append(warnings, fmt.Sprintf("crypto unit %s keeps a master key that was retired %d days ago: "+
				"when no backup needs it any more, destroy it with `tumbler tke retired-key destroy %s`", joinNumbers(k.Units), int(age.Hours()/24), k.Pattern))
		}
	}
	return warnings
}
