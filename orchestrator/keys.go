package orchestrator

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"slices"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/label"
)

// State is the state of a managed key (NIST SP 800-57, section 7). The values are those of the
// interface /api/v4.
type State string

// Values of State.
const (
	PreActivation State = "pre_activation" // no keystore has the key yet
	Active        State = "active"
	Deactivated   State = "deactivated" // the keystores have the key, but nobody can use it
	Destroyed     State = "destroyed"   // its material is gone
)

// Key is a managed key. Its name is its label.
//
// The state derives its lists from the stored fields, see recordlist.OfManagedKey. If the meaning
// of StateOf or of a Copy's flags changes, the filters need new lists.
type Key struct {
	Entry
	Template        fsm.ID    `cbor:"10,keyasint"`
	TemplateVersion uint32    `cbor:"11,keyasint"` // the version of the template that the key was last aligned with
	Bits            int       `cbor:"12,keyasint"`
	State           State     `cbor:"13,keyasint"`
	DeactivatedAt   fsm.Time  `cbor:"14,keyasint,omitempty"`
	Activation      fsm.Time  `cbor:"15,keyasint"` // a date for planning, like Expiration: nothing happens on it
	Expiration      fsm.Time  `cbor:"16,keyasint"`
	Tags            []Tag     `cbor:"17,keyasint,omitempty"`
	Versions        []Version `cbor:"18,keyasint"` // version n is Versions[n-1]
	RotationRules
	// InUse is the number of the version with which applications encrypt. A newer one is in use
	// once every keystore has it.
	InUse  uint32 `cbor:"21,keyasint"`
	Copies []Copy `cbor:"22,keyasint,omitempty"`
	// Asked counts the changes that gave the keystores work. Tried is the value that it had when
	// they were last tried, with or without success.
	Asked uint64 `cbor:"23,keyasint,omitempty"`
	Tried uint64 `cbor:"24,keyasint,omitempty"`
	// DeletedRootKeys are in internal keystores that the key no longer has. A Manager could restore
	// them, so they are purged when the key is destroyed.
	DeletedRootKeys []fsm.ID `cbor:"25,keyasint,omitempty"`

	TemplateName    string   `cbor:"-"`
	TemplateTypes   []string `cbor:"-"`
	Unaligned       bool     `cbor:"-"` // the template has changed, or selects other keystores now
	allCheckedSince fsm.Time // Vault.AllCheckedSince
}

// Version is one version of a managed key.
type Version struct {
	Sealed      []byte   `cbor:"1,keyasint,omitempty"` // the material under the vault's KEK; nil once the key is destroyed
	Check       [3]byte  `cbor:"2,keyasint"`           // see keystore.Version.Check
	Created     fsm.Time `cbor:"3,keyasint"`
	Deactivated bool     `cbor:"4,keyasint,omitempty"` // by RotationRules.DeactivateOnRotation
	Stamp       fsm.ID   `cbor:"5,keyasint,omitzero"`  // see fsm.Lockout.Stamp
	Mark        string   `cbor:"6,keyasint,omitempty"` // see keystore.Version.Mark. No interface shows it
}

// Copy is a key in one keystore. It is in one of these states:
//
//	state                  InSync  Pending  NeedsSync  Failures  Next
//	in sync                true    false    false      0         the next check
//	a sync is asked for    either  true     false      0 or 1    now
//	a change is on its way false   true     false      0         now
//	the keystore is slow   false   true     false      any       when it should be ready; see keystore.WaitError
//	a change has failed    false   true     false      > 0       the next attempt
//	a check has failed     false   false    either     > 0       the next attempt; also a rotation that waits for a master key rotation
//	the keystore differs   false   false    true       0         the next check
type Copy struct {
	Keystore fsm.ID `cbor:"1,keyasint"`
	Name     string `cbor:"2,keyasint"`           // of the key in the keystore. It stays if the label changes, since applications use it
	Removed  bool   `cbor:"3,keyasint,omitempty"` // the template no longer selects the keystore, so the key is deactivated there

	// Pending means that Service.Run will change the keystore, and tries that until the keystore
	// answers. Otherwise it only looks.
	Pending bool `cbor:"4,keyasint,omitempty"`
	// OnlyRotates means that nothing but a rotation has set Pending. A rotation does not bring back
	// a key that somebody has disabled or deleted in the keystore.
	OnlyRotates bool `cbor:"15,keyasint,omitempty"`
	// NeedsSync means that the keystore differs, and that this stays so until somebody asks for a
	// sync or changes the state of the key.
	NeedsSync bool `cbor:"14,keyasint,omitempty"`

	Next     fsm.Time `cbor:"5,keyasint,omitempty"` // when Service.Run turns to the keystore again; 0: never
	Failures uint32   `cbor:"6,keyasint,omitempty"` // how many attempts in a row have failed; Detail has the last error

	// The other fields are what was last learned from the keystore: see keystore.Holding.
	Status  keystore.Status `cbor:"7,keyasint"`
	InSync  bool            `cbor:"8,keyasint,omitempty"`
	Detail  string          `cbor:"9,keyasint,omitempty"`
	Version uint32          `cbor:"10,keyasint,omitempty"`
	ID      string          `cbor:"11,keyasint,omitempty"`
	Memo    []byte          `cbor:"12,keyasint,omitempty"`
	Checked fsm.Time        `cbor:"13,keyasint,omitempty"` // when the keystore gave these answers; see LastCheck

	Store *Keystore `cbor:"-"`
	Group string    `cbor:"-"` // the group by which the template selects the keystore; "": it does not
}

