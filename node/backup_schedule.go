package node

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/backup"
	"tumbler/backup/schedule"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/remote/bucket"
	"tumbler/internal/retry"
	"tumbler/node/internal/sealing"
)

// scheduledBackups runs this node's schedule of backups, and reports on it.
type scheduledBackups struct {
	config   *Config
	replica  *replica
	schedule *schedule.Schedule // nil: the node has none

	hasOneDisk atomic.Bool // see client.NodeSetup.OneDisk
}

// newBackupSchedule returns the configured schedule, or nil. It leaves as much space free as
// data_dir needs, since nothing shows for sure whether two directories share a disk.
func (n *Node) newBackupSchedule() *schedule.Schedule {
	b := n.config.Backup
	if b == nil {
		return nil
	}
	newOpener := func() (*sealing.Sealer, error) { return n.newBackupOpener(n.config) }
	backend := scheduleBackend{
		number: n.config.Number, unit: n.unit, store: n.store, replica: n.replica, caughtUp: &n.caughtUp,
		damaged: &n.damaged, beginOwnCall: n.beginOwnCall, maker: n.backupMaker, newOpener: newOpener,
		takeover: &n.takeover,
	}
	return schedule.New(schedule.Config{
		Every: b.Every, Keep: b.Keep, Dir: b.To, MinFree: n.config.Disk.minFreeBytes() + n.config.Disk.reserveBytes(),
		NewKeysWithin: b.NewKeysWithin, Bucket: b.Bucket.forSchedule(), HasNewKeys: backend.HasNewKeys,
		Node: backend, Judge: backupJudge{n.replica, n.unit, &n.resealer.sealedSince, newOpener},
		Increments: incrementSource{n.replica, n.unit, n.clock, &n.backupMaker.dating},
		Now:        n.clock.NowOrMachineTime, Logger: n.log.Named("backup"),
	})
}

func (s *scheduledBackups) run(ctx context.Context) {
	if s.schedule != nil {
		go s.watchDisk(ctx)
		s.schedule.Run(ctx)
	}
}

// watchDisk keeps hasOneDisk up to date. Nobody waits for it, since a disk can hang.
func (s *scheduledBackups) watchDisk(ctx context.Context) {
	for ok := s.config.Sealing.Type == SealingKeyFile; ok; ok = retry.Sleep(ctx, recountInterval) {
		var backups, key syscall.Stat_t
		err := cmp.Or(syscall.Stat(s.config.Backup.To, &backups), syscall.Stat(s.config.Sealing.KeyFile, &key))
		s.hasOneDisk.Store(err == nil && backups.Dev == key.Dev)
	}
}

// report describes the schedule, or returns nil if the node has none.
func (s *scheduledBackups) report() *client.BackupSchedule {
	if s.schedule == nil || s.replica.isPractice() {
		return nil
	}
	status := s.schedule.Status()
	report := &client.BackupSchedule{
		EverySeconds: int64(s.config.Backup.Every.Seconds()), Last: status.Last, File: status.File, Due: status.Due.UTC(), Error: status.Error,
		Index: status.Index, Keys: status.Keys, NewKeysWithinSeconds: int64(status.NewKeysWithin.Seconds()), Unconfirmed: status.Index == 0 && !status.Last.IsZero(),
		Increments: client.BackupIncrements(status.Increments),
	}
	addBackupFindings(report, s.schedule.Findings())
	if b := status.Bucket; b != nil {
		config := s.config.Backup.Bucket.forSchedule()
		report.Bucket = &client.BackupBucket{
			URL: config.URL(config.Prefix), Last: b.Last, Object: b.Object, Index: b.Index, Keys: b.Keys,
			WaitingSince: b.Waiting.UTC(), Error: b.Error, DeleteError: b.DeleteError, Increments: client.BackupIncrements(b.Increments),
		}
	}
	return report
}

