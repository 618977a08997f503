package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
	"unicode/utf8"

	"tumbler/fsm"
	"tumbler/internal/retry"
	"tumbler/kms"
	"tumbler/label"
)

// Request describes a change. In its fields, nil means "no change", or the default for something
// new. Each action reads only the fields of its own kind. Approvals store requests, so the fields
// have numbers.
type Request struct {
	Action kms.Action `cbor:"1,keyasint"`
	// ID is the id of what is changed. For a new keystore, template or key it is that of the vault.
	// A new vault needs none.
	ID string `cbor:"2,keyasint"`
	// ETag is Entry.ETag of what is changed, or * for any edition. Something new, a sync of a
	// vault, and an approval need none.
	ETag string `cbor:"3,keyasint,omitempty"`

	Name        *string `cbor:"4,keyasint,omitempty"` // for a key, its label
	Description *string `cbor:"5,keyasint,omitempty"`

	Vault    VaultFields    `cbor:"6,keyasint,omitzero"`
	Keystore KeystoreFields `cbor:"7,keyasint,omitzero"`
	Template TemplateFields `cbor:"8,keyasint,omitzero"`
	Key      KeyFields      `cbor:"9,keyasint,omitzero"`

	DryRun bool `cbor:"-"` // check everything, and return what would be the result, but change nothing
	NoWait bool `cbor:"-"` // answer without waiting for the keystores
}

// Result has what a change has made or changed. One field is set, or none if it was deleted.
type Result struct {
	Vault    *Vault
	Keystore *Keystore // also after a deletion, while the keystore is still closing
	Template *Template
	Key      *Key
	Approval *Approval // with ErrNeedsApproval
}

// plan is a change that is checked and authorized, but not yet made.
type plan struct {
	changes
	vault   *Vault
	subject entity // what the change is about, as it will be
	summary string // what changes, for the audit log and for those who approve it
}

// planner checks a request, and returns what must be stored for it.
type planner func(*call, Request) (*plan, error)

func plannerOf(action kms.Action) planner {
	return map[kms.Action]planner{
		kms.ActionCreateVault: createVault, kms.ActionUpdateVault: edit(updateVault), kms.ActionDeleteVault: deleteVault, kms.ActionSyncVault: syncVault,

		kms.ActionCreateKeystore: create(MaxKeystores, updateKeystore), kms.ActionUpdateKeystore: edit(updateKeystore), kms.ActionDeleteKeystore: deleteKeystore,

		kms.ActionCreateTemplate: create(MaxTemplates, updateTemplate), kms.ActionUpdateTemplate: edit(updateTemplate), kms.ActionDeleteTemplate: remove(checkTemplateIsUnused),
		kms.ActionArchiveTemplate: edit(setArchived(true)), kms.ActionUnarchiveTemplate: edit(setArchived(false)), kms.ActionExposeTemplate: edit(exposeTemplate),

		kms.ActionCreateManagedKey: create(MaxKeys, createKey), kms.ActionUpdateManagedKey: edit(updateKey), kms.ActionDeleteManagedKey: remove(checkKeyIsGone),
		kms.ActionActivateManagedKey: edit(activateKey), kms.ActionDeactivateManagedKey: edit(deactivateKey), kms.ActionDestroyManagedKey: edit(destroyKey),
		kms.ActionRotateManagedKey: edit(rotateKey), kms.ActionAlignManagedKey: edit(alignKey), kms.ActionSyncManagedKey: syncKey,

		kms.ActionApprove: approve, kms.ActionReject: reject,
	}[action]
}

// Change makes the change that a request describes. If that gives the keystores work, Change waits
// for their first answers, for at most Config.Wait. So it can succeed although a keystore is not
// in sync: Key.Copies says that.
//
// In a vault with dual control, every change but a sync is only stored. Change then returns
// ErrNeedsApproval, and Result.Approval.
func (s *Service) Change(ctx context.Context, caller kms.Caller, r Request) (Result, error) {
	c, err := s.begin(ctx, caller, r.Action, r.ID)
	if err != nil {
		return Result{}, err
	}
	defer c.End()
	var p *plan
	var result Result
	err = c.Retry(func() (err error) {
		if p, err = c.plan(r); err != nil {
			return err
		}
		// The result is made first, since a call must not fail after it has made its change.
		if result, err = c.resultOf(p); err != nil {
			return err
		}
		if r.DryRun {
			return c.Audit(p.subject.entry().ID, "dry run: "+p.summary)
		}
		if err := c.Audit(p.subject.entry().ID, p.summary); err != nil {
			return err
		}
		return c.commit(p.changes)
	})
	switch {
	case err != nil:
		return Result{}, err
	case r.DryRun:
		return result, nil
	case result.Approval != nil:
		return result, ErrNeedsApproval.WithDetail("the vault %q has dual control, so the change waits as approval %s", p.vault.Name, kms.FormatID(result.Approval.ID))
	}
	c.End() // an open view keeps deleted data on the disk
	select {
	case s.wake <- struct{}{}:
	default:
	}
	if !r.NoWait {
		s.waitForKeystores(ctx, &result)
	}
	return result, nil
}

