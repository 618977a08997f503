package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

// status returns what this node knows about itself and the cluster. It calls no other node, so that it also works without a leader.
func (s *Server) status(context.Context, request) (out client.Status, err error) {
	err = s.viewLocal(func(v *fsm.View) error {
		rotation, err := s.lastRotation(v)
		out = s.statusAt(v, rotation)
		return err
	})
	return out, err
}

// statusAt returns the status in a view. rotation is the result of lastRotation.
func (s *Server) statusAt(v *fsm.View, rotation client.RotationStatus) client.Status {
	out := client.Status{Node: s.backend.Node.Status(), Service: client.ServiceStatus{BlockedOperations: []string{}}}
	for _, m := range s.backend.Cluster.Members() {
		out.Cluster.Members++
		if m.Alive {
			out.Cluster.Alive++
		}
		if m.Leader {
			out.Cluster.Leader = m.Number
		}
		if m.LostLog {
			out.Warnings = append(out.Warnings, fmt.Sprintf("node %d runs without the log that it had as a member, so it cannot vote: "+
				"if a disk is missing, mount it and restart the node. If the log is lost, remove the node and let it join again: "+
				"remove it with `tumbler cluster leave --number %d` if its data directory still has unit/, otherwise with `tumbler tke unenroll --units %d`",
				m.Number, m.Number, m.Number))
		}
	}
	if elsewhere := s.backend.Cluster.MembersInOtherCluster(); len(elsewhere) > 0 {
		out.Warnings = append(out.Warnings, fmt.Sprintf("other nodes (%s) belong to another cluster now. If the cluster was restored from a backup, "+
			"this node still belongs to the old one: stop node %d, copy audit/ from its data_dir, empty data_dir, start the node, and let it join as a new one",
			joinNumbers(elsewhere), out.Node.Number))
	}
	service := v.ServiceState()
	if !service.Bootstrapped {
		out.Service.BlockedOperations, out.Service.Reason = allOperations(), cmp.Or(out.Node.NotReady, "this node belongs to no cluster yet")
		return out
	}
	fillClusterStatus(&out.Cluster, v.Cluster())
	out.Service = serviceStatus(service)
	if !client.Finished(rotation.State) && rotation.Order != nil {
		out.Rotation = &client.RotationSummary{Digest: rotation.Order.Digest, Number: rotation.Order.Number, Kind: rotation.Order.Kind,
			State: rotation.State, Percent: rotation.Keys.Percent, WaitingFor: rotation.WaitingFor}
	}
	out.RetiredKeys = retiredKeys(v.Cluster())
	out.Warnings = slices.Concat(out.Warnings, clusterWarnings(out, v), s.memberWarnings(), s.retiredKeyWarnings(out.RetiredKeys))
	s.addUpkeep(&out)
	return out
}

func fillClusterStatus(out *client.ClusterStatus, c fsm.Cluster) {
	out.Bootstrapped = true
	out.ID, out.Incarnation, out.Instance = uuidText(c.ID), c.Incarnation, uuidText(c.Instance)
	out.FeatureLevel, out.Epoch, out.Blobs = c.FeatureLevel, c.Epochs.Current, keyCounts(c.KeyCounts)
	out.CurrentPattern, out.Initialized = hexText(c.Pattern), c.Pattern != fsm.Pattern{}
}

func allOperations() []string {
	return []string{"create", "import", "rotate", "delete", "wrap", "unwrap", "list", "metadata"}
}

// serviceStatus returns which operations on keys the cluster rejects now, and why.
func serviceStatus(s fsm.ServiceState) client.ServiceStatus {
	switch {
	case len(s.Patterns) == 0:
		return client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate", "wrap", "unwrap"},
			Reason: "there is no master key yet: create one with `tumbler tke auto-init`"}
	case s.MasterKeyRotationInProgress:
		return client.ServiceStatus{BlockedOperations: []string{"create", "import", "rotate"},
			Reason: "a master key rotation with the policy restricted is in progress"}
	}
	return client.ServiceStatus{BlockedOperations: []string{}}
}

// staleDataNote is the end of the warnings that a node gives when it knows no leader.
const staleDataNote = "this node shows its last state, which may be old"

func clusterWarnings(out client.Status, v *fsm.View) []string {
	var list []string
	if out.Cluster.Leader == 0 {
		list = append(list, "the cluster has no leader now: changes wait until more than half of the members run, and "+staleDataNote)
	}
	if out.Cluster.Alive < out.Cluster.Members {
		list = append(list, fmt.Sprintf("%d of %d members do not answer", out.Cluster.Members-out.Cluster.Alive, out.Cluster.Members))
	}
	for _, u := range v.Units() {
		if u.IsFenced() {
			list = append(list, fmt.Sprintf("crypto unit %d is fenced: it did not confirm the end of a rotation in time, "+
				"and must install the current master key before it serves", u.Number))
		}
	}
	return list
}

// memberWarnings returns warnings about the log, disk and clock of nodes, and about nodes that do not serve.
func (s *Server) memberWarnings() (list []string) {
	own := s.backend.Node.Status()
	if own.DroppedLines > 0 {
		list = append(list, fmt.Sprintf("node %d has dropped %d lines of its log since it started, because nothing read them in time: "+
			"check the program that reads its standard error", own.Number, own.DroppedLines))
	}
	for _, number := range s.nodesLowOnDisk() {
		list = append(list, fmt.Sprintf("the disk of node %d is nearly full: until there is free space, no node rewraps, and new keys may be rejected", number))
	}
	for _, m := range s.backend.Cluster.Members() {
		if m.Alive && m.NotReady != "" && m.Number != own.Number {
			list = append(list, fmt.Sprintf("node %d does not serve: %s", m.Number, m.NotReady))
		}
		if m.Clock != nil && m.Clock.Wrong {
			list = append(list, fmt.Sprintf("the clock of node %d is %s: set it (the cluster ignores this clock now)", m.Number, m.Clock))
		}
	}
	return list
}

// retiredKeyWarningAge is the age from which on the status warns about a retired key that a recovery unit keeps.
const retiredKeyWarningAge = 90 * 24 * time.Hour

// retiredKeys returns the retired keys that recovery units keep, oldest first.
func retiredKeys(c fsm.Cluster) []client.RetiredKey {
	var out []client.RetiredKey
	for _, k := range c.Retired {
		out = append(out, client.RetiredKey{Pattern: hexText(k.Pattern), Since: k.Since.Time(), Units: k.Units, DestroyedBy: k.DestroyOrder})
	}
	return out
}

// retiredKeyWarnings returns a warning for each retired key that is older than retiredKeyWarningAge, unless an order to destroy the key exists.
func (s *Server) retiredKeyWarnings(keys []client.RetiredKey) (warnings []string) {
	for _, k := range keys {
		if age := s.now().Sub(k.Since); age > retiredKeyWarningAge && k.DestroyedBy == 0 {
			warnings = append(warnings, fmt.Sprintf("crypto unit %s keeps a master key that was retired %d days ago: "+
				"when no backup needs it any more, destroy it with `tumbler tke retired-key destroy %s`", joinNumbers(k.Units), int(age.Hours()/24), k.Pattern))
		}
	}
	return warnings
}
