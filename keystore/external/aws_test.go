package external_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/tests/fixtures/localkms"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/aws-sdk-go-v2/service/kms/types"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

// account is an account of AWS KMS.
type account struct {
	*relay
	kms          *kms.Client
	descriptions map[string]string // by the id of the key
}

func (p *account) open(t *testing.T) keystore.Keystore {
	return mustOpen(t, external.Settings{PlainHTTPOnLoopback: true, AWSLag: time.Nanosecond}, keystore.Connection{Type: keystore.TypeAWS, Region: localkms.Region, Endpoint: p.URL},
		keystore.Credentials{ID: "orchestrator", Secret: "secret"})
}

func (p *account) copies(t *testing.T, key keystore.Key) (count int) {
	all, err := p.kms.ListKeys(t.Context(), &kms.ListKeysInput{Limit: new(int32(1000))})
	require.NoError(t, err)
	for _, k := range all.Keys {
		if text, known := p.descriptions[*k.KeyId]; known && !strings.Contains(text, key.ID) {
			continue
		}
		m := must(p.kms.DescribeKey(t.Context(), &kms.DescribeKeyInput{KeyId: k.KeyId})).KeyMetadata
		if p.descriptions[*k.KeyId] = aws.ToString(m.Description); strings.Contains(aws.ToString(m.Description), key.ID) && m.KeyState != types.KeyStatePendingDeletion {
			count++
		}
	}
	return count
}

func (p *account) encrypt(t *testing.T, name string) (func() error, error) {
	answer, err := p.kms.Encrypt(t.Context(), &kms.EncryptInput{KeyId: new("alias/" + name), Plaintext: []byte("data")})
	return func() error {
		_, err := p.kms.Decrypt(t.Context(), &kms.DecryptInput{CiphertextBlob: answer.CiphertextBlob})
		return err
	}, err
}

func (p *account) mustUse(t *testing.T, name string, v value) {
	t.Helper()
	blob := must(p.kms.Encrypt(t.Context(), &kms.EncryptInput{KeyId: new("alias/" + name), Plaintext: []byte("data")})).CiphertextBlob
	_, err := v.gcm().Open(nil, nil, blob[1+int(blob[0])+4:], nil) // local-kms begins with the key's ARN and a number
	require.NoError(t, err)
}

func (p *account) createForeign(t *testing.T, name string) func() {
	id := must(p.kms.CreateKey(t.Context(), &kms.CreateKeyInput{})).KeyMetadata.KeyId
	must(p.kms.CreateAlias(t.Context(), &kms.CreateAliasInput{AliasName: new("alias/" + name), TargetKeyId: id}))
	return func() { p.deleteAlias(t, name) }
}

// createLookalike creates an empty key, as everybody can who may create keys in the account.
func (p *account) createLookalike(t *testing.T, description, alias string) string {
	id := must(p.kms.CreateKey(t.Context(), &kms.CreateKeyInput{Origin: types.OriginTypeExternal, Description: &description})).KeyMetadata.KeyId
	if alias != "" {
		must(p.kms.CreateAlias(t.Context(), &kms.CreateAliasInput{AliasName: new("alias/" + alias), TargetKeyId: id}))
	}
	return *id
}

func (p *account) describe(t *testing.T, id string) *types.KeyMetadata {
	return must(p.kms.DescribeKey(t.Context(), &kms.DescribeKeyInput{KeyId: &id})).KeyMetadata
}

func (p *account) deleteAlias(t *testing.T, name string) {
	must(p.kms.DeleteAlias(t.Context(), &kms.DeleteAliasInput{AliasName: new("alias/" + name)}))
}

// moveAlias lets an alias lead to the key of another one.
func (p *account) moveAlias(t *testing.T, name, to string) {
	id := must(p.kms.DescribeKey(t.Context(), &kms.DescribeKeyInput{KeyId: new("alias/" + to)})).KeyMetadata.KeyId
	must(p.kms.UpdateAlias(t.Context(), &kms.UpdateAliasInput{AliasName: new("alias/" + name), TargetKeyId: id}))
}

