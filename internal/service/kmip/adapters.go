package kmip

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"regexp"
	"unicode/utf8"

	"tumbler/fsm"
	"tumbler/internal/service/record"
	"tumbler/kms"
	"tumbler/label"
)

// Limits of the published interface.
const (
	MaxAdapters       = 200
	maxDescription    = 240 // characters
	maxDeletedAtOnce  = 500 // records in one command
	namePatternInText = "2 to 40 letters, digits, dots, hyphens and underscores"
)

var namePattern = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9_.-]{1,39}$`)

// checkName accepts the empty name, for which the caller chooses one.
func checkName(name string) error {
	if _, isID := kms.ParseID(name); isID || name != "" && !namePattern.MatchString(name) {
		return kms.ErrInvalidField.WithDetail("name: %.64q; want %s, which begin with no dot or hyphen, and are no UUID", name, namePatternInText)
	}
	return nil
}

func nameFor(prefix string, id fsm.ID) string { return prefix + hex.EncodeToString(id[:6]) }

type adapterBody struct {
	Description string `cbor:"1,keyasint,omitempty"`
	Created     Change `cbor:"2,keyasint"`
}

type adapter = record.Record[adapterBody]

// Adapter describes an adapter.
type Adapter struct {
	ID, RootKey       fsm.ID
	Name, Description string
	Created           Change
	Objects           fsm.ObjectCounts
	RootKeyName       string // the caller may have no role for that key
	RootKeyProblem    string // Disabled, Expired or Damaged; "": the root key is active
}

func describeAdapter(c *kms.Call, a *adapter) (out Adapter, err error) {
	out = Adapter{ID: a.ID, RootKey: a.RootKey, Name: a.Name, Description: a.Content.Description, Created: a.Content.Created}
	switch key, err := c.RootKey(kms.FormatID(a.RootKey), kms.Active, kms.Suspended, kms.Deactivated); {
	case errors.Is(err, kms.ErrRecordNotAuthentic): // one damaged key must not hide the other adapters
		out.RootKeyProblem = "Damaged"
	case err != nil:
		return out, err
	default:
		out.RootKeyName = key.Metadata.Name
		out.RootKeyProblem = map[kms.State]string{kms.Suspended: "Disabled", kms.Deactivated: "Expired"}[key.StateAt(fsm.TimeOf(c.Now()))]
	}
	out.Objects, err = c.View().ObjectCounts(a.ID)
	return out, err
}

// run authorizes a call with an API key, and calls step until no other call has interfered.
func (s Service) run(ctx context.Context, caller kms.Caller, action kms.Action, target string, step func(*kms.Call) error) error {
	c, err := s.kms.Begin(ctx, caller, action, target)
	if err != nil {
		return err
	}
	defer c.End()
	return c.Retry(func() error { return step(c) })
}

// inAdapter is like run, for a call about the adapter with this id or name.
func (s Service) inAdapter(ctx context.Context, caller kms.Caller, action kms.Action, idOrName string, step func(*kms.Call, *adapter) error) error {
	return s.run(ctx, caller, action, idOrName, func(c *kms.Call) error {
		a, err := find(c, adapterKind, fsm.ID{}, idOrName)
		if err == nil {
			err = c.Audit(a.ID, "adapter "+a.Name)
		}
		if err != nil {
			return err
		}
		return step(c, a)
	})
}

// NewAdapter describes an adapter to create.
type NewAdapter struct {
	Name        string // "": any
	Description string
	RootKey     string // id or alias of an active root key
}

func (want NewAdapter) check() error {
	if n := utf8.RuneCountInString(want.Description); n > maxDescription {
		return kms.ErrInvalidField.WithDetail("description: %d characters; want at most %d", n, maxDescription)
	}
	if err := label.CheckText(want.Description); err != nil && want.Description != "" {
		return kms.ErrInvalidField.WithDetail("description: %v", err)
	}
	if want.RootKey == "" {
		return kms.ErrInvalidField.WithDetail("profile_data.crk_id: give the id of the root key that is to encrypt the objects")
	}
	return checkName(want.Name)
}

// idOfRequest returns the id for what a request creates. If the request is sent again with its
// correlation id, that exists already.
func idOfRequest(c *kms.Call, caller kms.Caller, content ...string) fsm.ID {
	return idOf(fmt.Appendf(nil, "%q", append(content, changeByCaller(c).By, cmp.Or(caller.CorrelationID, rand.Text()))))
}

// CreateAdapter creates an adapter. A request that is sent again with its correlation id gets the
// same one.
func (s Service) CreateAdapter(ctx context.Context, caller kms.Caller, want NewAdapter) (out Adapter, err error) {
	err = s.run(ctx, caller, kms.ActionCreateKMIPAdapter, "", func(c *kms.Call) error {
		if err := cmp.Or(c.CheckKMIPLevel(), want.check()); err != nil {
			return err
		}
		id := idOfRequest(c, caller, "adapter", want.Name, want.Description, want.RootKey)
		a, err := adapterKind.Load(c, id)
		if errors.Is(err, record.ErrNotFound) {
			name := cmp.Or(want.Name, nameFor("kmip_adapter_", id))
			a = adapterKind.New(id, fsm.ID{}, name, adapterBody{want.Description, changeByCaller(c)})
			err = createAdapter(c, a, want.RootKey)
		}
		if err == nil {
			out, err = describeAdapter(c, a)
		}
		return err
	})
	return out, err
}

func createAdapter(c *kms.Call, a *adapter, rootKey string) error {
	key, err := c.RootKey(rootKey, fsm.KeyActive)
	if err != nil {
		return err
	}
	a.RootKey = key.ID
	if err := c.Audit(a.ID, fmt.Sprintf("adapter %s, under root key %s", a.Name, kms.FormatID(key.ID))); err != nil {
		return err
	}
	all, err := c.View().VaultRecords(fsm.KindKMIPAdapter, fsm.ID{})
	if err == nil && len(all) >= MaxAdapters {
		err = ErrTooMany.WithDetail("the instance has %d KMIP adapters, and cannot have more", len(all))
	}
	if err != nil {
		return err
	}
	command := a.Content.Created.command()
	command.Put = []fsm.VaultRecord{a.Next()}
	if err = c.Propose(command); errors.Is(err, fsm.ErrNameTaken) {
		return ErrNotUnique.WithDetail("another KMIP adapter has the name %q", a.Name)
	}
	return err
}

// Adapters returns a page of the adapters, by name, and how many there are. With the id of a root
// key it returns only the adapters of that key, by id.
func (s Service) Adapters(ctx context.Context, caller kms.Caller, rootKey fsm.ID, page Page) (out []Adapter, total int, err error) {
	err = s.run(ctx, caller, kms.ActionReadKMIP, "", func(c *kms.Call) error {
		ids, err := c.View().VaultRecords(fsm.KindKMIPAdapter, fsm.ID{})
		if rootKey != (fsm.ID{}) {
			ids, err = c.View().AdaptersOf(rootKey)
		}
		if err != nil {
			return err
		}
		found, err := loadPage(c, adapterKind, ids, page)
		out, total = make([]Adapter, len(found)), len(ids)
		for i := 0; i < len(found) && err == nil; i++ {
			out[i], err = describeAdapter(c, found[i])
		}
		return err
	})
	return out, total, err
}

// Adapter returns the adapter with this id or name.
func (s Service) Adapter(ctx context.Context, caller kms.Caller, idOrName string) (out Adapter, err error) {
	err = s.inAdapter(ctx, caller, kms.ActionReadKMIP, idOrName, func(c *kms.Call, a *adapter) (err error) {
		out, err = describeAdapter(c, a)
		return err
	})
	return out, err
}

// DeleteAdapter deletes an adapter with its certificates and objects, for good. Without force it
// returns ErrInUse unless all objects were revoked or destroyed. If it is interrupted, calling it
// again deletes the rest.
func (s Service) DeleteAdapter(ctx context.Context, caller kms.Caller, idOrName string, force bool) error {
	d := &deletion{ctx: ctx, force: force}
	err := s.inAdapter(ctx, caller, kms.ActionDeleteKMIPAdapter, idOrName, d.run)
	if d.deleted > 0 && errors.Is(err, kms.ErrUnavailable) {
		return kms.ErrOutcomeUnknown.WithDetail("%d certificates and objects were deleted, and the adapter has more", d.deleted).WithCause(err)
	}
	return err
}

func withForce(force bool) string {
	if force {
		return ", with force"
	}
	return ""
}

// deletion is one call of DeleteAdapter.
type deletion struct {
	ctx     context.Context
	force   bool
	deleted int
}

// run deletes the certificates first, which stops the clients.
func (d *deletion) run(c *kms.Call, a *adapter) error {
	counts, err := c.View().ObjectCounts(a.ID)
	detail := fmt.Sprintf("adapter %s, objects: %d, destroyed objects: %d%s", a.Name, counts.Live, counts.Destroyed, withForce(d.force))
	if err = cmp.Or(err, c.Audit(a.ID, detail)); err == nil && !d.force {
		err = eachLiveObject(c.View(), a.ID, func(id fsm.ID) (bool, error) {
			state, err := peekState(c, id)
			return true, cmp.Or(err, d.ctx.Err(), checkUnused(id, state))
		})
	}
	if err != nil {
		return err
	}
	// The state checks each revision against this view, so it deletes nothing that was changed or
	// made after the check above.
	view := c.View().Clone()
	defer view.Close()
	var records []fsm.RecordRevision
	flush := func() error {
		command := changeByCaller(c).command()
		command.Delete, records = records, nil
		err := c.Propose(command)
		if err == nil {
			d.deleted += len(command.Delete)
		} else if errors.Is(err, fsm.ErrRecordInUse) {
			err = fsm.ErrRecordChanged
		}
		return err
	}
	visit := func(_ string, id fsm.ID) (bool, error) {
		r, err := view.VaultRecord(id)
		if records = append(records, fsm.RecordRevision{ID: id, Revision: r.Revision}); err == nil && len(records) == maxDeletedAtOnce {
			err = flush()
		}
		return true, err
	}
	if err = view.RecordsFrom(fsm.KindKMIPCertificate, a.ID, "", visit); err == nil && d.force && len(records) > 0 {
		err = flush() // alone, so that no client can hold it up by changing an object
	}
	if err == nil {
		err = view.RecordsFrom(fsm.KindKMIPObject, a.ID, "", visit)
	}
	if err != nil {
		return err
	}
	records = append(records, a.AsRead()...)
	return flush()
}