func (k *Key) describe() (_ fsm.RecordKind, uses []fsm.ID, due fsm.Time) {
	uses, due = []fsm.ID{k.Template}, k.NextRotation()
	for _, held := range k.Copies {
		if uses = append(uses, held.Keystore); held.Next != 0 {
			due = min(held.Next, cmp.Or(due, held.Next))
		}
	}
	if k.mustPurge() {
		due = k.Updated.At
	}
	if slices.ContainsFunc(k.Copies, k.isBeingRevoked) {
		due = urgentTime(due)
	}
	return fsm.KindManagedKey, uses, due
}

// isBeingRevoked reports whether the key is deactivated or destroyed, and a keystore may not know
// that yet.
func (k *Key) isBeingRevoked(held Copy) bool {
	return (k.State == Deactivated || k.State == Destroyed) && held.Pending && !held.InSync
}

// IsRotating reports whether the key has a new version that is not in use yet.
func (k *Key) IsRotating() bool { return k.State != Destroyed && int(k.InUse) < len(k.Versions) }

// NextRotation returns when the schedule gives the key its next version, or 0.
func (k *Key) NextRotation() fsm.Time {
	if k.Rotation == "" || k.State != Active || k.IsRotating() || len(k.Versions) == 0 || len(k.Versions) >= MaxVersions { // a key that is being created has none
		return 0
	}
	return k.Rotation.after(k.Versions[k.InUse-1].Created)
}

// InSync reports whether every keystore has the key as it should be.
func (k *Key) InSync() bool {
	return !slices.ContainsFunc(k.Copies, func(held Copy) bool { return !held.InSync })
}

// CopyIn returns the copy in a keystore, or nil.
func (k *Key) CopyIn(keystore fsm.ID) *Copy {
	if i := slices.IndexFunc(k.Copies, func(held Copy) bool { return held.Keystore == keystore }); i >= 0 {
		return &k.Copies[i]
	}
	return nil
}

// LastCheck returns when a keystore last answered for the key, or an earlier time. A sync of all
// keys does not update Copy.Checked if the copy is in sync. So for such a copy, LastCheck also
// considers Vault.AllCheckedSince.
func (k *Key) LastCheck(held *Copy) fsm.Time {
	if held.InSync && held.Checked != 0 {
		return max(held.Checked, k.allCheckedSince)
	}
	return held.Checked
}

// StateOf returns the state of a version, by its number.
func (k *Key) StateOf(version uint32) State {
	switch {
	case k.State != Active:
		return k.State
	case version > k.InUse:
		return PreActivation
	case k.Versions[version-1].Deactivated:
		return Deactivated
	}
	return Active
}

// KeyFields are the fields of a Request for a key.
type KeyFields struct {
	Template   string    `cbor:"1,keyasint,omitempty"` // name of the template of a new key
	Tags       []Tag     `cbor:"2,keyasint,omitempty"` // for a new key
	Activation *fsm.Time `cbor:"3,keyasint,omitempty"`
	Expiration *fsm.Time `cbor:"4,keyasint,omitempty"`
	Rotation   *Period   `cbor:"5,keyasint,omitempty"` // replaces the template's, until the key is aligned again
}

