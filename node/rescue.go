package node

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"path/filepath"
	"syscall"
	"time"

	"github.com/hashicorp/go-hclog"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/durable"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/internal/operation/rescue"
)

// rescue begins a backup from this node's own files. Unless unit is 0, it has the file of that
// unit, which must be this node's.
func (m *backupMaker) rescue(ctx context.Context, unit uint32) (*admin.Backup, error) {
	if unit != 0 && unit != m.config.Number { // with this error, a client tries its next address
		return nil, &client.Error{
			Code: client.CodeNotReady, Status: http.StatusServiceUnavailable,
			Message: fmt.Sprintf("a rescue has the crypto unit of the node that makes it, and this is node %d", m.config.Number),
			Hint:    fmt.Sprintf("give the --address of node %d, or --rescue without --unit", unit),
		}
	}
	var releases []func()
	defer func() {
		for _, release := range releases {
			release()
		}
	}()
	claim := func() error {
		release, err := m.space.claim(2 * m.config.Disk.reserveBytes())
		if err != nil {
			return fmt.Errorf("%w: node %d copies its store for a rescue, but %w, or stop the node and give --config",
				admin.ErrNotReady, m.config.Number, err)
		}
		releases = append(releases, release)
		return nil
	}
	if err := claim(); err != nil { // the store and its cleaned copy share their tables
		return nil, err
	}
	file, status, err := m.unit.SealedFile() // first, so that the log has the cutover to its master key
	if err != nil {
		return nil, err
	}
	r := rescuer{number: m.config.Number, status: status, now: m.clock.NowOrMachineTime(), source: rescue.Source{
		RaftDir: m.cluster.Log().Dir, Log: m.cluster.Log(),
		CopyStore:     m.copyStore,
		BeforeSalvage: func() error { return cmp.Or(claim(), claim()) }, // a copy, and its compactions
	}}
	if unit != 0 {
		r.unit = describeUnitFile(file, status)
	}
	// A start removes directories with this prefix, and a clean-up waits until they are gone.
	b, err := r.begin(ctx, filepath.Join(m.config.DataDir, "state", "checkpoint-rescue-"+rand.Text()))
	if err == nil {
		b.SealingProblem = sealingProblem(ctx, m.cluster, unit)
	}
	return b, err
}

// copyStore implements rescue.Source.CopyStore.
func (m *backupMaker) copyStore(dir string) error {
	err := errors.Join(m.store.Flush(), m.store.Checkpoint(dir))
	if salvage.IsLostFile(err) {
		return fmt.Errorf("stop the node and give --config, to save its intact records: %w", err)
	}
	return err
}

// StoppedNode is the files of a node that does not run.
type StoppedNode struct {
	DataDir string
	// Config is the node's configuration, or nil. It says how the crypto unit's file is sealed.
	Config *Config
	// SealingKey is the path of the key that opens the crypto unit's file. If it is "" and Config
	// is nil, the rescue lacks that file.
	SealingKey string
}

// UnitFile returns the path of the crypto unit's file.
func (s StoppedNode) UnitFile() string { return filepath.Join(s.DataDir, "unit", "unit.sealed") }

// Rescue begins a backup from the node's files, which it only reads. It creates the directory
// scratch for a copy of the store. The caller must close the result, which removes that directory.
func (s StoppedNode) Rescue(ctx context.Context, scratch string) (*admin.Backup, error) {
	r := rescuer{now: wallClock(), source: rescue.Source{
		RaftDir: filepath.Join(s.DataDir, "raft"), CopyStore: rescue.CopyStoreOf(filepath.Join(s.DataDir, "state")),
	}}
	unlock, err := s.lock()
	if err != nil {
		return nil, err
	}
	defer unlock()
	sealingProblem, unitProblem := s.readUnit(&r)
	if unitProblem != nil {
		r.problems = []string{"the crypto unit's file cannot be used: " + firstLine(unitProblem)}
	}
	b, err := r.begin(ctx, scratch)
	if err == nil && sealingProblem != nil {
		b.SealingProblem = firstLine(sealingProblem)
	}
	return b, err
}

// lock keeps a node from starting. It works on a disk that is mounted read-only.
func (s StoppedNode) lock() (unlock func(), err error) {
	_, raftErr := os.Stat(filepath.Join(s.DataDir, "raft"))
	if _, err := os.Stat(filepath.Join(s.DataDir, "state")); err != nil && raftErr != nil {
		return nil, fmt.Errorf("%s has neither raft/ nor state/ that this user can read: give the data_dir of a node (%w)", s.DataDir, err)
	}
	file, err := os.Open(filepath.Join(s.DataDir, lockFileName))
	if errors.Is(err, fs.ErrNotExist) {
		return func() {}, nil
	} else if err != nil {
		return nil, fmt.Errorf("data_dir: %w", err)
	}
	if err := syscall.Flock(int(file.Fd()), syscall.LOCK_SH|syscall.LOCK_NB); errors.Is(err, syscall.EWOULDBLOCK) {
		return nil, errors.Join(fmt.Errorf("%w %s: stop the node, or ask it with --rescue and its --address", ErrDataDirInUse, s.DataDir), file.Close())
	}
	return func() { _ = file.Close() }, nil
}

