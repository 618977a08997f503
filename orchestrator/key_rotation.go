package orchestrator

import "fmt"

// creatorVersions is how many versions the role KeyCreator alone can give a key by hand. So it
// cannot use up MaxVersions at once.
const creatorVersions = 100

// authorizeRotation returns an error if a rotation of the key does what the role KeyCreator alone
// must not do.
func (c *call) authorizeRotation(k *Key) error {
	switch {
	case k.DeactivateOnRotation:
		return c.requireDeployer(k.Vault, "a rotation of this key deactivates its older versions")
	case len(k.Versions) >= creatorVersions:
		return c.requireDeployer(k.Vault, fmt.Sprintf("the key has %d of at most %d versions", len(k.Versions), MaxVersions))
	}
	return nil
}

func rotateKey(c *call, _ Request, k *Key, p *plan) error {
	if err := c.authorizeRotation(k); err != nil {
		return err
	}
	if k.DeactivateOnRotation {
		p.note("deactivates its older versions")
	}
	return c.beginRotation(k)
}

func (c *call) beginRotation(k *Key) error {
	switch err := k.checkState("rotated", Active); {
	case err != nil:
		return err
	case k.IsRotating():
		return ErrState.WithDetail("version %d of the key %q has not reached every keystore yet: sync the key first", len(k.Versions), k.Name)
	case len(k.Versions) >= MaxVersions:
		return ErrTooMany.WithDetail("the key %q has %d versions, and cannot have more: create a new key, and move your programs to it", k.Name, MaxVersions)
	}
	for i := range k.Copies {
		if held := &k.Copies[i]; !held.NeedsSync { // a difference holds up the rotation
			onlyRotates := !held.Pending || held.OnlyRotates
			c.distribute(k, held)
			held.OnlyRotates = onlyRotates
		}
	}
	if len(k.Copies) == 0 { // all its keystores were deleted
		defer k.useNewestVersion()
	}
	return c.addVersion(k)
}

// useNewestVersion ends the rotation of a key.
func (k *Key) useNewestVersion() {
	k.InUse = uint32(len(k.Versions))
	for i := range k.Versions[:k.InUse-1] {
		k.Versions[i].Deactivated = k.Versions[i].Deactivated || k.DeactivateOnRotation
	}
}