func createKey(c *call, r Request, k *Key, p *plan) error {
	t, err := loadByName[Template](c, p.vault, r.Key.Template)
	switch {
	case err != nil:
		return err
	case t.Archived:
		return ErrState.WithDetail("the template %q is archived, so it makes no new keys", t.Name)
	case len(r.Key.Tags) > 16:
		return kms.ErrInvalidField.WithDetail("label_tags: %d; want at most 16", len(r.Key.Tags))
	}
	if t.State == Active {
		if err := c.requireDeployer(k.Vault, fmt.Sprintf("the template %q makes active keys", t.Name)); err != nil {
			return err
		}
	}
	for _, tag := range r.Key.Tags {
		if err := cmp.Or(checkText("label_tags", tag.Name, 1, 100, label.Check), checkText("label_tags", tag.Value, 1, 100, label.Check)); err != nil {
			return err
		}
	}
	k.Template, k.Bits, k.State, k.Tags, k.InUse, k.RotationRules = t.ID, t.Bits, t.State, r.Key.Tags, 1, t.RotationRules
	k.Activation = t.Activation.after(c.now())
	k.Expiration = t.Expiration.after(k.Activation)
	if r.Name == nil {
		r.Name = new(string)
		if *r.Name, err = k.expand(t.NamingScheme, c.now()); err != nil || *r.Name == "" {
			return cmp.Or(err, error(kms.ErrInvalidField.WithDetail("label: give one, since the template %q has no naming scheme", t.Name)))
		}
	}
	p.note("%s", k.State)
	if err := updateKey(c, r, k, p); err != nil {
		return err
	}
	if err := c.chooseKeystores(k, t, p); err != nil {
		return err
	}
	return c.addVersion(k)
}

// addVersion lets the crypto unit generate the next version of a key.
func (c *call) addVersion(k *Key) error {
	stamp, err := c.stampOfVersion(k.Vault)
	if err != nil {
		return err
	}
	if err := c.moveToNewKEK(k); err != nil {
		return err
	}
	mark := ""
	if c.View().Cluster().FeatureLevel >= fsm.AuthorityLevel {
		mark = rand.Text()
	}
	return c.withNewKEK(&k.Entry, func(kek cryptounit.KeyBlob) error {
		made, check, err := c.Unit().GenerateManagedKey(kek, k.ID, uint32(len(k.Versions)+1), k.Bits/8)
		if err == nil {
			k.Versions = append(k.Versions, Version{Sealed: made.Sealed, Check: check, Created: c.now(), Stamp: stamp, Mark: mark})
		}
		return err
	})
}

func updateKey(c *call, r Request, k *Key, p *plan) error {
	assign(&k.Activation, r.Key.Activation)
	assign(&k.Expiration, r.Key.Expiration)
	assign(&k.Rotation, r.Key.Rotation)
	if r.Key.Activation != nil {
		p.note("activation date %s", k.Activation.Time().Format(time.DateOnly))
	}
	if r.Key.Expiration != nil {
		p.note("expiration date %s", k.Expiration.Time().Format(time.DateOnly))
	}
	if r.Key.Rotation != nil {
		p.note("rotation %s", cmp.Or(k.Rotation, "none"))
	}
	const day = 24 * time.Hour
	if k.Activation <= 0 || k.Expiration.Time().Truncate(day).Before(k.Activation.Time().Truncate(day)) || k.Expiration.Time().After(lastTime) {
		return kms.ErrInvalidField.WithDetail("activation_date, expiration_date: want days from 1970 to 2199, and the first not after the second")
	}
	if err := cmp.Or(k.RotationRules.check(), c.setNames(r, p)); err != nil || r.Key.Rotation == nil || k.Rotation == "" {
		return err
	}
	if now := c.now(); k.Rotation.after(now) < now+fsm.Time(day) {
		return c.requireDeployer(k.Vault, "a period of less than a day soon uses up the versions of the key")
	}
	return c.authorizeRotation(k)
}

