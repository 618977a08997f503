package kms

import (
	"cmp"
	"context"
	"crypto/fips140"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
)

// NewTransitKey describes a key that the transit interface creates or imports.
type NewTransitKey struct {
	Type       string // such as aes256-gcm96
	Size       int    // of a generated key of the type hmac, in bytes
	Derived    bool
	Convergent bool
	Exportable bool // needs the policy TransitExport of the instance
	// AllowBackup allows BackUpTransitKey, if the key is exportable.
	AllowBackup    bool
	RotationPeriod time.Duration // 0: never; otherwise at least an hour

	Import        *ImportedMaterial // nil: the crypto unit generates the key
	AllowRotation bool              // an imported key may get generated versions
}

func (n NewTransitKey) spec() (s transitkey.Spec, err error) {
	s = transitkey.Spec{Size: n.Size, Derived: n.Derived, Convergent: n.Convergent, Exportable: n.Exportable}
	s.Type, err = transitkey.ParseType(n.Type)
	return s, translateError(err)
}

func describeSpec(s transitkey.Spec) string {
	text := "type " + s.Type.String()
	for _, flag := range []struct {
		name  string
		isSet bool
	}{{"derived", s.Derived}, {"convergent", s.Convergent}, {"exportable", s.Exportable}} {
		if flag.isSet {
			text += ", " + flag.name
		}
	}
	return text
}

// CreateTransitKey creates or imports a key with an alias from TransitAlias. If a key has the
// alias, an import fails, and a creation returns that key as it is.
func (s *Service) CreateTransitKey(ctx context.Context, caller Caller, alias string, want NewTransitKey) (TransitKey, error) {
	action := ActionCreate
	if want.Import != nil {
		action = ActionImport
	}
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return TransitKey{}, err
	}
	defer c.end()
	key, warning, err := c.createTransitKey(alias, want)
	if err != nil {
		return TransitKey{}, err
	}
	out, err := c.describeTransitKey(key, nil)
	out.Warning = warning
	return out, outcomeUnknown(cmp.Or(err, c.recordEvent())) // with the id of the key
}

// UpsertTransitKey creates the key that an encryption has not found. If the mount or the caller's
// roles do not allow that, it does nothing, and mayCreate is false.
func (s *Service) UpsertTransitKey(ctx context.Context, caller Caller, alias string, want NewTransitKey) (mayCreate bool, err error) {
	c, err := s.begin(ctx, caller, ActionWrap, "")
	if err != nil {
		return false, err
	}
	defer c.end()
	i, err := c.instance()
	if err != nil {
		return false, err
	}
	// Without Vault's defaults programs can count on an error for an unknown id, and after a
	// deletion. A new key would also take the alias that a restore needs.
	_, isID := ParseID(c.resolveName(alias))
	holder, noHolder := c.view.KeyByAlias(alias)
	mount, _ := i.Mount(cmp.Or(c.caller.Mount, fsm.DefaultMount))
	if mount.DisableUpsert || isID && !c.hasVaultDefaults || !c.isAllowed(ActionCreate, coversKeyRing(c.keyRingOfNewKeys())) ||
		noHolder == nil && (holder.State != Destroyed || !c.hasVaultDefaults || holder.Metadata.Transit.Context == fsm.ContextAuthenticated) {
		return false, nil
	}
	if spec, err := want.spec(); err != nil || !spec.Type.Encrypts() {
		return false, cmp.Or[error](err, ErrInvalidField.WithDetail("a new key of the type %v could not encrypt", spec.Type))
	}
	want.Derived = want.Derived && (c.hasVaultDefaults || want.Convergent)
	c.event.Action = ActionCreate
	if _, _, err = c.createTransitKey(alias, want); errors.Is(err, ErrAliasTaken) {
		return false, nil
	}
	return true, cmp.Or(err, c.addDetail("for an encryption"))
}

