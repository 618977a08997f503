package node

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/backup"
	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
	"tumbler/internal/operation/rescue"
	"tumbler/node/internal/clock"
)

// RestoreOptions says what Restore restores.
type RestoreOptions struct {
	BackupFile string // the restore also takes the increments in the folder beside it
	UnitFile   string // a unit's file, or a backup with one; "": the one in BackupFile
	SealingKey string // path of the sealing key for the unit's file; "": use the configured sealing keys
	// KeysFrom has more backups of the same incarnation. The restore takes the keys that only they
	// have.
	KeysFrom []string
	Practice bool // the original cluster stays in use: see fsm.Cluster.Practice
	// Before leaves out the increments from this second on, unless it is zero. The plan then lists
	// what the restore undoes, up to the last increment of Newest, or else of BackupFile.
	Before time.Time
	Newest string
	// PassedOver says how far other backups reach, by their locations.
	PassedOver map[string]fsm.Position
	// OnProgress is called with the progress of a step in bytes. It may be nil.
	OnProgress func(step string, done, total int64)
	// Sign lets the administrators check what would be restored, and returns the signed order.
	// Before it returns, Restore has only copied files.
	Sign func(RestorePlan) (order.SignedOrder, error)
}

// RestorePlan describes a restore before it is signed.
type RestorePlan struct {
	Manifest       backup.Manifest
	Digest         backup.Digest
	Retired        bool // the backup needs a master key that the unit has retired: the administrators must recover it afterwards
	Administrators order.Administrators
	Order          order.Order // to be signed
	// LostAfter is the time of the newest backup. Keys and versions from after it are lost. It is
	// zero if it is unknown.
	LostAfter time.Time
	// LacksRetired has the retired master keys of the cluster that the crypto unit's file lacks.
	LacksRetired   []string
	Point          *order.RestorePoint // nil: the restore has no increments and no chosen time
	Undone         []string            // all that Point.Undone begins with
	BrokenChains   []string            // why some increments are left out
	OtherHistories []string            // those of RestoreOptions.PassedOver that have changes which the restored state lacks
	// Movable has the retired master keys that the restored unit can give to other recovery units.
	Movable      []masterkey.Pattern
	FeatureLevel uint32 // of the restored cluster

	// Restore sets these at its end.
	Decrypted, Undecryptable uint64 // how many keys the restored unit could decrypt, and how many not. Both are 0 if Retired is set
	Owner                    string // the user who got the files; "": they belong to the user of this process
	NextVersion              uint32 // fsm.Loss.FirstVersion; 0 after a restore for practice
	MustFinalize             bool   // the cluster's feature level does not allow NextVersion yet

	Rescued RescueReport
}

// Restore creates a new cluster with the state in a backup. In an empty data_dir it creates the
// files of the only member, which can then be started like any other node. It connects to no other
// node.
func Restore(ctx context.Context, config Config, r RestoreOptions) (RestorePlan, error) {
	if err := config.CheckOwner(config.restoringUser()); err != nil {
		return RestorePlan{}, err
	}
	none := RestorePlan{}
	a, err := backup.Open(r.BackupFile)
	if err != nil {
		return none, err
	}
	defer func() { _ = a.Close() }() // the file was only read
	if a.Manifest.Instance != config.Instance {
		return none, fmt.Errorf("%s is a backup of instance %s, and the node is configured for instance %s: use the configuration of the instance in the backup",
			r.BackupFile, a.Manifest.Instance, config.Instance)
	}
	if rescued := a.Manifest.Rescue; rescued != nil && rescued.NoState {
		return none, fmt.Errorf("%s has no state, because the node's store is damaged: restore another backup, and give this one as --keys-from", r.BackupFile)
	}
	if err := a.Verify(r.progressFunc(ctx, "Checking the backup", a.Manifest.State.Size)); err != nil {
		return none, fmt.Errorf("%s: %w", r.BackupFile, err)
	}
	if err := checkClockAfter(a.Manifest.Time()); err != nil {
		return none, err
	}
	if !increment.IsBefore(a.Manifest.CreatedAt, r.Before) {
		return none, fmt.Errorf("the backup was made at %s, which is not before the chosen time: give an earlier one, or the directory or prefix that has them all",
			a.Manifest.Time().Format(time.RFC3339))
	}
	file, err := r.readUnitFile(a)
	if err != nil {
		return none, err
	}
	sealer, err := newRestoreSealer(config, r.SealingKey)
	if err != nil {
		return none, err
	}
	if err := os.MkdirAll(config.DataDir, 0o700); err != nil {
		return none, fmt.Errorf("data_dir: %w", err)
	}
	locked, err := lockDataDir(config.DataDir)
	if err != nil {
		return none, err
	}
	defer locked.Close()
	if err := config.prepareEmptyDir(); err != nil {
		return none, err
	}
	if _, err := config.giveToNodeUser(); err != nil { // also if the restore fails, the node must be able to use the directory and its lock
		return none, err
	}
	s := &restorer{config: config, options: r, backup: a, ctx: ctx, sealer: sealer, unitFile: file}
	err = s.run(cryptounit.Config{Dir: filepath.Join(config.DataDir, "unit"), Number: config.Number, Role: unitRole(config.Role), Sealer: sealer, Now: wallClock})
	if err != nil {
		return none, errors.Join(err, config.removeRestored())
	}
	return s.plan, nil
}

