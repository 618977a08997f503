package cryptounit

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"
	"time"

	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// sealedFile returns the encrypted file of a unit.
func (c *testInstance) sealedFile(n uint32) []byte {
	c.t.Helper()
	file, _, err := c.unit(n).SealedFile()
	if err != nil {
		c.t.Fatal(err)
	}
	return file
}

// draftRestore returns the order that restores the unit with status s from a backup. state is the
// pattern of the master key under which the keys in the backup are encrypted.
func (c *testInstance) draftRestore(s Status, state masterkey.Pattern, change func(*order.Order)) *order.Order {
	c.t.Helper()
	o := c.draftOrder(order.Restore)
	o.CurrentPattern, o.Number = state, s.LastOrder+1
	o.Subject = order.Subject{
		Backup: order.Digest{7}, Incarnation: s.Incarnation + 1,
		Units: []order.UnitRef{{Number: s.Number, Role: s.Role, Identity: s.Identity}},
	}
	if change != nil {
		change(o)
	}
	return o
}

// restoreUnit restores unit n into a new directory. file is the unit's encrypted file, and signers
// how many administrators sign the order. state and change are for draftRestore.
func (c *testInstance) restoreUnit(n uint32, file []byte, state masterkey.Pattern, change func(*order.Order), signers int) (*Unit, error) {
	config := c.configs[n-1]
	config.Dir = c.t.TempDir() + "/unit"
	u, err := Restore(config, file, func(s Status) (order.SignedOrder, error) {
		return c.signOrder(c.draftRestore(s, state, change), signers), nil
	})
	if err == nil {
		c.t.Cleanup(func() { u.Close() })
	} else if _, there := os.Stat(config.Dir); !os.IsNotExist(there) {
		c.t.Error("a rejected restore left a directory")
	}
	return u, err
}

// keepOnly closes all units, and replaces the one with the same number by the restored unit u.
func (c *testInstance) keepOnly(u *Unit, incarnation uint64) {
	s := u.Status()
	for n, old := range c.units {
		old.Close()
		c.configs[n].Dir = c.t.TempDir()
	}
	c.configs[s.Number-1].Dir = filepath.Dir(u.file.path)
	c.units[s.Number-1], c.incarnation, c.orderNumber = u, incarnation, s.LastOrder
}

