package kms_test

import (
	"bytes"
	"slices"
	"sync"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

func bytesOf(letter string) []byte { return bytes.Repeat([]byte(letter), 32) }

func (c *testService) restoreMaterial(key string, payload []byte, ciphertext string, aad ...string) error {
	_, err := c.service.RestoreMaterial(c.t.Context(), c.manager, key, kms.RestoredMaterial{Payload: payload, Ciphertext: ciphertext, AAD: aad})
	return err
}

func TestQuarantinedKeyIsNotUsed(t *testing.T) {
	c := newTestService(t)
	lost, sound := c.mustCreate(kms.NewKey{}), c.mustCreate(kms.NewKey{})
	wrapped, other := c.mustWrap(lost.ID, nil), c.mustWrap(sound.ID, nil)
	c.cluster.Quarantine(lost.ID)
	_, err := c.service.Unwrap(t.Context(), c.reader, lost.ID, wrapped.Ciphertext, nil)
	wantError(t, err, kms.ErrQuarantined)
	_, err = c.service.Wrap(t.Context(), c.reader, lost.ID, nil, nil)
	wantError(t, err, kms.ErrQuarantined)
	c.mustUnwrap(sound.ID, other.Ciphertext)
}

// TestQuarantinedKeyIsRestoredWithItsMaterial restores the material of a key. The key must unwrap
// old ciphertexts again, keep the id of its version, and survive a rotation.
func TestQuarantinedKeyIsRestoredWithItsMaterial(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
	old := c.mustWrap(key.ID, []byte("of before"), "tenant")
	if err := c.service.Rotate(t.Context(), c.writer, key.ID, bytesOf("l"), nil); err != nil {
		t.Fatal(err)
	}
	recent := c.mustWrap(key.ID, nil)
	c.cluster.Quarantine(key.ID)
	_, err := c.service.Unwrap(t.Context(), c.reader, key.ID, old.Ciphertext, []string{"tenant"})
	wantError(t, err, kms.ErrQuarantined)

	given := bytesOf("k")
	if err := c.restoreMaterial(key.ID, given, old.Ciphertext, "tenant"); err != nil {
		t.Fatal(err)
	}
	if event := c.auditLog.last(); event.Action != kms.ActionRestoreMaterial || !event.Allowed || event.Target != key.ID {
		t.Errorf("the audit log has %+v", event)
	}
	if !bytes.Equal(given, make([]byte, 32)) {
		t.Error("the payload was not erased")
	}
	opens := func() {
		t.Helper()
		if got := c.mustUnwrap(key.ID, old.Ciphertext, "tenant"); string(got.Plaintext) != "of before" || got.Version != old.Version {
			t.Errorf("unwrap returns %+v, and the version of the wrap was %+v", got, old.Version)
		}
		if got := c.mustUnwrap(key.ID, recent.Ciphertext); !bytes.Equal(got.Plaintext, recent.Plaintext) {
			t.Error("the other version unwraps another plaintext")
		}
	}
	opens()
	c.startRotation(order.Online)
	c.finishRotation()
	opens()
	wantError(t, c.restoreMaterial(key.ID, bytesOf("k"), old.Ciphertext, "tenant"), kms.ErrKeyState)
}

func TestRestoreMaterialRejectsOtherMaterial(t *testing.T) {
	c := newTestService(t)
	key, other := c.mustCreate(kms.NewKey{Payload: bytesOf("k")}), c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
	standard := c.mustCreate(kms.NewKey{Extractable: true, Payload: []byte("s")})
	deleted := c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
	wrapped, foreign, gone := c.mustWrap(key.ID, nil, "tenant"), c.mustWrap(other.ID, nil), c.mustWrap(deleted.ID, nil)
	c.cluster.Quarantine(key.ID, standard.ID, deleted.ID)
	if _, err := c.service.Delete(t.Context(), c.manager, deleted.ID, false); err != nil {
		t.Fatal(err)
	}
	c.node.BeforePropose.Set(func(command fsm.Command) error {
		t.Errorf("a command %T was proposed", command)
		return nil
	})
	for name, test := range map[string]struct {
		key, ciphertext string
		payload         []byte
		aad             []string
		want            *kms.Error
	}{
		"another material":               {key.ID, wrapped.Ciphertext, bytesOf("x"), []string{"tenant"}, kms.ErrMaterialMismatch},
		"the same, shorter":              {key.ID, wrapped.Ciphertext, bytesOf("k")[:16], []string{"tenant"}, kms.ErrMaterialMismatch},
		"another aad":                    {key.ID, wrapped.Ciphertext, bytesOf("k"), nil, kms.ErrMaterialMismatch},
		"no ciphertext":                  {key.ID, "", bytesOf("k"), nil, kms.ErrInvalidField},
		"a ciphertext that is none":      {key.ID, "e30=", bytesOf("k"), nil, kms.ErrInvalidCiphertext},
		"a ciphertext of another key":    {key.ID, foreign.Ciphertext, bytesOf("k"), nil, kms.ErrInvalidCiphertext},
		"a key that is not quarantined":  {other.ID, foreign.Ciphertext, bytesOf("k"), nil, kms.ErrKeyState},
		"no payload":                     {key.ID, wrapped.Ciphertext, nil, []string{"tenant"}, kms.ErrInvalidField},
		"17 bytes":                       {key.ID, wrapped.Ciphertext, make([]byte, 17), []string{"tenant"}, kms.ErrInvalidField},
		"a ciphertext of a standard key": {standard.ID, wrapped.Ciphertext, []byte("s"), nil, kms.ErrInvalidField},
		"no payload of a standard key":   {standard.ID, "", nil, nil, kms.ErrInvalidField},
		"a deleted key":                  {deleted.ID, gone.Ciphertext, bytesOf("k"), nil, kms.ErrKeyState},
		"no such key":                    {"none", "", []byte("s"), nil, kms.ErrKeyNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			wantError(t, c.restoreMaterial(test.key, slices.Clone(test.payload), test.ciphertext, test.aad...), test.want)
		})
	}
	_, err := c.service.Unwrap(t.Context(), c.reader, key.ID, wrapped.Ciphertext, []string{"tenant"})
	wantError(t, err, kms.ErrQuarantined)
}