func checkClockAfter(made time.Time) error {
	if wallClock().Add(clock.Tolerance).Before(made) {
		return fmt.Errorf("the clock of this machine shows %v, but the backup was made at %v: set the clock first, "+
			"because the restored cluster starts with the time of this machine",
			wallClock().UTC().Format(time.DateTime), made.Format(time.DateTime))
	}
	return nil
}

// progressFunc returns a function that reports the progress of a step. That function returns an
// error if ctx has ended.
func (r RestoreOptions) progressFunc(ctx context.Context, step string, total int64) func(int64) error {
	return func(done int64) error {
		if r.OnProgress != nil {
			r.OnProgress(step, done, total)
		}
		return ctx.Err()
	}
}

// readUnitFile returns the file of the unit to restore.
func (r RestoreOptions) readUnitFile(a *backup.File) ([]byte, error) {
	if r.UnitFile == "" {
		file, err := a.Unit()
		if err == nil && file == nil {
			err = fmt.Errorf("%s has no file of a crypto unit: give one that has the master key %s, as its current key or as a retired one (--unit-file)",
				r.BackupFile, strings.Join(a.Manifest.Patterns, ", "))
		}
		return file, err
	}
	info, err := os.Stat(r.UnitFile)
	if err != nil {
		return nil, err
	}
	other, notBackup := backup.Open(r.UnitFile)
	if notBackup == nil {
		defer func() { _ = other.Close() }()
		file, err := other.Unit()
		if err == nil && file == nil {
			err = fmt.Errorf("%s is a backup without the file of a crypto unit", r.UnitFile)
		}
		return file, err
	} else if !errors.Is(notBackup, backup.ErrFormat) {
		return nil, notBackup
	}
	if info.Size() > backup.MaxUnit {
		return nil, fmt.Errorf("%s has %d bytes, so it is not the file of a crypto unit. %w", r.UnitFile, info.Size(), notBackup)
	}
	file, err := os.ReadFile(r.UnitFile)
	if bytes.HasPrefix(file, []byte("TUMBLERARCHIVE")) { // a backup of another release
		return nil, notBackup
	}
	return file, err
}

// restorer is a running restore.
type restorer struct {
	ctx      context.Context
	config   Config
	options  RestoreOptions
	backup   *backup.File
	sealer   cryptounit.Sealer
	unitFile []byte
	store    *rescue.Unpacked
	others   []*rescue.Unpacked // see RestoreOptions.KeysFrom
	plan     RestorePlan
}

