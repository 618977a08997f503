package node

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"sync"
	"time"

	"tumbler/backup"
	"tumbler/backup/schedule"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
	"tumbler/node/internal/clock"
)

// incrementSource implements increment.Source. It needs no majority: the store has only committed
// changes, and the last ones before a disaster are worth saving.
type incrementSource struct {
	replica *replica
	unit    *cryptounit.Unit
	clock   *clock.Clock
	dating  *sync.Mutex // backupMaker.dating
}

func (s incrementSource) IsEnabled() bool {
	return s.replica.holds(func(v *fsm.View) bool { return v.Cluster().FeatureLevel >= fsm.IncrementLevel })
}

// maxIdleEntries is how many entries that only count may follow an increment. Many more would push
// it out of the store's journal, and the next change would have to wait for a whole backup.
const maxIdleEntries = 20_000

func (s incrementSource) HasChanges(after uint64) bool {
	return s.replica.holds(func(v *fsm.View) bool {
		return v.NewChanges(after) != fsm.NewKeys{} || v.Index() > after+maxIdleEntries
	})
}

func (s incrementSource) Changes(after uint64) (increment.Header, []byte, error) {
	s.dating.Lock()
	view, err := s.replica.LocalView()
	now := s.clock.NowOrMachineTime()
	s.dating.Unlock()
	if err != nil {
		return increment.Header{}, nil, err
	}
	defer view.Close()
	p, positionErr := view.PositionAt(view.LastChange())
	changes, err := view.Changes(after, increment.MaxChanges, s.unit.Check)
	if errors.Is(err, fsm.ErrChangesUnknown) {
		err = fmt.Errorf("%w: %w", increment.ErrEnded, err)
	}
	h := increment.Header{CreatedAt: now.Unix(), KeyCounts: keyCountsOf(view.Cluster()), Index: view.Index(), Changed: p.Index, Term: p.Term, Request: p.Request}
	return h, changes, errors.Join(err, positionErr)
}

func (s incrementSource) Tag(epoch uint64, sum [sha256.Size]byte) (tag []byte, err error) {
	err = s.replica.withView(func(v *fsm.View) (err error) {
		if v.CurrentEpoch() != epoch {
			return fmt.Errorf("%w: the master key was replaced", increment.ErrEnded)
		}
		tag, err = s.unit.IncrementTag(v.Cluster().Pattern, sum)
		return err
	})
	return tag, err
}

func (s incrementSource) CheckHistory(h increment.Header) error {
	return s.replica.withView(func(v *fsm.View) error {
		return asFinding(v.CheckPassed(fsm.Position{Index: h.Changed, Term: h.Term, Request: h.Request}))
	})
}

func (s incrementSource) CheckIncarnation(m backup.Manifest) error {
	return s.replica.withView(func(v *fsm.View) error {
		c := v.Cluster()
		if m.Cluster != c.ID.String() || m.Incarnation == c.Incarnation {
			return nil
		}
		then, err := v.IncarnationAt(m.Index)
		if err == nil && (m.Incarnation > c.Incarnation || then != 0 && then != m.Incarnation) {
			return fmt.Errorf("%w: it is of incarnation %d, and reaches until %s", schedule.ErrOtherHistory, m.Incarnation, m.Time().Format(time.RFC3339))
		}
		return err
	})
}
