package transit

import (
	"cmp"
	"context"
	"crypto"
	"fmt"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/core"
)

// Three things must agree before a transit key leaves the crypto units: the flag in its blobs,
// which only its creation sets, the policy of the instance, and the role of a Manager.

// ExportRequest says what Service.ExportTransitKey returns.
type ExportRequest struct {
	Kind    string // encryption-key, signing-key or hmac-key; "": the key itself, whatever it does
	Version uint32 // 0: all that are not switched off, unless Latest is set
	Latest  bool
	// Destination is the id or the alias of an RSA key. Unless it is "", each version is encrypted
	// for that key as ImportedMaterial.Wrapped is, with Hash.
	Destination string
	Hash        crypto.Hash
}

// beginExport calls beginWithKey for ActionExport, and checks that the key may leave.
func (s *Service) beginExport(ctx context.Context, caller core.Caller, idOrAlias, detail string) (call, fsm.Key, error) {
	c, key, err := s.beginWithKey(ctx, caller, core.ActionExport, idOrAlias)
	if err != nil {
		return call{}, key, err
	}
	i, err := c.Settings()
	switch err = cmp.Or(err, c.SetDetail(detail)); {
	case err != nil:
	case !key.Metadata.Transit.Exportable:
		err = core.ErrInvalidField.WithDetail("key %s is not exportable: only a key that was created with exportable=true is", core.FormatID(key.ID))
	case !i.Policies.TransitExport.Enabled:
		err = core.ErrExportIsOff
	case key.State != core.Active:
		err = c.StateError(key)
	}
	if err != nil {
		c.End()
		return call{}, key, err
	}
	return c, key, nil
}

// exportVersion returns the parts of a version, also of one that is switched off. The caller must
// erase them.
func (c call) exportVersion(key fsm.Key, v fsm.KeyVersion) (parts transitkey.Parts, err error) {
	err = c.WithMaterial(key, v, func(blob cryptounit.KeyBlob) error {
		result, err := c.Unit().Transit(blob, &transitkey.Request{Operation: transitkey.Export})
		parts = result.Parts
		return cmp.Or(err, c.Context().Err())
	})
	return parts, core.TranslateError(err)
}

// ExportTransitKey returns an exportable key, and the secret of some of its versions by their
// numbers: the bytes of a symmetric key, or a private key in PKCS #8. The caller must erase them.
func (s *Service) ExportTransitKey(ctx context.Context, caller core.Caller, idOrAlias string, want ExportRequest) (core.Key, map[uint32][]byte, error) {
	detail := core.Printable(want.Kind)
	if want.Destination != "" {
		detail = "encrypted for " + core.Printable(want.Destination)
	}
	c, key, err := s.beginExport(ctx, caller, idOrAlias, detail)
	if err != nil {
		return core.Key{}, nil, err
	}
	defer c.End()
	kind, versions := core.TypeOf(&key), usableVersions(key)
	if want.Latest {
		want.Version = key.CurrentVersion().Number
	}
	if v, found := key.Version(want.Version); want.Version != 0 {
		if versions = []fsm.KeyVersion{v}; !found || v.Number < key.MinVersion {
			return core.Key{}, nil, core.ErrInvalidField.WithDetail("key %s has no version %d, or it is below min_decryption_version", core.FormatID(key.ID), want.Version)
		}
	}
	if !map[string]bool{"": true, "hmac-key": true, "encryption-key": kind.Encrypts(), "signing-key": kind.Signs()}[want.Kind] {
		return core.Key{}, nil, core.ErrInvalidField.WithDetail("a key of the type %v has no %s", kind, core.Printable(want.Kind))
	}
	destination, err := c.destinationKey(want.Destination)
	if err := cmp.Or(err, c.AddDetail(fmt.Sprintf("versions %d to %d", versions[0].Number, versions[len(versions)-1].Number))); err != nil {
		return core.Key{}, nil, err
	}
	secrets := map[uint32][]byte{}
	for _, v := range versions {
		parts, err := c.exportVersion(key, v)
		secret := parts.Secret
		if want.Kind == "hmac-key" {
			secret, parts.HMACKey = parts.HMACKey, parts.Secret
		}
		clear(parts.HMACKey)
		if secrets[v.Number] = secret; err == nil && destination != nil {
			secrets[v.Number], err = transitkey.Wrap(destination, want.Hash, secret)
			clear(secret)
		}
		if err != nil {
			for _, secret := range secrets {
				clear(secret)
			}
			return core.Key{}, nil, core.TranslateError(err)
		}
	}
	return c.Describe(key), secrets, nil
}

