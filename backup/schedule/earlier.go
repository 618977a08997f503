package schedule

import (
	"os"
	"path/filepath"

	"tumbler/backup"
)

// CountEarlier returns how many backups of a node are in the directory that are from before an
// epoch, or from before a restore, which sets the epoch back. Renamed backups count too, and
// unreadable ones do not. It blocks if the disk hangs.
func (s *Schedule) CountEarlier(instance string, node uint32, epoch uint64) (count int) {
	var own []backup.Manifest
	var incarnation uint32             // the present one: a restored node writes a backup at once
	all, _ := os.ReadDir(s.config.Dir) // the next attempt of the schedule reports an error
	for _, found := range all {
		if !found.Type().IsRegular() {
			continue
		}
		file, err := backup.Open(filepath.Join(s.config.Dir, found.Name()))
		if err != nil {
			continue
		}
		if m := file.Manifest; m.Instance == instance && m.Unit != nil && m.Unit.Number == node {
			own, incarnation = append(own, m), max(incarnation, m.Incarnation)
		}
		_ = file.Close() // it was only read
	}
	for _, m := range own {
		if m.Epoch < epoch || m.Incarnation < incarnation {
			count++
		}
	}
	return count
}