// createTransitKey returns the new or the existing key, and perhaps a warning for the caller.
func (c *call) createTransitKey(alias string, want NewTransitKey) (key fsm.Key, warning string, err error) {
	spec, err := want.spec()
	if err == nil && want.Import == nil {
		err = translateError(spec.Check())
	}
	if err != nil {
		return key, "", err
	}
	settings := fsm.TransitSettings{AllowBackup: want.AllowBackup, Imported: want.Import != nil, AllowRotation: want.Import != nil && want.AllowRotation}
	if settings.RotationSeconds, err = rotationSeconds(want.RotationPeriod); err != nil {
		return key, "", err
	}
	created, err := c.beginCreation(alias, describeSpec(spec), encodeRequest(want))
	if err != nil {
		return key, "", err
	}
	key, found, err := c.keyWithName(alias)
	if err == nil && !found {
		key, warning, err = c.proposeTransitKey(alias, spec, settings, want.Import, created)
		if !errors.Is(err, ErrAliasTaken) {
			return key, warning, err
		}
		if err = c.refresh(); err == nil { // another call was faster
			key, found, err = c.keyWithName(alias)
		}
	}
	switch has := specOf(&key.Metadata); {
	case err != nil:
	case !found || want.Import != nil && !key.Created.SameRequest(created):
		err = ErrAliasTaken.WithDetail("a key with this name exists already: import_version adds a version to an imported key")
	case has != spec && want.Import == nil:
		warning = "The key exists already, and stays as it is: " + describeSpec(has) + ". You have asked for " + describeSpec(spec) + "."
	}
	return key, warning, cmp.Or(err, c.addDetail("exists already"))
}

// beginCreation authorizes a new key with an alias in the caller's mount, and tells the audit log.
// content is all else in the request.
func (c *call) beginCreation(alias, detail string, content []byte) (created fsm.Change, err error) {
	c.event.Alias = printable(alias)
	if c.caller.KeyRing != "" {
		detail = "in key ring " + printable(c.caller.KeyRing) + ", " + detail
	}
	if err := c.recordDetail(detail); err != nil {
		return created, err
	}
	if _, err := c.authorizedKeyRing(c.keyRingOfNewKeys()); err != nil {
		return created, err
	}
	if _, ok := nameInMount(c.caller.Mount, alias); !ok {
		return created, ErrInvalidField.WithDetail("%q is not the name of a key in this mount", printable(alias))
	}
	digest, err := c.digestRequest(c.event.Action, fsm.ID{}, []byte(alias), content)
	if err != nil {
		return created, err
	}
	return c.newChange(digest), nil
}

// keyWithName returns the key that has an alias from TransitAlias, and whether there is one. It
// returns ErrAliasTaken if the caller cannot use that key in its mount.
func (c *call) keyWithName(alias string) (key fsm.Key, found bool, err error) {
	idOrAlias := c.resolveName(alias)
	id, isID := ParseID(idOrAlias)
	if found = c.isAliasTaken(alias); isID {
		found, err = c.view.HasAnyKey(id)
	}
	if err != nil || !found {
		return key, false, translateError(err)
	}
	key, err = c.authorizedKey(idOrAlias)
	if errors.Is(err, ErrKeyNotFound) || errors.Is(err, ErrForbidden) || err == nil && (key.Metadata.Extractable || key.State == Destroyed) {
		return fsm.Key{}, true, aliasTaken(alias)
	}
	c.event.Target = FormatID(key.ID)
	return key, true, err
}

// proposeTransitKey makes a key with its first version, and returns its record.
func (c *call) proposeTransitKey(
	alias string, spec transitkey.Spec, settings fsm.TransitSettings, imported *ImportedMaterial, created fsm.Change,
) (key fsm.Key, warning string, err error) {
	if imported == nil {
		spec, warning = c.substitute(spec)
	}
	if !c.hasVaultDefaults && imported == nil { // an imported key must decrypt what Vault has encrypted
		settings.Context = fsm.ContextAuthenticated
	} else {
		settings.Context = fsm.ContextIgnored
	}
	settings.DeletionForbidden = c.hasVaultDefaults
	isRoot := spec == transitkey.Spec{Type: transitkey.AES256}
	isSigningKey := !c.hasTransitLevel() && spec == transitkey.Spec{Type: spec.Type} && spec.Type.Signs()
	settings.IsTransitKey = imported != nil || !isRoot && !isSigningKey
	metadata := c.transitMetadata(alias, spec, settings)
	like := NewKey{}
	if imported != nil {
		like = NewKey{Payload: []byte{}, Encryption: &Encryption{}}
	}
	if _, err := c.checkNewTransitKey(&metadata, like, created); err != nil { // before the slow work
		return key, "", err
	}
	id := newID()
	material, err := c.transitMaterial(c.newBlobHeader(id, 1, cryptounit.UseRoot), &metadata, imported)
	if err != nil {
		return key, "", err
	}
	err = c.proposeMaterialWith(material, func(m fsm.Material) (_ fsm.Command, err error) {
		create := &fsm.CreateKey{
			Key: id, Class: fsm.ClassKMS, State: Active, Material: m, Imported: imported != nil, By: created.By, At: created.At, Request: created.Request,
		}
		if create.InstanceRevision, err = c.checkNewTransitKey(&metadata, like, created); err == nil {
			create.Metadata = metadata
			_, err = c.applyAndTag(fsm.Key{}, create, &create.Tag)
		}
		return create, err
	})
	if err == nil {
		key, err = c.changedKey(id)
	}
	return key, warning, err
}

