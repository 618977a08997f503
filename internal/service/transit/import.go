package transit

import (
	"cmp"
	"context"
	"crypto"
	"fmt"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/core"
)

// ImportedMaterial is a version of a transit key that a program brings.
type ImportedMaterial struct {
	// Wrapped is the key, encrypted for WrappingKey with CKM_RSA_AES_KEY_WRAP and Hash. A private
	// key is in PKCS #8.
	Wrapped   []byte
	Hash      crypto.Hash
	PublicKey []byte // SubjectPublicKeyInfo, if Wrapped is nil: the version only verifies and encrypts
}

// openImport lets the crypto unit decrypt and check a version. It also returns the size of the
// secret in bytes. The caller must erase the material.
func (c call) openImport(key *fsm.KeyMetadata, given *ImportedMaterial) (m *cryptounit.HiddenMaterial, size int, err error) {
	spec := core.SpecOf(key)
	if given.Wrapped == nil {
		m, err = cryptounit.ImportTransitKey(spec, transitkey.Parts{Public: given.PublicKey})
		return m, 0, core.TranslateError(err)
	}
	if err := c.CheckExportableImport(spec); err != nil {
		return nil, 0, err
	}
	err = c.WithWrappingKeys(key.KeyRing, func(blob cryptounit.KeyBlob) (err error) {
		m, size, err = c.Unit().UnwrapTransitKey(blob, given.Hash, given.Wrapped, spec)
		return err
	})
	return m, size, err
}

// TransitBackup is the JSON of a backup, which Vault or BackUpTransitKey has made.
type TransitBackup struct {
	Text []byte
	// IsEncrypted says that Text is encrypted for WrappingKey, as `tumbler migrate vault` does it.
	IsEncrypted bool
}

// RestoreTransitKey creates a key from a backup, and erases its text. With the name "" the key has
// the name in the backup. It never replaces a key. Without the policy TransitExport the key is not
// exportable, and an encrypted backup that asks for that is refused.
func (s *Service) RestoreTransitKey(ctx context.Context, caller core.Caller, name string, backup TransitBackup) (warning string, err error) {
	defer clear(backup.Text)
	c, err := s.begin(ctx, caller, core.ActionImport, "")
	if err != nil {
		return "", err
	}
	defer c.End()
	if err := c.SetDetail("from a backup"); err != nil {
		return "", err
	}
	i, err := c.AuthorizeKeyRing() // before its wrapping key is used
	if err != nil {
		return "", err
	}
	var b cryptounit.TransitBackup
	like, mayExport := core.NewKey{Payload: []byte{}}, i.Policies.TransitExport.Enabled
	if backup.IsEncrypted {
		like.Encryption = &core.Encryption{}
		err = c.WithWrappingKeys(c.KeyRing(), func(blob cryptounit.KeyBlob) (err error) {
			b, err = c.Unit().DecryptTransitBackup(blob, backup.Text, core.MaxVersions, mayExport)
			return err
		})
		if err == nil {
			err = c.CheckExportableImport(b.Spec)
		}
	} else {
		b, err = cryptounit.ImportTransitBackup(backup.Text, core.MaxVersions, mayExport)
	}
	defer b.Erase()
	switch {
	case err != nil:
		return "", core.TranslateError(err)
	case b.MaterialSize() > core.MaxBulkSize:
		return "", core.ErrBodyTooLarge.WithDetail("the versions in the backup have more than %d bytes: trim the key first", core.MaxBulkSize)
	case b.Exportable && !mayExport && backup.IsEncrypted:
		return "", core.ErrExportIsOff
	case b.Exportable && !mayExport:
		b.Exportable, warning = false, "The restored key is not exportable, since the instance allows no such keys."
	}
	alias, _ := core.TransitAlias(caller.Mount, cmp.Or(name, b.Name)) // BeginCreation checks it
	created, err := c.BeginCreation(alias, fmt.Sprintf("%s, %d versions from a backup", describeSpec(b.Spec), len(b.Versions)), backup.Text)
	if err != nil {
		return "", err
	}
	switch key, found, err := c.KeyWithName(alias); {
	case err != nil || found && key.Created.SameRequest(created):
		return warning, err
	case found:
		return "", core.ErrAliasTaken.WithDetail("a key with this name already exists, and restore never replaces a key, not even with force: restore it under another name")
	}
	return warning, c.proposeBackup(alias, b, like, created)
}

func (c call) proposeBackup(alias string, b cryptounit.TransitBackup, like core.NewKey, created fsm.Change) (err error) {
	// A time in a backup decides when the key is rotated, so it must be possible.
	past := func(t time.Time) fsm.Time {
		if t.Unix() <= 0 || t.After(created.At.Time()) {
			return created.At
		}
		return fsm.TimeOf(t)
	}
	settings := fsm.TransitSettings{
		Context: fsm.ContextIgnored, IsTransitKey: true, Imported: b.Imported, AllowRotation: b.AllowRotation, AllowBackup: b.AllowBackup,
		DeletionForbidden: !b.DeletionAllowed, MinEncryption: b.MinEncryption, MinAvailable: b.MinAvailable,
		Restored: fsm.TransitEvent{At: created.At, Version: b.Versions[len(b.Versions)-1].Number},
	}
	if b.BindsContext {
		settings.Context = fsm.ContextAuthenticated
	}
	if b.BackedUp != nil {
		settings.BackedUp = fsm.TransitEvent{At: past(b.BackedUp.Time), Version: b.BackedUp.Version}
	}
	if !b.Imported || b.AllowRotation { // Vault stores a period for other keys too, and ignores it
		if settings.RotationSeconds, err = rotationSeconds(b.AutoRotate); err != nil {
			return err
		}
	}
	create := &fsm.CreateKeyWithVersions{
		Key: core.NewID(), Metadata: c.transitMetadata(alias, b.Spec, settings), MinVersion: max(b.MinDecryption, b.MinAvailable),
		Versions: make([]fsm.ImportedVersion, len(b.Versions)), By: created.By, At: created.At, Request: created.Request,
	}
	specs := make([]cryptounit.KeySpec, len(b.Versions))
	for i, v := range b.Versions {
		specs[i] = cryptounit.KeySpec{Header: c.NewHeader(create.Key, v.Number, cryptounit.UseTransit), Hidden: b.Material[i]}
	}
	return c.ProposeKey(specs, func(made []fsm.Material) (_ fsm.KeyCommand, _ *fsm.AuthTag, err error) {
		for i, v := range b.Versions {
			create.Versions[i] = fsm.ImportedVersion{Number: v.Number, Created: past(v.Created), Material: made[i]}
		}
		create.InstanceRevision, err = c.AdmitNamedKey(&create.Metadata, like, created)
		return create, &create.Tag, err
	})
}
