package exposure

import (
	"cmp"
	"fmt"

	"github.com/fxamacker/cbor/v2"

	"tumbler/fsm"
	"tumbler/orchestrator"
)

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
