package orchestrator

import (
	"context"
	"math"
	"slices"

	"tumbler/fsm"
	"tumbler/kms"
)

// read is a call that changes nothing. It may run step more than once.
func (s *Service) read(ctx context.Context, caller kms.Caller, action kms.Action, target string, step func(*call) error) error {
	c, err := s.begin(ctx, caller, action, target)
	if err != nil {
		return err
	}
	defer c.End()
	return c.Retry(func() error { return step(c) })
}

// completer fills in the fields of records of one vault that are not stored.
type completer[P entity] func(c *call, vault *Vault, records ...P) error

// each returns the completer that calls complete for each record.
func each[P entity](complete func(*call, P) error) completer[P] {
	return func(c *call, vault *Vault, records ...P) error {
		for _, r := range records {
			r.entry().VaultName = vault.Name
			if err := complete(c, r); err != nil {
				return err
			}
		}
		return nil
	}
}

func completeKeystore(*call, *Keystore) error { return nil }

func completeApproval(c *call, a *Approval) error {
	a.IsByCaller = c.IsCaller(a.By)
	return nil
}

// get is a call that returns one record.
func get[T any, P pointerTo[T]](ctx context.Context, s *Service, caller kms.Caller, id string, complete completer[P]) (found P, err error) {
	err = s.read(ctx, caller, kms.ActionReadVault, id, func(c *call) (err error) {
		if found, err = loadVisible[T, P](c, id); err != nil {
			return err
		}
		vault, err := load[Vault](c, found.entry().Vault)
		if err != nil {
			return err
		}
		return complete(c, vault, found)
	})
	return found, err
}

// visibleVaults returns the vaults with these ids, or without ids all that the caller may read, in
// the order of their names.
func (c *call) visibleVaults(ids []string) (vaults []*Vault, err error) {
	for _, id := range ids {
		vault, err := loadVisible[Vault](c, id)
		if err != nil {
			return nil, err
		}
		if !slices.ContainsFunc(vaults, func(v *Vault) bool { return v.ID == vault.ID }) {
			vaults = append(vaults, vault)
		}
	}
	if len(ids) > 0 {
		return vaults, nil
	}
	all, err := c.View().VaultRecords(fsm.KindVault, fsm.ID{})
	if err != nil {
		return nil, err
	}
	return loadAll[Vault](c, slices.DeleteFunc(all, func(id fsm.ID) bool { return !c.Allows(kms.ActionListVaults, id) }))
}

// list is a call that returns the records of one kind in some vaults: see visibleVaults. They are
// in the order of their vaults, and then of their names.
func list[T any, P pointerTo[T]](ctx context.Context, s *Service, caller kms.Caller, vaultIDs []string, complete completer[P]) (all []P, err error) {
	err = s.read(ctx, caller, kms.ActionListVaults, "", func(c *call) error {
		vaults, err := c.visibleVaults(vaultIDs)
		all = nil
		for _, vault := range vaults {
			found, err := loadIn[T, P](c, vault.ID)
			if err == nil {
				err = complete(c, vault, found...)
			}
			if err != nil {
				return err
			}
			if all = append(all, found...); len(all) > MaxKeys {
				return kms.ErrBadQuery.WithDetail("the vaults have more than %d of the kind %q: name one vault", MaxKeys, kindNames[kindOf(all[0])])
			}
		}
		return err
	})
	return all, err
}

// Vaults returns the vaults that the caller may read, in the order of their names.
func (s *Service) Vaults(ctx context.Context, caller kms.Caller) (vaults []*Vault, err error) {
	err = s.read(ctx, caller, kms.ActionListVaults, "", func(c *call) (err error) {
		vaults, err = c.visibleVaults(nil)
		for i := 0; err == nil && i < len(vaults); i++ {
			err = c.completeVault(vaults[i])
		}
		return err
	})
	return vaults, err
}

// Keystores returns the keystores of the vaults with these ids, or of all vaults that the caller
// may read.
func (s *Service) Keystores(ctx context.Context, caller kms.Caller, vaults ...string) ([]*Keystore, error) {
	return list(ctx, s, caller, vaults, each(completeKeystore))
}

// Templates returns the templates of the vaults with these ids, or of all vaults that the caller
// may read.
func (s *Service) Templates(ctx context.Context, caller kms.Caller, vaults ...string) ([]*Template, error) {
	return list(ctx, s, caller, vaults, each((*call).completeTemplate))
}

// Keys returns the keys of the vaults with these ids, or of all vaults that the caller may read: at
// most MaxKeys.
func (s *Service) Keys(ctx context.Context, caller kms.Caller, vaults ...string) ([]*Key, error) {
	return list[Key](ctx, s, caller, vaults, (*call).completeKeys)
}

