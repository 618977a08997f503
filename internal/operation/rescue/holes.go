package rescue

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"

	"tumbler/backup"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// committedDir is the directory in commandsDir that has Unpacked.Committed.
const committedDir = "committed"

// gapMark takes the place of the first committed entry that neither the state nor the log has.
const gapMark = "lost"

func isGap(entry *raft.Log) bool { return string(entry.Data) == gapMark }

// maxFindings is how many records a rescue names, since a manifest has at most 1 MiB.
const maxFindings = 1000

// HasHoles reports whether the state of a rescue may lack records. r may be nil.
func HasHoles(r *backup.Rescue) bool { return r != nil && r.HasHoles }

func blobHeader(blob []byte) salvage.Blob {
	h, err := cryptounit.ParseHeader(blob)
	if err != nil {
		return salvage.Blob{}
	}
	b := salvage.Blob{Class: uint8(h.Class), Pattern: h.Pattern, Key: h.Key, Version: h.Version}
	copy(b.Material[:], h.Attributes)
	return b
}

func changeOf(f salvage.Finding) Change {
	c := Change{Kind: f.Kind, Name: f.Name, Reason: f.Reason}
	if !fsm.ID(f.ID).IsZero() {
		c.ID = kms.FormatID(f.ID)
	}
	return c
}

// trySalvage starts over with the intact records of the store, or else of the snapshot. It keeps
// the result with the newest state.
func (m *maker) trySalvage(ctx context.Context, start maker, logDamage error) error {
	for _, damaged := range m.damaged {
		if m.BeforeSalvage != nil {
			if err := m.BeforeSalvage(); err != nil {
				if m.store.AppliedIndex() == 0 {
					return err
				}
				m.noteProblem(fmt.Errorf("a damaged store or snapshot may have more records: %w", err))
				return nil
			}
		}
		next, isWhole, err := start.salvage(ctx, damaged, m, logDamage, true)
		if err != nil { // a command may have needed a lost record
			problem := fmt.Errorf("the log cannot be applied, so a restore repeats its changes: %w", err)
			next, isWhole, err = start.salvage(ctx, damaged, m, logDamage, false)
			next.noteProblem(problem)
		}
		if err != nil {
			if errors.Is(err, fsm.ErrNewerCluster) || ctx.Err() != nil {
				return errors.Join(err, ctx.Err())
			}
			m.noteProblem(fmt.Errorf("cannot save the intact records: %w", err))
			continue
		}
		isNewer := next.store.AppliedIndex() > m.store.AppliedIndex()
		if isNewer {
			*m, next = next, *m
		}
		if err := errors.Join(next.store.Close(), os.RemoveAll(damaged)); err != nil || isNewer && isWhole {
			return err
		}
	}
	return nil
}

// salvage returns a copy of m whose store has the intact records of a damaged one, with the log.
// best is the best result so far.
func (m *maker) salvage(ctx context.Context, damaged string, best *maker, logDamage error, apply bool) (next maker, isWhole bool, err error) {
	next = *m
	next.store, next.rescue.Problems = nil, slices.Clone(m.rescue.Problems)
	to := fsm.Config{Dir: filepath.Dir(damaged) + "-salvaged", FeatureLevel: m.FeatureLevel}
	if err := errors.Join(os.RemoveAll(to.Dir), os.Mkdir(to.Dir, 0o700)); err != nil {
		return next, false, err
	}
	err = salvage.WithoutCrash(func() (err error) {
		if next.store, next.holes, err = fsm.Salvage(ctx, damaged, to, blobHeader, max(best.lastCommitted, m.rescue.LastIndex, m.noted)); err != nil {
			return err
		}
		if next.holes == nil {
			next.noteProblem(errors.New("the checksums have corrected the damage, so the state has every record of the store"))
			isWhole = next.addLog(logDamage)
			return next.store.Flush() // it fails if a command has stopped the store
		}
		next.noteProblem(errors.New("the state has only the readable parts of a damaged store: restore it with your newest backup as --keys-from"))
		next.rescue.HasHoles, next.holes.CanApply = true, next.holes.CanApply && apply
		isWhole = next.addLog(logDamage)
		return next.finishHoles(best.store)
	})
	if err != nil && next.store != nil {
		_ = next.store.Close() // it is not used
	}
	return next, isWhole, err
}

