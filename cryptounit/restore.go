package cryptounit

import (
	"errors"
	"io/fs"

	"tumbler/cryptounit/order"
)

// SealedFile returns the encrypted file of the unit for a backup, and the state of the unit in that
// file. Restore reads the file.
func (u *Unit) SealedFile() (file []byte, s Status, err error) {
	u.updateMu.Lock()
	defer u.updateMu.Unlock()
	if u.stopped != nil {
		return nil, Status{}, u.stopped
	}
	if file, err = u.file.dir.Read(stateFileName, maxStateFileSize); err != nil {
		return nil, Status{}, err
	}
	return file, u.Status(), nil
}

// Restore creates the first unit of a restored instance from the file of an earlier unit, which
// SealedFile returned. The directory in config must be empty. The new unit has the administrators
// and the keys of the earlier unit, but a new identity and no open order.
//
// Restore calls sign with the state of the new unit. sign must return an order of kind Restore,
// signed by the administrators in the file. The order must name the new identity, a higher
// incarnation, and a master key that is in the file. If that master key is a retired one, an order
// of kind Recover later makes it the current one.
func Restore(config Config, sealedFile []byte, sign func(Status) (order.SignedOrder, error)) (*Unit, error) {
	u, err := newUnit(config)
	if err != nil {
		return nil, err
	}
	if _, err := u.file.dir.Read(stateFileName, 1); !errors.Is(err, fs.ErrNotExist) {
		return nil, errors.Join(err, errorf(ErrStateFile, "%s already exists: restore to an empty directory", u.file.path))
	}
	source := stateFile{path: "the one to restore", sealer: config.Sealer}
	c, err := source.decode(sealedFile)
	if err != nil {
		return nil, err
	}
	if c.Number != config.Number || c.Role != config.Role {
		err = errorf(ErrStateFile, "%s belongs to crypto unit %d (%v), not to crypto unit %d (%v): restore it as a unit with the same number and role",
			source.path, c.Number, c.Role, config.Number, config.Role)
	} else {
		err = u.restoreContent(c, sign)
	}
	if err != nil {
		freeAll(c.secrets())
		return nil, err
	}
	return u, nil
}

// restoreContent gets the restore order from sign, verifies it, and writes the file of the new
// unit.
func (u *Unit) restoreContent(c *content, sign func(Status) (order.SignedOrder, error)) (err error) {
	list, err := c.decodeAdministrators()
	if err != nil {
		return err
	}
	fresh, err := newImprintContent(c.Number, c.Role)
	if err != nil {
		return err
	}
	defer func() {
		if err != nil {
			fresh.identitySeed.free()
		}
	}()
	status := c.status()
	status.Identity = fresh.publicIdentity
	signed, err := sign(status)
	if err != nil {
		return err
	}
	o, err := signed.Verify(list)
	if err != nil {
		return err
	}
	if err := u.checkRestorable(c, o, fresh.publicIdentity); err != nil {
		return err
	}
	next := c.clone()
	u.activateCommitted(next, o.CurrentPattern)
	next.identitySeed, next.publicIdentity = fresh.identitySeed, fresh.publicIdentity
	next.beginIncarnation(o)
	next.AuditHead = order.AuditHead{} // the new node has its own audit log
	next.Generation++
	if err := u.file.write(next); err != nil {
		return err
	}
	freeUnused(c, next)
	u.content = next
	return nil
}

// beginIncarnation moves the content into the incarnation that a restore creates, and ends its open
// and its standing order.
func (c *content) beginIncarnation(o *order.Order) {
	c.Incarnation, c.LastOrder, c.OpenOrder = o.Subject.Incarnation, o.Number, nil
	c.Registers, c.newKey, c.importerSecret, c.keyParts = c.Registers.ClearNew(), nil, nil, nil
	c.Standing, c.SetAside, c.setAsideKey = standingOrder{}, nil, nil
}

// checkRestorable returns an error unless the order allows to restore the content as a unit with
// the given identity.
func (u *Unit) checkRestorable(c *content, o *order.Order, identity order.Identity) error {
	self := order.UnitRef{Number: c.Number, Role: c.Role, Identity: identity}
	switch {
	case o.Kind != order.Restore:
		return errorf(ErrOrderForeign, "its kind is %v, not %v", o.Kind, order.Restore)
	case o.Takeover != nil:
		return errorf(ErrOrderForeign, "it is for a takeover")
	case c.Cluster.IsZero() || o.Cluster != c.Cluster || o.Instance != c.Instance:
		return errorf(ErrOrderForeign, "it is for cluster %v, instance %v, but the file belongs to cluster %v, instance %v",
			o.Cluster, o.Instance, c.Cluster, c.Instance)
	case o.Incarnation > c.Incarnation || o.Subject.Incarnation <= c.Incarnation:
		return errorf(ErrOrderForeign, "it restores incarnation %d as %d, but the file belongs to incarnation %d",
			o.Incarnation, o.Subject.Incarnation, c.Incarnation)
	case len(o.Subject.Units) != 1 || o.Subject.Units[0] != self:
		return errorf(order.ErrUnitNotNamed, "it must name only crypto unit %d (%v) with identity %v", c.Number, c.Role, identity)
	case o.Number <= c.LastOrder:
		return errorf(ErrOrderNumber, "it has number %d, and the last one has %d", o.Number, c.LastOrder)
	case o.CurrentPattern.IsZero() || !c.hasMasterKey(o.CurrentPattern) && !c.status().HasCommitted(o.CurrentPattern):
		return errorf(ErrNoRetiredKey, "%v", o.CurrentPattern)
	}
	return u.checkNotExpired(o)
}

// CheckSealedFile decrypts a file that SealedFile returned, to test a backup. It calls use with a
// function that does what Unit.Check does, with the master keys in that file. The keys are erased
// when use returns.
func CheckSealedFile(sealer Sealer, sealedFile []byte, use func(check func(blob []byte) error) error) error {
	source := stateFile{path: "the one to restore", sealer: sealer}
	c, err := source.decode(sealedFile)
	if err != nil {
		return err
	}
	u := &Unit{content: c}
	return errors.Join(use(u.Check), u.Close())
}
