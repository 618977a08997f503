package transit

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"sort"
	"time"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/fair"
	"tumbler/internal/format/transitkey"
	"tumbler/internal/service/core"
)

// TransitKey is a key as the transit interface shows it. Key.Metadata.Transit has its settings.
type TransitKey struct {
	core.Key
	Numbered       []NumberedVersion // those that are not switched off, the oldest first
	RotationPeriod time.Duration     // the shorter one of its setting and its rotation policy; 0: none
	Warning        string            // for the caller: the call has not done exactly what was asked
}

// NumberedVersion is a version of a key, as the transit interface shows it.
type NumberedVersion struct {
	Number       uint32
	Created      time.Time
	PublicKey    []byte // SubjectPublicKeyInfo, if it is a signing key
	ImportedSize int    // bytes of a root key, if this is the newest version and it was imported
}

// NumberedVersions returns a key with the versions that are not switched off, the oldest first. So
// a program that verifies by itself gets no public key that it must not trust. It is the action
// ActionVersions.
func (s *Service) NumberedVersions(ctx context.Context, caller core.Caller, idOrAlias string) (core.Key, []NumberedVersion, error) {
	k, err := s.ReadTransitKey(ctx, caller, idOrAlias, nil)
	return k.Key, k.Numbered, err
}

// ReadTransitKey is like NumberedVersions. With a derivation context, a derived key has the public
// keys for that context.
func (s *Service) ReadTransitKey(ctx context.Context, caller core.Caller, idOrAlias string, derivation []byte) (TransitKey, error) {
	c, key, err := s.beginWithKey(ctx, caller, core.ActionVersions, idOrAlias)
	if err != nil {
		return TransitKey{}, err
	}
	defer c.End()
	return c.describeTransitKey(key, derivation)
}

// usableVersions returns the versions of a key that are not switched off. Do not change them.
func usableVersions(key fsm.Key) []fsm.KeyVersion {
	return key.Versions[sort.Search(len(key.Versions), func(i int) bool { return key.Versions[i].Number >= key.MinVersion }):]
}

func (c call) describeTransitKey(key fsm.Key, derivation []byte) (TransitKey, error) {
	out := TransitKey{Key: c.Describe(key), RotationPeriod: c.RotationPeriod(key)}
	for _, v := range usableVersions(key) {
		described := NumberedVersion{Number: v.Number, Created: v.Created.At.Time()}
		var err error
		if core.TypeOf(&key).Signs() {
			described.PublicKey, err = c.publicKey(key, v, derivation)
		} else if key.Metadata.Algorithm == "" && v.Imported && v == key.CurrentVersion() {
			_ = c.WithMaterial(key, v, func(blob cryptounit.KeyBlob) error { // a key without material is listed too
				described.ImportedSize = blob.Size()
				return nil
			})
		}
		if err == nil || errors.Is(err, fsm.ErrQuarantined) || errors.Is(err, core.ErrSecondSite) { // the other versions still work
			err = fair.Yield(c.Context())
		}
		if err != nil {
			return TransitKey{}, core.TranslateError(err)
		}
		out.Numbered = append(out.Numbered, described)
	}
	return out, nil
}

func (c call) publicKey(key fsm.Key, v fsm.KeyVersion, derivation []byte) (der []byte, err error) {
	err = c.WithMaterial(key, v, func(blob cryptounit.KeyBlob) error {
		result, err := c.Unit().Transit(blob, &transitkey.Request{Operation: transitkey.PublicKey, Context: derivation})
		der = result.Public
		return err
	})
	return der, err
}

