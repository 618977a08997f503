package orchestrator

import (
	"slices"

	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
)

// IsExposed reports whether the keystore has credentials that are older than the lockout.
func (k *Keystore) IsExposed(lockout fsm.Lockout) bool {
	return !k.Connection.IsInternal() && lockout.ExposesStamped(k.Stamp)
}

// Exposure reports whether the intruder may know the version of the key that is in use. It also
// returns the material ids that all such versions have in the root keys of internal keystores.
func (k *Key) Exposure(lockout fsm.Lockout) (inUse bool, material []fsm.ID) {
	for i, v := range k.Versions {
		if number := uint32(i + 1); lockout.ExposesStamped(v.Stamp) {
			inUse = inUse || number >= k.InUse && k.State != Destroyed
			material = append(material, materialID(keystore.Key{ID: kms.FormatID(k.ID)}, number))
		}
	}
	return inUse, material
}

// stampCredentials notes that a keystore gets other credentials after a lockout. Call it before
// they are sealed.
func (c *call) stampCredentials(k *Keystore, credentials keystore.Credentials) error {
	lockout, err := c.View().StoredLockout()
	if err != nil || lockout.Index == 0 {
		return err
	}
	present, err := c.unseal(k.Entry, k.SealedCredentials)
	if isDamage(err) {
		// They cure the damage, but may be the stolen ones. The next ones can be compared with
		// them.
		return nil
	}
	if err != nil {
		return err
	}
	if present.Secret != credentials.Secret {
		k.Stamp = lockout.Stamp
	}
	return nil
}

// stampOfVersion returns the fsm.Lockout.Stamp for a new version of a key in a vault. It is zero
// while the vault has a keystore that the intruder may control, since the version may go there.
func (c *call) stampOfVersion(vault fsm.ID) (fsm.ID, error) {
	lockout, err := c.View().StoredLockout()
	if err != nil || lockout.Index == 0 {
		return fsm.ID{}, err
	}
	stores, err := loadIn[Keystore](c, vault)
	if slices.ContainsFunc(stores, func(k *Keystore) bool { return k.IsExposed(lockout) }) {
		return fsm.ID{}, err
	}
	return lockout.Stamp, err
}