// chooseKeystores gives a key the keystores that its template selects now.
func (c *call) chooseKeystores(k *Key, t *Template, p *plan) error {
	stores, err := loadIn[Keystore](c, k.Vault)
	if err != nil {
		return err
	}
	k.TemplateVersion, p.expect = t.Version, append(p.expect, t)
	p.note("version %d of template %q", t.Version, t.Name)
	internalNames := map[string]bool{}
	for _, store := range stores {
		target, held := t.targetOf(store), k.CopyIn(store.ID)
		isNew := held == nil && target != nil
		if isNew {
			name, err := k.nameIn(target, cmp.Or(k.Created.At, c.now()))
			if err = cmp.Or(err, checkBits(target.Type, k.Bits)); err != nil {
				return err
			}
			k.Copies = append(k.Copies, Copy{Keystore: store.ID, Name: name, Status: keystore.StatusNotPresent})
			held = &k.Copies[len(k.Copies)-1]
		}
		if held == nil {
			continue
		}
		if store.Connection.IsInternal() && internalNames[held.Name] {
			return ErrState.WithDetail("two internal keystores would have the key as %q, and an alias belongs to one key: give one a naming scheme", held.Name)
		}
		internalNames[held.Name] = internalNames[held.Name] || store.Connection.IsInternal()
		held.Store, p.expect = store, append(p.expect, store)
		if !isNew && held.Removed == (target == nil) {
			continue
		}
		held.Removed = target == nil
		if held.Removed {
			p.note("deactivated in keystore %q", store.Name)
		} else {
			p.note("to keystore %q as %q", store.Name, held.Name)
		}
		c.distributeActivation(k, held)
	}
	switch {
	case len(k.Copies) > MaxCopies:
		return ErrTooMany.WithDetail("the key would be in %d keystores, and can be in at most %d", len(k.Copies), MaxCopies)
	case !slices.ContainsFunc(k.Copies, func(held Copy) bool { return !held.Removed }):
		return ErrState.WithDetail("no keystore of the vault has a type and a group that the template %q names: create one, or change the template", t.Name)
	}
	return nil
}

// markForSync makes the next turn bring a copy in sync.
func (held *Copy) markForSync(now fsm.Time) {
	held.Pending, held.OnlyRotates, held.NeedsSync, held.Next, held.Failures = true, false, false, now, min(held.Failures, 1)
}

// distribute notes that a copy must change.
func (c *call) distribute(k *Key, held *Copy) {
	k.Asked++
	held.markForSync(c.now())
	held.InSync, held.Failures, held.Detail = false, 0, "the change has not reached the keystore yet"
}

// distributeActivation does what distribute does, for a change that can make a key usable in a
// keystore. During a restricted master key rotation it does not reach an internal keystore: as in
// the published service, the key stays out of sync there until somebody syncs it after the
// rotation.
func (c *call) distributeActivation(k *Key, held *Copy) {
	switch {
	case k.State == PreActivation:
		held.InSync = true
	case k.State == Active && !held.Removed && held.Store.Connection.IsInternal() && c.isRestricted():
		held.InSync, held.Pending, held.Failures, held.Detail = false, false, 0, activatedInRotation
		held.NeedsSync, held.Next = true, c.now()+fsm.Time(c.service.cfg.CheckEvery)
	default:
		c.distribute(k, held)
	}
}

// activatedInRotation is the Detail of such a copy. A check keeps it, since it says more than "the
// keystore does not have the key".
const activatedInRotation = "the key was activated during a master key rotation: sync it when the rotation is complete"

func (k *Key) checkState(change string, allowed ...State) error {
	if !slices.Contains(allowed, k.State) {
		return ErrState.WithDetail("the key %q has the state %s, and can be %s only with one of %v", k.Name, k.State, change, allowed)
	}
	return nil
}

func activateKey(c *call, _ Request, k *Key, p *plan) error {
	if err := cmp.Or(k.checkState("activated", PreActivation, Deactivated), c.completeKeys(p.vault, k)); err != nil {
		return err
	}
	k.State, k.DeactivatedAt = Active, 0
	for i := range k.Copies {
		c.distributeActivation(k, &k.Copies[i])
	}
	return nil
}

// distributeToAll notes that every copy of a key must change.
func (c *call) distributeToAll(k *Key) {
	for i := range k.Copies {
		c.distribute(k, &k.Copies[i])
	}
}

func deactivateKey(c *call, _ Request, k *Key, _ *plan) error {
	if err := k.checkState("deactivated", Active); err != nil {
		return err
	}
	k.State, k.DeactivatedAt = Deactivated, c.now()
	c.distributeToAll(k)
	return nil
}