// withoutApproval has the actions that never wait for a second user. A sync only does what was
// approved before.
var withoutApproval = map[kms.Action]bool{
	kms.ActionCreateVault: true, kms.ActionSyncVault: true, kms.ActionSyncManagedKey: true, kms.ActionApprove: true, kms.ActionReject: true,
}

// plan returns what must be stored for a request: the change itself, or its approval.
func (c *call) plan(r Request) (*plan, error) {
	makePlan := plannerOf(r.Action)
	if makePlan == nil {
		return nil, kms.ErrInvalidField.WithDetail("%.40q is not a change of a vault", r.Action)
	}
	p, err := makePlan(c, r)
	if err == nil && p.vault.DualControl && !withoutApproval[r.Action] && !r.DryRun {
		return c.askForApproval(r, p)
	}
	return p, err
}

// newPlan returns an empty plan for a change of subject. It returns an error unless the caller may
// do the action in its vault.
func (c *call) newPlan(action kms.Action, subject entity) (*plan, error) {
	e := subject.entry()
	if err := c.Authorize(action, e.Vault); err != nil {
		return nil, err
	}
	vault, err := load[Vault](c, e.Vault)
	if err != nil {
		return nil, err
	}
	// The plan expects the vault as it is, since somebody may switch its dual control on at the
	// same time.
	return &plan{changes: changes{expect: []entity{vault}}, vault: vault, subject: subject}, nil
}

// planFor returns the record that a request changes, and an empty plan for it. It returns an error
// unless the record has the edition that the request names.
func planFor[T any, P pointerTo[T]](c *call, r Request) (P, *plan, error) {
	subject, err := loadVisible[T, P](c, r.ID)
	if err != nil {
		return nil, nil, err
	}
	p, err := c.newPlan(r.Action, subject)
	switch e := subject.entry(); {
	case err != nil:
	case r.ETag == "":
		err = ErrETagMissing.WithDetail("the request does not say which edition of the %s it changes", kindNames[kindOf(subject)])
	case r.ETag != "*" && r.ETag != e.ETag():
		err = ErrETagMismatch.WithDetail("the %s %q was changed meanwhile: its ETag is %s now", kindNames[kindOf(subject)], e.Name, e.ETag())
	default:
		p.summary = p.nameOfSubject()
	}
	return subject, p, err
}

func (p *plan) nameOfSubject() string {
	text := fmt.Sprintf("%s %q", kindNames[kindOf(p.subject)], p.subject.entry().Name)
	if kindOf(p.subject) != fsm.KindVault {
		text += fmt.Sprintf(" in vault %q", p.vault.Name)
	}
	return text
}

// note adds to the summary of the plan.
func (p *plan) note(format string, args ...any) { p.summary += ", " + fmt.Sprintf(format, args...) }

// edit returns the planner that calls change with an existing record, and stores the record
// afterwards.
func edit[T any, P pointerTo[T]](change func(*call, Request, P, *plan) error) planner {
	return func(c *call, r Request) (*plan, error) {
		subject, p, err := planFor[T, P](c, r)
		if err == nil {
			err = change(c, r, subject, p)
		}
		if err != nil {
			return nil, err
		}
		subject.entry().edited(c.change())
		p.put = []entity{subject}
		return p, nil
	}
}

// create returns the planner that calls fill with a new record in the vault of the request, and
// stores the record afterwards. A vault has at most limit of them.
func create[T any, P pointerTo[T]](limit int, fill func(*call, Request, P, *plan) error) planner {
	return func(c *call, r Request) (*plan, error) {
		vault, err := loadVisible[Vault](c, r.ID)
		if err != nil {
			return nil, err
		}
		subject := P(new(T))
		*subject.entry() = Entry{ID: kms.NewID(), Vault: vault.ID}
		p, err := c.newPlan(r.Action, subject)
		if err == nil {
			err = c.checkLimit(kindOf(subject), vault.ID, limit)
		}
		if err == nil {
			err = fill(c, r, subject, p)
		}
		if err != nil {
			return nil, err
		}
		subject.entry().edited(c.change())
		p.put, p.summary = []entity{subject}, p.nameOfSubject()+p.summary
		return p, nil
	}
}

