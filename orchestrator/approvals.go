package orchestrator

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
)

// ApprovalLifetime is how long a change waits for its approval.
const ApprovalLifetime = 7 * 24 * time.Hour

// Approval is a change that one user has asked for in a vault with dual control, and that another
// user must approve. Both need the role for the change.
type Approval struct {
	Entry
	Request Request  `cbor:"10,keyasint"` // without credentials
	Summary string   `cbor:"11,keyasint"` // what the request changes, for people
	By      kms.User `cbor:"12,keyasint"`
	Expires fsm.Time `cbor:"13,keyasint"`
	// SealedCredentials has the credentials of the request, if it has any.
	SealedCredentials []byte `cbor:"14,keyasint,omitempty"`

	IsByCaller bool `cbor:"-"` // the caller has asked for it, and so cannot approve it
}

func (a *Approval) describe() (fsm.RecordKind, []fsm.ID, fsm.Time) {
	return fsm.KindApproval, nil, a.Expires
}

// askForApproval returns the plan that stores a request in place of making its change. change is
// the plan of that change.
func (c *call) askForApproval(r Request, change *plan) (_ *plan, err error) {
	vault, id := change.vault, kms.NewID()
	if err := cmp.Or(c.checkLimit(fsm.KindApproval, vault.ID, MaxApprovals), c.checkOwnApprovals(vault)); err != nil {
		return nil, err
	}
	if subject := change.subject.entry(); subject.revision != 0 { // the approval is for the edition that the caller has seen
		seen := *subject
		if len(change.put) > 0 {
			seen.Edition-- // the plan has counted its own change already
		}
		r.ETag = seen.ETag()
	}
	a := &Approval{Entry: Entry{ID: id, Vault: vault.ID, Name: kms.FormatID(id)}, Request: r, Summary: change.summary, By: c.User()}
	a.edited(c.change())
	a.Expires = a.Created.At + fsm.Time(ApprovalLifetime)
	if credentials := r.Keystore.Credentials; credentials != nil {
		a.Request.Keystore.Credentials = nil
		a.SealedCredentials, err = c.seal(&a.Entry, *credentials)
	}
	return &plan{changes{put: []entity{a}, expect: []entity{vault}}, vault, a, "asks for approval: " + a.Summary}, err
}

// checkOwnApprovals returns ErrTooMany if the caller has asked for MaxOwnApprovals changes that
// still wait.
func (c *call) checkOwnApprovals(vault *Vault) error {
	all, err := loadIn[Approval](c, vault.ID)
	if own := slices.DeleteFunc(all, func(a *Approval) bool { return !c.IsCaller(a.By) }); len(own) >= MaxOwnApprovals {
		return ErrTooMany.WithDetail("%d of your changes wait for approval already: reject some of them", len(own))
	}
	return err
}

// approve lets a second user approve a waiting change. The plan that it returns makes the change,
// and deletes the Approval record in which the change has waited.
func approve(c *call, r Request) (*plan, error) {
	a, err := loadVisible[Approval](c, r.ID)
	if err != nil {
		return nil, err
	}
	if err := c.Authorize(a.Request.Action, a.Vault); err != nil {
		return nil, err
	}
	switch allowed, err := c.StillAllows(a.By, a.Request.Action, a.Vault); {
	case err != nil:
		return nil, err
	case c.IsCaller(a.By):
		return nil, kms.ErrAuthorizationsNotMet.WithDetail("you have asked for this change, so another user must approve it")
	case !allowed || c.now() >= a.Expires:
		return nil, ErrState.WithDetail("the approval has expired, or %q no longer has the role for it; reject it, and ask again", a.By.Name)
	}
	if a.SealedCredentials != nil {
		var credentials keystore.Credentials
		if credentials, err = c.unseal(a.Entry, a.SealedCredentials); err != nil {
			return nil, err
		}
		a.Request.Keystore.Credentials = &credentials
	}
	c.asker = &a.By
	p, err := plannerOf(a.Request.Action)(c, a.Request)
	if errors.Is(err, ErrETagMismatch) {
		return nil, ErrState.WithDetail("the approval is out of date, since another change came first; reject it, and let %q ask again", a.By.Name)
	}
	if err != nil {
		return nil, err
	}
	if p.summary != a.Summary { // for instance, the template of a new key selects other keystores now
		return nil, ErrState.WithDetail("the change would no longer do what its summary says; reject it, and ask again. It would do this: %s", p.summary)
	}
	if !slices.ContainsFunc(p.remove, func(r entity) bool { return r.entry().ID == a.ID }) { // the deletion of a vault has it already
		p.remove = append(p.remove, a)
	}
	p.summary = string(a.Request.Action) + " that API key " + kms.FormatID(a.By.APIKey) + " has asked for: " + p.summary
	return p, nil
}

// requireDeployer returns an error unless the caller has the role KeyDeployer, besides the role for
// the action. For an approval both users need it.
func (c *call) requireDeployer(vault fsm.ID, reason string) error {
	if !c.Allows(kms.ActionDestroyManagedKey, vault) {
		return kms.ErrForbidden.WithDetail("%s, so you also need the role %s", reason, kms.RoleKeyDeployer)
	}
	if c.asker == nil {
		return nil
	}
	return c.checkAsker(c.StillAllows(*c.asker, kms.ActionDestroyManagedKey, vault))
}

// requireWriter is like requireDeployer, for the role Writer in a key ring.
func (c *call) requireWriter(keyRing string) error {
	if err := c.AuthorizeImports(keyRing); err != nil || c.asker == nil {
		return err
	}
	return c.checkAsker(c.StillAllowsImports(*c.asker, keyRing))
}

func (c *call) checkAsker(isAllowed bool, err error) error {
	if err != nil || isAllowed {
		return err
	}
	return ErrState.WithDetail("%q no longer has every role that the change needs; reject it, and ask again", c.asker.Name)
}

// reject deletes an approval. The user who has asked for it may do that too.
func reject(c *call, r Request) (*plan, error) {
	a, err := loadVisible[Approval](c, r.ID)
	if err != nil {
		return nil, err
	}
	p, err := c.newPlan(a.Request.Action, a)
	if err != nil {
		return nil, err
	}
	p.remove, p.summary = []entity{a}, string(a.Request.Action)+": "+a.Summary
	return p, nil
}