// substitute returns a root key in place of what Ceph's gateway asks for, where that is not
// possible: the gateway never sees the algorithm.
func (c *call) substitute(spec transitkey.Spec) (_ transitkey.Spec, warning string) {
	if spec.Type == transitkey.ChaCha20 && (fips140.Enabled() || !c.hasTransitLevel()) {
		spec.Type, warning = transitkey.AES256, fmt.Sprintf("The key has the type %v. ", transitkey.AES256)
	}
	if spec == (transitkey.Spec{Type: transitkey.AES256, Derived: true}) && !c.hasTransitLevel() {
		spec.Derived, warning = false, warning+"No key is derived until the cluster's upgrade is final: a context is optional, and is authenticated."
	}
	return spec, strings.TrimSpace(warning)
}

// transitMetadata returns the metadata of a new key without its policies. It completes the settings
// from spec.
func (c *call) transitMetadata(alias string, spec transitkey.Spec, settings fsm.TransitSettings) fsm.KeyMetadata {
	name, _ := nameInMount(c.caller.Mount, alias)
	if len(name) < 2 || c.caller.Mount != "" { // /api/v2 wants two characters, and commands find keys by their names
		name = alias
	}
	settings.Exportable, settings.Size = spec.Exportable, uint16(spec.Size)
	if spec.Convergent {
		settings.Context = fsm.ContextConverges
	} else if spec.Derived {
		settings.Context = fsm.ContextDerives
	}
	m := fsm.KeyMetadata{Name: name[:min(len(name), 90)], KeyRing: c.keyRingOfNewKeys(), Aliases: []string{alias}, Transit: settings}
	if settings.IsTransitKey || spec.Type != transitkey.AES256 {
		m.Algorithm = spec.Type.String()
	}
	return m
}

// checkNewTransitKey checks that the cluster allows a new key now, and sets its policies. like says
// how its material arrives. It returns the revision of the settings that it has checked.
func (c *call) checkNewTransitKey(m *fsm.KeyMetadata, like NewKey, created fsm.Change) (revision uint64, err error) {
	if m.Transit != (fsm.TransitSettings{}) || isMountAlias(m.Aliases[0]) {
		if err := c.checkTransitLevel("a key can have this name, type or setting"); err != nil {
			return 0, err
		}
	}
	i, err := c.instanceWithKeyRing(m.KeyRing)
	if err == nil {
		err = c.enterMount(i)
	}
	switch {
	case err != nil:
		return 0, err
	case c.view.ServiceState().MasterKeyRotationInProgress:
		return 0, translateError(fsm.ErrMasterKeyRotationInProgress)
	case m.Transit.Exportable && !i.Policies.TransitExport.Enabled:
		return 0, errExportIsOff
	case m.Transit.RotationSeconds != 0 && m.Transit.Imported && !m.Transit.AllowRotation:
		return 0, ErrInvalidField.WithDetail("auto_rotate_period needs allow_rotation")
	}
	m.Policies, err = c.policiesOfNewKey(i, like, created)
	if r := i.Policies.Rotation; err == nil && r.Enabled && (!m.Transit.Imported || m.Transit.AllowRotation) { // also if its material was brought
		err = KeyPolicyChanges{Rotation: &PolicyChange[int]{true, new(int(r.Months))}}.applyTo(&m.Policies, fsm.Change{At: created.At, By: created.By})
	}
	return i.Revision, err
}

// transitMaterial returns the material for the blobs with the header h, generated or imported. For
// an HMAC key it notes the size in m.
func (c *call) transitMaterial(h cryptounit.Header, m *fsm.KeyMetadata, imported *ImportedMaterial) (cryptounit.KeySpec, error) {
	if imported == nil {
		return c.materialOf(h, m, nil, nil)
	}
	h.Use = cryptounit.UseTransit
	hidden, size, err := c.openImport(m, imported)
	if specOf(m).Type == transitkey.HMAC && m.Transit.Size == 0 {
		m.Transit.Size = uint16(size)
	}
	return cryptounit.KeySpec{Header: h, Hidden: hidden}, err
}

// changedKey returns the record of a key after the call has changed it.
func (c *call) changedKey(id fsm.ID) (key fsm.Key, err error) {
	if err = c.refresh(); err == nil {
		key, err = c.lookupKey(FormatID(id))
	}
	c.event.Target = FormatID(id)
	return key, outcomeUnknown(err)
}