// run creates the unit, the state and the Raft log.
func (s *restorer) run(config cryptounit.Config) (err error) {
	var signed order.SignedOrder
	unit, err := cryptounit.Restore(config, s.unitFile, func(shown cryptounit.Status) (order.SignedOrder, error) {
		if err := s.unpackState(shown); err != nil {
			return signed, err
		}
		if signed, err = s.options.Sign(s.plan); err != nil {
			return signed, err
		}
		return signed, s.ctx.Err()
	})
	defer func() {
		if s.store != nil {
			err = errors.Join(err, s.store.Close())
		}
		for _, other := range s.others {
			err = errors.Join(err, other.Close())
		}
		if err == nil {
			s.plan.Owner, err = s.config.giveToNodeUser()
		}
		if err == nil { // now data_dir is complete
			err = failpoint.Step("restored", func() error {
				return errors.Join(os.RemoveAll(filepath.Join(s.config.DataDir, restoringDirName)), syncDir(s.config.DataDir))
			})
		}
	}()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unit.Close()) }()
	if err := s.takeKeys(unit); err != nil {
		return fmt.Errorf("taking the keys that the state of the backup lacks: %w", err)
	}
	if err := s.applyOrder(unit, signed); err != nil {
		return fmt.Errorf("applying the order to the restored state: %w", err)
	}
	if err := s.decryptKeys(unit); err != nil {
		return fmt.Errorf("reading the restored keys: %w", err)
	}
	return s.createRaftLog()
}

// decryptKeys counts the keys that the restored unit can decrypt. A damaged key does not end the
// restore, because the other keys are needed.
func (s *restorer) decryptKeys(unit *cryptounit.Unit) error {
	if s.plan.Retired {
		return nil
	}
	view, err := s.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	size, total := s.plan.Manifest.State.Size, view.KeyCounts().Total()
	onProgress := s.options.progressFunc(s.ctx, "Decrypting the keys", size)
	err = view.Blobs(view.CurrentEpoch(), 1, view.Cluster().NextBlob, func(_ uint64, blob []byte) (bool, error) {
		if unit.Check(blob) == nil {
			s.plan.Decrypted++
		}
		return true, onProgress(int64(float64(size) * float64(s.plan.Decrypted) / float64(max(total, 1))))
	})
	s.plan.Undecryptable = total - min(total, s.plan.Decrypted)
	return err
}

// unpackState unpacks the state if the unit has the master key for it, and prepares the order.
func (s *restorer) unpackState(unit cryptounit.Status) error {
	m := s.backup.Manifest
	if unit.Cluster.String() != m.Cluster || unit.Instance.String() != m.Instance || unit.Incarnation < uint64(m.Incarnation) {
		return fmt.Errorf("nothing was changed: the crypto unit's file is from cluster %v, incarnation %d, and the backup from cluster %s, incarnation %d: "+
			"give the file of a unit of that cluster and incarnation, or of a later one",
			unit.Cluster, unit.Incarnation, m.Cluster, m.Incarnation)
	}
	needed, current := m.Patterns[0], unit.Registers.CurrentPattern
	isCurrent := slices.ContainsFunc([]masterkey.Pattern{current, unit.Registers.NewPattern, unit.SetAside}, func(p masterkey.Pattern) bool {
		return p.String() == needed && (p == current || unit.HasCommitted(p))
	})
	if !isCurrent && !slices.ContainsFunc(unit.Retired, func(p masterkey.Pattern) bool { return p.String() == needed }) {
		return fmt.Errorf("nothing was changed: the backup needs master key %s, but crypto unit %d has %v and %d retired ones: "+
			"give the file of a unit that has the key (--unit-file)",
			needed, unit.Number, current, len(unit.Retired))
	}
	dir := filepath.Join(s.config.DataDir, restoringDirName)
	if err := os.Mkdir(dir, 0o700); err != nil {
		return err
	}
	if err := syncDir(s.config.DataDir); err != nil {
		return err
	}
	onProgress := s.options.progressFunc(s.ctx, "Unpacking the state", m.State.Size)
	store, err := rescue.Unpack(backup.NewProgressReader(s.backup.State(), onProgress), dir, supportedFeatureLevel())
	if err != nil {
		return err
	}
	s.store = store
	end, err := s.applyIncrements()
	if err != nil {
		return err
	}
	if err := s.draftOrder(unit, !isCurrent); err != nil {
		return err
	}
	if err := s.describePoint(end, dir); err != nil {
		return err
	}
	err = s.unpackOthers(dir)
	s.noteBroken(s.others...)
	return err
}

