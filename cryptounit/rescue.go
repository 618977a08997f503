package cryptounit

import (
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// InspectSealedFile decrypts a file that SealedFile returned, or the file of a stopped unit, and
// returns the state of the unit in it.
func InspectSealedFile(sealer Sealer, sealedFile []byte) (Status, error) {
	source := stateFile{path: stateFileName, sealer: sealer}
	c, err := source.decode(sealedFile)
	if err != nil {
		return Status{}, err
	}
	defer freeAll(c.secrets())
	return c.status(), nil
}

// HasCommitted reports whether the unit has committed a master key, and not activated it. The
// cutover may have come nevertheless, so Restore accepts an order for that key.
func (s Status) HasCommitted(p masterkey.Pattern) bool {
	return !p.IsZero() && (s.SetAside == p || s.Registers.New == masterkey.NewRegisterFullCommitted && s.Registers.NewPattern == p)
}

// activateCommitted makes a master key the current one if the unit has only committed it. A
// recovery unit keeps the replaced key, since it cannot know any more whether backups need it.
func (u *Unit) activateCommitted(c *content, p masterkey.Pattern) {
	if !c.status().HasCommitted(p) {
		return
	}
	if c.Role == order.Recovery {
		u.retireCurrentKey(c)
	}
	if c.currentKey = c.newKey; c.Registers.NewPattern != p {
		c.currentKey = c.setAsideKey
	}
	c.Registers.Current, c.Registers.CurrentPattern = masterkey.CurrentRegisterValid, p
}