// finishHoles fills holes from an older state of the same disk, and names what stays lost.
func (m *maker) finishHoles(older *fsm.Store) error {
	view, err := older.View()
	if err != nil {
		return err
	}
	defer view.Close()
	findings, err := m.holes.Finish(view)
	if view.Index() != 0 && slices.ContainsFunc(findings, func(f salvage.Finding) bool { return f.IsLost }) {
		m.noteProblem(errors.New("the disk also has an older state, which may have lost keys under an earlier master key: " +
			"to get it, rescue a copy of data_dir without the damaged store or snapshot"))
	}
	for _, f := range findings[:min(len(findings), maxFindings)] {
		f.Name = fmt.Sprintf("%.80s", f.Name)
		m.noteProblem(errors.New(changeOf(f).String()))
	}
	if more := len(findings) - maxFindings; more > 0 {
		m.noteProblem(fmt.Errorf("%d more records are lost or may be older copies: a restore lists all lost ones", more))
	}
	return err
}

// replayOverHoles gives the committed entries to a state with holes, and keeps what a restore must
// repeat. Only the entries up to intact can be applied.
func (m *maker) replayOverHoles(first, intact uint64) (damage error) {
	index, applied, hasGap := first, m.store.AppliedIndex(), false
	defer func() { m.commands = slices.DeleteFunc(m.commands, func(e *raft.Log) bool { return e.Index < index }) }()
	for ; index <= min(max(m.lastCommitted, applied), m.rescue.LastIndex) || index <= intact && m.holes.CanApply && m.awaitsCutover(); index++ {
		entry, request, err := m.readEntry(index)
		if err == nil && index > applied && len(entry.Extensions) > 0 {
			err = m.Log.GetLog(index, entry) // with its table
		}
		if damage = cmp.Or(damage, err); !hasGap && index > applied && (err != nil || index > intact) {
			m.holes.CanApply, hasGap = false, true
			m.committed = append(m.committed, &raft.Log{Index: max(applied, min(intact, index-1)) + 1, Data: []byte(gapMark)})
		}
		if err != nil || entry.Type != raft.LogCommand {
			continue
		}
		left, err := m.holes.Replay(entry)
		if len(left) > 1 {
			left = []fsm.GroupedCommand{{Command: &fsm.Group{Commands: left}}}
		}
		if err == nil && len(left) > 0 {
			entry.Data, err = fsm.Encode(left[0].Command, request)
			m.committed = append(m.committed, entry)
		}
		if err != nil {
			return err
		}
	}
	return damage
}

// errRecordKeyLost ends a restore whose cluster could use no key.
var errRecordKeyLost = errors.New("the rescue has lost the key that authenticates all records: " +
	"give a backup with the same master key as --keys-from, or restore an older backup")

// mendAll makes the states with holes sound. The others fill the holes of own.
func (t *Taker) mendAll(own *Unpacked, others []*Unpacked) error {
	if !own.HasHoles && !slices.ContainsFunc(others, func(u *Unpacked) bool { return u.HasHoles }) {
		return nil
	}
	if own.HasHoles {
		findings, err := t.mend(own, others)
		if err != nil {
			return err
		}
		if slices.ContainsFunc(own.Committed, isGap) {
			t.Report.Warnings = append(t.Report.Warnings, Change{Index: own.reach() + 1, Kind: "log",
				Reason: "this entry is lost, and perhaps later ones: what they deleted, disabled or revoked may WORK AGAIN"})
		}
		t.report(findings)
	}
	view, err := own.View()
	if err != nil {
		return err
	}
	defer view.Close()
	if own.HasHoles && len(view.RecordKeyBlobs()) == 0 {
		if t.Unit != nil {
			return errRecordKeyLost
		}
		t.Report.NotTaken = slices.Insert(t.Report.NotTaken, 0, Change{Kind: "all keys", Reason: errRecordKeyLost.Error()})
	}
	for _, other := range others {
		if other.HasHoles {
			findings, err := t.mend(other, append([]*Unpacked{own}, others...))
			if err != nil {
				return err
			}
			t.report(slices.DeleteFunc(findings, func(f salvage.Finding) bool { // keep those about what own lacks
				_, keyErr := view.Key(f.ID)
				_, recordErr := view.VaultRecord(f.ID)
				isPurged, _ := view.IsPurged(f.ID)
				if (f.IsLost || f.IsWarning) && !fsm.ID(f.ID).IsZero() && other.reach() > own.reach() {
					return isPurged // own may have only an older copy
				}
				return keyErr == nil || recordErr == nil || isPurged || fsm.ID(f.ID).IsZero()
			}))
		}
	}
	return nil
}

