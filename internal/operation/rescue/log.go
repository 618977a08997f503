package rescue

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"

	"github.com/hashicorp/raft"

	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
)

// readLog applies the entries that are known to be committed, and keeps the later commands. It
// applies nothing after a damaged entry. It returns the first damage that it finds.
func (m *maker) readLog() error {
	first, firstErr := m.Log.FirstIndex()
	last, lastErr := m.Log.LastIndex()
	if err := errors.Join(firstErr, lastErr); err != nil {
		return err
	}
	applied, inSnapshot := m.store.AppliedIndex(), m.rescue.LastIndex
	var damage error
	if noted := max(m.noted, applied); noted > max(last, inSnapshot) {
		damage = fmt.Errorf("the log ends at entry %d, but the node had entry %d", last, noted)
	}
	// The entry that IsReplaced looks for may only be damaged.
	if isReplaced, _ := m.Log.IsReplaced(inSnapshot, m.rescue.LastTerm); isReplaced && m.noted <= inSnapshot || last == 0 {
		return damage // the node has set aside what the snapshot lacks
	}
	intact := last // the entries up to here can be applied
	if first > applied+1 && (first > inSnapshot+1 || len(m.rescue.Problems) > 0) {
		damage, intact = fmt.Errorf("entries %d to %d are missing", applied+1, first-1), 0
	}
	if last-first > maxLogLength {
		return fmt.Errorf("the log is damaged: it claims to have the entries %d to %d", first, last)
	}
	committed := max(inSnapshot, m.Log.CommittedIndex())
	for index := max(first, min(applied+1, last)); index <= last; index++ {
		entry, request, err := m.readEntry(index)
		if err != nil {
			damage, intact = cmp.Or(damage, fmt.Errorf("entry %d of the log: %w", index, err)), min(intact, index-1)
			continue
		}
		m.rescue.LastIndex, m.rescue.LastTerm, m.rescue.LastEntryAt = index, entry.Term, max(entry.AppendedAt.Unix(), 0)
		if entry.Type == raft.LogCommand && len(entry.Extensions) == 0 {
			m.commands = append(m.commands, entry)
		}
		if request.AppliedIndex() < index { // the proposer had applied that entry
			committed = max(committed, request.AppliedIndex())
		}
	}
	if m.lastCommitted = committed; m.holes != nil {
		return cmp.Or(damage, m.replayOverHoles(first, intact))
	}
	after := max(applied, first-1)
	err := m.Log.Replay(m.store, after, min(committed, intact))
	for after = max(after, committed); err == nil && after < intact && m.awaitsCutover(); after++ {
		err = m.Log.Replay(m.store, after, after+1)
	}
	m.commands = slices.DeleteFunc(m.commands, func(e *raft.Log) bool { return e.Index <= m.store.AppliedIndex() })
	return cmp.Or(damage, err)
}

// maxLogLength is far more entries than a node keeps between two snapshots.
const maxLogLength = 1 << 24

// readEntry reads an entry and checks it, because the store would fail at a damaged command.
func (m *maker) readEntry(index uint64) (entry *raft.Log, request fsm.RequestID, err error) {
	entry = new(raft.Log)
	if err := salvage.WithoutCrash(func() error { return m.Log.Bolt.GetLog(index, entry) }); err != nil {
		return nil, request, err
	}
	_, request, err = fsm.Decode(entry.Data)
	switch isCommand := entry.Type == raft.LogCommand; {
	case entry.Index != index || !isCommand && err == nil:
		return nil, request, errors.New("its index or its type is wrong")
	case !isCommand:
		return entry, fsm.RequestID{}, nil
	}
	return entry, request, err
}

// searchLog adds the commands that are anywhere in the file of a damaged log, and that may be newer
// than the state. Bolt loses all entries below a damaged page, but each command has a checksum. The
// index of such a command is only an estimate, and its term only tells it from the others.
func (m *maker) searchLog() error {
	file, err := os.ReadFile(filepath.Join(m.RaftDir, storage.LogFileName))
	if err != nil {
		return err
	}
	view, err := m.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	known, err := view.Requests()
	if err != nil {
		return err
	}
	isKept := map[fsm.RequestID]bool{}
	for _, entry := range slices.Concat(m.commands, m.committed) {
		_, request, _ := fsm.Decode(entry.Data)
		known[request], isKept[request] = true, true
	}
	oldest := view.Index() - min(view.Index(), uint64(len(known)))
	for request, data := range fsm.FindCommands(file) {
		if !known[request] && request.AppliedIndex() >= oldest || !isKept[request] && m.mayFillHole(data) {
			known[request], isKept[request] = true, true
			m.commands = append(m.commands, &raft.Log{Index: request.AppliedIndex() + 1, Term: 1<<62 + uint64(len(isKept)), Data: data})
		}
	}
	return nil
}

func (m *maker) mayFillHole(data []byte) bool {
	if m.holes == nil {
		return false
	}
	command, _, _ := fsm.Decode(data) // FindCommands has checked it
	return m.holes.MayLack(command)
}

// awaitsCutover reports whether the crypto unit has activated a master key before the cutover in
// the store. A unit does that only after the cutover is committed.
func (m *maker) awaitsCutover() bool {
	view, err := m.store.View()
	if err != nil {
		return false
	}
	defer view.Close()
	rotation, ok := view.Rotation()
	return ok && rotation.State.Open() && !m.Pattern.IsZero() && rotation.NewPattern == m.Pattern && view.Cluster().Pattern != m.Pattern
}