// draftOrder sets s.plan, with the order that the administrators of the unit must sign.
func (s *restorer) draftOrder(unit cryptounit.Status, retired bool) error {
	view, err := s.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	m, c := s.backup.Manifest, view.Cluster()
	digest, err := unit.Administrators.Digest()
	if err != nil {
		return err
	}
	s.plan = RestorePlan{Manifest: m, Digest: s.backup.Digest, Retired: retired, Administrators: unit.Administrators, Order: order.Order{
		Kind: order.Restore, Cluster: c.ID, Incarnation: uint64(c.Incarnation), Instance: c.Instance,
		Number: max(c.LastOrder, unit.LastOrder) + 1, CurrentPattern: c.Pattern, Suite: order.SuiteHPKE, Administrators: digest,
		Policy: order.Restricted, Commit: order.Automatic, Activate: order.Automatic, RetiredKey: order.Keep,
		NotAfter: wallClock().Add(restoreOrderLifetime).UTC().Truncate(time.Second),
		Subject: order.Subject{
			Backup: order.Digest(s.backup.Digest), Incarnation: max(uint64(c.Incarnation), unit.Incarnation) + 1,
			Units: []order.UnitRef{{Number: unit.Number, Role: unit.Role, Identity: unit.Identity}},
		},
	}}
	s.plan.LostAfter = m.StateTime()
	for _, k := range c.Retired {
		if k.DestroyOrder == 0 && !slices.Contains(unit.Retired, k.Pattern) && k.Pattern != unit.Registers.CurrentPattern {
			s.plan.LacksRetired = append(s.plan.LacksRetired, k.Pattern.String())
		}
	}
	for _, u := range view.Units() {
		if u.IsEnrolled() {
			s.plan.Order.Units = append(s.plan.Order.Units, order.UnitRef{Number: u.Number, Role: u.Role, Identity: u.Identity})
		}
	}
	s.plan.FeatureLevel = c.FeatureLevel
	s.plan.Movable, err = movableAfterRestore(view, unit)
	return err
}

// movableAfterRestore returns what View.MovableRetiredKeys will return in the restored cluster. A
// key that the state does not know is newer than the backup.
func movableAfterRestore(view *fsm.View, unit cryptounit.Status) ([]masterkey.Pattern, error) {
	c := view.Cluster()
	if unit.Role != order.Recovery {
		return nil, nil
	}
	movable, err := view.MovableRetiredKeys()
	return slices.DeleteFunc(append(slices.Clone(unit.Retired), unit.Registers.CurrentPattern), func(p masterkey.Pattern) bool {
		is := func(k fsm.RetiredKey) bool { return k.Pattern == p }
		return p.IsZero() || p == c.Pattern || slices.ContainsFunc(c.Retired, is) && !slices.ContainsFunc(movable, is)
	}), err
}

// restoreOrderLifetime is how long the administrators have time to sign. Nobody else can use the
// order, because it names an identity that only this process has.
const restoreOrderLifetime = 24 * time.Hour

// applyOrder applies the signed order to the restored state. The unit has already applied it.
func (s *restorer) applyOrder(unit *cryptounit.Unit, signed order.SignedOrder) error {
	status := unit.Status()
	c := fsm.Restoration{At: fsm.TimeOf(wallClock()), Practice: s.options.Practice}
	report, err := unit.Report()
	if err != nil {
		return err
	}
	if c.Report, err = report.Encode(); err != nil {
		return err
	}
	if c.Order, err = signed.Encode(); err != nil {
		return err
	}
	if c.Administrators, err = status.Administrators.Encode(); err != nil {
		return err
	}
	if c.Retired = status.Retired; !s.plan.LostAfter.IsZero() {
		c.Backup = fsm.TimeOf(s.plan.LostAfter)
	}
	if err := s.store.ApplyRestoration(c); err != nil || c.Practice {
		return err
	}
	view, err := s.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	s.plan.NextVersion = view.Loss().FirstVersion
	s.plan.MustFinalize = view.Cluster().FeatureLevel < fsm.VersionGapLevel
	return nil
}

// createRaftLog creates a Raft log that begins with the restored state.
func (s *restorer) createRaftLog() error {
	snapshot, err := s.store.Snapshot()
	if err != nil {
		return err
	}
	defer snapshot.Release()
	return cluster.CreateFromState(cluster.InitialState{
		Dir: filepath.Join(s.config.DataDir, "raft"), Number: s.config.Number, Index: s.store.AppliedIndex(),
		Address: s.config.clusterAddress(), Persist: func(sink raft.SnapshotSink) error { return snapshot.Persist(sink) },
	})
}
