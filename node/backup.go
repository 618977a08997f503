package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"sync"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/backup"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/node/internal/clock"
)

// backupMaker makes backups: for an operator, for the schedule, and as a rescue.
type backupMaker struct {
	config  *Config
	log     hclog.Logger
	unit    *cryptounit.Unit
	store   *fsm.Store
	cluster *cluster.Cluster
	replica *replica
	clock   *clock.Clock
	space   *rewriteSpace

	dating sync.Mutex // keeps the times of backups and increments in the order of their states
}

// unitFileResponse is the answer to callUnitFile.
type unitFileResponse struct {
	File []byte      `json:"file"`
	Unit backup.Unit `json:"unit"` // the unit that File belongs to, as the backup's manifest describes it
}

func (m *backupMaker) handleUnitFile(context.Context) ([]byte, error) {
	file, status, err := m.unit.SealedFile()
	if err != nil {
		return nil, err
	}
	return json.Marshal(describeUnitFile(file, status))
}

func describeUnitFile(file []byte, status cryptounit.Status) unitFileResponse {
	u := backup.Unit{
		Number: status.Number, Role: status.Role.String(), Identity: status.Identity.String(), Generation: status.Generation,
		Pattern: status.Registers.CurrentPattern.String(), Retired: []string{}, File: backup.Part{Size: int64(len(file))},
	}
	for _, p := range status.Retired {
		u.Retired = append(u.Retired, p.String())
	}
	return unitFileResponse{file, u}
}

func (m *backupMaker) fetchUnitFile(ctx context.Context, number uint32) (f unitFileResponse, err error) {
	body, err := callUnit(ctx, m.cluster, number, callUnitFile, nil)
	if err != nil {
		return f, err
	}
	return f, json.Unmarshal(body, &f)
}

// backupWaitTimeout is how long Backup waits until the unit has the current master key. After a
// cutover that takes a moment. But some units get the key only if an administrator orders it
// (`tumbler tke auto-recover`).
const backupWaitTimeout = 30 * time.Second

// Backup begins a backup for an operator. Unless unit is 0, it has the file of that unit.
func (n adminBackend) Backup(ctx context.Context, unit uint32) (*admin.Backup, error) {
	if err := n.backupMaker.checkAllowed(ctx, unit); err != nil {
		return nil, err
	}
	b, err := n.backupMaker.open(ctx, unit, true)
	if err == nil {
		b.SealingProblem = sealingProblem(ctx, n.cluster, unit)
	}
	return b, err
}

// open makes a snapshot of the state, and then gets the file of the unit. If the master key
// was replaced in between, it starts again.
func (m *backupMaker) open(ctx context.Context, unit uint32, forOperator bool) (*admin.Backup, error) {
	waitCtx, cancel := context.WithTimeout(ctx, backupWaitTimeout)
	defer cancel()
	for {
		if unit != 0 {
			if err := m.waitForMasterKey(waitCtx, unit); err != nil {
				return nil, err
			}
		}
		snapshot, manifest, err := m.takeSnapshot(ctx)
		if err != nil {
			return nil, err
		}
		if unit == 0 {
			return newBackup(snapshot, manifest, nil), nil
		}
		f, err := m.fetchUnitFile(ctx, unit)
		if err != nil {
			return nil, errors.Join(err, snapshot.Close())
		}
		if f.Unit.Pattern == manifest.Patterns[0] {
			manifest.Unit = &f.Unit
			b := newBackup(snapshot, manifest, f.File)
			if forOperator {
				m.verifyIfAwaited(ctx, b, snapshot.Dir, manifest)
			}
			return b, nil
		}
		if err := snapshot.Close(); err != nil {
			return nil, err
		}
	}
}

// waitForMasterKey returns when the unit has the instance's master key in its current register.
func (m *backupMaker) waitForMasterKey(ctx context.Context, unit uint32) error {
	for logged := false; ; logged = true {
		_, changed := m.store.Watch()
		view, err := m.store.View()
		if err != nil {
			return err
		}
		pattern := view.Cluster().Pattern
		view.Close()
		needed := pattern.String()
		f, err := m.fetchUnitFile(ctx, unit)
		if err != nil || f.Unit.Pattern == needed {
			return err
		}
		if !logged {
			m.log.Info("a backup waits until the crypto unit has the instance's master key", "from_unit", unit, "pattern", f.Unit.Pattern, "needed", needed)
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w: crypto unit %d has master key %s, and that of the instance is %s: "+
				"wait until the unit has installed it (`tumbler tke cryptounit-compare`), or name another unit",
				admin.ErrNotAccepted, unit, f.Unit.Pattern, needed)
		case <-changed:
		case <-time.After(checkInterval):
		}
	}
}

