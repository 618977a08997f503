package exposure

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/fxamacker/cbor/v2"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/internal/service/kmip"
	"tumbler/orchestrator"
)

// addCluster adds members, Tumbler's own keys, the clean-up, and the backup.
func (l *lister) addCluster() {
	var unit uint32
	for _, m := range l.Members {
		switch u, _ := l.view.Unit(m.Number); {
		case !u.IsEnrolled():
			l.add(member, m.Number, m.Address, "tumbler cluster leave --number {}")
		case unit == 0 || u.Role == fsm.RoleRecovery && m.Alive:
			unit = m.Number
		}
	}
	if l.lockout.Index == 0 && l.view.Retirement().Replacing() {
		l.add(ownKeys, ownKeys, "the keys for tokens, records and vaults", "tumbler cluster status")
	}
	// A clean-up after the lockout still counts while a later rotation waits for its own.
	finished := l.view.Cleanup().Finished
	followsLockout := l.lockout.Index != 0 && finished > l.lockout.Index
	if !followsLockout && !l.view.Retirement().CoveredBy(finished) {
		l.add(cleanup, cleanup, "the files of the nodes", "tumbler cluster status")
	}
	if !l.lockout.BackedUp {
		l.add(backup, backup, "a backup with the new keys", fmt.Sprintf("tumbler cluster backup save --unit %d FILE", unit))
	}
}

// addAccess adds API keys, issuers, join tokens and the import token.
func (l *lister) addAccess() error {
	for _, id := range l.lockout.APIKeys {
		k, err := l.view.APIKey(id)
		if err != nil {
			return err
		}
		l.add(apiKey, id, k.Name, "tumbler kms apikey delete {}")
	}
	for _, name := range l.lockout.Issuers {
		l.add(issuer, name, "for the sign-in of workloads", "tumbler kms issuer delete {}")
	}
	tokens, err := l.view.Tokens()
	if err != nil {
		return err
	}
	for _, t := range tokens {
		if !t.Spent && t.Expires >= l.Now && slices.Contains(l.lockout.JoinTokens, t.ID) {
			l.add(joinToken, t.ID, "by "+t.Created.By, "tumbler cluster token revoke {}")
		}
	}
	if t := l.view.InstanceSettings().ImportToken; t.Key != (fsm.ID{}) && t.Expires >= l.Now {
		k, err := l.view.Key(t.Key)
		if err != nil && !errors.Is(err, fsm.ErrNotFound) {
			return err
		}
		if l.lockout.Exposes(k.CurrentVersion()) {
			l.add(importToken, t.Key, "of the instance", "tumbler kms import-token create")
		}
	}
	return nil
}

// addRetiredKeys adds the retired master keys, except those that were first used after the
// break-in.
func (l *lister) addRetiredKeys() error {
	rotations, err := l.view.Rotations()
	breakIn := l.view.Retirement().BreakIn.OrderNumber
	for _, k := range l.view.Cluster().Retired {
		first := slices.IndexFunc(rotations, func(r fsm.Rotation) bool { return r.NewPattern == k.Pattern })
		if first < 0 || rotations[first].Number < breakIn {
			l.add(retiredKey, k.Pattern, fmt.Sprint("in crypto units ", k.Units),
				"tumbler tke retired-key destroy {}")
		}
	}
	return err
}

// addSubkeys adds the EP11 subkeys that the state has stored under the stolen master key.
func (l *lister) addSubkeys() error {
	return l.each(fsm.KindSubkey, fsm.ID{}, func(r fsm.VaultRecord) error {
		k, err := l.view.Key(r.ID)
		if err == nil && l.view.Retirement().BreakIn.Exposes(k.CurrentVersion()) {
			l.add(subkey, r.ID, "of the master key "+r.Name,
				"tumbler tke auto-mk-rotate --retired-key destroy --policy online")
		}
		return err
	})
}

// each calls f for the records of one kind in a vault or token.
func (l *lister) each(k fsm.RecordKind, in fsm.ID, f func(fsm.VaultRecord) error) error {
	ids, err := l.view.VaultRecords(k, in)
	for _, id := range ids {
		r, err := l.view.VaultRecord(id)
		if err == nil {
			err = cmp.Or(l.ctx.Err(), f(r))
		}
		if err != nil {
			return err
		}
	}
	return err
}

// addVaults adds keystores and managed keys. A malformed record counts as exposed, so that it
// cannot keep people from seeing the list.
func (l *lister) addVaults() error {
	if !l.wants(credentials, managedKey, rotatedKey, replacedKey, oldVersions) {
		return nil
	}
	return l.each(fsm.KindVault, fsm.ID{}, func(vault fsm.VaultRecord) error {
		addKeystore := func(r fsm.VaultRecord) error {
			var k orchestrator.Keystore
			if cbor.Unmarshal(r.Body, &k) != nil || k.IsExposed(l.lockout) {
				l.add(credentials, r.ID, fmt.Sprintf("%s in vault %s, at %s", r.Name, vault.Name, k.Location()),
					"tumbler keystore update {} --renew-credentials")
			}
			return nil
		}
		addKey := func(r fsm.VaultRecord) error {
			l.addManagedKey(r, r.Name+" in vault "+vault.Name)
			return nil
		}
		return cmp.Or(l.each(fsm.KindKeystore, vault.ID, addKeystore),
			l.each(fsm.KindManagedKey, vault.ID, addKey))
	})
}

