package rescue

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"time"

	"tumbler/backup"
	"tumbler/fsm"
	"tumbler/internal/format/increment"
)

// Survivor describes one backup in a Comparison.
type Survivor struct {
	File      string `json:"file"`
	Node      uint32 `json:"node,omitempty"` // 0: unknown
	Unit      string `json:"unit,omitempty"` // role of the crypto unit whose file it has; "": it has none
	Term      uint64 `json:"term,omitempty"` // of the last entry; 0: it is no rescue
	LastIndex uint64 `json:"last_index"`
	Committed uint64 `json:"committed"` // index of its state
	Keys      uint64 `json:"keys"`      // in its state
	Commands  int    `json:"commands"`  // that may have been committed

	Problems []string `json:"problems,omitempty"` // see backup.Rescue

	manifest backup.Manifest
}

// Comparison says which of several backups of one cluster to restore.
type Comparison struct {
	Survivors []Survivor `json:"survivors"` // the newest first, by term and index
	Diverged  bool       `json:"diverged"`  // some have committed different entries
	Reasons   []string   `json:"reasons,omitempty"`

	// These are the arguments of the restore that loses least.
	Restore  string   `json:"restore"`
	KeysFrom []string `json:"keys_from"`
	UnitFile string   `json:"unit_file,omitempty"`
	Unit     uint32   `json:"unit,omitempty"` // whose file the restore uses; 0: none has the master key
	// OwnUnit is the unit in the backup to restore, if it can take the place of UnitFile.
	OwnUnit uint32 `json:"own_unit,omitempty"`
	// Undamaged is the newest backup without holes, if the one to restore has some.
	Undamaged string `json:"undamaged,omitempty"`

	// Expected is what that restore will report, unless a record is not authentic.
	Expected Report `json:"expected"`
}

// File is a backup to compare.
type File struct {
	Name string // for the result
	Path string
}

// Compare compares backups. It unpacks them below scratch, which the caller must remove.
func Compare(ctx context.Context, files []File, scratch string, featureLevel uint32) (c Comparison, err error) {
	views, states := map[string]*fsm.View{}, map[string]*Unpacked{}
	for _, file := range files {
		path := file.Name
		s, state, err := openSurvivor(ctx, file, scratch, featureLevel)
		if err != nil {
			return c, err
		}
		defer func() { _ = state.Close() }() // it is a copy
		view, err := state.View()
		if err != nil {
			return c, err
		}
		defer view.Close()
		for _, other := range c.Survivors {
			if err := CheckSameCluster(other.manifest, s.manifest); err != nil {
				return c, fmt.Errorf("%s and %s: %w", other.File, path, err)
			}
			history := checkHistory(view, views[other.File], state.HasHoles || states[other.File].HasHoles)
			if err := cmp.Or(history, checkTerms(s, other), checkTerms(other, s)); errors.Is(err, fsm.ErrOtherHistory) {
				c.Diverged, c.Reasons = true, append(c.Reasons, fmt.Sprintf("%s and %s: %v", other.File, path, err))
			} else if err != nil {
				return c, err
			}
		}
		views[path], states[path], c.Survivors = view, state, append(c.Survivors, s)
	}
	if c.choose(); states[c.Restore].AppliedIndex() == 0 {
		return c, errors.New("none of these has a state: add your newest backup")
	}
	var others []*Unpacked
	for _, path := range c.KeysFrom {
		others = append(others, states[path])
	}
	taker := Taker{Stop: ctx.Err}
	err = taker.TakeAll(states[c.Restore], others)
	c.Expected = taker.Report
	return c, err
}

// checkHistory is fsm.View.CheckHistory, to which a hole would look like another history.
func checkHistory(a, b *fsm.View, hasHoles bool) error {
	if !hasHoles {
		return a.CheckHistory(b)
	}
	_, diverges, err := a.CompareRequests(b)
	if diverges {
		return fsm.ErrOtherHistory
	}
	return err
}

// CheckSameCluster returns an error unless two backups are from the same incarnation of a cluster.
// Indexes and terms of different incarnations have nothing in common.
func CheckSameCluster(a, b backup.Manifest) error {
	if a.Cluster != b.Cluster || a.Incarnation != b.Incarnation {
		return fmt.Errorf("one is from cluster %s, incarnation %d, and the other from cluster %s, incarnation %d: give backups of one incarnation",
			a.Cluster, a.Incarnation, b.Cluster, b.Incarnation)
	}
	return nil
}

func openSurvivor(ctx context.Context, file File, scratch string, featureLevel uint32) (Survivor, *Unpacked, error) {
	m, state, err := Open(ctx, file.Path, scratch, featureLevel)
	if err != nil {
		return Survivor{}, nil, err
	}
	s := Survivor{
		File: file.Name, LastIndex: m.Index, Committed: m.Index, Commands: len(state.Commands) + len(state.SetAside), manifest: m,
		Keys: m.KeyCounts.SystemInternal + m.KeyCounts.KMS + m.KeyCounts.EP11,
	}
	if state.Broken != nil {
		s.Problems = []string{state.Broken.Error()}
	}
	if m.Unit != nil {
		s.Node, s.Unit = m.Unit.Number, m.Unit.Role
	}
	if r := m.Rescue; r != nil {
		s.Node, s.Term, s.LastIndex = cmp.Or(r.Node, s.Node), r.LastTerm, r.LastIndex
		s.Problems, s.Committed = r.Problems, state.reach()
	}
	return s, state, nil
}