// checkAllowed returns an error if there is no master key yet, if the unit is not enrolled,
// or if it keeps no retired keys although another unit does.
func (m *backupMaker) checkAllowed(ctx context.Context, unit uint32) error {
	view, err := m.replica.Read(ctx)
	if err != nil {
		return err
	}
	defer view.Close()
	u, known := view.Unit(unit)
	switch {
	case view.Cluster().Pattern == (fsm.Pattern{}):
		return fmt.Errorf("%w: there is nothing to back up yet", fsm.ErrNoMasterKey)
	case unit == 0:
		return nil
	case !known || !u.IsEnrolled():
		return fsm.ErrUnitUnknown
	case u.Role == fsm.RoleRecovery:
		return nil
	}
	for _, other := range view.Units() {
		if other.IsEnrolled() && other.Role == fsm.RoleRecovery {
			return &client.Error{Code: client.CodeConflict, Message: fmt.Sprintf("crypto unit %d is operational and keeps no retired master keys", unit),
				Hint: fmt.Sprintf("name a recovery unit, such as %d", other.Number)}
		}
	}
	return nil
}

// takeSnapshot makes a snapshot of the state, and the manifest that describes it.
func (m *backupMaker) takeSnapshot(ctx context.Context) (*cluster.SnapshotStream, backup.Manifest, error) {
	none := backup.Manifest{}
	cleaned := m.store.Cleaned()
	m.dating.Lock()
	snapshot, err := m.cluster.OpenSnapshot(ctx)
	now := m.clock.Now()
	m.dating.Unlock()
	if err == nil {
		snapshot, err = m.cleanSnapshot(ctx, snapshot, cleaned)
	}
	if err != nil {
		return nil, none, err
	}
	manifest, err := describeState(snapshot.Dir, snapshot.Size, now, m.log)
	if err != nil {
		return nil, none, errors.Join(err, snapshot.Close())
	}
	return snapshot, manifest, nil
}

// describeState returns the manifest for a checkpoint that has size bytes when it is packed.
func describeState(dir string, size int64, now time.Time, log hclog.Logger) (backup.Manifest, error) {
	index, state, err := fsm.InspectCheckpoint(dir, log)
	return backup.Manifest{
		CreatedAt: now.Unix(), Release: Version, Cluster: state.ID.String(), Instance: state.Instance.String(),
		Incarnation: state.Incarnation, FeatureLevel: state.FeatureLevel, Index: index, Epoch: state.Epochs.Current,
		Patterns:  []string{state.Pattern.String()},
		KeyCounts: keyCountsOf(state),
		State:     backup.Part{Size: size},
	}, err
}

func keyCountsOf(c fsm.Cluster) backup.KeyCounts {
	return backup.KeyCounts{SystemInternal: c.KeyCounts[0], KMS: c.KeyCounts[1], EP11: c.KeyCounts[2]}
}

// cleanSnapshot returns a snapshot without blobs under an old master key. Until this node has
// finished its clean-up, that is a cleaned copy of Raft's snapshot. cleaned is Store.Cleaned from
// before the snapshot.
func (m *backupMaker) cleanSnapshot(ctx context.Context, snapshot *cluster.SnapshotStream, cleaned uint64) (*cluster.SnapshotStream, error) {
	view, err := m.store.View()
	if err != nil {
		return nil, errors.Join(err, snapshot.Close())
	}
	cleaned = min(cleaned, m.store.Cleaned()) // the node may have installed a snapshot meanwhile
	isClean := view.Retirement().CoveredBy(cleaned) && cleaned >= view.Cleanup().Index
	view.Close()
	if isClean {
		return snapshot, nil
	}
	defer snapshot.Close()
	// That is more than the audit log leaves free, so the node goes on serving.
	release, err := m.space.claim(2 * m.config.Disk.reserveBytes())
	if err != nil {
		return nil, fmt.Errorf("%w: until its clean-up is done, node %d copies the store for a backup, but %w, or ask another node",
			admin.ErrNotReady, m.config.Number, err)
	}
	defer release()
	dir, err := m.store.CleanCopy(ctx, snapshot.Dir)
	if err != nil {
		return nil, fmt.Errorf("copying the store without its deleted keys: %w", err)
	}
	stream, size, err := storage.PackSnapshot(dir)
	if err != nil {
		return nil, errors.Join(err, os.RemoveAll(dir))
	}
	return &cluster.SnapshotStream{ReadCloser: temporaryStream{stream, dir}, Dir: dir, Size: size}, nil
}

// temporaryStream removes the directory that it reads when it is closed.
type temporaryStream struct {
	io.ReadCloser
	dir string
}

func (s temporaryStream) Close() error { return errors.Join(s.ReadCloser.Close(), os.RemoveAll(s.dir)) }

func newBackup(snapshot *cluster.SnapshotStream, m backup.Manifest, unitFile []byte) *admin.Backup {
	size, _ := m.Size() // it only fails if the manifest cannot be encoded
	return &admin.Backup{
		Size: size,
		Write: func(w io.Writer) error {
			_, err := backup.Write(w, m, func(w io.Writer) error { _, err := io.Copy(w, snapshot); return err }, unitFile)
			return err
		},
		Close: snapshot.Close,
	}
}