// destinationKey returns the current public key of an RSA key, or nil for "".
func (c call) destinationKey(idOrAlias string) ([]byte, error) {
	if idOrAlias == "" {
		return nil, nil
	}
	key, err := c.SecondKey(core.ActionVersions, idOrAlias)
	switch {
	case err != nil:
		return nil, err
	case !core.TypeOf(&key).IsRSA():
		return nil, core.ErrInvalidField.WithDetail("the destination must be an RSA key")
	case key.State != core.Active:
		return nil, c.StateError(key)
	}
	der, err := c.publicKey(key, key.CurrentVersion(), nil)
	return der, core.TranslateError(err)
}

// BackUpTransitKey returns the JSON of a backup with all versions of an exportable key, in the
// clear. The key must allow backups. The caller must erase the text.
func (s *Service) BackUpTransitKey(ctx context.Context, caller core.Caller, idOrAlias string) (backup []byte, warnings []string, err error) {
	c, key, err := s.beginExport(ctx, caller, idOrAlias, "backup")
	if err != nil {
		return nil, nil, err
	}
	defer c.End()
	if !key.Metadata.Transit.AllowBackup {
		return nil, nil, core.ErrInvalidField.WithDetail("key %s allows no backups: set allow_plaintext_backup in its config", core.FormatID(key.ID))
	}
	event := fsm.TransitEvent{At: fsm.TimeOf(c.Now()), Version: key.CurrentVersion().Number}
	backup, size, err := c.encodeBackup(key, event)
	if err != nil {
		return nil, nil, err
	}
	if size > core.MaxBulkSize {
		warnings = append(warnings, fmt.Sprintf("Tumbler cannot restore this backup, since its versions have more than %d bytes: trim the key.", core.MaxBulkSize))
	}
	if key.Metadata.Transit.Context == fsm.ContextAuthenticated {
		warnings = append(warnings, "This key authenticates a context, and Vault does not. Only Tumbler decrypts what the key has encrypted with one.")
	}
	_, err = c.ChangeOnce(key, nil, func(key fsm.Key, request uint64) (fsm.Key, error) {
		settings := key.Metadata.Transit
		settings.BackedUp = event
		update := &fsm.UpdateKey{Key: key.ID, ExpectedRevision: key.Revision, Transit: &settings, By: c.Author(), At: fsm.TimeOf(c.Now()), Request: request}
		return c.Update(key, update)
	})
	if err != nil {
		clear(backup)
		return nil, nil, err
	}
	return backup, warnings, nil
}

// encodeBackup also returns the size of the material in bytes.
func (c call) encodeBackup(key fsm.Key, now fsm.TransitEvent) (text []byte, size int, err error) {
	s := key.Metadata.Transit
	b := &transitkey.Backup{
		Name: key.Metadata.Name, Spec: core.SpecOf(&key.Metadata), AllowBackup: true, DeletionAllowed: !s.DeletionForbidden,
		Imported: s.Imported && key.CurrentVersion().Imported, AllowRotation: s.AllowRotation, BindsContext: s.Context == fsm.ContextAuthenticated,
		MinDecryption: max(key.MinVersion, 1), MinEncryption: s.MinEncryption, MinAvailable: s.MinAvailable, AutoRotate: core.AutoRotatePeriod(s),
		BackedUp: &transitkey.Event{Time: now.At.Time(), Version: now.Version},
	}
	defer b.Erase()
	if names := c.NamesOf(key); len(names) > 0 {
		b.Name = names[0]
	}
	if s.MinEncryption != 0 {
		b.MinEncryption = max(s.MinEncryption, b.MinDecryption) // other interfaces raise only the one
	}
	if s.Restored.At != 0 {
		b.Restored = &transitkey.Event{Time: s.Restored.At.Time(), Version: s.Restored.Version}
	}
	for _, v := range key.AvailableVersions() {
		parts, err := c.exportVersion(key, v)
		if b.Versions = append(b.Versions, transitkey.Version{Number: v.Number, Created: v.Created.At.Time(), Parts: parts}); err != nil {
			return nil, 0, err
		}
	}
	text, err = b.Encode()
	return text, b.MaterialSize(), core.TranslateError(err)
}
