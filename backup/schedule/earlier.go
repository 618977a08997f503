package schedule

import (
	"os"
	"path/filepath"

	"tumbler/backup"
)

// CountEarlier returns how many backups of a node are in the directory that are from before an
// epoch. Renamed backups count too, and unreadable ones do not. It blocks if the disk hangs.
func (s *Schedule) CountEarlier(instance string, node uint32, epoch uint64) (count int) {
	all, _ := os.ReadDir(s.config.Dir) // the next attempt of the schedule reports an error
	for _, found := range all {
		if !found.Type().IsRegular() {
			continue
		}
		file, err := backup.Open(filepath.Join(s.config.Dir, found.Name()))
		if err != nil {
			continue
		}
		m := file.Manifest
		if m.Instance == instance && m.Unit != nil && m.Unit.Number == node && m.Epoch < epoch {
			count++
		}
		_ = file.Close() // it was only read
	}
	return count
}
