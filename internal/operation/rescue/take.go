package rescue

import (
	"bytes"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/raft"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// Change is key material or another change that the state of a backup lacks.
type Change struct {
	Index  uint64 `json:"index,omitempty"` // of its log entry; 0: it is from the state of another backup
	Kind   string `json:"kind"`            // key, version, managed key and so on, or the name of a command
	ID     string `json:"id,omitempty"`    // of the key or record
	Name   string `json:"name,omitempty"`
	Reason string `json:"reason,omitempty"` // why key material was not taken, or what it has lost
}

func (c Change) String() string {
	text := strings.TrimSpace(c.Kind + " " + c.ID)
	if c.Name != "" {
		text += fmt.Sprintf(" %q", c.Name)
	}
	if c.Index != 0 {
		text += fmt.Sprintf(" (entry %d)", c.Index)
	}
	if c.Reason != "" {
		text += ": " + c.Reason
	}
	return text
}

// Report says what a restore has done with the changes that the state of its backup lacks.
type Report struct {
	Taken    []Change `json:"taken,omitempty"`     // key material that the restored cluster has
	NotTaken []Change `json:"not_taken,omitempty"` // key material that it cannot have
	Ignored  []Change `json:"ignored,omitempty"`   // other commands that may have been committed
	// Warnings says where damage may have given access back, or has taken it away, and which of the
	// taken records may have been deleted on purpose.
	Warnings []Change `json:"warnings,omitempty"`
}

// Taker adds key material to the state of a backup, before that state is restored.
type Taker struct {
	Unit   *cryptounit.Unit // the restored unit; nil: only predict, and check no blob or tag
	Report Report
	Stop   func() error // an error ends the work on a state with holes; may be nil

	store           *fsm.Store
	seen            map[fsm.RequestID]bool // several survivors have the same commands
	otherRecordKeys [][]byte               // blobs from the commands and the other states
}

// TakeAll takes the key material beside the state of a backup, and that in other backups. Two
// commands can have the same version of a key, and the first one wins. So it begins with what was
// committed, and ends with what a leader has replaced.
func (t *Taker) TakeAll(own *Unpacked, others []*Unpacked) (err error) {
	t.store = own.Store
	if err := t.mendAll(own, others); err != nil {
		return err
	}
	commands, setAside := own.Commands, own.SetAside
	for _, other := range others {
		if (own.HasHoles || other.HasHoles) && other.reach() <= own.reach() {
			err = errors.Join(err, t.takeDespiteHoles(other.Store))
		} else {
			err = errors.Join(err, t.takeState(other.Store))
		}
		for _, entry := range other.Committed { // takeState goes by the index of the state
			if entry.Index > own.reach() {
				commands = append(slices.Clip(commands), entry)
			}
		}
		commands, setAside = slices.Concat(commands, other.Commands), slices.Concat(setAside, other.SetAside)
	}
	return errors.Join(err, t.takeCommands(slices.Concat(commands, setAside)))
}

// takeCommands takes the key material in commands, and lists the other commands.
func (t *Taker) takeCommands(entries []*raft.Log) error {
	view, err := t.store.View()
	if err != nil {
		return err
	}
	if t.seen == nil {
		t.seen, err = view.Requests()
	}
	if view.Close(); err != nil {
		return err
	}
	for _, entry := range entries {
		command, request, err := fsm.Decode(entry.Data)
		if err != nil {
			t.Report.NotTaken = append(t.Report.NotTaken, Change{Index: entry.Index, Kind: "command", Reason: err.Error()})
		} else if !t.seen[request] {
			t.seen[request] = true
			if err := t.takeCommand(entry.Index, command); err != nil {
				return err
			}
		}
	}
	return nil
}

func (t *Taker) takeCommand(index uint64, command fsm.Command) (err error) {
	if group, ok := command.(*fsm.Group); ok {
		for _, grouped := range group.Commands {
			err = errors.Join(err, t.takeCommand(index, grouped.Command))
		}
		return err
	}
	t.otherRecordKeys = append(t.otherRecordKeys, fsm.RecordKeyBlobsIn(command)...)
	listed := len(t.Report.Taken) + len(t.Report.NotTaken)
	found := fsm.KeysIn(command)
	for _, f := range found {
		r := f.Find().Record
		isNew := index > t.store.AppliedIndex() && (r == nil || r.Revision == 1)
		if err := t.take(index, f, isNew); err != nil {
			return err
		}
	}
	_, mayChangeMore := command.(*fsm.ChangeVaults)
	if len(found) == 0 || mayChangeMore && listed == len(t.Report.Taken)+len(t.Report.NotTaken) {
		t.Report.Ignored = append(t.Report.Ignored, describe(index, command))
	}
	return nil
}

// describe names a command, and the key or API key that it takes away or changes.
func describe(index uint64, command fsm.Command) Change {
	change := Change{Index: index, Kind: strings.TrimPrefix(fmt.Sprintf("%T", command), "*fsm.")}
	switch c := command.(type) {
	case *fsm.DeleteKey:
		change.ID = kms.FormatID(c.Key)
	case *fsm.PurgeKey:
		change.ID = kms.FormatID(c.Key)
	case *fsm.RestoreKey:
		change.ID = kms.FormatID(c.Key)
	case *fsm.UpdateKey:
		change.ID = kms.FormatID(c.Key)
	case *fsm.CreateAPIKey:
		change.ID = kms.FormatID(c.APIKey.ID)
	case *fsm.DeleteAPIKey:
		change.ID = kms.FormatID(c.ID)
	}
	return change
}

// takeState takes the key material in the state of another backup, unless that is only older. An
// older state has nothing more, except for what was deleted since.
func (t *Taker) takeState(other *fsm.Store) error {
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
	if theirs.Index() <= own.Index() {
		if err := CheckFollows(own, theirs); errors.Is(err, ErrDeletedOrLost) {
			return theirs.EachKey(func(f fsm.FoundKey) error { return t.leaveOut(own, f) })
		} else if !errors.Is(err, fsm.ErrOtherHistory) {
			return err
		}
	}
	follows, _, err := own.CompareRequests(theirs)
	if err != nil {
		return err
	}
	t.otherRecordKeys = append(t.otherRecordKeys, theirs.RecordKeyBlobs()...)
	return theirs.EachKey(func(f fsm.FoundKey) error { return t.take(0, f, follows && theirs.Index() > own.Index()) })
}

// leaveOut lists what only an older state has, if nothing shows that its history is another one.
func (t *Taker) leaveOut(own *fsm.View, f fsm.FoundKey) error {
	lacks, err := own.Lacks(f, orchestrator.VersionsOf)
	if lacks {
		t.report([]salvage.Finding{{Kind: f.Kind, ID: f.ID, Name: f.Name, IsLost: true, Reason: ErrDeletedOrLost.Error()}})
	}
	return err
}

// deletionDoubt returns a warning if taking found material may undo a deletion, or "". Only the
// deletion of a record with a key leaves a trace, and each history gives a subkey another id.
func deletionDoubt(view *fsm.View, f fsm.Find, isNew bool) string {
	own, missing := view.VaultRecord(f.ID)
	switch {
	case missing == nil && own.IsDestroyed():
		return "it was destroyed, and is BACK: destroy it again, unless somebody has restored it"
	case missing == nil || isNew || f.Record != nil && f.Record.Kind.Traits().IsCounted:
		return ""
	case f.Record != nil && (f.Key == nil || f.Record.Kind.Traits().IsKnownByName):
		return "if it was deleted on purpose, it is BACK: delete it again"
	case f.Record == nil && f.Key != nil && f.Key.Created.By == kms.ByOrchestrator:
		return "if its managed key was destroyed, that material is BACK"
	}
	return ""
}

// take adds found material that the state lacks. isNew says that it was made after the state, which
// therefore cannot have deleted it.
func (t *Taker) take(index uint64, f fsm.FoundKey, isNew bool) error {
	view, err := t.store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	change := Change{Index: index, Kind: f.Kind, ID: kms.FormatID(f.ID), Name: f.Name}
	if view.HasEarlier(f) {
		change.Kind = "change of a " + f.Kind
	} else if lacks, err := view.Lacks(f, orchestrator.VersionsOf); err != nil || !lacks {
		return err
	}
	err = t.store.TakeKey(f, fsm.KeyTaker{
		OnAliasTaken: func(alias string) { change.Reason = fmt.Sprintf("another key has its alias %q, so use its id", alias) },
		VersionsOf:   orchestrator.VersionsOf, Authenticate: t.authenticate, LevelOf: orchestrator.LevelOf,
		JoinVersions: func(found, own *fsm.VaultRecord) (fsm.VaultRecord, error) {
			joined, err := orchestrator.JoinVersions(found, own)
			if !bytes.Equal(joined.Body, found.Body) {
				change.Reason = "both histories have changed it, so it has got only the versions: run `tumbler key sync` for it"
			}
			return joined, err
		},
		Retag: func(before []byte, tag fsm.AuthTag, after []byte) (fsm.AuthTag, error) {
			return t.retag(view.RecordKeyBlobs(), before, tag, after)
		},
	})
	if rejection, ok := errors.AsType[*fsm.CommandError](err); ok {
		change.Reason = rejection.Detail
		t.Report.NotTaken = append(t.Report.NotTaken, change)
		return nil
	}
	t.Report.Taken = append(t.Report.Taken, change)
	if doubt := deletionDoubt(view, f.Find(), isNew); doubt != "" {
		t.Report.Warnings = append(t.Report.Warnings, Change{Index: index, Kind: f.Kind, ID: change.ID, Name: f.Name, Reason: doubt})
	}
	return err
}

func (t *Taker) authenticate(blob []byte, key, material fsm.ID) (uint32, error) {
	header, err := cryptounit.ParseHeader(blob)
	if err == nil && (header.Key != key || !bytes.Equal(header.Attributes, material[:])) {
		err = cryptounit.ErrBlobMismatch
	}
	if err != nil || t.Unit == nil {
		return header.Version, err
	}
	return header.Version, t.Unit.Check(blob)
}

// retag implements fsm.KeyTaker.Retag. own has the blobs of the state's record key.
func (t *Taker) retag(own [][]byte, before []byte, tag fsm.AuthTag, after []byte) (fsm.AuthTag, error) {
	if len(own) == 0 {
		return tag, errors.New("the restored state has no keys yet: restore the backup that has this one")
	}
	if t.Unit == nil {
		return tag, nil
	}
	newTag, err := t.tag(own[0], after)
	if err != nil {
		return tag, fmt.Errorf("the crypto unit needs the backup's master key as its current one: %w", err)
	}
	for _, blob := range slices.Concat(own, t.otherRecordKeys) {
		if wanted, err := t.tag(blob, before); err == nil && hmac.Equal(wanted[:], tag[:]) {
			return newTag, nil
		}
	}
	return tag, salvage.ErrWrongTag
}

// tag returns the tag that a blob of the record key gives a record.
func (t *Taker) tag(blob, record []byte) (fsm.AuthTag, error) {
	header, err := cryptounit.ParseHeader(blob)
	if err != nil {
		return fsm.AuthTag{}, err
	}
	macs, err := t.Unit.MAC(cryptounit.KeyBlob{
		Blob: blob, Key: fsm.SystemKeyID("record-authentication-key"), Version: header.Version, Attributes: header.Attributes,
	}, record)
	if err != nil {
		return fsm.AuthTag{}, err
	}
	return fsm.AuthTag(macs[0]), nil
}
