package kmip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/ttlv"
	"tumbler/kms"
	"tumbler/label"
)

// This file has what people can do with the objects of an adapter. No call returns a value.

// Object describes an object.
type Object struct {
	ID                          fsm.ID
	Type                        ObjectType
	State                       State
	Name                        string // the first one, as a client gave it; "": none
	Created, Updated, Destroyed Change
	RestoreUntil                time.Time // zero unless the object is destroyed
}

func (o *object) summary(now time.Time) Object {
	out := Object{
		ID: o.ID, Type: o.objectType(), State: o.state(now), Name: o.attributes.value(nameName).Field(ttlv.NameValue).Text(),
		Created: o.Content.Created, Updated: o.Content.Updated, Destroyed: o.Content.Destroyed,
	}
	if o.isDestroyed() {
		out.RestoreUntil = o.Content.Destroyed.At.Time().Add(RestoreTime)
	}
	return out
}

// ObjectQuery selects objects.
type ObjectQuery struct {
	Page
	States    []State // nil: all
	Name      string  // "": any. It finds no destroyed object
	WithTotal bool    // count all pages. Unless wantsWholeGroups is true, that reads all objects
}

// Objects returns a page of an adapter's objects: the newest first, and then the destroyed ones in
// the order of their destruction.
func (s Service) Objects(ctx context.Context, caller kms.Caller, adapterName string, q ObjectQuery) (out []Object, total int, err error) {
	isCounted := q.WithTotal && q.Name == "" && q.wantsWholeGroups()
	q.WithTotal = q.WithTotal && !isCounted
	err = s.inAdapter(ctx, caller, kms.ActionListKMIPObjects, adapterName, func(c *kms.Call, a *adapter) error {
		ids, err := selectObjects(ctx, c, a.ID, q)
		if out, total = nil, len(ids); isCounted && err == nil {
			total, err = q.countGroups(c.View(), a.ID)
		}
		if err != nil {
			return err
		}
		found, err := loadPage(c, objectKind, ids, q.Page)
		for _, r := range found {
			o, err := toObject(r)
			if err != nil {
				return err
			}
			out = append(out, o.summary(c.Now()))
		}
		return err
	})
	return out, total, err
}

// selectObjects returns the ids of the objects up to the end of the page, or of all pages. It reads
// records only if the index cannot tell their states apart.
func selectObjects(ctx context.Context, c *kms.Call, adapter fsm.ID, q ObjectQuery) (ids []fsm.ID, err error) {
	visitor := func(possible []State) func(fsm.ID) (bool, error) {
		wantsAll, wantsAny := q.wantsAll(possible), q.wantsAny(possible)
		return func(id fsm.ID) (bool, error) {
			if !wantsAny || !q.WithTotal && len(ids) >= q.Offset && !q.contains(len(ids)) {
				return false, nil
			}
			if !wantsAll {
				if state, err := peekState(c, id); err != nil || !q.wants(state) {
					return true, cmp.Or(err, fair.Yield(ctx))
				}
			}
			ids = append(ids, id)
			return true, nil
		}
	}
	live, destroyed := visitor(liveStates), visitor(destroyedStates)
	if q.Name != "" {
		err = c.View().RecordsWithTerms(adapter, []fsm.Term{termOfName(q.Name)}, live)
		return ids, err
	}
	if err = eachLiveObject(c.View(), adapter, live); err == nil {
		err = c.View().RecordsFrom(fsm.KindKMIPObject, adapter, destroyedMark, func(_ string, id fsm.ID) (bool, error) { return destroyed(id) })
	}
	return ids, err
}

func peekState(c *kms.Call, id fsm.ID) (State, error) {
	stored, err := c.View().VaultRecord(id)
	if err != nil {
		return 0, err
	}
	o, err := peek(stored)
	if err != nil {
		return 0, err
	}
	return o.state(c.Now()), nil
}

// maxKeyName limits the name of a key that CreateKey makes, in bytes.
const maxKeyName = 256

