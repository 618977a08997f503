package node

import (
	"fmt"

	"tumbler/cryptounit"
	"tumbler/internal/rescue"
)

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
	taker := rescue.Taker{Unit: unit}
	err := taker.TakeAll(s.store, s.others)
	s.plan.Rescued = taker.Report
	return err
}