// readUnit adds the crypto unit's file to a rescue. A file that the sealing key does not open is
// added too if its number is known, since somebody may find the right key.
func (s StoppedNode) readUnit(r *rescuer) (sealingProblem, err error) {
	var sealer cryptounit.Sealer
	switch {
	case s.SealingKey != "":
		sealer, sealingProblem = openSealingKey(s.SealingKey)
	case s.Config != nil:
		sealer, sealingProblem = s.Config.newRescueOpener()
	default:
		return nil, nil
	}
	if s.Config != nil {
		r.number = s.Config.Number
	}
	file, err := durable.ReadFile(s.UnitFile())
	if err != nil {
		return nil, err
	}
	var status cryptounit.Status
	if sealingProblem == nil {
		status, sealingProblem = cryptounit.InspectSealedFile(sealer, file)
	}
	if sealingProblem != nil {
		if s.Config == nil || len(file) == 0 {
			return sealingProblem, nil
		}
		status = cryptounit.Status{Number: s.Config.Number, Role: unitRole(s.Config.Role)}
	}
	r.number, r.unit, r.status = status.Number, describeUnitFile(file, status), status
	return sealingProblem, nil
}

// rescuer makes one rescue.
type rescuer struct {
	source   rescue.Source
	number   uint32            // of the node; 0: unknown
	unit     unitFileResponse  // may be empty
	status   cryptounit.Status // of that unit; zero: unknown
	now      time.Time
	problems []string
}

func (r rescuer) begin(ctx context.Context, scratch string) (_ *admin.Backup, err error) {
	if err := os.Mkdir(scratch, 0o700); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(err, os.RemoveAll(scratch))
		}
	}()
	r.source.FeatureLevel, r.source.Pattern = supportedFeatureLevel(), r.status.Registers.CurrentPattern
	state, err := rescue.Make(ctx, r.source, scratch)
	if err != nil {
		return nil, err
	}
	stream, size, err := storage.PackSnapshot(state.Dir)
	if err != nil {
		return nil, err
	}
	m, err := describeState(state.Dir, size, r.now, hclog.NewNullLogger())
	if u := r.status; state.Rescue.NoState && len(state.Rescue.Problems) > 0 && !u.Cluster.IsZero() {
		m.Cluster, m.Instance, m.Incarnation = u.Cluster.String(), u.Instance.String(), uint32(u.Incarnation)
		m.Index, m.Patterns = 1, []string{u.Registers.CurrentPattern.String()}
	}
	if err == nil && m.Patterns[0] == (fsm.Pattern{}).String() {
		err = fmt.Errorf("%w in the files of this node. If its store is damaged, give its --config or --sealing-key", fsm.ErrNoMasterKey)
	}
	if err != nil {
		for _, problem := range state.Rescue.Problems {
			err = fmt.Errorf("%w; %s", err, problem)
		}
		return nil, errors.Join(err, stream.Close())
	}
	m.Rescue = &state.Rescue
	m.Rescue.Node, m.Rescue.Problems = r.number, append(m.Rescue.Problems, r.problems...)
	if r.unit.File != nil {
		m.Unit = &r.unit.Unit
	}
	return newBackup(&cluster.SnapshotStream{ReadCloser: temporaryStream{stream, scratch}}, m, r.unit.File), nil
}

// RescueReport says what a restore has done with the changes that the state of its backup lacks.
type RescueReport = rescue.Report

// RescuedChange is one of those changes.
type RescuedChange = rescue.Change

// unpackOthers checks and unpacks the backups of RestoreOptions.KeysFrom, below a directory.
func (s *restorer) unpackOthers(dir string) error {
	for _, path := range s.options.KeysFrom {
		m, other, err := rescue.Open(s.ctx, path, dir, supportedFeatureLevel())
		if err != nil {
			return err
		}
		s.others = append(s.others, other)
		if err := rescue.CheckSameCluster(s.backup.Manifest, m); err != nil {
			return fmt.Errorf("nothing was changed: %s and %s: %w", s.options.BackupFile, path, err)
		}
		if m.StateTime().After(s.plan.LostAfter) {
			s.plan.LostAfter = m.StateTime()
		}
	}
	return nil
}

// takeKeys adds the keys in the commands of a rescue, and in the other backups, to the state.
func (s *restorer) takeKeys(unit *cryptounit.Unit) error {
	s.store.HasHoles = rescue.HasHoles(s.backup.Manifest.Rescue)
	taker := rescue.Taker{Unit: unit, Stop: s.ctx.Err}
	err := taker.TakeAll(s.store, s.others)
	s.plan.Rescued = taker.Report
	return err
}