// collectBackups sends the metrics about keys without a backup, and about this node's bucket.
func (n *Node) collectBackups(send sendMetric, view *fsm.View) {
	if b := n.backups.report(); b != nil {
		send(gauge, "backup_bucket_failing", "1 if the last attempt to copy a backup to the bucket has failed.", oneIf(b.Bucket != nil && b.Bucket.Error != ""))
		for kind, f := range map[string]client.BackupFinding{"other_history": b.OtherHistory, "damaged": b.Damaged, "unchecked": b.Unchecked} {
			send(gauge, "backup_findings", "Backups of this node that do not count, and that it does not delete.", float64(f.Count), "kind", kind)
		}
	}
	unsaved := n.administration.Unsaved(view)
	if unsaved == nil {
		return
	}
	for place, keys := range map[string]*client.UnsavedKeys{"any": &unsaved.InNoBackup, "bucket": unsaved.InNoBucket} {
		if keys != nil {
			send(gauge, "unsaved_keys", "New keys and versions that are in no scheduled backup (any), or in none in a bucket.", float64(keys.Count), "place", place)
			send(gauge, "unsaved_keys_age_seconds", "Age of the oldest of those keys; 0 if there is none.", float64(keys.AgeSeconds), "place", place)
			send(gauge, "unsaved_changes_age_seconds", "Age of the oldest change of any kind that is not saved there; 0 if there is none.",
				float64(keys.ChangesAgeSeconds), "place", place)
			send(gauge, "unsaved_keys_max_age_seconds", "backup.new_keys_within, or the longer time that a large store needs; 0 if there is no limit.",
				float64(keys.MaxAgeSeconds), "place", place)
		}
	}
}

// scheduleBackend implements schedule.Node. Its backups have the file of this node's unit, because
// the node can check only that one.
type scheduleBackend struct {
	number       uint32
	unit         *cryptounit.Unit
	store        *fsm.Store
	replica      *replica
	caughtUp     *atomic.Bool
	damaged      *damagedBlobs
	beginOwnCall func(action, name string) *audit.Call
	maker        *backupMaker
	takeover     *siteTakeover
	newOpener    func() (*sealing.Sealer, error) // see Node.newBackupOpener
}

func (s scheduleBackend) Unit() (identity string, ready bool) {
	status := s.unit.Status()
	view, err := s.store.View()
	if err != nil {
		return status.Identity.String(), false
	}
	defer view.Close()
	hasKeys := view.KeyCounts().Total() > 0 // the leader creates the system keys as soon as there is a master key
	return status.Identity.String(), s.caughtUp.Load() && hasKeys && !view.Cluster().Practice && !status.Registers.CurrentPattern.IsZero()
}

func (s scheduleBackend) Epoch() uint64 {
	view, err := s.store.View()
	if err != nil {
		return 0
	}
	defer view.Close()
	if rotation, ok := view.Rotation(); ok && rotation.State.Open() {
		return 0
	}
	return view.Cluster().Epochs.Current
}

func (s scheduleBackend) NeededIndex() uint64 {
	view, err := s.store.View()
	if err != nil {
		return 0
	}
	defer view.Close()
	// In a takeover the unit keeps its identity, so its earlier backups would delay the next one.
	return max(view.Cluster().BackupNeeded, s.takeover.firstIndex(view.Cluster().Incarnation))
}

func (s scheduleBackend) HasNewKeys(index uint64) bool {
	view, err := s.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	keys := view.NewKeys(index)
	return keys.Count > 0 || keys.Partial
}

// backupReadTimeout is how long a scheduled backup waits until the node has all changes of the
// cluster.
const backupReadTimeout = time.Minute

// catchUpForBackup keeps a node that is cut off from saving its old state again and again, and from
// comparing backups with it.
func catchUpForBackup(ctx context.Context, r *replica) error {
	ctx, cancel := context.WithTimeout(ctx, backupReadTimeout)
	defer cancel()
	view, err := r.Read(ctx)
	if err != nil {
		return fmt.Errorf("getting the newest state of the cluster: %w", err)
	}
	view.Close()
	return nil
}

func (s scheduleBackend) Open(ctx context.Context) (schedule.Source, error) {
	if err := catchUpForBackup(ctx, s.replica); err != nil {
		return schedule.Source{}, err
	}
	b, err := s.maker.open(ctx, s.number, false)
	if err != nil {
		return schedule.Source{}, err
	}
	return schedule.Source{Size: b.Size, Write: b.Write, Close: b.Close}, nil
}

