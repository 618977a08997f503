package schedule

import (
	"slices"
	"time"
)

// kind says why a backup was made. It is the end of the backup's name, before the suffix.
type kind string

const (
	regular kind = ""         // by Config.Every, or after a rotation. Config.Keep counts these
	extra   kind = "-extra"   // for changes that no increment can have
	damaged kind = "-damaged" // some keys cannot be decrypted. The directory has its own name for it
)

// surplus returns the backups to delete. all is sorted, and its last backup is the newest good one.
//
// Of the regular backups keep stay. An extra backup stays if it is one of the two newest backups,
// or the oldest extra one within every, or within a 4th, 16th or 64th of that. So at most six stay.
func surplus(all []entry, keep int, every time.Duration) (out []entry) {
	regulars := slices.DeleteFunc(slices.Clone(all), func(e entry) bool { return e.kind != regular })
	for len(regulars) > keep {
		i := leastNeeded(regulars, every)
		out = append(out, regulars[i])
		regulars = slices.Delete(regulars, i, i+1)
	}
	spans := []time.Duration{every, every / 4, every / 16, every / 64}
	for i, e := range all {
		if e.kind == regular {
			continue
		}
		age, open := all[len(all)-1].made.Sub(e.made), len(spans)
		if e.kind == extra && age >= 0 { // a negative age comes from a wrong clock
			spans = slices.DeleteFunc(spans, func(span time.Duration) bool { return age <= span })
		}
		if e.kind == damaged || len(spans) == open && i < len(all)-2 {
			out = append(out, e)
		}
	}
	return out
}

// leastNeeded returns the index of the backup to delete: the first one whose neighbors are at most
// one interval apart, or else the oldest. Each rotation causes a backup, so frequent rotations
// would otherwise push out the backups of all earlier days.
func leastNeeded(all []entry, every time.Duration) int {
	for i := 1; i < len(all)-1; i++ {
		if gap := all[i+1].made.Sub(all[i-1].made); gap >= 0 && gap <= every {
			return i
		}
	}
	return 0
}