// changeTransitKey is a call that changes a key with ChangeOnce, and then describes it.
func (s *Service) changeTransitKey(
	ctx context.Context, caller core.Caller, action core.Action, idOrAlias string, request any, change func(call, fsm.Key, uint64) (fsm.Key, error),
) (TransitKey, error) {
	c, key, err := s.beginWithKey(ctx, caller, action, idOrAlias)
	if err != nil {
		return TransitKey{}, err
	}
	defer c.End()
	if c.View().Sites().RefusesChanges() { // the action of ConfigureTransitKey is no change at first
		return TransitKey{}, core.TranslateError(fsm.ErrSecondSite)
	}
	after, err := c.ChangeOnce(key, [][]byte{core.EncodeRequest(request)}, func(key fsm.Key, number uint64) (fsm.Key, error) {
		if key.Metadata.Extractable {
			return key, core.ErrRootKeyRequired.WithDetail("key %s is a standard key, which the cluster only stores", core.FormatID(key.ID))
		}
		if key.State == core.Destroyed {
			return key, c.StateError(key)
		}
		return change(c, key, number)
	})
	if err == nil && after.Revision != key.Revision { // only the state knows the number of a new blob
		after, err = c.ChangedKey(key.ID)
	}
	if err != nil {
		return TransitKey{}, err
	}
	out, err := c.describeTransitKey(after, nil)
	return out, core.OutcomeUnknown(err)
}

// RotateTransitKey gives a key a new version. Unless imported is nil, that is its material, and the
// key must be one that CreateTransitKey has imported.
func (s *Service) RotateTransitKey(ctx context.Context, caller core.Caller, idOrAlias string, imported *ImportedMaterial) (TransitKey, error) {
	return s.changeTransitKey(ctx, caller, core.ActionRotate, idOrAlias, imported, func(c call, key fsm.Key, request uint64) (fsm.Key, error) {
		if imported == nil {
			return c.Rotate(key, request)
		}
		if !key.Metadata.Transit.Imported || !key.CurrentVersion().Imported {
			return key, core.ErrInvalidField.WithDetail("import_version is only for a key whose current version came through import. " +
				"An imported root key gets its next version with `tumbler kms key rotate --import`")
		}
		return c.ImportVersion(key, request, func(h cryptounit.Header, m *fsm.KeyMetadata) (cryptounit.KeySpec, error) {
			return c.importedVersion(h, m, imported)
		})
	})
}

// TransitChanges change the settings of a key. A nil field, and false, change nothing.
type TransitChanges struct {
	MinDecryption, MinEncryption *uint32
	DeletionAllowed              *bool
	RotationPeriod               *time.Duration
	AllowBackup                  bool
	Exportable                   bool // is refused unless the key is exportable
}

// rotationSeconds checks the period of automatic rotations.
func rotationSeconds(period time.Duration) (uint32, error) {
	if period != 0 && (period < time.Hour || period.Seconds() > math.MaxUint32) {
		return 0, core.ErrInvalidField.WithDetail("auto_rotate_period must be 0 to switch it off, or from an hour to 136 years")
	}
	return uint32(period / time.Second), nil
}

// ConfigureTransitKey changes settings of a key: all of them, or none. A request that changes
// nothing needs only the role for ActionMetadata.
func (s *Service) ConfigureTransitKey(ctx context.Context, caller core.Caller, idOrAlias string, changes TransitChanges) (TransitKey, error) {
	return s.changeTransitKey(ctx, caller, core.ActionMetadata, idOrAlias, changes, func(c call, key fsm.Key, request uint64) (fsm.Key, error) {
		lowest, settings, err := c.changedSettings(key, changes)
		update := &fsm.UpdateKey{Key: key.ID, ExpectedRevision: key.Revision, By: c.Author(), At: fsm.TimeOf(c.Now()), Request: request}
		detail := fmt.Sprintf("lowest version %d", lowest)
		if lowest != max(key.MinVersion, 1) {
			c.SetAction(core.ActionSetMinVersion)
			update.MinVersion = lowest
		}
		if settings != key.Metadata.Transit {
			c.SetAction(core.ActionSetKeyPolicies)
			update.Transit = &settings
			detail += fmt.Sprintf(", to encrypt %d, deletion allowed: %t, rotation period: %v, backup allowed: %t",
				settings.MinEncryption, !settings.DeletionForbidden, core.AutoRotatePeriod(settings), settings.AllowBackup)
		}
		if err != nil || update.MinVersion == 0 && update.Transit == nil {
			return key, err
		}
		switch err = c.AuthorizeOn(key, idOrAlias); {
		case err != nil:
		case update.Transit == nil:
			err = c.CheckMinVersion(key, lowest)
		case !c.hasTransitLevel():
			err = core.UpgradeNotFinal("a key can have these settings")
		}
		if err := cmp.Or(c.SetDetail(detail), err); err != nil {
			return key, err
		}
		return c.Update(key, update)
	})
}