// Check unpacks the state, reads all of it, and decrypts every key with the unit's file in the
// backup. It gets the sealing key anew, as a restore does.
func (s scheduleBackend) Check(ctx context.Context, file *backup.File, scratch string) error {
	if err := storage.ExtractSnapshot(backup.NewProgressReader(file.State(), func(int64) error { return ctx.Err() }), scratch); err != nil {
		return err
	}
	unitFile, err := file.Unit()
	if err != nil {
		return err
	}
	sealer, err := s.newOpener()
	if err != nil {
		return err
	}
	var good, damaged int
	var first error
	err = cryptounit.CheckSealedFile(sealer, unitFile, func(check func([]byte) error) error {
		return fsm.VerifyCheckpoint(ctx, scratch, supportedFeatureLevel(), func(number uint64, blob []byte) error {
			err := check(blob)
			if err == nil {
				good++
				return nil
			}
			s.damaged.add(number)
			if damaged++; first == nil {
				first = fmt.Errorf("key %s cannot be decrypted: %w", blobKeyID(blob), err)
			}
			return nil
		})
	})
	if err != nil || damaged == 0 || good == 0 {
		return cmp.Or(err, first)
	}
	return fmt.Errorf("%w (%d of %d): %w. `tumbler cluster digest` shows whether only this node has the damage", schedule.ErrDamagedKeys, damaged, good+damaged, first)
}

func (s scheduleBackend) Audit(attempt func() (path string, err error)) error {
	call := s.beginOwnCall("scheduled-backup", "schedule")
	if err := call.Start(); err != nil {
		return err
	}
	path, err := attempt()
	if err != nil {
		call.Detail = err.Error()
		return errors.Join(err, call.End(audit.Failed, "backup_failed"))
	}
	call.Detail = fmt.Sprintf("%s, with the file of crypto unit %d", path, s.number)
	_ = call.End(audit.Done, "") // the backup is good nevertheless, and the audit log reports its own failure
	return nil
}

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
			if errors.Is(err, cluster.ErrUnreachable) { // the status has the details
				err = cluster.ErrUnreachable
			}
			one.Problems = []string{fmt.Sprintf("node %d has not listed its backups: %v", a.node, err)}
		}
		all.Problems = append(all.Problems, one.Problems...)
		for _, b := range one.Backups {
			isSame := func(other client.KeptBackup) bool { return other.Location == b.Location && other.Digest == b.Digest }
			if at := slices.IndexFunc(all.Backups, isSame); at >= 0 && bucket.IsURL(b.Location) { // nodes can share a bucket
				all.Backups[at].Problem = cmp.Or(all.Backups[at].Problem, b.Problem)
			} else {
				all.Backups = append(all.Backups, b)
			}
		}
	}
	slices.SortStableFunc(all.Backups, func(a, b client.KeptBackup) int { return a.Created.Compare(b.Created) })
	return all
}

// handleKeptBackups answers callKeptBackups with the backups of this instance.
func (s *scheduledBackups) handleKeptBackups(ctx context.Context) ([]byte, error) {
	var out client.KeptBackups
	if s.schedule == nil {
		return json.Marshal(out)
	}
	findings := map[string]string{}
	for _, f := range s.schedule.Findings() {
		findings[f.Location] = firstLine(f.Err)
	}
	add := func(place string, kept []schedule.Kept, err error) {
		if err != nil {
			out.Problems = append(out.Problems, fmt.Sprintf("node %d cannot list all backups in its %s: %v", s.config.Number, place, err))
		}
		for _, k := range kept {
			m := k.Manifest
			b := client.KeptBackup{
				Node: s.config.Number, Location: k.Location, Digest: k.Digest.String(), Created: m.Time(),
				Incarnation: m.Incarnation, Index: m.Index, Epoch: m.Epoch, Needs: m.Patterns, Has: []string{}, Problem: findings[k.Location],
			}
			if m.Unit != nil {
				b.Node = m.Unit.Number // nodes can share a bucket
				b.Has = append([]string{m.Unit.Pattern}, m.Unit.Retired...)
			}
			if m.Instance == s.config.Instance {
				out.Backups = append(out.Backups, b)
			}
		}
	}
	kept, err := s.schedule.InDirectory()
	add("directory", kept, err)
	ctx, cancel := context.WithTimeout(ctx, listBucketTimeout)
	defer cancel()
	kept, err = s.schedule.InBucket(ctx)
	add("bucket", kept, err)
	return json.Marshal(out)
}