func TestAWS(t *testing.T) {
	level.CI(t)
	server := localkms.New(t)
	p := &account{newRelay(t, server.URL, &http.Transport{}, httptest.NewServer), server.Client(), map[string]string{}}
	versionAlias := func(k *managed, version int) string { return fmt.Sprintf("tumbler/%s/%d", k.ID, version) }

	t.Run("an interruption, and the same connection", func(t *testing.T) {
		s := p.open(t)
		newKey().mustApply(t, s, keystore.StatusActive)
		for n := 3; n <= 4; n++ { // CreateKey and CreateAlias
			k := newKey()
			ctx, happened := p.interrupt(t, n)
			_, err := s.Apply(ctx, k.Key)
			require.True(t, happened())
			require.ErrorContains(t, err, "Create")
			require.Equal(t, 1, p.copies(t, k.Key))
			k.mustApply(t, s, keystore.StatusActive)
			require.Equal(t, 1, p.copies(t, k.Key))
		}
	})

	t.Run("several nodes create the same key", func(t *testing.T) {
		k := newKey()
		var nodes sync.WaitGroup
		for range 4 {
			s := p.open(t)
			nodes.Go(func() { _, _ = s.Apply(t.Context(), k.Key) })
		}
		nodes.Wait()
		k.mustApply(t, p.open(t), keystore.StatusActive)
		require.Equal(t, 1, p.copies(t, k.Key))
	})

	t.Run("somebody has created a key with all that can be known of its description", func(t *testing.T) {
		k := newKey()
		theirs := p.createLookalike(t, fmt.Sprintf("Managed by Tumbler as key %s, version 1, check value %x", k.ID, k.Versions[0].Check), versionAlias(k, 1))
		require.NotEqual(t, theirs, k.mustApply(t, p.open(t), keystore.StatusActive).ID)
		require.Equal(t, types.KeyStatePendingImport, p.describe(t, theirs).KeyState)
	})

	for _, lookalike := range []string{"that is empty", "with the alias", "with the alias, to be deleted"} {
		t.Run("somebody copies the description to a key "+lookalike, func(t *testing.T) {
			s, k, alias := p.open(t), newKey(), ""
			ours := p.describe(t, k.mustApply(t, p.open(t), keystore.StatusActive).ID)
			if strings.Contains(lookalike, "alias") {
				alias = versionAlias(k, 1)
				newKey().mustApply(t, s, keystore.StatusActive) // so its search is older than the lookalike
			}
			must(p.kms.DeleteImportedKeyMaterial(t.Context(), &kms.DeleteImportedKeyMaterialInput{KeyId: ours.KeyId}))
			p.deleteAlias(t, k.Name)
			p.deleteAlias(t, versionAlias(k, 1))
			theirs := p.createLookalike(t, *ours.Description, alias)
			doom := sync.OnceFunc(func() { must(p.kms.ScheduleKeyDeletion(t.Context(), &kms.ScheduleKeyDeletionInput{KeyId: &theirs})) })
			if strings.Contains(lookalike, "deleted") {
				doom()
			}
			before := p.describe(t, theirs).KeyState
			for _, s := range []keystore.Keystore{s, s, p.open(t)} {
				_, err := s.Apply(t.Context(), k.Key)
				require.ErrorContains(t, err, "both claim")
			}
			require.Equal(t, before, p.describe(t, theirs).KeyState)

			if doom(); alias != "" {
				p.deleteAlias(t, alias)
			}
			must(p.kms.CreateAlias(t.Context(), &kms.CreateAliasInput{AliasName: new("alias/" + versionAlias(k, 1)), TargetKeyId: ours.KeyId}))
			require.Equal(t, *ours.KeyId, k.mustApply(t, s, keystore.StatusActive).ID)
		})
	}

	t.Run("a key of 128 bits", func(t *testing.T) {
		k := newKey()
		k.Bits = 128
		_, err := p.open(t).Apply(t.Context(), k.Key)
		require.ErrorContains(t, err, "256 bits")
		require.Zero(t, p.copies(t, k.Key))
	})

	t.Run("a key is destroyed after somebody has scheduled its deletion", func(t *testing.T) {
		s, k := p.open(t), newKey()
		id := k.mustApply(t, s, keystore.StatusActive).ID
		must(p.kms.ScheduleKeyDeletion(t.Context(), &kms.ScheduleKeyDeletionInput{KeyId: &id}))
		k.set(keystore.Absent).IsChanged = true
		k.mustDiffer(t, s, keystore.StatusNotPresent)
		k.mustApply(t, s, keystore.StatusNotPresent)
		must(p.kms.CancelKeyDeletion(t.Context(), &kms.CancelKeyDeletionInput{KeyId: &id}))
		require.Equal(t, types.KeyStatePendingImport, must(p.kms.DescribeKey(t.Context(), &kms.DescribeKeyInput{KeyId: &id})).KeyMetadata.KeyState)
	})

	testContract(t, p, []byHand{
		{"deletion scheduled", func(t *testing.T, _ *managed, id string) {
			must(p.kms.ScheduleKeyDeletion(t.Context(), &kms.ScheduleKeyDeletionInput{KeyId: &id}))
		}, keystore.StatusNotPresent, 0},
		{"aliases removed, and deletion scheduled", func(t *testing.T, k *managed, id string) {
			p.deleteAlias(t, k.Name)
			p.deleteAlias(t, versionAlias(k, 2))
			must(p.kms.ScheduleKeyDeletion(t.Context(), &kms.ScheduleKeyDeletionInput{KeyId: &id}))
		}, keystore.StatusNotPresent, 0},
		{"material deleted", func(t *testing.T, _ *managed, id string) {
			must(p.kms.DeleteImportedKeyMaterial(t.Context(), &kms.DeleteImportedKeyMaterialInput{KeyId: &id}))
		}, keystore.StatusNotPresent, 0},
		{"disabled", func(t *testing.T, _ *managed, id string) {
			must(p.kms.DisableKey(t.Context(), &kms.DisableKeyInput{KeyId: &id}))
		}, keystore.StatusNotActive, 0},
		{"alias moved to an old version", func(t *testing.T, k *managed, _ string) { p.moveAlias(t, k.Name, versionAlias(k, 1)) }, keystore.StatusActive, 0},
		{"alias of a version moved", func(t *testing.T, k *managed, _ string) { p.moveAlias(t, versionAlias(k, 1), k.Name) }, keystore.StatusActive, 0},
	})
}
