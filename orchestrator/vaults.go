package orchestrator

import (
	"errors"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/label"
)

// Vault is a group of keystores, templates and keys, with its own key-encryption key. Roles can be
// for a vault.
type Vault struct {
	Entry
	RecoveryKeyLabel string `cbor:"10,keyasint,omitempty"` // a note for people, as in the published service. Tumbler does nothing with it
	DualControl      bool   `cbor:"11,keyasint,omitempty"` // every change needs the approval of a second user

	SyncAsked       fsm.Time     `cbor:"12,keyasint,omitempty"` // when a sync of all keys was last asked for; 0: none is running
	SyncProgress    SyncProgress `cbor:"13,keyasint,omitzero"`
	AllCheckedSince fsm.Time     `cbor:"14,keyasint,omitempty"` // a sync of all keys has tried every key since this time

	Keys, Templates, Keystores, Approvals int `cbor:"-"` // how many the vault has
}

func (v *Vault) describe() (fsm.RecordKind, []fsm.ID, fsm.Time) {
	return fsm.KindVault, nil, v.SyncAsked
}

// VaultFields are the fields of a Request for a vault.
type VaultFields struct {
	RecoveryKeyLabel *string `cbor:"1,keyasint,omitempty"`
	DualControl      *bool   `cbor:"2,keyasint,omitempty"`
}

func createVault(c *call, r Request) (_ *plan, err error) {
	id := kms.NewID()
	vault := &Vault{Entry: Entry{ID: id, Vault: id}}
	p := &plan{changes: changes{put: []entity{vault}}, vault: vault, subject: vault}
	if err := c.checkLimit(fsm.KindVault, fsm.ID{}, MaxVaults); err != nil {
		return nil, err
	}
	if err := updateVault(c, r, vault, p); err != nil {
		return nil, err
	}
	vault.edited(c.change())
	p.summary = p.nameOfSubject() + p.summary
	p.kek, err = c.NewKEK(id, vault.Created)
	return p, err
}

func updateVault(c *call, r Request, v *Vault, p *plan) error {
	assign(&v.RecoveryKeyLabel, r.Vault.RecoveryKeyLabel)
	if assign(&v.DualControl, r.Vault.DualControl); r.Vault.DualControl != nil {
		p.note("dual control: %t", v.DualControl)
	}
	if err := checkText("recovery_key_label", v.RecoveryKeyLabel, 0, 100, label.CheckText); err != nil {
		return err
	}
	return c.setNames(r, p)
}

// completeVault counts what a vault has.
func (c *call) completeVault(v *Vault) error {
	var errs [4]error
	v.VaultName = v.Name
	v.Keys, errs[0] = c.count(v.ID, fsm.KindManagedKey)
	v.Templates, errs[1] = c.count(v.ID, fsm.KindTemplate)
	v.Keystores, errs[2] = c.count(v.ID, fsm.KindKeystore)
	v.Approvals, errs[3] = c.count(v.ID, fsm.KindApproval)
	return errors.Join(errs[:]...)
}

// checkVaultIsEmpty returns ErrInUse unless a vault has nothing but approvals, which are deleted
// with it.
func checkVaultIsEmpty(c *call, v *Vault) error {
	if err := c.completeVault(v); err != nil || v.Keys+v.Templates+v.Keystores == 0 {
		return err
	}
	return ErrInUse.WithDetail("the vault %q is not empty (keys: %d, templates: %d, keystores: %d)", v.Name, v.Keys, v.Templates, v.Keystores)
}

func deleteVault(c *call, r Request) (*plan, error) {
	p, err := remove(checkVaultIsEmpty)(c, r)
	if err != nil {
		return nil, err
	}
	approvals, err := loadIn[Approval](c, p.vault.ID)
	for _, a := range approvals {
		p.remove = append(p.remove, a)
	}
	return p, err
}
