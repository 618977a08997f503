package exposure

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/internal/fair"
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

// addAPIKeys adds the stolen API keys. It reads the records only of those that the answer names.
func (l *lister) addAPIKeys() error {
	g := l.groups[apiKey]
	if g == nil {
		return nil
	}
	whole, err := l.view.Lockout()
	slices.SortFunc(whole.APIKeys, func(a, b fsm.ID) int { return slices.Compare(a[:], b[:]) })
	for _, id := range whole.APIKeys {
		if len(g.Items) >= l.limit {
			g.Count++
		} else if id.String() > l.After {
			k, err := l.view.APIKey(id)
			if err := cmp.Or(err, fair.Yield(l.ctx)); err != nil {
				return err
			}
			l.add(apiKey, id, k.Name, "tumbler kms apikey delete {}")
		}
	}
	return err
}

// addAccess adds API keys, issuers, join tokens and the import token.
func (l *lister) addAccess() error {
	if err := l.addAPIKeys(); err != nil {
		return err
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
	retired := l.view.Cluster().Retired
	if !l.wants(retiredKey) || len(retired) == 0 {
		return nil
	}
	breakIn := l.view.Retirement().BreakIn.OrderNumber
	isUndecided, isNew := map[fsm.Pattern]bool{}, map[fsm.Pattern]bool{}
	for _, k := range retired {
		isUndecided[k.Pattern] = true
	}
	err := l.view.EachRotation(func(r fsm.Rotation) bool {
		if isUndecided[r.NewPattern] {
			// Only key parts and recoveries can bring a master key that was used before.
			isGenerated := r.Params.Generator != 0 && r.Params.Kind != order.Recover.String()
			if isNew[r.NewPattern] = r.Number >= breakIn; isGenerated || r.Number < breakIn {
				delete(isUndecided, r.NewPattern)
			}
		}
		return len(isUndecided) > 0
	})
	for _, k := range retired {
		if !isNew[k.Pattern] {
			l.add(retiredKey, k.Pattern, fmt.Sprint("in crypto units ", k.Units),
				"tumbler tke retired-key destroy {}")
		}
	}
	return err
}

// each calls f for the records of one kind in a vault or token.
func (l *lister) each(k fsm.RecordKind, in fsm.ID, f func(fsm.VaultRecord) error) error {
	ids, err := l.view.VaultRecords(k, in)
	for _, id := range ids {
		r, err := l.view.VaultRecord(id)
		if err == nil {
			err = cmp.Or(fair.Yield(l.ctx), f(r))
		}
		if err != nil {
			return err
		}
	}
	return err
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

// addKey adds a key if it is a KMS key that is not destroyed.
func (l *lister) addKey(k *fsm.Key) error {
	if k.Class != fsm.ClassKMS || k.Purged || k.State == fsm.KeyDestroyed {
		return nil
	}
	managed, isStolen, err := l.managedMaterial(k)
	// An internal keystore can get an old version of a managed key in a new blob.
	isExposed := func(v fsm.KeyVersion) bool {
		stolen, isKnown := isStolen[v.MaterialID]
		isForeign := !isKnown && fsm.IsDerivedID(v.MaterialID) // of an unknown managed key
		return v.Number >= k.MinVersion && (stolen || isForeign || l.lockout.Exposes(v))
	}
	current, name, rotate := k.CurrentVersion(), k.Metadata.Name, "tumbler kms key rotate {}"
	switch t := k.Metadata.Transit; {
	case t.Imported && !t.AllowRotation:
		rotate = "vault transit import-version transit/keys/{} @FILE"
	case current.Imported && !t.IsTransitKey:
		rotate += " --import FILE"
	}
	hasExpired := k.State == fsm.KeyDeactivated || k.Metadata.Expires != 0 && k.Metadata.Expires <= l.Now
	switch {
	case !slices.ContainsFunc(k.Versions, isExposed):
	case !isExposed(current): // also if it has expired: a deletion would take the renewed version
		l.add(oldVersions, k.ID, name, "tumbler kms key min-version {} current")
	case k.Metadata.Extractable || hasExpired:
		l.add(replacedKey, k.ID, name, "tumbler kms key delete {}")
	case isStolen[current.MaterialID]:
		l.add(rotatedKey, k.ID, name, fmt.Sprint("tumbler key rotate ", managed))
	case k.State == fsm.KeySuspended:
		l.add(rotatedKey, k.ID, name, "tumbler kms key enable {} && "+rotate+" && tumbler kms key disable {}")
	default:
		l.add(rotatedKey, k.ID, name, rotate)
	}
	return err
}
