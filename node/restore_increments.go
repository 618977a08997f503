package node

import (
	"cmp"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"

	"tumbler/backup"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
	"tumbler/internal/operation/rescue"
	"tumbler/label"
)

// applyIncrements brings the unpacked state forward, as far as the increments are authentic.
func (s *restorer) applyIncrements() (end increment.End, err error) {
	view, err := s.store.View()
	if err != nil {
		return end, err
	}
	m, c, index := s.backup.Manifest, view.Cluster(), view.Index()
	if view.Close(); c.ID.String() != m.Cluster || c.Incarnation != m.Incarnation || c.Pattern.String() != m.Patterns[0] || index != m.Index {
		return end, fmt.Errorf("%w: the manifest describes another state", backup.ErrDamaged)
	}
	chain := increment.Beside(s.options.BackupFile)
	numbers, err := chain.Numbers(s.ctx)
	if len(numbers) == 0 {
		return end, err
	}
	sizes := make([]int64, len(numbers)+1) // of the first so many files
	for at, number := range numbers {
		if info, err := os.Stat(chain.Path(number)); err == nil { // otherwise the chain ends there
			sizes[at+1] = info.Size()
		}
		sizes[at+1] += sizes[at]
	}
	onProgress := s.options.progressFunc(s.ctx, "Applying the increments", sizes[len(numbers)])
	err = s.withTagCheck(c.Pattern, func(check func(increment.Increment) error) (err error) {
		end, err = s.store.Advance(s.ctx, s.options.BackupFile, s.backup.Digest, s.options.Before, func(i increment.Increment) error {
			return cmp.Or(check(i), onProgress(sizes[min(int(i.Number), len(numbers))]))
		})
		return err
	})
	return end, cmp.Or(err, checkClockAfter(end.Time()))
}

func (s *restorer) withTagCheck(p fsm.Pattern, use func(check func(increment.Increment) error) error) error {
	return cryptounit.CheckIncrements(s.sealer, s.unitFile, p, func(isValid func([sha256.Size]byte, []byte) (bool, error)) error {
		return use(func(i increment.Increment) error {
			if ok, err := isValid(i.Sum, i.Tag); !ok {
				return cmp.Or[error](err, increment.ErrNotAuthentic)
			}
			return nil
		})
	})
}

// describePoint says in the plan and in its order how far the restore goes, and what a chosen time
// undoes. It unpacks the newest state below a directory.
func (s *restorer) describePoint(end increment.End, dir string) error {
	s.noteBroken(s.store)
	view, err := s.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	for _, location := range slices.Sorted(maps.Keys(s.options.PassedOver)) {
		if view.CheckPassed(s.options.PassedOver[location]) != nil {
			s.plan.OtherHistories = append(s.plan.OtherHistories, location)
		}
	}
	if end.Number == 0 && s.options.Before.IsZero() {
		return nil
	}
	m := end.Extend(s.backup.Manifest)
	p := &order.RestorePoint{Increments: end.Number, Time: m.Time()}
	if s.plan.Point, s.plan.LostAfter = p, m.StateTime(); end.Number > 0 {
		p.Last = order.Digest(end.Digest)
	}
	if view.Cluster().FeatureLevel >= fsm.IncrementLevel { // the state stores the order
		s.plan.Order.RestorePoint = p
	}
	if s.options.Before.IsZero() {
		return nil
	}
	return s.listUndone(p, view, dir)
}

func (s *restorer) listUndone(p *order.RestorePoint, restored *fsm.View, dir string) (err error) {
	var m backup.Manifest
	var newest *rescue.Unpacked
	pattern, path := restored.Cluster().Pattern, cmp.Or(s.options.Newest, s.options.BackupFile)
	err = s.withTagCheck(pattern, func(check func(increment.Increment) error) (err error) {
		m, newest, err = rescue.OpenChecked(s.ctx, path, dir, supportedFeatureLevel(), func(m backup.Manifest, i increment.Increment) error {
			if m.Patterns[0] != pattern.String() { // the unit's file is older than that master key
				return nil
			}
			return check(i)
		})
		return err
	})
	if err != nil {
		return fmt.Errorf("reading the newest state, to list what the restore undoes: %w. To continue without it, name the one backup to restore", err)
	}
	defer func() { err = errors.Join(err, newest.Close()) }()
	later, err := newest.View()
	if err != nil {
		return err
	}
	defer later.Close()
	p.KnownUntil = m.Time()
	s.noteBroken(newest)
	return restored.Withdrawals(later, func(text string) {
		text = label.Escape(text)
		if s.plan.Undone, p.UndoneCount = append(s.plan.Undone, text), p.UndoneCount+1; len(p.Undone) < order.MaxUndone {
			p.Undone = append(p.Undone, strings.ToValidUTF8(text[:min(len(text), order.MaxUndoneSize)], ""))
		}
	})
}

func (s *restorer) noteBroken(states ...*rescue.Unpacked) {
	for _, state := range states {
		if state.Broken != nil && !slices.Contains(s.plan.BrokenChains, state.Broken.Error()) {
			s.plan.BrokenChains = append(s.plan.BrokenChains, state.Broken.Error())
		}
	}
}
