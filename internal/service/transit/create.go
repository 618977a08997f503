package transit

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
	"tumbler/internal/service/core"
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
	return s, core.TranslateError(err)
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
func (s *Service) CreateTransitKey(ctx context.Context, caller core.Caller, alias string, want NewTransitKey) (TransitKey, error) {
	action := core.ActionCreate
	if want.Import != nil {
		action = core.ActionImport
	}
	c, err := s.begin(ctx, caller, action, "")
	if err != nil {
		return TransitKey{}, err
	}
	defer c.End()
	key, warning, err := c.createTransitKey(alias, want)
	if err != nil {
		return TransitKey{}, err
	}
	out, err := c.describeTransitKey(key, nil)
	out.Warning = warning
	return out, core.OutcomeUnknown(cmp.Or(err, c.RecordEvent())) // with the id of the key
}

// UpsertTransitKey creates the key that an encryption has not found. If the mount or the caller's
// roles do not allow that, it does nothing, and mayCreate is false.
func (s *Service) UpsertTransitKey(ctx context.Context, caller core.Caller, alias string, want NewTransitKey) (mayCreate bool, err error) {
	c, err := s.begin(ctx, caller, core.ActionWrap, "")
	if err != nil {
		return false, err
	}
	defer c.End()
	if may, err := c.MayUpsert(alias); !may {
		return false, err
	}
	if spec, err := want.spec(); err != nil || !spec.Type.Encrypts() {
		return false, cmp.Or[error](err, core.ErrInvalidField.WithDetail("a new key of the type %v could not encrypt", spec.Type))
	}
	want.Derived = want.Derived && (c.HasVaultDefaults() || want.Convergent)
	c.SetAction(core.ActionCreate)
	if _, _, err = c.createTransitKey(alias, want); errors.Is(err, core.ErrAliasTaken) {
		return false, nil
	}
	return true, cmp.Or(err, c.AddDetail("for an encryption"))
}

// createTransitKey returns the new or the existing key, and perhaps a warning for the caller.
func (c call) createTransitKey(alias string, want NewTransitKey) (key fsm.Key, warning string, err error) {
	spec, err := want.spec()
	if err == nil && want.Import == nil {
		err = core.TranslateError(spec.Check())
	}
	if err != nil {
		return key, "", err
	}
	settings := fsm.TransitSettings{AllowBackup: want.AllowBackup, Imported: want.Import != nil, AllowRotation: want.Import != nil && want.AllowRotation}
	if settings.RotationSeconds, err = rotationSeconds(want.RotationPeriod); err != nil {
		return key, "", err
	}
	created, err := c.BeginCreation(alias, describeSpec(spec), core.EncodeRequest(want))
	if err != nil {
		return key, "", err
	}
	key, found, err := c.KeyWithName(alias)
	if err == nil && !found {
		key, warning, err = c.proposeTransitKey(alias, spec, settings, want.Import, created)
		if !errors.Is(err, core.ErrAliasTaken) {
			return key, warning, err
		}
		if err = c.Refresh(); err == nil { // another call was faster
			key, found, err = c.KeyWithName(alias)
		}
	}
	switch has := core.SpecOf(&key.Metadata); {
	case err != nil:
	case !found || want.Import != nil && !key.Created.SameRequest(created):
		err = core.ErrAliasTaken.WithDetail("a key with this name exists already: import_version adds a version to an imported key")
	case has != spec && want.Import == nil:
		warning = "The key exists already, and stays as it is: " + describeSpec(has) + ". You have asked for " + describeSpec(spec) + "."
	}
	return key, warning, cmp.Or(err, c.AddDetail("exists already"))
}