func (l *lister) addBridges() error {
	all, err := l.view.Bridges()
	for _, b := range all {
		if kek, _ := l.view.Key(b.KEK); l.lockout.Exposes(kek.CurrentVersion()) {
			l.add(bridge, b.Instance, "", "tumbler migrate bridge on --from-instance {} --from URL")
		}
	}
	return err
}

func (l *lister) addManagedKey(r fsm.VaultRecord, name string) {
	k := orchestrator.Key{Entry: orchestrator.Entry{ID: r.ID}}
	isMalformed := cbor.Unmarshal(r.Body, &k) != nil
	inUse, material := k.Exposure(l.lockout)
	for _, id := range material {
		l.managedMaterial[id] = r.ID
	}
	switch {
	case !inUse && !isMalformed:
	case k.State != orchestrator.Active:
		l.add(managedKey, r.ID, name+" (not active: or destroy it)",
			"tumbler key activate {} && tumbler key rotate {}")
	case k.IsRotating():
		l.add(managedKey, r.ID, name, "tumbler key sync {}")
	default:
		l.add(managedKey, r.ID, name, "tumbler key rotate {}")
	}
}

// addTokens adds the PINs and objects of PKCS #11 tokens. The command for an object only lists,
// since one that deletes by token, label or CKA_ID could destroy a renewed key too.
func (l *lister) addTokens() error {
	const tool = "pkcs11-tool --module MODULE --token-label LABEL --login"
	const changePIN = tool + " --change-pin"
	return l.each(fsm.KindToken, fsm.ID{}, func(token fsm.VaultRecord) error {
		for _, user := range ep11.ExposedPINs(token, l.lockout) {
			if user == ck.SecurityOfficer {
				l.add(officerPIN, token.ID, token.Name, changePIN+" --login-type so")
			} else {
				l.add(userPIN, token.ID, token.Name, changePIN)
			}
		}
		if !l.wants(tokenObject) {
			return nil
		}
		return l.each(fsm.KindObject, token.ID, func(r fsm.VaultRecord) error {
			if o, isExposed := ep11.ExposedObject(r, l.lockout); isExposed {
				name := fmt.Sprintf("%s %.100q", o.Summary().Class, o.Attributes[ck.CKA_LABEL])
				l.add(tokenObject, r.ID, name+" in token "+token.Name, tool+" --list-objects")
			}
			return nil
		})
	})
}

// addAdapters adds the certificates and the objects of KMIP adapters.
func (l *lister) addAdapters() error {
	return l.each(fsm.KindKMIPAdapter, fsm.ID{}, func(adapter fsm.VaultRecord) error {
		err := l.each(fsm.KindKMIPCertificate, adapter.ID, func(r fsm.VaultRecord) error {
			if kmip.IsCertificateExposed(r, l.lockout) {
				l.add(kmipClient, r.ID, r.Name+" of adapter "+adapter.Name, fmt.Sprintf("tumbler kmip client delete --adapter %s {}", adapter.ID))
			}
			return nil
		})
		if err != nil || !l.wants(kmipObject) {
			return err
		}
		return l.each(fsm.KindKMIPObject, adapter.ID, func(r fsm.VaultRecord) error {
			if name, isExposed := kmip.ExposedObject(r, l.lockout); isExposed {
				l.add(kmipObject, r.ID, name+" in adapter "+adapter.Name, fmt.Sprintf("tumbler kmip object show --adapter %s {}", adapter.ID))
			}
			return nil
		})
	})
}

// addKeys adds KMS keys. Call addVaults first. A page reads only the keys that it needs.
func (l *lister) addKeys() error {
	if !l.wants(rotatedKey, replacedKey, oldVersions) {
		return nil
	}
	after, _ := order.ParseID(l.After) // without an id the scan begins at the first key
	return l.view.KeysAfter(after, func(k fsm.Key) (bool, error) {
		l.addKey(&k)
		return !l.pageIsFull(), l.ctx.Err()
	})
}

func (l *lister) addKey(k *fsm.Key) {
	// An internal keystore can get an old version of a managed key in a new blob.
	isExposed := func(v fsm.KeyVersion) bool {
		_, isManaged := l.managedMaterial[v.MaterialID]
		return v.Number >= k.MinVersion && (isManaged || l.lockout.Exposes(v))
	}
	current, name, rotate := k.CurrentVersion(), k.Metadata.Name, "tumbler kms key rotate {}"
	switch t := k.Metadata.Transit; {
	case t.Imported && !t.AllowRotation:
		rotate = "vault transit import-version transit/keys/{} @FILE"
	case current.Imported && !t.IsTransitKey:
		rotate += " --import FILE"
	}
	hasExpired := k.State == fsm.KeyDeactivated || k.Metadata.Expires != 0 && k.Metadata.Expires <= l.Now
	switch managed, isManaged := l.managedMaterial[current.MaterialID]; {
	case !slices.ContainsFunc(k.Versions, isExposed):
	case !isExposed(current): // also if it has expired: a deletion would take the renewed version
		l.add(oldVersions, k.ID, name, "tumbler kms key min-version {} current")
	case k.Metadata.Extractable || hasExpired:
		l.add(replacedKey, k.ID, name, "tumbler kms key delete {}")
	case isManaged:
		l.add(rotatedKey, k.ID, name, fmt.Sprint("tumbler key rotate ", managed))
	case k.State == fsm.KeySuspended:
		l.add(rotatedKey, k.ID, name, "tumbler kms key enable {} && "+rotate+" && tumbler kms key disable {}")
	default:
		l.add(rotatedKey, k.ID, name, rotate)
	}
}