func (t *Taker) mend(state *Unpacked, others []*Unpacked) ([]salvage.Finding, error) {
	with := fsm.Mending{
		Committed: decodeAll(state.Committed), Reach: state.lastIndex(), Commands: slices.Concat(state.Commands, state.SetAside),
		Header: blobHeader, Authenticate: t.authenticate, Retag: t.retag, Stop: t.Stop,
	}
	for _, other := range others {
		if other == state {
			continue
		}
		with.Commands = slices.Concat(with.Commands, other.Committed, other.Commands, other.SetAside)
		view, err := other.View()
		if err != nil {
			return nil, err
		}
		defer view.Close()
		if view.Index() != 0 {
			with.Others = append(with.Others, view)
		}
	}
	return state.MendSalvaged(with)
}

func decodeAll(entries []*raft.Log) (commands []fsm.Command) {
	for _, entry := range entries {
		if command, _, err := fsm.Decode(entry.Data); err == nil {
			commands = append(commands, command)
		}
	}
	return commands
}

// takeDespiteHoles is takeState for a state that is not newer, if a hole may look like another
// history. A purged KMS key leaves a record that keeps it out. Other deletions leave none.
func (t *Taker) takeDespiteHoles(other *fsm.Store) error {
	theirs, err := other.View()
	if err != nil {
		return err
	}
	defer theirs.Close()
	own, err := t.store.View()
	if err != nil {
		return err
	}
	defer own.Close()
	follows, diverges, err := own.CompareRequests(theirs)
	if err != nil || follows && theirs.Index() <= own.Index() {
		return err
	}
	t.otherRecordKeys = append(t.otherRecordKeys, theirs.RecordKeyBlobs()...)
	return theirs.EachKey(func(f fsm.FoundKey) error {
		if _, noRecord := theirs.VaultRecord(f.ID); !diverges && noRecord == nil {
			return t.leaveOut(own, f)
		}
		lacks, err := own.Lacks(f, orchestrator.VersionsOf)
		if lacks && !diverges && f.Kind == "key" {
			t.report([]salvage.Finding{{Kind: f.Kind, ID: f.ID, Name: f.Name, IsWarning: true,
				Reason: "only an older backup has it, so check that it was not deleted"}})
		}
		return cmp.Or(err, t.take(0, f, false))
	})
}

func (t *Taker) report(findings []salvage.Finding) {
	isListed := map[salvage.Finding]bool{}
	for _, f := range findings {
		list := &t.Report.Taken
		if f.IsLost {
			list = &t.Report.NotTaken
		} else if f.IsWarning {
			list = &t.Report.Warnings
		}
		if !isListed[f] {
			*list, isListed[f] = append(*list, changeOf(f)), true
		}
	}
}

// reach returns the index up to which the state has every entry after it was mended.
func (u *Unpacked) reach() uint64 {
	if at := slices.IndexFunc(u.Committed, isGap); at >= 0 {
		return u.Committed[at].Index - 1
	}
	return u.lastIndex()
}

// lastIndex is like reach, but ignores lost entries.
func (u *Unpacked) lastIndex() uint64 {
	if len(u.Committed) == 0 {
		return u.AppliedIndex()
	}
	return max(u.AppliedIndex(), u.Committed[len(u.Committed)-1].Index)
}
