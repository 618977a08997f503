package core

import (
	"cmp"
	"context"
	"errors"

	"tumbler/cryptounit"
	"tumbler/fsm"
)

// RestoredMaterial is the material that a version of a key had before it was quarantined.
// Administrators can quarantine material that no running crypto unit can decrypt any more.
type RestoredMaterial struct {
	Payload    []byte      // the material. RestoreMaterial erases Payload
	Encryption *Encryption // nil unless Payload is encrypted for the import token
	// Ciphertext is any ciphertext that this version of the root key has made. It names the
	// version, and the crypto unit checks the material with it. It is "" for a standard key.
	Ciphertext string
	AAD        []string // the additional authenticated data that Ciphertext was wrapped with
}

// RestoreMaterial gives a key with quarantined material the same material again. The version of the
// key keeps its id, so the key can unwrap its old ciphertexts again.
//
// For a root key, the caller also gives a ciphertext that this version of the key has made, and the
// crypto unit first checks that the material decrypts it. That finds mistakes, but not fraud: a
// caller can choose other material and make a ciphertext for it. So the caller needs a role that
// may restore keys. The material of a standard key cannot be checked, and the audit log says so.
//
// For a deleted root key that was imported, RestoreMaterial without a ciphertext does what Restore
// does, if the key has the given material. Older clients restore keys in this way.
func (s *Service) RestoreMaterial(ctx context.Context, caller Caller, idOrAlias string, given RestoredMaterial) (Key, error) {
	defer clear(given.Payload)
	action := ActionRestoreMaterial
	if given.Ciphertext == "" {
		action = ActionRestoreUnprovenMaterial
	}
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return Key{}, err
	}
	defer c.end()
	content := [][]byte{given.Payload, []byte(given.Ciphertext), AdditionalData(key.ID, given.AAD), EncodeRequest(given.Encryption)}
	key, err = c.changeOnce(action, key, content, func(key fsm.Key, request uint64) (fsm.Key, error) {
		if key.State == Destroyed && !key.Metadata.Extractable && key.Metadata.Algorithm == "" && key.CurrentVersion().Imported && given.Ciphertext == "" {
			return c.restoreWithPayload(key, given, request)
		}
		return c.proposeMaterial(key, given, request)
	})
	return c.toKeyOrError(key, err)
}

// restoreWithPayload restores a deleted root key if its current version has the given material. The
// crypto unit compares them: the given material must decrypt what the stored one encrypts.
func (c *call) restoreWithPayload(key fsm.Key, given RestoredMaterial, request uint64) (fsm.Key, error) {
	c.event.Action = ActionRestore
	if err := cmp.Or(c.recordEvent(), given.checkPayload(false)); err != nil {
		return key, err
	}
	if _, err := c.checkNewMaterial(key, given.Payload, given.Encryption); err != nil {
		return key, err
	}
	text, err := c.wrapUnder(key, key.CurrentVersion(), []byte("probe"), nil)
	if err != nil {
		return key, err
	}
	probe, err := c.parseCiphertext(key, text, nil)
	if err != nil {
		return key, err
	}
	spec, err := c.newKeySpec(c.newBlobHeader(key.ID, probe.version.Number, cryptounit.UseRoot), &key.Metadata, given.Payload, given.Encryption)
	if err != nil {
		return key, err
	}
	defer spec.Hidden.Erase()
	err = c.retryWithFreshView(func() error {
		blobs, err := c.service.cfg.Unit.MakeKeys([]cryptounit.KeySpec{spec}, c.view.Cluster().Pattern)
		if err == nil {
			_, err = c.decrypt(probe, newKeyBlob(spec.Header, blobs[0][0]))
		}
		return err
	})
	if errors.Is(err, cryptounit.ErrNotAuthentic) {
		return key, ErrMaterialMismatch.WithDetail("the payload is not the material of key %s; to restore the key without it, send no body", FormatID(key.ID))
	}
	if err != nil {
		return key, err
	}
	return c.proposeRestore(key, request)
}