// Approvals returns the changes that wait in the vaults with these ids, or in all vaults that the
// caller may read.
func (s *Service) Approvals(ctx context.Context, caller kms.Caller, vaults ...string) ([]*Approval, error) {
	return list(ctx, s, caller, vaults, each(completeApproval))
}

// Vault returns one vault, or ErrNotFound.
func (s *Service) Vault(ctx context.Context, caller kms.Caller, id string) (*Vault, error) {
	return get(ctx, s, caller, id, each((*call).completeVault))
}

// Keystore returns one keystore, or ErrNotFound.
func (s *Service) Keystore(ctx context.Context, caller kms.Caller, id string) (*Keystore, error) {
	return get(ctx, s, caller, id, each(completeKeystore))
}

// Template returns one template, or ErrNotFound.
func (s *Service) Template(ctx context.Context, caller kms.Caller, id string) (*Template, error) {
	return get(ctx, s, caller, id, each((*call).completeTemplate))
}

// Key returns one key, or ErrNotFound.
func (s *Service) Key(ctx context.Context, caller kms.Caller, id string) (*Key, error) {
	return get[Key](ctx, s, caller, id, (*call).completeKeys)
}

// KeyByLabel returns the key with this label in a vault, or ErrNotFound. Unlike Keys, it reads no
// other key.
func (s *Service) KeyByLabel(ctx context.Context, caller kms.Caller, vaultID, label string) (key *Key, err error) {
	err = s.read(ctx, caller, kms.ActionReadVault, vaultID, func(c *call) error {
		vault, err := loadVisible[Vault](c, vaultID)
		if err != nil {
			return err
		}
		if key, err = loadByName[Key](c, vault, label); err != nil {
			return err
		}
		return c.completeKeys(vault, key)
	})
	return key, err
}

// Approval returns one approval, or ErrNotFound.
func (s *Service) Approval(ctx context.Context, caller kms.Caller, id string) (*Approval, error) {
	return get(ctx, s, caller, id, each(completeApproval))
}

// Resource is a resource that is registered with the copy of a managed key in an internal keystore.
type Resource struct {
	kms.Registration
	Key  *Key
	Copy *Copy
}

// Resources returns the resources of keys that a Service has returned for the same caller. Other
// keystores than internal ones are not asked.
func (s *Service) Resources(ctx context.Context, caller kms.Caller, keys ...*Key) (all []Resource, err error) {
	page, err := s.ResourcePage(ctx, caller, fsm.ID{}, kms.RegistrationOptions{Limit: math.MaxInt}, keys...)
	return page.Resources, err
}

// ResourcePage is like kms.RegistrationPage.
type ResourcePage struct {
	Resources []Resource
	Total     int
	Next      string
}

// ResourcePage is like Resources for one page. Unless keystore is zero, it looks only at the copies
// there. o.Limit has no default, and o.Cursor is only for one key in one keystore.
func (s *Service) ResourcePage(ctx context.Context, caller kms.Caller, keystore fsm.ID, o kms.RegistrationOptions, keys ...*Key) (page ResourcePage, err error) {
	err = s.read(ctx, caller, kms.ActionListVaults, "", func(c *call) error {
		page = ResourcePage{}
		for _, k := range keys {
			for i := range k.Copies {
				held := &k.Copies[i]
				if !held.Store.Connection.IsInternal() || !keystore.IsZero() && held.Keystore != keystore || !c.Allows(kms.ActionListVaults, k.Vault) {
					continue
				}
				if err := c.addResources(&page, o, k, held); err != nil {
					return err
				}
			}
		}
		return nil
	})
	return page, err
}

func (c *call) addResources(page *ResourcePage, o kms.RegistrationOptions, k *Key, held *Copy) error {
	root, err := c.findInternalKey(kms.FormatID(k.ID), held.Store.Connection.KeyRing, held.Name)
	if err != nil {
		return err
	}
	o.Limit, o.Offset, o.Count = o.Limit-len(page.Resources), max(0, o.Offset-page.Total), o.Cursor == ""
	found, err := c.RegistrationPage(root.key, o)
	for _, r := range found.Registrations {
		page.Resources = append(page.Resources, Resource{r, k, held})
	}
	page.Total, page.Next = page.Total+found.Total, found.Next
	return err
}

// MayDo reports whether the caller may do the action in a vault, for pages that disable what the
// caller cannot do. The audit log has no entry about it.
func (s *Service) MayDo(ctx context.Context, caller kms.Caller, action kms.Action, vault fsm.ID) bool {
	return s.cfg.KMS.MayDoInVault(ctx, caller, action, vault)
}
