package orchestrator

import (
	"context"
	"fmt"
	"math"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/kms"
)

// KeyPage returns one page of what Keys returns. It reads few other keys, and the vaults may have
// any number. Like the next three methods, it is for Tumbler's own protocols.
func (s *Service) KeyPage(ctx context.Context, caller kms.Caller, q listing.Query[*Key], vaults ...string) (listing.Page[*Key], error) {
	return page[Key](ctx, s, caller, q, vaults, (*call).completeKeys)
}

// KeystorePage returns one page of what Keystores returns.
func (s *Service) KeystorePage(ctx context.Context, caller kms.Caller, q listing.Query[*Keystore], vaults ...string) (listing.Page[*Keystore], error) {
	return page(ctx, s, caller, q, vaults, each(completeKeystore))
}

// TemplatePage returns one page of what Templates returns.
func (s *Service) TemplatePage(ctx context.Context, caller kms.Caller, q listing.Query[*Template], vaults ...string) (listing.Page[*Template], error) {
	return page(ctx, s, caller, q, vaults, each((*call).completeTemplate))
}

// ApprovalPage returns one page of what Approvals returns.
func (s *Service) ApprovalPage(ctx context.Context, caller kms.Caller, q listing.Query[*Approval], vaults ...string) (listing.Page[*Approval], error) {
	return page(ctx, s, caller, q, vaults, each(completeApproval))
}

// page is a call that returns a page of the records of one kind in some vaults: see visibleVaults.
func page[T any, P pointerTo[T]](
	ctx context.Context, s *Service, caller kms.Caller, q listing.Query[P], vaultIDs []string, complete completer[P],
) (found listing.Page[P], err error) {
	err = s.read(ctx, caller, kms.ActionListVaults, "", func(c *call) error {
		parents, err := c.rankVaults(vaultIDs)
		if err != nil {
			return err
		}
		view := c.View().Clone() // an authentication can replace the call's view
		defer view.Close()
		found, err = listing.Table[P]{
			State: view, Kind: kindOf(P(new(T))), Parents: parents,
			Load: func(vault fsm.ID, ids []fsm.ID) (map[fsm.ID]P, error) { return loadComplete(c, vault, ids, complete) },
			Name: func(r P) string { return r.entry().Name },
		}.Page(ctx, q)
		return err
	})
	return found, err
}

// rankVaults returns the same vaults as visibleVaults. Without ids it reads no record.
func (c *call) rankVaults(ids []string) (parents []listing.Parent, err error) {
	if len(ids) > 0 {
		vaults, err := c.visibleVaults(ids)
		for i, v := range vaults {
			parents = append(parents, listing.Parent{ID: v.ID, Rank: fmt.Sprintf("%06d", i)})
		}
		return parents, err
	}
	err = c.View().RecordsFrom(fsm.KindVault, fsm.ID{}, "", func(name string, id fsm.ID) (bool, error) {
		if c.Allows(kms.ActionListVaults, id) {
			parents = append(parents, listing.Parent{ID: id, Rank: name})
		}
		return true, nil
	})
	return parents, err
}

// loadComplete returns those authentic records with these ids that are in a vault.
func loadComplete[T any, P pointerTo[T]](c *call, vaultID fsm.ID, ids []fsm.ID, complete completer[P]) (map[fsm.ID]P, error) {
	found, err := loadAll[T, P](c, ids)
	found = slices.DeleteFunc(found, func(r P) bool { return r.entry().Vault != vaultID }) // nothing authenticates the lists
	if len(found) == 0 {
		return nil, err
	}
	vault, err := load[Vault](c, vaultID)
	if err != nil {
		return nil, err
	}
	byID := make(map[fsm.ID]P, len(found))
	for _, r := range found {
		byID[r.entry().ID] = r
	}
	return byID, complete(c, vault, found...)
}

// count returns how many records of one kind a vault has.
func (c *call) count(vault fsm.ID, kind fsm.RecordKind) (int, error) {
	return c.View().CountRecords(recordlist.List{Parent: vault, Kind: uint8(kind)}, math.MaxInt)
}

// countKeysOf returns how many keys need a template or a keystore. by says which of them e is.
func (c *call) countKeysOf(by recordlist.By, e *Entry) (int, error) {
	if !c.View().HasRecordLists() {
		users, err := c.View().VaultRecordUsers(e.ID, fsm.KindManagedKey)
		return len(users), err
	}
	keys := recordlist.List{Parent: e.Vault, Kind: uint8(fsm.KindManagedKey), By: by, Value: recordlist.Value(e.ID)}
	return c.View().CountRecords(keys, math.MaxInt)
}
