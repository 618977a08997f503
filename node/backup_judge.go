package node

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync/atomic"

	"tumbler/api/client"
	"tumbler/backup"
	"tumbler/backup/schedule"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/operation/rescue"
	"tumbler/node/internal/sealing"
)

// backupJudge implements schedule.Judge.
type backupJudge struct {
	replica     *replica
	unit        *cryptounit.Unit
	sealedSince *atomic.Uint64
	newOpener   func() (*sealing.Sealer, error) // see Node.newBackupOpener
}

func (j backupJudge) CheckHistory(ctx context.Context, state io.Reader, scratch string) error {
	if err := catchUpForBackup(ctx, j.replica); err != nil {
		return err
	}
	store, err := rescue.Unpack(state, scratch, supportedFeatureLevel())
	if err != nil {
		return err
	}
	defer func() { _ = store.Close() }() // it is a copy
	saved, err := store.View()
	if err != nil {
		return err
	}
	defer saved.Close()
	present, err := j.replica.LocalView()
	if err != nil {
		return err
	}
	defer present.Close()
	return asFinding(rescue.CheckFollows(present, saved))
}

// asFinding translates the result of a comparison for package schedule.
func asFinding(err error) error {
	if errors.Is(err, fsm.ErrOtherHistory) {
		return fmt.Errorf("%w%s", schedule.ErrOtherHistory, strings.TrimPrefix(err.Error(), fsm.ErrOtherHistory.Error()))
	} else if errors.Is(err, rescue.ErrDeletedOrLost) {
		return fmt.Errorf("%w: %w", schedule.ErrUndecided, err)
	}
	return err
}

func (j backupJudge) QuorumOf(file *backup.File) (schedule.Quorum, error) {
	unitFile, err := file.Unit()
	if err != nil {
		return schedule.Quorum{}, err
	}
	opener, err := j.newOpener()
	if err != nil {
		return schedule.Quorum{}, err
	}
	status, err := cryptounit.InspectSealedFile(opener, unitFile)
	return quorumOf(status.Administrators), err
}

func (j backupJudge) Present() (schedule.Quorum, uint64) {
	return quorumOf(j.unit.Status().Administrators), j.sealedSince.Load()
}

func quorumOf(administrators order.Administrators) schedule.Quorum {
	q := schedule.Quorum{Threshold: int(administrators.SignatureThreshold)}
	for _, a := range administrators.List {
		q.Keys = append(q.Keys, string(a.Key))
	}
	return q
}

// addBackupFindings names the newest backup of each kind of finding in a report.
func addBackupFindings(report *client.BackupSchedule, findings []schedule.Finding) {
	for _, f := range findings {
		kind := &report.Unchecked
		if errors.Is(f.Err, schedule.ErrOtherHistory) {
			kind = &report.OtherHistory
		} else if errors.Is(f.Err, backup.ErrDamaged) {
			kind = &report.Damaged
		}
		if kind.Count++; kind.Count == 1 {
			kind.Location, kind.Reason = f.Location, firstLine(f.Err)
		}
	}
}
