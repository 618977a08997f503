package kmip

import (
	"context"
	"errors"
	"fmt"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
)

// Actions of what the cluster does by itself.
const (
	ActionExpire kms.Action = "kmip.objects.expire"
	ActionMove   kms.Action = "kmip.objects.rewrap"
)

// Limits of one command of Maintain, which keep its log entry from delaying others.
const (
	maxMaintained = 200
	maxMovedBytes = 512 << 10
)

// Audited runs change with a context that has an entry of the audit log, and ends that entry.
type Audited func(action kms.Action, adapter fsm.ID, detail string, change func(context.Context) error) error

// Maintain deletes the objects that were destroyed more than RestoreTime ago, and moves objects to
// the current version of their root key. An adapter or an object that fails does not hold up the
// others. Every step follows from the state, so any node can call it at any time.
func (s Service) Maintain(ctx context.Context, audited Audited) error {
	c, err := s.kms.BeginOwn(ctx, false)
	if err != nil {
		return err
	}
	ids, err := c.View().VaultRecords(fsm.KindKMIPAdapter, fsm.ID{})
	c.End()
	for _, id := range ids {
		m := &maintenance{Service: s, ctx: ctx, audited: audited, stuck: map[fsm.ID]error{}}
		if failed := errors.Join(m.repeat(id, ActionExpire, m.expire), m.repeat(id, ActionMove, m.move)); failed != nil {
			err = fmt.Errorf("adapter %s: %w", id, failed)
		}
		for object, reason := range m.stuck {
			err = fmt.Errorf("object %s of adapter %s: %w", object, id, reason)
		}
	}
	return err
}

type maintenance struct {
	Service
	ctx     context.Context
	audited Audited
	stuck   map[fsm.ID]error // objects that are left to the next call of Maintain
	limit   int              // of the objects in the next command
}

// repeat proposes the commands that plan fills, until one stays empty. If a client has changed one
// of the objects meanwhile, it takes fewer. So it finds and skips an object that a client keeps
// changing.
func (m *maintenance) repeat(adapterID fsm.ID, action kms.Action, plan func(*kms.Call, *adapter, *fsm.ChangeVaults) error) error {
	for m.limit = maxMaintained; m.ctx.Err() == nil; {
		command, err := m.prepare(adapterID, plan)
		count := len(command.Put) + len(command.Delete)
		if err != nil || count == 0 {
			return err
		}
		err = m.audited(action, adapterID, fmt.Sprint(count, " objects"), func(ctx context.Context) error {
			c, err := m.kms.BeginOwn(ctx, false)
			if err != nil {
				return err
			}
			defer c.End()
			return c.Propose(command)
		})
		switch {
		case err == nil:
			m.limit = min(2*m.limit, maxMaintained)
		case !errors.Is(err, fsm.ErrRecordChanged):
			return err
		case count > 1:
			m.limit = max(1, count/4)
		case len(command.Put) > 0:
			m.stuck[command.Put[0].ID] = err
		default:
			m.stuck[command.Delete[0].ID] = err
		}
	}
	return m.ctx.Err()
}

func (m *maintenance) prepare(adapterID fsm.ID, plan func(*kms.Call, *adapter, *fsm.ChangeVaults) error) (*fsm.ChangeVaults, error) {
	command := &fsm.ChangeVaults{By: "Tumbler"}
	c, err := m.kms.BeginOwn(m.ctx, true)
	if err != nil {
		return command, err
	}
	defer c.End()
	a, err := adapterKind.Load(c, adapterID)
	if errors.Is(err, record.ErrNotFound) || c.View().Sites().RefusesChanges() {
		return command, nil
	}
	if command.At = fsm.TimeOf(c.Now()); err == nil {
		err = plan(c, a, command)
	}
	return command, err
}

// expire plans to delete destroyed objects. The index only proposes them: their records decide.
func (m *maintenance) expire(c *kms.Call, a *adapter, command *fsm.ChangeVaults) error {
	view, before := c.View().Clone(), command.At-fsm.Time(RestoreTime)
	defer view.Close()
	return view.RecordsFrom(fsm.KindKMIPObject, a.ID, destroyedMark, func(name string, id fsm.ID) (bool, error) {
		if name >= destroyedName(before) {
			return false, nil
		}
		o, err := findObject(c, a.ID, kms.FormatID(id))
		if err != nil {
			m.stuck[id] = err
		} else if m.stuck[id] == nil && o.isDestroyed() && o.Content.Destroyed.At < before {
			command.Delete = append(command.Delete, o.AsRead()...)
		}
		return len(command.Delete) < m.limit, m.ctx.Err()
	})
}

// move plans to encrypt objects again. Adapters can share a root key, so it may move theirs too.
func (m *maintenance) move(c *kms.Call, a *adapter, command *fsm.ChangeVaults) error {
	key, err := c.RootKey(kms.FormatID(a.RootKey), fsm.KeyActive, fsm.KeyDeactivated)
	if errors.Is(err, kms.ErrKeyState) { // nothing may use a disabled key
		return nil
	}
	if err != nil {
		return err
	}
	view, size := c.View().Clone(), 0
	defer view.Close()
	return view.ObjectsBelow(key.ID, key.CurrentVersion().Number, func(id fsm.ID) (bool, error) {
		if m.stuck[id] != nil {
			return true, nil
		}
		if moved, err := reseal(c, key, id); err != nil {
			m.stuck[id] = err
		} else {
			command.Put, size = append(command.Put, moved), size+len(moved.Body)
		}
		return len(command.Put) < m.limit && size < maxMovedBytes, m.ctx.Err()
	})
}

// reseal returns the record of an object under the current version of its root key.
func reseal(c *kms.Call, key fsm.Key, id fsm.ID) (fsm.VaultRecord, error) {
	r, err := objectKind.Load(c, id)
	if err != nil {
		return fsm.VaultRecord{}, err
	}
	current, o := key.CurrentVersion().Number, &object{Record: r}
	err = c.WithRootKey(key, current, func(_ *cryptounit.Unit, to cryptounit.KeyBlob) error {
		sealed, err := o.withValue(c, func(unit *cryptounit.Unit, from cryptounit.SealedObject) ([]byte, error) {
			return unit.ResealObject(from, to)
		})
		if err == nil {
			r.KeyVersion, r.RootVersion, r.Content.Sealed = current, key.CurrentVersion().ID, sealed
		}
		return err
	})
	return r.Next(), err
}