// proposeMaterial checks the given material, and proposes it for the version of the key that had it
// before the quarantine.
func (c *call) proposeMaterial(key fsm.Key, given RestoredMaterial, request uint64) (after fsm.Key, err error) {
	if key.Metadata.Algorithm != "" {
		return after, ErrInvalidField.WithDetail("key %s is a %s, whose material cannot be given again: rotate it for a new version", FormatID(key.ID), kindOf(key))
	}
	wrapped := ciphertext{version: key.CurrentVersion()}
	if key.Metadata.Extractable {
		err = given.checkStandardKey(key)
	} else {
		wrapped, err = given.parseCiphertext(c, key)
	}
	if err == nil {
		err = c.checkQuarantined(key, wrapped.version)
	}
	if err != nil {
		return after, err
	}
	number := wrapped.version.Number
	header := c.newBlobHeader(key.ID, number, useOf(key.Metadata.Extractable))
	err = c.makeKeyAndPropose(header, &key.Metadata, given.Payload, given.Encryption, func(m fsm.Material) (_ fsm.Command, err error) {
		if !key.Metadata.Extractable {
			plaintext, err := c.decrypt(wrapped, newKeyBlob(header, m.Blobs[0].Blob))
			clear(plaintext)
			if errors.Is(err, cryptounit.ErrNotAuthentic) {
				const detail = "the payload does not decrypt the ciphertext: one of the payload, the ciphertext and the aad is wrong"
				return nil, ErrMaterialMismatch.WithDetail(detail).WithCause(err)
			}
			if err != nil {
				return nil, err
			}
		}
		replace := &fsm.AddKeyVersion{
			Key: key.ID, ExpectedRevision: key.Revision, Replaces: number, Material: m, By: c.apiKeyID(), At: fsm.TimeOf(c.now()), Request: request,
			Imported: c.hasAuthorityLevel(), // the caller may have chosen it
		}
		if replace.InstanceRevision, err = c.checkNewMaterial(key, given.Payload, given.Encryption); err == nil {
			after, err = c.applyAndTag(key, replace, &replace.Tag)
		}
		return replace, err
	})
	return after, err
}

func (m RestoredMaterial) checkStandardKey(key fsm.Key) error {
	if m.Ciphertext != "" || len(m.AAD) > 0 {
		return ErrInvalidField.WithDetail("ciphertext, aad: omit them, since key %s is a standard key and cannot wrap", FormatID(key.ID))
	}
	return m.checkPayload(true)
}

func (m RestoredMaterial) checkPayload(extractable bool) error {
	if m.Payload == nil {
		return ErrInvalidField.WithDetail("payload: give the material of the key")
	}
	return checkPayload(m.Payload, m.Encryption, extractable)
}

func (m RestoredMaterial) parseCiphertext(c *call, key fsm.Key) (ciphertext, error) {
	if m.Ciphertext == "" {
		return ciphertext{}, ErrInvalidField.WithDetail("ciphertext: give one that key %s has wrapped, to check the payload", FormatID(key.ID))
	}
	if err := m.checkPayload(false); err != nil {
		return ciphertext{}, err
	}
	return c.parseCiphertext(key, m.Ciphertext, m.AAD)
}

// checkQuarantined returns an error if the key is deleted, or if the material of this version is
// not quarantined.
func (c *call) checkQuarantined(key fsm.Key, version fsm.KeyVersion) error {
	if key.State == fsm.KeyDestroyed {
		return ErrKeyState.WithDetail("key %s was deleted; first restore the key without a payload, then its material", FormatID(key.ID))
	}
	switch _, err := c.currentBlob(key.ID, version); {
	case errors.Is(err, fsm.ErrQuarantined):
		return nil
	case err != nil:
		return TranslateError(err)
	}
	return ErrKeyState.WithDetail("the material of version %s of key %s is not quarantined", FormatID(version.ID), FormatID(key.ID))
}