func destroyKey(c *call, _ Request, k *Key, _ *plan) error {
	if err := k.checkState("destroyed", PreActivation, Deactivated); err != nil {
		return err
	}
	if from := k.DeactivatedAt + fsm.Time(c.service.cfg.DestroyAfter); k.State == Deactivated && c.now() < from {
		return kms.ErrTooEarly.WithDetail("the key %q can be destroyed from %s on", k.Name, from.Time().Add(time.Second-1).Format(time.RFC3339))
	}
	if k.State == Deactivated { // no keystore has ever had a key that was never active
		c.distributeToAll(k)
	}
	if k.State = Destroyed; k.mustPurge() {
		k.Asked++
	}
	for i := range k.Versions {
		k.Versions[i].Sealed = nil
	}
	return nil
}

// checkKeyIsGone returns an error unless a key is destroyed in the vault, and in all its keystores.
// Otherwise nothing would remember to destroy it there.
func checkKeyIsGone(_ *call, k *Key) error {
	if err := k.checkState("deleted", Destroyed); err != nil || k.InSync() && !k.mustPurge() {
		return err
	}
	return ErrState.WithDetail("a keystore may still have the key %q: sync the key, or delete that keystore with the mode %s", k.Name, ModeDisconnect)
}

// alignKey gives a key the keystores and the rotation rules that its template has now. The key
// keeps its size and its dates. If those rules do not deactivate older versions, all versions are
// usable again.
func alignKey(c *call, _ Request, k *Key, p *plan) error {
	t, err := load[Template](c, k.Template)
	if err = cmp.Or(err, k.checkState("updated from its template", PreActivation, Active, Deactivated)); err != nil {
		return err
	}
	k.RotationRules = t.RotationRules
	if err := c.chooseKeystores(k, t, p); err != nil || k.DeactivateOnRotation || !slices.ContainsFunc(k.Versions, func(v Version) bool { return v.Deactivated }) {
		return err
	}
	p.note("activates its older versions again")
	for i := range k.Versions {
		k.Versions[i].Deactivated = false
	}
	for i := range k.Copies {
		if held := &k.Copies[i]; !held.Store.Connection.IsInternal() { // there all versions have stayed usable
			c.distribute(k, held)
		}
	}
	return nil
}

// syncKey asks for a sync of one key. The key keeps its edition.
func syncKey(c *call, r Request) (*plan, error) {
	k, p, err := planFor[Key](c, r)
	if err != nil {
		return nil, err
	}
	if err := c.completeKeys(p.vault, k); err != nil {
		return nil, err
	}
	for i := range k.Copies {
		if held := &k.Copies[i]; !k.waitsForMasterKeyRotation(held, c.isRestricted()) {
			k.Asked++
			held.markForSync(c.now())
		}
	}
	p.put = []entity{k}
	return p, nil
}

// waitsForMasterKeyRotation reports whether a sync must leave a copy as it is, since it needs a new
// blob during a restricted master key rotation.
func (k *Key) waitsForMasterKeyRotation(held *Copy, isRestricted bool) bool {
	return isRestricted && held.Store.Connection.IsInternal() && k.State == Active && held.NeedsSync
}

// completeKeys fills in what keys of one vault have from the vault, their templates and their
// keystores.
func (c *call) completeKeys(vault *Vault, keys ...*Key) error {
	stores, err := loadIn[Keystore](c, vault.ID)
	if err != nil {
		return err
	}
	templates := map[fsm.ID]*Template{}
	for _, k := range keys {
		t := templates[k.Template]
		if t == nil {
			if t, err = load[Template](c, k.Template); err != nil {
				return err
			}
			templates[t.ID] = t
		}
		k.VaultName, k.TemplateName, k.TemplateTypes, k.Unaligned = vault.Name, t.Name, t.Types, k.TemplateVersion != t.Version
		k.allCheckedSince = vault.AllCheckedSince
		for _, store := range stores {
			target, held := t.targetOf(store), k.CopyIn(store.ID)
			if store.VaultName = vault.Name; held != nil {
				held.Store, held.Group = store, cmp.Or(target, &Target{}).Group
			}
			k.Unaligned = k.Unaligned || store.Closing == "" && (target != nil) != (held != nil && !held.Removed)
		}
		k.Unaligned = k.Unaligned && k.State != Destroyed
		if slices.ContainsFunc(k.Copies, func(held Copy) bool { return held.Store == nil }) {
			return fsm.ErrRecordChanged // the view is newer than the key, and one of its keystores is gone
		}
	}
	return nil
}
