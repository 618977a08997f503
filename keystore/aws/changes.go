package aws

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
	"tumbler/keystore/objects"

	sdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/aws-sdk-go-v2/service/kms/types"
)

func (s *store) Import(ctx context.Context, key keystore.Key, o objects.Object) (_ objects.Object, err error) {
	if key.Bits != 256 {
		return o, fmt.Errorf("AWS KMS takes only AES keys of 256 bits, and this one has %d", key.Bits)
	}
	j := s.journals.of(key)
	if err := j.doubts[o.ID]; err != nil {
		return o, err
	}
	if o.ID == "" {
		if o, err = s.create(ctx, key, o); err != nil {
			return o, err
		}
	}
	if o.Loose {
		if err := s.attach(ctx, key, o); err != nil {
			return o, err
		}
		// A key gets material only when AWS shows it. So a node that takes over finds each key that
		// it may have to disable, however far AWS lags.
		if shown, err := s.describe(ctx, versionAlias(key, o.Version)); err != nil {
			return o, explain(err)
		} else if shown == nil || *shown.KeyId != o.ID {
			return o, j.notShown(0)
		}
	}
	parameters, err := s.kms.GetParametersForImport(ctx, &kms.GetParametersForImportInput{
		KeyId: &o.ID, WrappingAlgorithm: types.AlgorithmSpecRsaesOaepSha256, WrappingKeySpec: types.WrappingKeySpecRsa2048,
	})
	if err != nil {
		return o, j.explain(err)
	}
	parsed, _ := x509.ParsePKIXPublicKey(parameters.PublicKey)
	public, ok := parsed.(*rsa.PublicKey)
	if !ok || parameters.ImportToken == nil {
		return o, errOtherService
	}
	wrapped, err := key.Versions[o.Version-1].Material.Wrap(public, crypto.SHA256)
	if err != nil {
		return o, fmt.Errorf("encrypting it for AWS: %w", err)
	}
	_, err = s.kms.ImportKeyMaterial(ctx, &kms.ImportKeyMaterialInput{
		KeyId: &o.ID, ImportToken: parameters.ImportToken, EncryptedKeyMaterial: wrapped, ExpirationModel: types.ExpirationModelTypeKeyMaterialDoesNotExpire,
	})
	o.State, o.Loose, o.Unsure = objects.Enabled, false, true
	return o, j.note(o, isEnabled, err)
}

// create creates an empty key.
func (s *store) create(ctx context.Context, key keystore.Key, o objects.Object) (objects.Object, error) {
	j, text := s.journals.of(key), description(key, o.Version)
	answer, err := s.kms.CreateKey(ctx, &kms.CreateKeyInput{Origin: types.OriginTypeExternal, Description: &text})
	if err == nil && answer.KeyMetadata != nil && endpoint.IsWord(sdk.ToString(answer.KeyMetadata.KeyId)) {
		o.ID, o.Loose = *answer.KeyMetadata.KeyId, true
		s.strays.add(text, o.ID)
		j.created[o.ID] = true
		return o, j.note(o, isThere, nil)
	}
	if err = cmp.Or(err, errOtherService); mayHaveHappened(err) {
		j.searchAfter = time.Now().Add(j.lag)
	}
	return o, j.note(o, isThere, err)
}

// attach gives a key the alias of its version, unless another key of the same version has it.
func (s *store) attach(ctx context.Context, key keystore.Key, o objects.Object) error {
	alias := versionAlias(key, o.Version)
	_, err := s.kms.CreateAlias(ctx, &kms.CreateAliasInput{AliasName: &alias, TargetKeyId: &o.ID})
	if codeOf(err) == exists {
		switch holder, failure := s.describe(ctx, alias); {
		case failure != nil:
			return explain(failure)
		case holder == nil: // AWS does not show it yet
		case *holder.KeyId == o.ID:
			err = nil
		case sdk.ToString(holder.Description) == description(key, o.Version):
			return errors.New("another node creates it in AWS at the same time")
		default: // somebody has moved the alias
			_, err = s.kms.UpdateAlias(ctx, &kms.UpdateAliasInput{AliasName: &alias, TargetKeyId: &o.ID})
		}
	}
	return s.journals.of(key).note(o, isAttached, err)
}