func TestRestore(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	a := c.currentPattern(3)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	c.startOrder(order.Rotate, nil).accept().generate() // the restore cancels this order
	file, was := c.sealedFile(3), c.unit(3).Status()
	if bytes.Contains(file, was.Identity[:]) {
		t.Error("the file for the backup is not encrypted")
	}
	if u, err := c.restoreUnit(1, c.sealedFile(1), a, nil, 2); err != nil || u.Check(blob) != nil { // an instance without recovery units needs this
		t.Errorf("an operational unit cannot be restored, or cannot decrypt a blob: %v", err)
	}
	u, err := c.restoreUnit(3, file, a, nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	s := u.Status()
	if s.Identity == was.Identity || s.Incarnation != 2 || s.LastOrder != was.LastOrder+1 || s.OpenOrder != (order.Digest{}) || s.Generation <= was.Generation {
		t.Errorf("the restored unit has the wrong identity, incarnation, order or generation: %+v", s)
	}
	if s.Registers.New != masterkey.NewRegisterEmpty || s.Registers.CurrentPattern != a {
		t.Errorf("the restored unit has the registers %+v", s.Registers)
	}
	if err := u.Check(blob); err != nil {
		t.Error(err)
	}
	if _, err := c.unit(3).Accept(c.signOrder(c.draftRestore(s, a, nil), 2)); err == nil {
		t.Error("the earlier unit accepts the restore order")
	}
	// After a restart, the restored unit has the same identity and registers.
	u.Close()
	config := c.configs[2]
	config.Dir = filepath.Dir(u.file.path)
	again, err := Open(config)
	if err != nil {
		t.Fatal(err)
	}
	defer again.Close()
	if now := again.Status(); now.Identity != s.Identity || now.Incarnation != 2 || now.Registers != s.Registers {
		t.Errorf("after a restart the unit has %+v", now)
	}
	rotation := c.draftOrder(order.Rotate) // names the incarnation before the restore
	rotation.Units[2].Identity = s.Identity
	if _, err := again.Accept(c.signOrder(rotation, 2)); !errors.Is(err, ErrOrderForeign) {
		t.Errorf("an order of the incarnation before the restore: got error %v, want ErrOrderForeign", err)
	}
}

func TestRestoreRejectsInvalidOrdersAndFiles(t *testing.T) {
	c := newInitializedInstance(t, 2, 1)
	a, file := c.currentPattern(3), c.sealedFile(3)
	unknown := masterkey.PatternOf([]byte("another"))
	for _, r := range []struct {
		name    string
		want    error
		state   masterkey.Pattern
		signers int
		change  func(*order.Order)
	}{
		{"too few signatures", order.ErrTooFewSignatures, a, 1, nil},
		{"a state under an unknown master key", ErrNoRetiredKey, unknown, 2, nil},
		{"another kind", ErrOrderForeign, a, 2, func(o *order.Order) { o.Kind, o.Subject = order.Enroll, order.Subject{Units: o.Subject.Units} }},
		{"another cluster", ErrOrderForeign, a, 2, func(o *order.Order) { o.Cluster[0] ^= 2 }},
		{"another instance", ErrOrderForeign, a, 2, func(o *order.Order) { o.Instance[0] ^= 4 }},
		{"the state of a later incarnation", ErrOrderForeign, a, 2, func(o *order.Order) { o.Incarnation, o.Subject.Incarnation = 2, 3 }},
		{"the identity before the restore", order.ErrUnitNotNamed, a, 2, func(o *order.Order) { o.Subject.Units[0].Identity = c.unit(3).Status().Identity }},
		{"two units", order.ErrUnitNotNamed, a, 2, func(o *order.Order) { o.Subject.Units = append(o.Units[:1:1], o.Subject.Units...) }},
		{"an old number", ErrOrderNumber, a, 2, func(o *order.Order) { o.Number = 1 }},
		{"an expired order", ErrOrderExpired, a, 2, func(o *order.Order) { o.NotAfter = c.now.Add(-time.Hour) }},
		{"other administrators", order.ErrAdministratorsMismatch, a, 2, func(o *order.Order) { o.Administrators[0] ^= 1 }},
	} {
		t.Run(r.name, func(t *testing.T) {
			if _, err := c.restoreUnit(3, file, r.state, r.change, r.signers); !errors.Is(err, r.want) {
				t.Errorf("got error %v, want %v", err, r.want)
			}
		})
	}
	if _, err := c.restoreUnit(2, file, a, nil, 2); !errors.Is(err, ErrStateFile) {
		t.Errorf("the file of another unit: got error %v, want ErrStateFile", err)
	}
	for n := 0; n < len(file); n += 7 {
		changed := bytes.Clone(file)
		changed[n] ^= 1
		if _, err := c.restoreUnit(3, changed, a, nil, 2); !errors.Is(err, ErrStateFile) {
			t.Fatalf("with byte %d changed: got error %v, want ErrStateFile", n, err)
		}
	}
	if _, err := Restore(c.configs[2], file, nil); !errors.Is(err, ErrStateFile) {
		t.Errorf("a directory that has a unit: got error %v, want ErrStateFile", err)
	}
	restored, err := c.restoreUnit(3, file, a, nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	second, _, err := restored.SealedFile()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.restoreUnit(3, second, a, func(o *order.Order) { o.Subject.Incarnation = 2 }, 2); !errors.Is(err, ErrOrderForeign) {
		t.Errorf("the incarnation that the file already has: got error %v, want ErrOrderForeign", err)
	}
	c.sealer.err = errors.New("no such key")
	if _, err := c.restoreUnit(3, file, a, nil, 2); !errors.Is(err, ErrStateFile) {
		t.Errorf("another sealing key: got error %v, want ErrStateFile", err)
	}
	c.sealer.err = nil
	imprinted := newImprintInstance(t, 1, 1)
	if _, err := imprinted.restoreUnit(2, imprinted.sealedFile(2), a, nil, 2); !errors.Is(err, ErrImprint) {
		t.Errorf("a unit in imprint mode: got error %v, want ErrImprint", err)
	}
}

// TestRestoreToARetiredKey restores a state from before two rotations. The unit has the master key
// of that state only as a retired key. An order of kind Recover gives the master key to another
// unit, and makes it the current one.
func TestRestoreToARetiredKey(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	a := c.currentPattern(2)
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	for range 2 {
		c.rotateUntilCommitted().activate()
	}
	now := c.currentPattern(2)
	u, err := c.restoreUnit(2, c.sealedFile(2), a, nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	if err := u.Check(blob); !errors.Is(err, ErrPatternUnknown) {
		t.Errorf("the unit decrypts a blob with a retired key, or returns another error: %v", err)
	}
	c.keepOnly(u, 2)
	c.open(1)
	enrollment := c.draftEnrollment(1, func(o *order.Order) { o.CurrentPattern = a })
	if err := c.unit(1).Enroll(c.signOrder(enrollment, 2), c.administratorsDER()); err != nil {
		t.Fatal(err)
	}
	recovery := c.startOrder(order.Recover, func(o *order.Order) {
		o.CurrentPattern, o.Subject.Pattern, o.Subject.Units, o.Generator = a, a, o.Units[:1], 2
	})
	recovery.crashAfterSteps = true
	recovery.accept().generate()
	s := c.unit(2).Status()
	if s.Registers.CurrentPattern != a || s.Registers.New != masterkey.NewRegisterEmpty || len(s.Retired) != 2 || s.Retired[1] != now {
		t.Errorf("the unit that sent the master key has the registers %+v and the retired keys %v", s.Registers, s.Retired)
	}
	recovery.load().commit().activate()
	for _, n := range []uint32{1, 2} {
		if err := c.unit(n).Check(blob); err != nil {
			t.Errorf("unit %d: %v", n, err)
		}
	}
	c.rotateUntilCommitted().activate() // works only if all units have the same current master key
	if s := c.unit(2).Status(); len(s.Retired) != 3 || s.Retired[2] != a {
		t.Errorf("after the next rotation the recovery unit has the retired keys %v", s.Retired)
	}
}

// TestRestoreToACommittedKey: the only survivor has missed the cutover that the state has.
func TestRestoreToACommittedKey(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	old, rotation := c.currentPattern(2), c.startOrder(order.Rotate, nil).accept().generate().load()
	loaded := c.sealedFile(2)
	rotation.commit()
	committed := c.sealedFile(2)
	rotation.activate()
	blob := c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS))
	if _, err := c.restoreUnit(2, loaded, c.currentPattern(1), nil, 2); !errors.Is(err, ErrNoRetiredKey) {
		t.Errorf("a key that is not committed: %v", err)
	}
	u, err := c.restoreUnit(2, committed, c.currentPattern(1), nil, 2)
	if err != nil {
		t.Fatal(err)
	}
	if s := u.Status(); u.Check(blob) != nil || len(s.Retired) != 1 || s.Retired[0] != old {
		t.Errorf("the unit should use the new key, and keep the old one: %+v", s)
	}
}