// CreateKey creates an active AES key of 256 bits, for clients that cannot create their own. They
// may find it by its name, so it returns ErrNotUnique if another object has that name.
func (s Service) CreateKey(ctx context.Context, caller kms.Caller, adapterName, name string) (out Object, err error) {
	err = s.inAdapter(ctx, caller, kms.ActionCreateKMIPKey, adapterName, func(begun *kms.Call, a *adapter) error {
		if err := label.Check(name); err != nil || len(name) > maxKeyName {
			return kms.ErrInvalidField.WithDetail("name: %v", cmp.Or(err, fmt.Errorf("want at most %d bytes", maxKeyName)))
		}
		const plainText uint32 = 1
		c := &call{Call: begun, Request: Request{Room: math.MaxInt32, Placeholder: new(string)}, member: member{adapter: a}}
		var all attributes
		all.add(nameName, ttlv.Structure(ttlv.AttributeValue, ttlv.Text(ttlv.NameValue, name), ttlv.Enum(ttlv.NameType, plainText)))
		id := idOfRequest(begun, caller, "key", kms.FormatID(a.ID), name)
		err := begun.View().RecordsWithTerms(a.ID, all.terms(), func(other fsm.ID) (bool, error) {
			if other != id {
				return false, ErrNotUnique.WithDetail("object %s has the name %q already", kms.FormatID(other), name)
			}
			return true, nil
		})
		o, missing := findObject(begun, a.ID, kms.FormatID(id))
		if err = cmp.Or(err, missing); errors.Is(err, ErrNotFound) {
			all.add(nameAlgorithm, ttlv.Enum(ttlv.AttributeValue, algorithmAES))
			all.add(nameLength, ttlv.Integer(ttlv.AttributeValue, 256))
			all.add(nameActivationDate, dateOf(c.change().At))
			o = c.newObject(TypeSymmetric, all, keyShape(TypeSymmetric, formatRaw, all), false)
			o.ID = id
			err = c.generate(o)
		}
		if err == nil {
			out = o.summary(c.Now())
		}
		return err
	})
	return out, err
}

// withObject is like inAdapter, for a call about one object.
func (s Service) withObject(ctx context.Context, caller kms.Caller, action kms.Action, adapterName, id, detail string, step func(*kms.Call, *object) error) error {
	return s.inAdapter(ctx, caller, action, adapterName, func(c *kms.Call, a *adapter) error {
		o, err := findObject(c, a.ID, id)
		if err == nil {
			err = c.Audit(o.ID, o.describe()+" of adapter "+a.Name+detail)
		}
		if err != nil {
			return err
		}
		return step(c, o)
	})
}

// Object returns one object.
func (s Service) Object(ctx context.Context, caller kms.Caller, adapterName, id string) (out Object, err error) {
	err = s.withObject(ctx, caller, kms.ActionReadKMIP, adapterName, id, "", func(c *kms.Call, o *object) error {
		out = o.summary(c.Now())
		return nil
	})
	return out, err
}

// DeleteObject deletes an object for good. Without force it returns ErrInUse unless the object was
// revoked or destroyed.
func (s Service) DeleteObject(ctx context.Context, caller kms.Caller, adapterName, id string, force bool) error {
	return s.withObject(ctx, caller, kms.ActionDeleteKMIPObject, adapterName, id, withForce(force), func(c *kms.Call, o *object) error {
		if err := checkUnused(o.ID, o.state(c.Now())); err != nil && !force {
			return err
		}
		command := changeByCaller(c).command()
		command.Delete = o.AsRead()
		return c.Propose(command)
	})
}

// RestoreObject undoes a client's Destroy. A client must revoke an active object before it can
// destroy it. With activate, that is undone too, unless the object is compromised. If there is
// nothing to undo, it changes nothing.
func (s Service) RestoreObject(ctx context.Context, caller kms.Caller, adapterName, id string, activate bool) (out Object, err error) {
	detail, undone := "", []string{nameDestroyDate}
	if activate {
		detail, undone = ", as active", append(undone, nameDeactivationDate, nameRevocationReason)
	}
	err = s.withObject(ctx, caller, kms.ActionRestoreKMIPObject, adapterName, id, detail, func(c *kms.Call, o *object) error {
		if activate && o.attributes.has(nameCompromiseDate) {
			return ErrDenied.WithDetail("object %s is compromised, and cannot become active: restore it without activating it", o.id())
		}
		if out = o.summary(c.Now()); !o.isDestroyed() && (!activate || out.State == Active) {
			return nil
		}
		by := changeByCaller(c)
		o.Content.Destroyed = Change{}
		o.attributes = slices.DeleteFunc(o.attributes, func(a attribute) bool { return slices.Contains(undone, a.name) })
		if activate && !o.hasReached(nameActivationDate, c.Now()) {
			o.attributes.set(nameActivationDate, dateOf(by.At))
		}
		o.noteChange(by)
		command := by.command()
		command.Put, out = []fsm.VaultRecord{o.Next()}, o.summary(c.Now())
		return c.Propose(command)
	})
	return out, err
}