func (s *store) Change(ctx context.Context, key keystore.Key, o objects.Object, c objects.Change) (err error) {
	j := s.journals.of(key)
	if err := j.doubts[o.ID]; err != nil && c != objects.Disable && c != objects.Delete {
		return err
	}
	switch c {
	case objects.Enable:
		_, err = s.kms.EnableKey(ctx, &kms.EnableKeyInput{KeyId: &o.ID})
		return j.note(o, isEnabled, err)
	case objects.Disable:
		return s.disable(ctx, key, o)
	case objects.Rescue:
		_, err = s.kms.CancelKeyDeletion(ctx, &kms.CancelKeyDeletionInput{KeyId: &o.ID})
		return j.note(o, isRescued, err)
	case objects.Attach:
		return s.attach(ctx, key, o)
	case objects.Delete:
		return s.delete(ctx, j, o)
	}
	return nil
}

func (s *store) disable(ctx context.Context, key keystore.Key, o objects.Object) error {
	j := s.journals.of(key)
	if left := j.lag - time.Since(j.nameMoved); left > 0 && key.Current().State == keystore.Active {
		return &keystore.WaitError{Reason: "the alias has moved, and the old version stays enabled until all of AWS knows that", Pause: left}
	}
	_, err := s.kms.DisableKey(ctx, &kms.DisableKeyInput{KeyId: &o.ID})
	if codeOf(err) == badState && o.State == objects.Empty && !j.expects(o, isEnabled) { // so it is really empty
		j.revoked[o.ID] = objects.Disable
		return nil
	}
	if err = j.note(o, isDisabled, err); err == nil {
		j.revoked[o.ID] = objects.Disable
	}
	return err
}

// delete deletes the material first, so that nobody gets it back by cancelling the deletion. It
// does that also if the key seems to be empty, or if somebody else has scheduled its deletion.
func (s *store) delete(ctx context.Context, j *journal, o objects.Object) error {
	_, err := s.kms.DeleteImportedKeyMaterial(ctx, &kms.DeleteImportedKeyMaterialInput{KeyId: &o.ID})
	if codeOf(err) == badState && (o.State == objects.Empty || o.State == objects.Doomed) {
		err = nil
	}
	if err = j.note(o, isUnusable, err); err == nil && o.State != objects.Doomed {
		_, err = s.kms.ScheduleKeyDeletion(ctx, &kms.ScheduleKeyDeletionInput{KeyId: &o.ID, PendingWindowInDays: new(int32(deletionDays))})
		err = j.note(o, isDoomed, err)
	}
	if err == nil {
		j.revoked[o.ID] = objects.Delete
	}
	return err
}

func (s *store) Name(ctx context.Context, key keystore.Key, from []objects.Object, to objects.Object) (err error) {
	j := s.journals.of(key)
	switch alias := "alias/" + key.Name; {
	case j.doubts[to.ID] != nil:
		return j.doubts[to.ID]
	case to.ID == "":
		_, err = s.kms.DeleteAlias(ctx, &kms.DeleteAliasInput{AliasName: &alias})
		return j.note(from[0], isUnnamed, err)
	case len(from) == 0:
		_, err = s.kms.CreateAlias(ctx, &kms.CreateAliasInput{AliasName: &alias, TargetKeyId: &to.ID})
	default:
		if _, err = s.kms.UpdateAlias(ctx, &kms.UpdateAliasInput{AliasName: &alias, TargetKeyId: &to.ID}); err == nil {
			j.nameMoved = time.Now()
		}
	}
	return j.note(to, isNamed, err)
}
