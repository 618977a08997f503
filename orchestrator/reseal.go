package orchestrator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit"
	"tumbler/failpoint"
	"tumbler/fsm"
	"tumbler/kms"
)

// sealedRecord is a record that can have values under the KEK of its vault. All of them are under
// the same version, Entry.kekVersion.
type sealedRecord interface {
	entity
	// reseal moves the values to another version of the KEK. After an error they are unchanged.
	reseal(unit *cryptounit.Unit, from, to cryptounit.KeyBlob) error
}

func (k *Key) reseal(unit *cryptounit.Unit, from, to cryptounit.KeyBlob) (err error) {
	versions := slices.Clone(k.Versions)
	for i := range versions {
		if versions[i].Sealed == nil {
			continue
		}
		if versions[i].Sealed, err = unit.ResealManagedKey(from, to, k.sealedVersion(uint32(i+1))); err != nil {
			return err
		}
	}
	k.Versions = versions
	return nil
}

func (k *Key) sealedVersion(number uint32) cryptounit.ManagedKey {
	return cryptounit.ManagedKey{Key: k.ID, Version: number, Sealed: k.Versions[number-1].Sealed}
}

func (k *Keystore) reseal(unit *cryptounit.Unit, from, to cryptounit.KeyBlob) error {
	return resealCredentials(unit, from, to, k.ID, &k.SealedCredentials)
}

func (a *Approval) reseal(unit *cryptounit.Unit, from, to cryptounit.KeyBlob) error {
	return resealCredentials(unit, from, to, a.ID, &a.SealedCredentials)
}

func resealCredentials(unit *cryptounit.Unit, from, to cryptounit.KeyBlob, owner fsm.ID, sealed *[]byte) error {
	if *sealed == nil {
		return nil
	}
	resealed, err := unit.ResealSecret(from, to, owner, *sealed)
	if err == nil {
		*sealed = resealed
	}
	return err
}

// withKEK calls use with the version of the KEK that the values of a record are under.
func (c *call) withKEK(e *Entry, use func(cryptounit.KeyBlob) error) error {
	return c.WithKEKVersions(e.Vault, []uint32{e.kekVersion}, func(keks []cryptounit.KeyBlob) error { return use(keks[0]) })
}

// withNewKEK is withKEK for sealing a new value. If a cutover has made that version an old one
// since the call chose it, the error makes the call start over.
func (c *call) withNewKEK(e *Entry, use func(cryptounit.KeyBlob) error) error {
	if err := c.withKEK(e, use); err != nil {
		return err
	}
	kek, err := c.View().Key(e.Vault)
	if version, _ := kek.Version(e.kekVersion); err == nil && c.View().Retirement().Cutover.Exposes(version) {
		err = fsm.ErrOwnKeyChanged
	}
	return err
}

// moveToNewKEK seals the values of a record under a KEK that is newer than the last cutover. It
// must come before the record gets a new value. The caller stores the record.
func (c *call) moveToNewKEK(r sealedRecord) error {
	e := r.entry()
	kek, err := c.ReplaceKEK(e.Vault)
	current := kek.CurrentVersion().Number
	if err == nil && e.kekVersion != 0 && e.kekVersion != current {
		err = c.WithKEKVersions(e.Vault, []uint32{e.kekVersion, current}, func(keks []cryptounit.KeyBlob) error {
			return r.reseal(c.Unit(), keks[0], keks[1])
		})
	}
	if err == nil {
		e.kekVersion = current
	}
	return err
}

// ReplaceKEKs gives each vault a new KEK, seals its records again, and removes the old KEK. It is a
// part of kms.Service.ReplaceOwnKeys. A record that is damaged keeps its old KEK, and does not hold
// up the others. No edition changes.
func (s *Service) ReplaceKEKs(ctx context.Context) error {
	var vaults []fsm.ID
	err := s.own(ctx, false, func(c *call) (err error) {
		vaults, err = c.View().VaultRecords(fsm.KindVault, fsm.ID{})
		return err
	})
	for _, vault := range vaults {
		switch failed := s.replaceKEK(ctx, vault); {
		case isDamage(failed):
			s.cfg.Logger.Error("cannot replace the key-encryption key of a vault", "vault", kms.FormatID(vault), "error", failed)
		case failed != nil && !errors.Is(failed, kms.ErrKeyNotFound): // the vault may have been deleted
			err = cmp.Or(err, fmt.Errorf("vault %s: %w", kms.FormatID(vault), failed))
		}
	}
	return err
}

// isDamage reports whether another attempt would give the same error.
func isDamage(err error) bool {
	return errors.Is(err, kms.ErrQuarantined) || errors.Is(err, kms.ErrRecordNotAuthentic) || errors.Is(err, cryptounit.ErrNotAuthentic)
}

func (s *Service) replaceKEK(ctx context.Context, vault fsm.ID) error {
	tried := map[fsm.ID]bool{}
	for { // a call that began before the cutover can add a record under the old KEK
		var ids []fsm.ID
		err := s.own(ctx, false, func(c *call) error {
			kek, err := c.ReplaceKEK(vault)
			if err == nil {
				ids, err = c.View().RecordsUnderOldVersions(&kek)
			}
			if ids = slices.DeleteFunc(ids, func(id fsm.ID) bool { return tried[id] }); err != nil || len(ids) > 0 {
				return err
			}
			return c.RemoveOldKEKs(kek)
		})
		if err != nil || len(ids) == 0 {
			return err
		}
		for batch := range slices.Chunk(ids, keysPerCommand) {
			if err := s.resealBatch(ctx, batch); err != nil {
				return err
			}
			for _, id := range batch {
				tried[id] = true
			}
		}
	}
}

// resealBatch makes one attempt with all records. If others change some of them, each tries alone.
func (s *Service) resealBatch(ctx context.Context, ids []fsm.ID) error {
	isStored := false
	err := s.own(ctx, false, func(c *call) error {
		isStored = c.resealRecords(ids) == nil
		return nil
	})
	for i := 0; i < len(ids) && !isStored && err == nil; i++ {
		err = s.own(ctx, false, func(c *call) error { return c.resealRecords(ids[i : i+1]) })
	}
	return err
}

// resealRecords moves records to the new KEK with one command.
func (c *call) resealRecords(ids []fsm.ID) error {
	var moved changes
	for _, id := range ids {
		r, err := c.loadSealed(id)
		if err == nil {
			err = c.moveToNewKEK(r)
		}
		switch {
		case err == nil:
			moved.put = append(moved.put, r)
		case isDamage(err):
			c.service.cfg.Logger.Error("cannot seal a record under the new key-encryption key of its vault", "record", kms.FormatID(id), "error", err)
		case !errors.Is(err, ErrNotFound):
			return err
		}
	}
	if len(moved.put) == 0 {
		return nil
	}
	return failpoint.Step("vault-reseal", func() error { return c.commit(moved) })
}

func (c *call) loadSealed(id fsm.ID) (sealedRecord, error) {
	stored, _ := c.View().VaultRecord(id) // load returns the error
	if stored.Kind == fsm.KindKeystore {
		return load[Keystore](c, id)
	}
	if stored.Kind == fsm.KindApproval {
		return load[Approval](c, id)
	}
	return load[Key](c, id)
}