func TestRestoreMaterialOfStandardKeyIsAuditedAsUnproven(t *testing.T) {
	c := newTestService(t)
	key := c.mustCreate(kms.NewKey{Extractable: true, Payload: []byte("a password")})
	c.cluster.Quarantine(key.ID)
	_, err := c.service.Get(t.Context(), c.writer, key.ID)
	wantError(t, err, kms.ErrQuarantined)
	if err := c.restoreMaterial(key.ID, []byte("a password"), ""); err != nil {
		t.Fatal(err)
	}
	if event := c.auditLog.last(); event.Action != kms.ActionRestoreUnprovenMaterial || !event.Allowed {
		t.Errorf("the audit log has %+v", event)
	}
	if got, err := c.service.Get(t.Context(), c.writer, key.ID); err != nil || string(got.Payload) != "a password" {
		t.Errorf("get returns %q, %v", got.Payload, err)
	}
}

// TestRestoreMaterialDuringRotation restores material during a rotation. The policy of the rotation
// decides whether that is possible, as for a new key.
func TestRestoreMaterialDuringRotation(t *testing.T) {
	for _, policy := range []order.Policy{order.Online, order.Restricted} {
		t.Run(policy.String(), func(t *testing.T) {
			c := newTestService(t)
			key := c.mustCreate(kms.NewKey{Payload: bytesOf("k")})
			wrapped := c.mustWrap(key.ID, nil)
			c.cluster.Quarantine(key.ID)
			var once sync.Once
			c.node.BeforePropose.Set(func(fsm.Command) error { // the rotation begins after the call has made a blob
				once.Do(func() { c.startRotation(policy) })
				return nil
			})
			err := c.restoreMaterial(key.ID, bytesOf("k"), wrapped.Ciphertext)
			if policy == order.Restricted {
				wantError(t, err, kms.ErrRotationInProgress)
			} else if err != nil {
				t.Fatal(err)
			}
			c.finishRotation()
			if policy == order.Restricted {
				if err := c.restoreMaterial(key.ID, bytesOf("k"), wrapped.Ciphertext); err != nil {
					t.Fatal(err)
				}
			}
			if got := c.mustUnwrap(key.ID, wrapped.Ciphertext); !bytes.Equal(got.Plaintext, wrapped.Plaintext) {
				t.Error("unwrap returns another plaintext")
			}
		})
	}
}

// TestQuarantinedTokenSigningKeyIsReplaced quarantines the key that signs tokens. Nobody has its
// material, so the key gets new material, and callers need new tokens.
func TestQuarantinedTokenSigningKeyIsReplaced(t *testing.T) {
	c := newTestService(t)
	signing := c.tokenSigningKey()
	c.cluster.Quarantine(kms.FormatID(signing.ID))
	_, err := c.list(c.reader, kms.ListOptions{})
	wantError(t, err, kms.ErrUnauthorized)
	if err := c.service.EnsureSystemKeys(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := c.list(c.signIn(kms.RoleReader), kms.ListOptions{}); err != nil {
		t.Error(err)
	}
}
