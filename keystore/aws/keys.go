package aws

import (
	"cmp"
	"context"
	"crypto"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
	"tumbler/keystore/objects"

	sdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/aws-sdk-go-v2/service/kms/types"
)

const (
	descriptionPrefix  = "Managed by Tumbler as key "
	versionAliasPrefix = "alias/tumbler/"
	deletionDays       = 7 // the shortest time that AWS allows
)

// description returns the text by which a KMS key is recognized as a version.
func description(key keystore.Key, version uint32) string {
	return fmt.Sprintf("%s%s, version %d, check value %x", descriptionPrefix, key.ID, version, key.Versions[version-1].Check)
}

func versionAlias(key keystore.Key, version uint32) string {
	return fmt.Sprintf("%s%s/%d", versionAliasPrefix, key.ID, version)
}

// describe returns nil if there is no such key.
func (s *store) describe(ctx context.Context, idOrAlias string) (*types.KeyMetadata, error) {
	answer, err := s.kms.DescribeKey(ctx, &kms.DescribeKeyInput{KeyId: &idOrAlias})
	switch {
	case codeOf(err) == notFound:
		return nil, nil
	case err != nil:
		return nil, err
	case answer.KeyMetadata == nil || !endpoint.IsWord(sdk.ToString(answer.KeyMetadata.KeyId)):
		return nil, errOtherService
	}
	return answer.KeyMetadata, nil
}

// reading collects the KMS keys of a managed key.
type reading struct {
	*store
	key   keystore.Key
	found []objects.Object
}

// look describes a KMS key, and adds it if it is a version. ours is nil if it is not, and valid
// until the next call.
func (r *reading) look(ctx context.Context, idOrAlias string) (ours *objects.Object, exists bool, err error) {
	m, err := r.describe(ctx, idOrAlias)
	if m == nil {
		return nil, false, explain(err)
	}
	if i := slices.IndexFunc(r.found, func(o objects.Object) bool { return o.ID == *m.KeyId }); i >= 0 {
		return &r.found[i], true, nil
	}
	i := slices.IndexFunc(r.key.Versions, func(v keystore.Version) bool { return description(r.key, v.Number) == sdk.ToString(m.Description) })
	if i < 0 || m.Origin != types.OriginTypeExternal {
		return nil, true, nil
	}
	state, known := states[m.KeyState]
	if !known {
		return nil, true, fmt.Errorf("AWS key %s is neither enabled, disabled, nor waiting for its import or deletion", *m.KeyId)
	}
	r.found = append(r.found, objects.Object{ID: *m.KeyId, Version: r.key.Versions[i].Number, State: state, Loose: true})
	return &r.found[len(r.found)-1], true, nil
}

var states = map[types.KeyState]objects.State{
	types.KeyStatePendingImport: objects.Empty, types.KeyStateEnabled: objects.Enabled, types.KeyStateDisabled: objects.Disabled,
	types.KeyStatePendingDeletion: objects.Doomed,
}

// lookAtStrays adds the KMS keys without the alias of their version. The list of them must not be
// older than since.
func (r *reading) lookAtStrays(ctx context.Context, since time.Time) error {
	if err := r.search(ctx, since); err != nil {
		return err
	}
	for _, v := range r.key.Versions {
		for _, id := range r.strays.with(description(r.key, v.Number)) {
			if slices.ContainsFunc(r.found, func(o objects.Object) bool { return o.ID == id }) {
				continue
			}
			if _, _, err := r.look(ctx, id); err != nil {
				return err
			}
		}
	}
	return nil
}

// Read finds the versions by their aliases. The memo has a bit for each version that the
// keystore had: if one is missing, Read searches all keys for it.
func (s *store) Read(ctx context.Context, key keystore.Key) (c objects.Copy, err error) {
	r, start := reading{store: s, key: key}, time.Now()
	for _, v := range key.Versions {
		if o, _, err := r.look(ctx, versionAlias(key, v.Number)); err != nil {
			return c, err
		} else if o != nil && o.Version == v.Number {
			o.Loose = false
			s.strays.remove(description(key, v.Number), o.ID)
		}
	}
	if o, exists, err := r.look(ctx, "alias/"+key.Name); err != nil {
		return c, err
	} else if o != nil {
		o.Named = true
	} else if exists {
		c.Foreign = "another key in the keystore has the alias " + key.Name + ": remove the alias there"
	}
	if err := r.lookAtStrays(ctx, start.Add(-searchInterval)); err != nil {
		return c, err
	}
	if had := new(big.Int).SetBytes(key.Memo); had.AndNot(had, r.versions()).Sign() != 0 {
		if err := r.lookAtStrays(ctx, start); err != nil {
			return c, err
		}
	}
	slices.SortFunc(r.found, func(a, b objects.Object) int {
		return cmp.Or(cmp.Compare(a.Version, b.Version), cmp.Compare(rank(a), rank(b)), cmp.Compare(a.ID, b.ID))
	})
	for i, o := range r.found { // a second key with material stays, since only that key can decrypt its ciphertexts
		r.found[i].Spare = i > 0 && r.found[i-1].Version == o.Version && (o.State == objects.Empty || o.State == objects.Doomed)
		r.found[i].Loose = o.Loose && (i == 0 || r.found[i-1].Version != o.Version)
	}
	c.Objects, c.Memo = r.found, r.versions().Bytes()
	return c, nil
}

