package exposure

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/fxamacker/cbor/v2"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/orchestrator"
)

// addVaults adds keystores. A malformed record counts as exposed, so that it cannot keep people
// from seeing the list.
func (l *lister) addVaults() error {
	if !l.wants(credentials) {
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
		return l.each(fsm.KindKeystore, vault.ID, addKeystore)
	})
}

func (l *lister) addManagedKey(r fsm.VaultRecord) {
	if r.Kind != fsm.KindManagedKey || !l.wants(managedKey) {
		return
	}
	name := r.Name + " in vault " + l.parentName(r)
	k := orchestrator.Key{Entry: orchestrator.Entry{ID: r.ID}}
	isMalformed := cbor.Unmarshal(r.Body, &k) != nil
	inUse, _ := k.Exposure(l.lockout)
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

// managedMaterial returns the managed key that the description of a root key names, and for each of
// its material ids whether the intruder may know that version. Material ids are derived from the id
// of their managed key, so a forged description leaves the versions of the root key unknown.
func (l *lister) managedMaterial(root *fsm.Key) (id fsm.ID, isStolen map[fsm.ID]bool, err error) {
	if !slices.ContainsFunc(root.Versions, func(v fsm.KeyVersion) bool { return fsm.IsDerivedID(v.MaterialID) }) {
		return id, nil, nil
	}
	id, _ = order.ParseID(strings.TrimPrefix(root.Metadata.Description, orchestrator.RootKeyDescription))
	k := orchestrator.Key{Entry: orchestrator.Entry{ID: id}}
	var stolen []fsm.ID
	switch r, err := l.view.VaultRecord(id); {
	case errors.Is(err, fsm.ErrNotFound): // the root key has outlived its managed key
		k.Versions = make([]orchestrator.Version, orchestrator.MaxVersions)
	case err != nil:
		return id, nil, err
	case r.Kind == fsm.KindManagedKey && cbor.Unmarshal(r.Body, &k) == nil:
		_, stolen = k.Exposure(l.lockout)
	default:
		return id, nil, nil
	}
	_, all := k.Exposure(fsm.Lockout{})
	l.workLeft -= len(all)
	isStolen = map[fsm.ID]bool{}
	for _, material := range all {
		isStolen[material] = slices.Contains(stolen, material)
	}
	return id, isStolen, nil
}