// remove returns the planner that deletes a record if check allows that.
func remove[T any, P pointerTo[T]](check func(*call, P) error) planner {
	return func(c *call, r Request) (*plan, error) {
		subject, p, err := planFor[T, P](c, r)
		if err != nil {
			return nil, err
		}
		p.remove = []entity{subject}
		return p, check(c, subject)
	}
}

func (c *call) checkLimit(kind fsm.RecordKind, vault fsm.ID, limit int) error {
	count, err := c.count(vault, kind)
	if count >= limit {
		return ErrTooMany.WithDetail("there are %d of the kind %q already, and there cannot be more", count, kindNames[kind])
	}
	return err
}

// setNames gives the subject of a plan the name and the description that the request has. A new
// record needs a name.
func (c *call) setNames(r Request, p *plan) error {
	e, kind := p.subject.entry(), kindOf(p.subject)
	if r.Description != nil {
		e.Description = *r.Description
		if err := checkText("description", e.Description, 0, 200, label.CheckText); err != nil {
			return err
		}
		p.note("description %q", e.Description)
	}
	name := *cmp.Or(r.Name, &e.Name)
	if name == e.Name && e.revision != 0 {
		return nil
	}
	if err := checkText("name", name, 1, 100, label.Check); err != nil {
		return err
	}
	if _, isID := kms.ParseID(name); isID {
		return kms.ErrInvalidField.WithDetail("name: %q looks like an id; choose another name", name)
	}
	within := e.Vault
	if kind == fsm.KindVault {
		within = fsm.ID{}
	}
	if _, err := c.View().VaultRecordByName(kind, within, name); !errors.Is(err, fsm.ErrNotFound) {
		return cmp.Or(err, error(ErrNameTaken.WithDetail("another %s has the name %q", kindNames[kind], name)))
	}
	if e.Name = name; e.revision != 0 {
		p.note("new name %q", name)
	}
	return nil
}

// checkText returns an error unless text has least to most characters, and passes check unless it
// is empty.
func checkText(field, text string, least, most int, check func(string) error) error {
	if n := utf8.RuneCountInString(text); n < least || n > most {
		return kms.ErrInvalidField.WithDetail("%s: %d characters; want %d to %d", field, n, least, most)
	}
	if err := check(text); err != nil && text != "" {
		return kms.ErrInvalidField.WithDetail("%s: %v", field, err)
	}
	return nil
}

// assign stores the value of a field of a request, if it has one.
func assign[T any](field, value *T) { *field = *cmp.Or(value, field) }

// resultOf returns what a plan will have made or changed.
func (c *call) resultOf(p *plan) (result Result, err error) {
	if len(p.put) == 0 {
		return result, nil
	}
	p.subject.entry().VaultName = p.vault.Name
	switch subject := p.subject.(type) {
	case *Vault:
		result.Vault, err = subject, c.completeVault(subject)
	case *Keystore:
		result.Keystore = subject
	case *Template:
		result.Template, err = subject, c.completeTemplate(subject)
	case *Key:
		result.Key, err = subject, c.completeKeys(p.vault, subject)
	case *Approval:
		result.Approval, subject.IsByCaller = subject, true
	}
	return result, err
}

// waitInterval is how often a call that waits for the keystores looks at the state.
const waitInterval = 10 * time.Millisecond

// waitForKeystores waits until the keystores have had their first turn after a change, and updates
// the result. If anything fails, the result stays as it is.
func (s *Service) waitForKeystores(ctx context.Context, result *Result) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.Wait)
	defer cancel()
	var asked, revision uint64 // of the key, as the change has stored it
	if k := result.Key; k != nil && k.Tried < k.Asked {
		asked, revision = k.Asked, k.revision+1
	}
	isDone := func(c *call) (bool, error) {
		if k := result.Keystore; k != nil && k.Closing != "" {
			_, err := load[Keystore](c, k.ID)
			if errors.Is(err, ErrNotFound) {
				result.Keystore = nil
			}
			return result.Keystore == nil, nil
		}
		if asked == 0 {
			return true, nil
		}
		key, err := load[Key](c, result.Key.ID)
		if err != nil || key.revision == revision {
			return false, err
		}
		vault, err := load[Vault](c, key.Vault)
		if err == nil {
			err = c.completeKeys(vault, key)
		}
		if err == nil {
			result.Key, revision = key, key.revision // also if one keystore still needs time
		}
		return key.Tried >= asked, err
	}
	backoff := retry.Backoff{First: waitInterval, Longest: 10 * waitInterval, Step: waitInterval / 2}
	for done, tries := false, 1; ; tries++ {
		err := s.own(ctx, true, func(c *call) (err error) {
			done, err = isDone(c)
			return err
		})
		if done || err != nil {
			return
		}
		if !retry.Sleep(ctx, backoff.Pause(tries)) {
			return
		}
	}
}
