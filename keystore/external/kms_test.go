package external_test

import (
	"encoding/pem"
	"net/http/httptest"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/tests/fixtures/wrapformat"
	"tumbler/tests/harness"

	"github.com/google/uuid"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

// otherCluster is a Tumbler cluster as a keystore.
type otherCluster struct {
	*relay
	keys       *client.KMS
	connection keystore.Connection
	apiKey     string
}

func (p *otherCluster) open(t *testing.T) keystore.Keystore {
	return mustOpen(t, external.Settings{}, p.connection, keystore.Credentials{Secret: p.apiKey})
}

func (p *otherCluster) copies(t *testing.T, key keystore.Key) (count int) {
	all, err := p.keys.List(t.Context(), client.ListOptions{Search: key.Name})
	require.NoError(t, err)
	for _, k := range all {
		if strings.Contains(k.Description, key.ID) {
			_, versions, err := p.keys.Versions(t.Context(), k.ID, 1, 0)
			require.NoError(t, err)
			count += versions
		}
	}
	return count
}

func (p *otherCluster) encrypt(t *testing.T, name string) (func() error, error) {
	wrapped, err := p.keys.Wrap(t.Context(), name, nil)
	return func() error {
		_, err := p.keys.Unwrap(t.Context(), name, wrapped.Ciphertext)
		return err
	}, err
}

func (p *otherCluster) mustUse(t *testing.T, name string, v value) {
	t.Helper()
	wrapped, err := p.keys.Wrap(t.Context(), name, nil)
	require.NoError(t, err)
	_, err = wrapformat.Open(v, wrapped.Ciphertext)
	require.NoError(t, err)
}

func (p *otherCluster) createForeign(t *testing.T, name string) func() {
	_, err := p.keys.Create(t.Context(), client.CreateKeyRequest{Name: name, Aliases: []string{name}})
	require.NoError(t, err)
	return func() { require.NoError(t, p.keys.DeleteAlias(t.Context(), name, name)) }
}

func TestAnotherCluster(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t) // with it, an import token takes very long
	c := harness.NewCluster(t, 1, 1, harness.Configuration("keys: {enable_after: 1ms, restore_after: 1ms}"))
	p := &otherCluster{relay: newRelay(t, "https://"+c.Node(1).Address(), c.Transport(), httptest.NewTLSServer), keys: c.KMS(), apiKey: c.APIKey}
	p.connection = keystore.Connection{Type: keystore.TypeKMS, Variant: keystore.VariantKeyProtect, Endpoint: p.URL, Instance: c.Instance, KeyRing: "managed",
		CA: string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Certificate().Raw}))}
	require.NoError(t, p.keys.CreateKeyRing(t.Context(), "managed"))

	testContract(t, p, []byHand{
		{"deleted", func(t *testing.T, _ *managed, id string) {
			_, err := p.keys.Delete(t.Context(), id, false)
			require.NoError(t, err)
		}, keystore.StatusNotPresent, 0},
		{"disabled", func(t *testing.T, _ *managed, id string) { require.NoError(t, p.keys.Disable(t.Context(), id)) }, keystore.StatusNotActive, 0},
		{"alias removed", func(t *testing.T, k *managed, id string) {
			require.NoError(t, p.keys.DeleteAlias(t.Context(), id, k.Name))
		}, keystore.StatusNotPresent, 0},
		{"rotated", func(t *testing.T, _ *managed, id string) {
			require.NoError(t, p.keys.Rotate(t.Context(), id, randomValue()))
		}, keystore.StatusWrongKey, 2},
	})

	t.Run("a rotation by hand is not taken for the next version", func(t *testing.T) {
		s, k := p.open(t), newKey()
		k.mustApply(t, s, keystore.StatusActive)
		require.NoError(t, p.keys.Rotate(t.Context(), k.Name, randomValue()))
		k.rotate().mustApply(t, s, keystore.StatusActive)
		p.mustUse(t, k.Name, k.values[1])
	})

	t.Run("a key of another key ring poses as the copy", func(t *testing.T) {
		s, k := p.open(t), newKey()
		foreign, err := p.keys.Create(t.Context(), client.CreateKeyRequest{
			Name: k.Name, Aliases: []string{k.Name}, Description: "Managed by Tumbler as key " + k.ID + ", mark ", Payload: randomValue(),
		})
		require.NoError(t, err)
		for _, k.Memo = range [][]byte{nil, []byte(foreign.ID)} { // an earlier release may have taken it for the copy
			h, err := s.Apply(t.Context(), k.Key)
			require.NoError(t, err)
			require.Equal(t, []any{keystore.StatusWrongKey, foreign.ID}, []any{h.Status, h.ID})
			require.Equal(t, 1, p.copies(t, k.Key), "the foreign key has got a version")
		}
		k.Memo = nil
		h, err := s.Apply(t.Context(), k.set(keystore.Inactive).Key)
		require.NoError(t, err)
		require.False(t, h.InSync, "it may be a copy that is still enabled")
		require.Empty(t, h.ID, "another keystore that knows the key must disable it")
		mustEncrypt(t, p, k.Name)
	})

	t.Run("somebody replaces the import token", func(t *testing.T) {
		hpcs := *p
		hpcs.connection.Variant = keystore.VariantHPCS
		s, k := hpcs.open(t), newKey()
		k.mustApply(t, s, keystore.StatusActive)
		_, err := p.keys.CreateImportToken(t.Context(), 0, 1)
		require.NoError(t, err)
		k.rotate().mustApply(t, s, keystore.StatusActive)
		p.mustUse(t, k.Name, k.values[1])
		require.Equal(t, 2, p.copies(t, k.Key))
	})

	t.Run("a registration prevents the deletion", func(t *testing.T) {
		s, k := p.open(t), newKey()
		k.mustApply(t, s, keystore.StatusActive)
		require.NoError(t, p.keys.CreateRegistration(t.Context(), k.Name, "crn:v1:example:private:postgres:eu:::database:orders", client.RegistrationSettings{}))
		_, err := s.Apply(t.Context(), k.set(keystore.Absent).Key)
		require.ErrorContains(t, err, "delete the key's registrations")
		require.NotErrorIs(t, err, keystore.ErrUnreachable)
		require.NotErrorIs(t, err, keystore.ErrConfiguration)
	})

	t.Run("wrong settings", func(t *testing.T) {
		for name, change := range map[string]func(*otherCluster){
			"API key":  func(p *otherCluster) { p.apiKey += "x" },
			"instance": func(p *otherCluster) { p.connection.Instance = uuid.NewString() },
			"key ring": func(p *otherCluster) { p.connection.KeyRing = "other" },
			"path":     func(p *otherCluster) { p.connection.Endpoint += "/other" },
			"CA":       func(p *otherCluster) { p.connection.CA = "" },
		} {
			wrong := *p
			change(&wrong)
			err := wrong.open(t).Ping(t.Context())
			require.ErrorIs(t, err, keystore.ErrConfiguration, name)
			require.NotContains(t, err.Error(), p.apiKey)
		}
	})
}