// Open checks a backup, and unpacks its state into a new directory below scratch.
func Open(ctx context.Context, path, scratch string, featureLevel uint32) (backup.Manifest, *Unpacked, error) {
	// Like the backup, the increments need no tag here: whoever takes a key checks that key.
	return OpenChecked(ctx, path, scratch, featureLevel, func(backup.Manifest, increment.Increment) error { return nil })
}

// OpenChecked is like Open, with only the increments that check accepts.
func OpenChecked(ctx context.Context, path, scratch string, featureLevel uint32, check func(backup.Manifest, increment.Increment) error) (backup.Manifest, *Unpacked, error) {
	file, err := backup.Open(path)
	if err != nil {
		return backup.Manifest{}, nil, err
	}
	defer func() { _ = file.Close() }() // it was only read
	stop := func(int64) error { return ctx.Err() }
	dir, err := os.MkdirTemp(scratch, "other-")
	if err == nil {
		err = file.Verify(stop)
	}
	var state *Unpacked
	if err == nil {
		state, err = Unpack(backup.NewProgressReader(file.State(), stop), dir, featureLevel)
	}
	if err != nil {
		return backup.Manifest{}, nil, fmt.Errorf("%s: %w", path, err)
	}
	state.HasHoles = HasHoles(file.Manifest.Rescue)
	end, err := state.Advance(ctx, path, file.Digest, time.Time{}, func(i increment.Increment) error { return check(file.Manifest, i) })
	if err != nil {
		return backup.Manifest{}, nil, errors.Join(err, state.Close())
	}
	return end.Extend(file.Manifest), state, nil
}

// checkTerms returns fsm.ErrOtherHistory if a leader of a later term lacked committed entries.
func checkTerms(later, earlier Survivor) error {
	if earlier.Term != 0 && len(later.Problems) == 0 && later.Term > earlier.Term && later.LastIndex <= earlier.Committed {
		return fmt.Errorf("%w: term %d lacks entry %d", fsm.ErrOtherHistory, later.Term, earlier.Committed)
	}
	return nil
}

// choose sorts the survivors, and chooses the arguments of the restore. The state with the most
// committed entries is the best one: from other logs a restore takes only the keys.
func (c *Comparison) choose() {
	hasTerms := !slices.ContainsFunc(c.Survivors, func(s Survivor) bool { return s.Term == 0 })
	slices.SortStableFunc(c.Survivors, func(a, b Survivor) int {
		if hasTerms && a.Term != b.Term {
			return cmp.Compare(b.Term, a.Term)
		}
		return cmp.Or(cmp.Compare(b.LastIndex, a.LastIndex), cmp.Compare(b.Committed, a.Committed), cmp.Compare(b.Unit, a.Unit))
	})
	best := c.Survivors[0]
	if !c.Diverged || best.Committed == 0 {
		best = slices.MaxFunc(c.Survivors, func(a, b Survivor) int {
			return cmp.Or(cmp.Compare(a.Committed, b.Committed), cmp.Compare(b.holes(), a.holes()))
		})
	}
	c.Restore, c.KeysFrom = best.File, []string{}
	unit, whole := best, uint64(0)
	for _, s := range c.Survivors {
		if best.holes() > 0 && s.holes() == 0 && s.Committed > whole {
			c.Undamaged, whole = s.File, s.Committed
		}
		if s.File != best.File && (c.Diverged || s.Commands > 0 || best.holes()+s.holes() > 0) {
			c.KeysFrom = append(c.KeysFrom, s.File)
		}
		if s.unitRank(best) > unit.unitRank(best) {
			unit, c.UnitFile = s, s.File
		}
	}
	if c.UnitFile != "" && best.unitRank(best) > 0 {
		c.OwnUnit = best.manifest.Unit.Number
	}
	if unit.unitRank(best) > 0 {
		c.Unit = unit.manifest.Unit.Number
	}
}

// holes is 0 for a whole state, and grows with the damage.
func (s Survivor) holes() int {
	if !HasHoles(s.manifest.Rescue) {
		return 0
	}
	return len(s.Problems)
}

// unitRank says how good the file of a survivor's crypto unit is to restore a state. A recovery
// unit also has the retired master keys.
func (s Survivor) unitRank(state Survivor) int {
	u, needed := s.manifest.Unit, state.manifest.Patterns[0]
	switch {
	case u == nil:
		return 0
	case u.Pattern != needed && slices.Contains(u.Retired, needed):
		return 2
	case u.Pattern != needed && s.manifest.Rescue != nil: // it may have committed that key
		return 1
	case u.Pattern != needed:
		return 0
	case u.Role != "recovery":
		return 3
	}
	return 4
}