// proposeTransitKey makes a key with its first version, and returns its record.
func (c call) proposeTransitKey(
	alias string, spec transitkey.Spec, settings fsm.TransitSettings, imported *ImportedMaterial, created fsm.Change,
) (key fsm.Key, warning string, err error) {
	if imported == nil {
		spec, warning = c.substitute(spec)
	}
	if !c.HasVaultDefaults() && imported == nil { // an imported key must decrypt what Vault has encrypted
		settings.Context = fsm.ContextAuthenticated
	} else {
		settings.Context = fsm.ContextIgnored
	}
	settings.DeletionForbidden = c.HasVaultDefaults()
	isRoot := spec == transitkey.Spec{Type: transitkey.AES256}
	isSigningKey := !c.hasTransitLevel() && spec == transitkey.Spec{Type: spec.Type} && spec.Type.Signs()
	settings.IsTransitKey = imported != nil || !isRoot && !isSigningKey
	metadata := c.transitMetadata(alias, spec, settings)
	like := core.NewKey{}
	if imported != nil {
		like = core.NewKey{Payload: []byte{}, Encryption: &core.Encryption{}}
	}
	if _, err := c.AdmitNamedKey(&metadata, like, created); err != nil { // before the slow work
		return key, "", err
	}
	id := core.NewID()
	material, err := c.firstVersion(id, &metadata, imported)
	if err != nil {
		return key, "", err
	}
	defer material.Hidden.Erase()
	err = c.ProposeKey([]cryptounit.KeySpec{material}, func(made []fsm.Material) (_ fsm.KeyCommand, _ *fsm.AuthTag, err error) {
		create := &fsm.CreateKey{
			Key: id, Class: fsm.ClassKMS, State: core.Active, Material: made[0], Imported: imported != nil, By: created.By, At: created.At, Request: created.Request,
		}
		create.InstanceRevision, err = c.AdmitNamedKey(&metadata, like, created)
		create.Metadata = metadata
		return create, &create.Tag, err
	})
	if err == nil {
		key, err = c.ChangedKey(id)
	}
	return key, warning, err
}

// substitute returns a root key in place of what Ceph's gateway asks for, where that is not
// possible: the gateway never sees the algorithm.
func (c call) substitute(spec transitkey.Spec) (_ transitkey.Spec, warning string) {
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
func (c call) transitMetadata(alias string, spec transitkey.Spec, settings fsm.TransitSettings) fsm.KeyMetadata {
	name, _ := core.NameInMount(c.Mount(), alias)
	if len(name) < 2 || c.Mount() != "" { // /api/v2 wants two characters, and commands find keys by their names
		name = alias
	}
	settings.Exportable, settings.Size = spec.Exportable, uint16(spec.Size)
	if spec.Convergent {
		settings.Context = fsm.ContextConverges
	} else if spec.Derived {
		settings.Context = fsm.ContextDerives
	}
	m := fsm.KeyMetadata{Name: name[:min(len(name), 90)], KeyRing: c.KeyRing(), Aliases: []string{alias}, Transit: settings}
	if settings.IsTransitKey || spec.Type != transitkey.AES256 {
		m.Algorithm = spec.Type.String()
	}
	return m
}

// firstVersion returns the material of a new key, generated or imported.
func (c call) firstVersion(id fsm.ID, m *fsm.KeyMetadata, imported *ImportedMaterial) (cryptounit.KeySpec, error) {
	if imported == nil {
		return c.NewMaterial(id, m, nil)
	}
	return c.importedVersion(c.NewHeader(id, 1, cryptounit.UseTransit), m, imported)
}

// importedVersion returns the material for the blobs with the header h. For an HMAC key it notes
// the size in m.
func (c call) importedVersion(h cryptounit.Header, m *fsm.KeyMetadata, imported *ImportedMaterial) (cryptounit.KeySpec, error) {
	h.Use = cryptounit.UseTransit
	hidden, size, err := c.openImport(m, imported)
	if core.SpecOf(m).Type == transitkey.HMAC && m.Transit.Size == 0 {
		m.Transit.Size = uint16(size)
	}
	return cryptounit.KeySpec{Header: h, Hidden: hidden}, err
}
