package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/fxamacker/cbor/v2"
	"github.com/hashicorp/raft"

	"tumbler/failpoint"
)

// Apply implements raft.FSM. It is ApplyBatch for one entry.
func (s *Store) Apply(log *raft.Log) any { return s.ApplyBatch([]*raft.Log{log})[0] }

// ApplyBatch applies committed log entries in order. It returns an encoded Result for each command,
// or an error after which this node must stop. After a restart Raft repeats entries that were
// applied before: their results are empty.
func (s *Store) ApplyBatch(logs []*raft.Log) []any {
	answers := make([]any, len(logs))
	if err := s.checkStopped(); err != nil {
		return fillWithError(answers, err)
	}
	b := s.db.NewIndexedBatch()
	defer func() { _ = s.lookup.close() }() // it is still open only if the store has failed
	for i, log := range logs {
		if log.Type != raft.LogCommand {
			continue
		}
		if log.Index <= s.applied {
			answers[i] = []byte(nil)
			continue
		}
		answer, next, err := s.applyEntry(b, log)
		b = next
		if err != nil {
			fillWithError(answers[i:], s.fail(fmt.Errorf("applying log entry %d: %w", log.Index, err)))
			return answers
		}
		answers[i] = answer
	}
	if err := s.ingestAndCommit(b); err != nil {
		return fillWithError(answers, s.fail(err))
	}
	return answers
}

func fillWithError(answers []any, err error) []any {
	for i := range answers {
		answers[i] = err
	}
	return answers
}

func (s *Store) checkStopped() error {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return s.stopped
}