// rank is lowest for the key that should have the alias of its version.
func rank(o objects.Object) int {
	switch {
	case !o.Loose:
		return 0
	case o.State == objects.Empty:
		return 3
	case o.State == objects.Doomed:
		return 2
	}
	return 1
}

// versions returns a bit for each version that was found, as far as a memo has room.
func (r *reading) versions() *big.Int {
	bits := new(big.Int)
	for _, o := range r.found {
		if o.Version < 8*keystore.MaxMemo && (o.State != objects.Doomed || r.key.Versions[o.Version-1].State != keystore.Absent) {
			bits.SetBit(bits, int(o.Version), 1)
		}
	}
	return bits
}

func (s *store) Import(ctx context.Context, key keystore.Key, o objects.Object) (_ objects.Object, err error) {
	if key.Bits != 256 {
		return o, fmt.Errorf("AWS KMS takes only AES keys of 256 bits, and this one has %d", key.Bits)
	}
	if o.ID == "" {
		if o.ID, err = s.create(ctx, description(key, o.Version)); err != nil {
			return o, err
		}
		o.Loose = true
	}
	if o.Loose {
		if err := s.attach(ctx, key, o); err != nil {
			return o, err
		}
	}
	parameters, err := s.kms.GetParametersForImport(ctx, &kms.GetParametersForImportInput{
		KeyId: &o.ID, WrappingAlgorithm: types.AlgorithmSpecRsaesOaepSha256, WrappingKeySpec: types.WrappingKeySpecRsa2048,
	})
	if err != nil {
		return o, explain(err)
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
	o.State, o.Loose = objects.Enabled, false
	return o, explain(err)
}

// create creates an empty key. It is a stray until Read has seen its alias.
func (s *store) create(ctx context.Context, description string) (id string, err error) {
	answer, err := s.kms.CreateKey(ctx, &kms.CreateKeyInput{Origin: types.OriginTypeExternal, Description: &description},
		func(o *kms.Options) { o.Retryer = sdk.NopRetryer{} })
	if err == nil && answer.KeyMetadata != nil && endpoint.IsWord(sdk.ToString(answer.KeyMetadata.KeyId)) {
		s.strays.add(description, *answer.KeyMetadata.KeyId)
		return *answer.KeyMetadata.KeyId, nil
	}
	if !slices.Contains([]string{throttled, denied, "LimitExceededException"}, codeOf(err)) {
		s.strays.outdate()
	}
	return "", cmp.Or(explain(err), errOtherService)
}

// attach gives a key the alias of its version, unless another key of the same version has it.
func (s *store) attach(ctx context.Context, key keystore.Key, o objects.Object) error {
	alias := versionAlias(key, o.Version)
	_, err := s.kms.CreateAlias(ctx, &kms.CreateAliasInput{AliasName: &alias, TargetKeyId: &o.ID})
	if codeOf(err) != exists {
		return explain(err)
	}
	holder, err := s.describe(ctx, alias)
	switch {
	case err != nil || holder != nil && *holder.KeyId == o.ID:
	case holder == nil || sdk.ToString(holder.Description) == description(key, o.Version):
		err = errors.New("another node creates it in AWS at the same time")
	default: // somebody has moved the alias
		_, err = s.kms.UpdateAlias(ctx, &kms.UpdateAliasInput{AliasName: &alias, TargetKeyId: &o.ID})
	}
	return explain(err)
}

func (s *store) Change(ctx context.Context, key keystore.Key, o objects.Object, c objects.Change) (err error) {
	switch c {
	case objects.Enable:
		_, err = s.kms.EnableKey(ctx, &kms.EnableKeyInput{KeyId: &o.ID})
	case objects.Disable:
		_, err = s.kms.DisableKey(ctx, &kms.DisableKeyInput{KeyId: &o.ID})
	case objects.Rescue:
		_, err = s.kms.CancelKeyDeletion(ctx, &kms.CancelKeyDeletionInput{KeyId: &o.ID})
	case objects.Attach:
		err = s.attach(ctx, key, o)
	case objects.Delete: // the material first, so that nobody gets it back by cancelling the deletion
		if o.State != objects.Empty {
			_, err = s.kms.DeleteImportedKeyMaterial(ctx, &kms.DeleteImportedKeyMaterialInput{KeyId: &o.ID})
		}
		if err == nil {
			_, err = s.kms.ScheduleKeyDeletion(ctx, &kms.ScheduleKeyDeletionInput{KeyId: &o.ID, PendingWindowInDays: new(int32(deletionDays))})
		}
	}
	return explain(err)
}

func (s *store) Name(ctx context.Context, key keystore.Key, from []objects.Object, to objects.Object) (err error) {
	switch alias := "alias/" + key.Name; {
	case to.ID == "":
		_, err = s.kms.DeleteAlias(ctx, &kms.DeleteAliasInput{AliasName: &alias})
	case len(from) == 0:
		_, err = s.kms.CreateAlias(ctx, &kms.CreateAliasInput{AliasName: &alias, TargetKeyId: &to.ID})
	default:
		_, err = s.kms.UpdateAlias(ctx, &kms.UpdateAliasInput{AliasName: &alias, TargetKeyId: &to.ID})
	}
	return explain(err)
}