// changedSettings checks the changes, and returns the key's lowest version and its settings after
// them.
func (c call) changedSettings(key fsm.Key, ch TransitChanges) (lowest uint32, s fsm.TransitSettings, err error) {
	s, lowest = key.Metadata.Transit, max(*cmp.Or(ch.MinDecryption, &key.MinVersion), 1)
	if ch.MinEncryption != nil {
		// No lower version encrypts in any case. So whoever cannot store this value loses nothing.
		if *ch.MinEncryption != lowest || c.hasTransitLevel() && c.AllowsOn(core.ActionSetKeyPolicies, key) {
			s.MinEncryption = *ch.MinEncryption
		}
	} else if s.MinEncryption != 0 && s.Context == fsm.ContextAuthenticated { // programs that use such keys raise only the one
		s.MinEncryption = max(s.MinEncryption, lowest)
	}
	s.DeletionForbidden = !*cmp.Or(ch.DeletionAllowed, new(!s.DeletionForbidden))
	s.AllowBackup = s.AllowBackup || ch.AllowBackup
	if p := ch.RotationPeriod; p != nil && *p != c.RotationPeriod(key) {
		if s.RotationSeconds, err = rotationSeconds(*p); err == nil && *p != 0 && core.NeedsMaterial(key) {
			err = core.ErrInvalidField.WithDetail("auto_rotate_period: each version of this imported key needs material from you")
		}
	}
	switch current := key.CurrentVersion().Number; {
	case err != nil:
	case ch.Exportable && !s.Exportable:
		err = core.ErrInvalidField.WithDetail("exportable: only a new key can become exportable, and only in the request that creates it. " +
			"No other key may ever leave the crypto units. For Terraform, see docs/use/transit.md")
	case s.MinEncryption > current:
		err = core.ErrInvalidField.WithDetail("min_encryption_version must be at most %d, the current version", current)
	case lowest > current:
		err = c.CheckMinVersion(key, lowest)
	case s.MinEncryption != 0 && s.MinEncryption < lowest && (ch.MinEncryption != nil || ch.MinDecryption != nil):
		err = core.ErrInvalidField.WithDetail("min_encryption_version must be 0, or at least %d like min_decryption_version", lowest)
	case lowest < s.MinAvailable || ch.MinEncryption != nil && s.MinEncryption < s.MinAvailable:
		err = core.ErrInvalidField.WithDetail("the minimum versions must be at least %d: the others were trimmed. "+
			"`tumbler kms key min-version` restores those that the key still keeps", s.MinAvailable)
	}
	return lowest, s, err
}

// TrimTransitKey deletes the versions of a key below a number. They must be switched off. The rules
// are those of Delete: the key may need a second user, and SetMinVersion restores the versions
// during Config.RestoreUntil. After that RemoveTrimmedVersions removes them.
func (s *Service) TrimTransitKey(ctx context.Context, caller core.Caller, idOrAlias string, below uint32) (TransitKey, error) {
	return s.changeTransitKey(ctx, caller, core.ActionTrim, idOrAlias, below, func(c call, key fsm.Key, request uint64) (fsm.Key, error) {
		return c.Trim(key, below, request)
	})
}