// commit writes b together with the applied index, and shows the new state to readers.
func (s *Store) commit(b *pebble.Batch) error {
	defer s.published.snap.keep()() // until the new state is published, views show the old one
	if err := s.lookup.close(); err != nil {
		return err
	}
	if damage := s.damage.Load(); damage != nil { // a command may have taken the failed read for a missing record
		return *damage
	}
	if err := b.Set(keyApplied, lastCommand{s.applied, s.checksum}.encode(), nil); err != nil {
		return err
	}
	if s.isClusterUnwritten {
		value, err := encMode.Marshal(&s.control.cluster)
		if err := errors.Join(err, b.Set(keyCluster, value, nil)); err != nil {
			return err
		}
	}
	s.isClusterUnwritten, s.checkedCaller = false, ""
	if err := s.noteCommit(b); err != nil {
		return err
	}
	if err := commitBatch(b); err != nil {
		return err
	}
	if err := b.Close(); err != nil {
		return err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.publishLocked()
	s.fillKeyIDFilter()
	return nil
}

func commitBatch(b *pebble.Batch) error {
	return failpoint.Step("store-commit", func() error { return b.Commit(pebble.NoSync) })
}

// applyEntry applies one entry on top of b. It returns the encoded result, and the batch for the
// next entry: b, or a new one if it had to commit b.
func (s *Store) applyEntry(b *pebble.Batch, log *raft.Log) ([]byte, *pebble.Batch, error) {
	command, request, err := Decode(log.Data)
	if err != nil {
		return nil, b, err
	}
	if isLateWrite(command, &s.control.cluster) {
		s.lateWrite.Store(log.Index)
	}
	if answer, known, err := s.results.find(b, request, log.Index); known || err != nil {
		err = errors.Join(err, s.markTerm(b, log.Term, request))
		s.applied, s.checksum = log.Index, checksumOf(log.Data)
		return answer, b, err
	}
	_, isBatch := command.(*PutBatch)
	if !isBatch && len(s.pendingTables) > 0 {
		if err := s.ingestAndCommit(b); err != nil {
			return nil, b, err
		}
		b = s.db.NewIndexedBatch()
	}
	result, b, err := s.applyCommand(b, command, log)
	if group, ok := command.(*Group); ok && err == nil && result.Code == 0 {
		result.GroupResults, err = s.applyGroup(b, group, log)
	}
	if err != nil {
		return nil, b, err
	}
	answer, err := encMode.Marshal(result)
	if err := errors.Join(err, s.markTerm(b, log.Term, request)); err != nil {
		return nil, b, err
	}
	if !isBatch { // a PutBatch needs no stored result: if it is repeated, the partition's cursor shows that it was applied
		if err := s.results.add(b, request, log.Index, answer); err != nil {
			return nil, b, err
		}
	}
	s.applied, s.checksum = log.Index, checksumOf(log.Data)
	if _, ok := command.(*DigestState); ok && result.Code == 0 {
		digest := s.registerDigest(log.Index)
		if err := s.commit(b); err != nil {
			return nil, b, err
		}
		s.startDigest(digest)
		b = s.db.NewIndexedBatch()
	}
	return answer, b, nil
}

// applyCommand adds the changes of one command to b. If the command is rejected, it adds nothing,
// and the result has the code of the error.
func (s *Store) applyCommand(b *pebble.Batch, command Command, log *raft.Log) (Result, *pebble.Batch, error) {
	t := &tx{from: b, store: s, control: s.control, entry: log, index: log.Index, result: Result{Index: log.Index}}
	t.checkedCaller, t.lookup = s.checkedCaller, s.lookup
	err := t.apply(command)
	s.lookup = t.lookup
	var rejection *CommandError
	if errors.As(err, &rejection) {
		return rejection.result(log.Index), b, nil
	}
	if err != nil {
		return Result{}, b, err
	}
	if b, err = s.queueTable(b, t, command); err != nil {
		return Result{}, b, err
	}
	if err := t.write(b); err != nil {
		return Result{}, b, err
	}
	if !t.isRewrapStep(command, s.control) {
		if !t.isIndexStep(command, s.control) {
			s.visible = log.Index
		}
		s.noteChange(t, command)
	}
	s.noteNewKeys(t, command)
	s.control, s.isClusterUnwritten = t.control, s.isClusterUnwritten || t.clusterChanged
	if s.checkedCaller = t.checkedCaller; t.ops[prefixAPIKey] != nil {
		s.checkedCaller = ""
	}
	return t.result, b, nil
}

// isRewrapStep reports whether an accepted command has only brought a rewrap forward. before is the
// state before the command.
func (t *tx) isRewrapStep(command Command, before *controlState) bool {
	switch command.(type) {
	case *PutBatch, *AssignPartitions, *SubmitStatement:
		state := before.serviceState().Rotation
		return (state == StateRewrapping || state == StateVerifying) && t.control.serviceState().Rotation == state && t.ops[prefixQuarantine] == nil
	}
	return false
}

// queueTable keeps the table of an accepted PutBatch for ingestAndCommit, which ingests the tables
// of consecutive entries together. First the changes of earlier entries are committed, then the
// tables are ingested, and then the other changes of their entries are committed.
func (s *Store) queueTable(b *pebble.Batch, t *tx, command Command) (*pebble.Batch, error) {
	batch, ok := command.(*PutBatch)
	if !ok || int(batch.Size) < s.config.MinIngestSize || !t.rotationChanged {
		return b, nil
	}
	if len(s.pendingTables) == 0 {
		if err := s.commit(b); err != nil {
			return b, err
		}
		b = s.db.NewIndexedBatch()
	}
	s.pendingTables = append(s.pendingTables, t.entry)
	return b, nil
}

// ingestAndCommit ingests the queued tables, and commits b.
func (s *Store) ingestAndCommit(b *pebble.Batch) error {
	if len(s.pendingTables) > 0 {
		defer s.published.snap.keep()()
		if err := s.ingest(s.pendingTables); err != nil {
			return err
		}
		s.pendingTables = nil
	}
	return s.commit(b)
}

// MaxGroupCommands is the maximum number of commands in a Group. That many always fit into
// MaxCommandSize, even if each command has two blobs of MaxBlobSize and all metadata that the API
// accepts.
const MaxGroupCommands = 32

// Group has commands of several callers in one log entry. They are applied in order, each as if it
// had an entry of its own: if one is rejected, the others are still applied. Result.GroupResults
// has their results.
type Group struct {
	Commands []GroupedCommand `cbor:"1,keyasint"`
}

func (c *Group) hasOldBlobs(now *Cluster) bool {
	return slices.ContainsFunc(c.Commands, func(g GroupedCommand) bool { return isLateWrite(g.Command, now) })
}

func (c *Group) isChange() bool {
	return slices.ContainsFunc(c.Commands, func(g GroupedCommand) bool { return IsChange(g.Command) })
}

func (c *Group) apply(*tx) error {
	if len(c.Commands) == 0 || len(c.Commands) > MaxGroupCommands {
		return ErrInvalid.with("a group of %d commands, not 1 to %d", len(c.Commands), MaxGroupCommands)
	}
	return nil // Store.applyGroup applies them
}

func (s *Store) applyGroup(b *pebble.Batch, group *Group, log *raft.Log) ([]Result, error) {
	results := make([]Result, len(group.Commands))
	for i, c := range group.Commands {
		var err error
		if results[i], _, err = s.applyCommand(b, c.Command, log); err != nil {
			return nil, fmt.Errorf("command %d of %d in a group: %w", i+1, len(group.Commands), err)
		}
	}
	return results, nil
}

// GroupedCommand is a command in a Group. CanGroup must be true for it.
type GroupedCommand struct{ Command }

// rawGroupedCommand is an encoded GroupedCommand. It needs no request id and no checksum, because
// the group has them.
type rawGroupedCommand struct {
	_       struct{} `cbor:",toarray"`
	Number  uint8
	Payload cbor.RawMessage
}

func (g GroupedCommand) MarshalCBOR() ([]byte, error) {
	payload, err := encMode.Marshal(g.Command)
	if err != nil {
		return nil, err
	}
	return encMode.Marshal(rawGroupedCommand{Number: CommandNumber(g.Command), Payload: payload})
}

// UnmarshalCBOR returns an error for a command that cannot be part of a group.
func (g *GroupedCommand) UnmarshalCBOR(data []byte) error {
	var raw rawGroupedCommand
	if err := decMode.Unmarshal(data, &raw); err != nil {
		return err
	}
	g.Command = newCommand(raw.Number)
	if g.Command == nil || !CanGroup(g.Command) {
		return fmt.Errorf("command %d cannot be part of a group", raw.Number)
	}
	if err := decMode.Unmarshal(raw.Payload, g.Command); err != nil {
		return err
	}
	if !CanGroup(g.Command) {
		return fmt.Errorf("command %d is too large for a group", raw.Number)
	}
	return nil
}

// maxResults is the number of recent results that the state keeps. It is part of the state: all
// nodes keep the same ones.
const maxResults = 8192

// recentResults finds the results of recent requests, so that a command that is proposed twice gets
// its first result again. The results are in the store, by log index.
type recentResults struct {
	byID          map[RequestID]uint64 // log index of each result
	indexes       []uint64             // ascending
	lastForgotten uint64               // the highest index whose result was removed
}

type resultRecord struct {
	Request []byte `cbor:"1,keyasint"`
	Answer  []byte `cbor:"2,keyasint"`
}

func loadResults(from reader) (*recentResults, error) {
	r := &recentResults{byID: map[RequestID]uint64{}}
	if value, err := getBytes(from, keyForgotten); err == nil && len(value) == 8 {
		r.lastForgotten = binary.BigEndian.Uint64(value)
	} else if err != nil && !errors.Is(err, ErrNotFound) {
		return nil, err
	}
	return r, scanPrefix(from, dbKey(prefixResult), func(key, value []byte) (bool, error) {
		var record resultRecord
		if err := decMode.Unmarshal(value, &record); err != nil {
			return false, err
		}
		if len(record.Request) != len(RequestID{}) {
			return false, fmt.Errorf("%w: a stored result has a request id of %d bytes", ErrUndecodable, len(record.Request))
		}
		index := binary.BigEndian.Uint64(key[1:])
		r.byID[RequestID(record.Request)] = index
		r.indexes = append(r.indexes, index)
		return true, nil
	})
}

// find returns the encoded result of a request that was applied before, and whether there is one.
// For a request that is so old that its result may be forgotten, it returns ErrOutcomeUnknown as
// the result.
func (r *recentResults) find(from reader, request RequestID, index uint64) (answer []byte, known bool, err error) {
	if at, known := r.byID[request]; known {
		var record resultRecord
		err := getRecord(from, dbKey(prefixResult, u64(at)), &record)
		return record.Answer, true, err
	}
	if request.AppliedIndex() < r.lastForgotten {
		answer, err := encMode.Marshal(ErrOutcomeUnknown.result(index))
		return answer, true, err
	}
	return nil, false, nil
}

func (r *recentResults) add(b *pebble.Batch, request RequestID, index uint64, answer []byte) error {
	value, err := encMode.Marshal(resultRecord{request[:], answer})
	if err != nil {
		return err
	}
	if err := b.Set(dbKey(prefixResult, u64(index)), value, nil); err != nil {
		return err
	}
	r.byID[request] = index
	r.indexes = append(r.indexes, index)
	if len(r.indexes) <= maxResults {
		return nil
	}
	oldest := r.indexes[0]
	r.indexes = r.indexes[1:]
	var record resultRecord
	if err := getRecord(b, dbKey(prefixResult, u64(oldest)), &record); err != nil {
		return err
	}
	delete(r.byID, RequestID(record.Request))
	r.lastForgotten = oldest
	if err := b.Delete(dbKey(prefixResult, u64(oldest)), nil); err != nil {
		return err
	}
	return b.Set(keyForgotten, u64(oldest), nil)
}
