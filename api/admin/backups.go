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

func (s *Server) keptBackups(ctx context.Context, _ request) (client.KeptBackups, error) {
	if s.backend.KeptBackups == nil {
		return client.KeptBackups{Backups: []client.KeptBackup{}}, nil
	}
	return s.backend.KeptBackups(ctx), nil
}

// nowOrMachineTime returns the cluster's time, or that of this machine until the node knows it.
func (s *Server) nowOrMachineTime() time.Time {
	if now := s.now(); !now.IsZero() {
		return now
	}
	return time.Now()
}

// savedUpTo describes the newest backup in some places.
type savedUpTo struct {
	known       bool // there is such a place
	made        time.Time
	index, keys uint64
	within      int64 // the shortest BackupSchedule.NewKeysWithinSeconds; 0: no node has one
}

func (u *savedUpTo) add(made time.Time, index, keys uint64, within int64) {
	if u.known = true; index > u.index {
		u.made, u.index, u.keys = made, index, keys
	}
	if within > 0 {
		u.within = min(within, cmp.Or(u.within, within))
	}
}

// Unsaved returns the keys that are in no scheduled backup. For a member that is down it uses the
// last report. It returns nil if no member is known to have a schedule, or if one has a release
// that does not say how far its backups reach.
func (s *Server) Unsaved(v *fsm.View) *client.Unsaved {
	var anywhere, inBucket savedUpTo
	for _, m := range s.backend.Cluster.Members() {
		b := m.Backups
		if b == nil || b.Unconfirmed {
			continue
		}
		if b.Index == 0 && !b.Last.IsZero() {
			return nil
		}
		if !b.Due.IsZero() { // otherwise the node is starting, or has nothing to back up
			anywhere.add(cmp.Or(b.Increments.Last, b.Last), b.Index, b.Keys, b.NewKeysWithinSeconds)
		}
		if c := b.Bucket; c != nil && (c.Index > 0 || c.Error != "") {
			anywhere.add(cmp.Or(c.Increments.Last, c.Last), c.Index, c.Keys, b.NewKeysWithinSeconds)
			inBucket.add(cmp.Or(c.Increments.Last, c.Last), c.Index, c.Keys, b.NewKeysWithinSeconds)
		}
	}
	if !anywhere.known {
		return nil
	}
	out := &client.Unsaved{InNoBackup: s.keysAfter(v, anywhere)}
	if inBucket.known {
		out.InNoBucket = new(s.keysAfter(v, inBucket))
	}
	return out
}

func (s *Server) keysAfter(v *fsm.View, saved savedUpTo) client.UnsavedKeys {
	keys := v.NewKeys(saved.index)
	out := client.UnsavedKeys{Count: keys.Count, OrMore: keys.Partial, MaxAgeSeconds: saved.within}
	if changes := v.NewChanges(saved.index); changes.Count > 0 && v.Cluster().FeatureLevel >= fsm.IncrementLevel {
		since := slices.MaxFunc([]time.Time{changes.Since.Time(), saved.made}, time.Time.Compare)
		out.Changes, out.ChangesAgeSeconds = changes.Count, max(0, int64(s.nowOrMachineTime().Sub(cmp.Or(since, s.backend.Node.Status().StartedAt)).Seconds()))
	}
	if keys.Since != 0 {
		out.Since = keys.Since.Time()
	}
	if total := v.KeyCounts().Total(); keys.Partial && total > saved.keys+keys.Count { // some are from before this node started
		out.Count, out.Since = total-saved.keys, saved.made
	}
	if out.Count == 0 {
		return out
	}
	// For many keys the view can give the time of a much earlier one. But a slightly earlier time
	// is right, because a backup is dated after its snapshot.
	if out.Since.Before(saved.made.Add(-time.Minute)) {
		out.Since = saved.made
	}
	if out.Since.IsZero() {
		out.Since = s.backend.Node.Status().StartedAt.UTC()
	}
	out.AgeSeconds = max(0, int64(s.nowOrMachineTime().Sub(out.Since).Seconds()))
	return out
}

// addUnsavedKeys adds the keys without a backup to a status, with the warnings about them and about
// buckets. addSelfCheck must have added the schedules.
func (s *Server) addUnsavedKeys(out *client.Status, v *fsm.View) {
	warn := func(format string, args ...any) { out.Warnings = append(out.Warnings, fmt.Sprintf(format, args...)) }
	isLate := func(k *client.UnsavedKeys) bool {
		return k != nil && k.MaxAgeSeconds > 0 && k.AgeSeconds > k.MaxAgeSeconds+int64(minBackupGrace.Seconds())
	}
	hasLateChanges := func(k *client.UnsavedKeys) bool {
		return k != nil && isLate(&client.UnsavedKeys{AgeSeconds: k.ChangesAgeSeconds, MaxAgeSeconds: k.MaxAgeSeconds})
	}
	switch out.Unsaved = s.Unsaved(v); {
	case out.Unsaved == nil:
	case isLate(&out.Unsaved.InNoBackup):
		warn("some keys are in no backup (%v): check the nodes that have a schedule, or run `tumbler cluster backup save`", out.Unsaved.InNoBackup)
	case isLate(out.Unsaved.InNoBucket):
		warn("some keys are in no bucket (%v): check the bucket, or copy the newest backup to another machine", out.Unsaved.InNoBucket)
	case hasLateChanges(&out.Unsaved.InNoBackup):
		warn("some changes are in no backup (%d), and a restore would undo them: check the nodes that have a schedule", out.Unsaved.InNoBackup.Changes)
	case hasLateChanges(out.Unsaved.InNoBucket):
		warn("some changes are in no bucket (%d), and a restore would undo them: check the bucket", out.Unsaved.InNoBucket.Changes)
	}
	for _, b := range out.Backups {
		if f := b.OtherHistory; f.Count > 0 {
			warn("node %d has backups of another history (%d), such as %s: %s. Some keys may exist only there: get them with "+
				"`tumbler cluster backup take-keys`, and then move these backups and their increments away (docs/operate/disasters.md)", b.Node, f.Count, f.Location, f.Reason)
		}
		if f := b.Damaged; f.Count > 0 {
			warn("node %d has damaged backups (%d), such as %s: check that disk or bucket, and delete them with their increments", b.Node, f.Count, f.Location)
		}
		if f := b.Unchecked; f.Count > 0 {
			out.Advisories = append(out.Advisories, fmt.Sprintf("node %d keeps backups that it cannot compare with the cluster (%d), such as %s: %s. "+
				"Delete them when they are old, unless machines were set back", b.Node, f.Count, f.Location, f.Reason))
		}
		c := b.Bucket
		if c == nil {
			continue
		}
		allowed := max(time.Duration(cmp.Or(b.NewKeysWithinSeconds, b.EverySeconds/4))*time.Second, minBackupGrace)
		if c.Index > 0 && v.Cluster().FeatureLevel >= fsm.IncrementLevel { // increments go on meanwhile, and late ones have their own warning
			allowed = max(allowed, time.Duration(b.EverySeconds/4)*time.Second)
		}
		if c.Error != "" {
			warn("node %d cannot copy its backups to the bucket, and will try again: %s", b.Node, c.Error)
		} else if !c.WaitingSince.IsZero() && s.nowOrMachineTime().Sub(c.WaitingSince) > allowed {
			warn("the bucket of node %d is slow: a backup has been waiting to be copied since %s. Check the service and the network",
				b.Node, c.WaitingSince.Format(time.RFC3339))
		}
		if c.DeleteError != "" {
			warn("node %d cannot delete its old backups in the bucket, so they pile up: %s", b.Node, c.DeleteError)
		}
	}
}
