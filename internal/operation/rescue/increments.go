package rescue

import (
	"context"
	"errors"
	"time"

	"tumbler/backup"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
)

// Advance applies the increments of the backup at a path that are from before a time, and that
// check accepts. If the chain is broken, it sets Broken, and returns the end of the good part.
func (u *Unpacked) Advance(ctx context.Context, path string, of backup.Digest, before time.Time, check func(increment.Increment) error) (end increment.End, err error) {
	err = u.ApplyChanges(func(apply func([]byte) error) (err error) {
		end, err = increment.Beside(path).Walk(ctx, of, before, func(i increment.Increment) error {
			if err := check(i); err != nil {
				return err
			}
			return apply(i.Changes)
		})
		if errors.Is(err, backup.ErrDamaged) || errors.Is(err, backup.ErrFormat) || errors.Is(err, fsm.ErrUndecodable) {
			u.Broken, err = err, nil
		}
		return err
	})
	return end, err
}
