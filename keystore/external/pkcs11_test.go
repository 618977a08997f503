//go:build cgo

package external_test

import (
	"context"
	"crypto/aes"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/external"
	"tumbler/tests/fixtures/softhsm"

	"github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
)

// hsm is a token of SoftHSM2. Its session shares the library and the login with the keystores.
type hsm struct {
	*softhsm.Cards
	library *pkcs11.Ctx
	slot    uint
	session pkcs11.SessionHandle
}

func (p *hsm) openWith(t *testing.T, token, pin string) keystore.Keystore {
	return mustOpen(t, external.Settings{PKCS11Modules: map[string]string{"soft": p.Module}},
		keystore.Connection{Type: keystore.TypePKCS11, Module: "soft", Token: token}, keystore.Credentials{Secret: pin})
}

func (p *hsm) open(t *testing.T) keystore.Keystore { return p.openWith(t, "keys", softhsm.PIN) }

// countdown is a context that has ended when it is asked too often. The keystore asks before each
// call of the library.
type countdown struct {
	context.Context
	left atomic.Int64
}

func (c *countdown) Err() error {
	if c.left.Add(-1) < 0 {
		return context.Canceled
	}
	return nil
}

func (p *hsm) interrupt(t *testing.T, n int) (context.Context, func() bool) {
	c := &countdown{Context: t.Context()}
	c.left.Store(int64(n))
	return c, func() bool { return c.left.Load() < 0 }
}

func (p *hsm) find(t *testing.T, kind uint, value string) []pkcs11.ObjectHandle {
	require.NoError(t, p.library.FindObjectsInit(p.session, []*pkcs11.Attribute{pkcs11.NewAttribute(kind, value)}))
	found, _, err := p.library.FindObjects(p.session, 100)
	require.NoError(t, errors.Join(err, p.library.FindObjectsFinal(p.session)))
	return found
}

func (p *hsm) set(t *testing.T, id string, kind uint, value any) {
	require.NoError(t, p.library.SetAttributeValue(p.session, p.find(t, pkcs11.CKA_ID, id)[0], []*pkcs11.Attribute{pkcs11.NewAttribute(kind, value)}))
}

func (p *hsm) copies(t *testing.T, key keystore.Key) (count int) {
	for _, v := range key.Versions {
		count += len(p.find(t, pkcs11.CKA_ID, fmt.Sprintf("%s/%d", key.ID, v.Number)))
	}
	return count
}

var ecb = []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_AES_ECB, nil)}

const block = "sixteen letters."

func (p *hsm) encryptBlock(t *testing.T, name string) (ciphertext []byte, id string, err error) {
	found := p.find(t, pkcs11.CKA_LABEL, name)
	if len(found) != 1 {
		return nil, "", fmt.Errorf("%d keys have the label", len(found))
	}
	if err = p.library.EncryptInit(p.session, ecb, found[0]); err != nil {
		return nil, "", err
	}
	ids := must(p.library.GetAttributeValue(p.session, found[0], []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_ID, nil)}))
	return must(p.library.Encrypt(p.session, []byte(block))), string(ids[0].Value), nil
}

func (p *hsm) encrypt(t *testing.T, name string) (func() error, error) {
	ciphertext, id, err := p.encryptBlock(t, name)
	return func() error {
		found := p.find(t, pkcs11.CKA_ID, id)
		if len(found) == 0 {
			return errors.New("no key has the id")
		}
		if err := p.library.DecryptInit(p.session, ecb, found[0]); err != nil {
			return err
		}
		require.Equal(t, block, string(must(p.library.Decrypt(p.session, ciphertext))))
		return nil
	}, err
}

func (p *hsm) mustUse(t *testing.T, name string, v value) {
	t.Helper()
	got, _, err := p.encryptBlock(t, name)
	require.NoError(t, err)
	want := make([]byte, aes.BlockSize)
	v.block().Encrypt(want, []byte(block))
	require.Equal(t, want, got)
	_, err = p.library.GetAttributeValue(p.session, p.find(t, pkcs11.CKA_LABEL, name)[0], []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_VALUE, nil)})
	require.ErrorIs(t, err, pkcs11.Error(pkcs11.CKR_ATTRIBUTE_SENSITIVE))
}

func (p *hsm) generate(label, id string) pkcs11.ObjectHandle {
	return must(p.library.GenerateKey(p.session, []*pkcs11.Mechanism{pkcs11.NewMechanism(pkcs11.CKM_AES_KEY_GEN, nil)}, []*pkcs11.Attribute{
		pkcs11.NewAttribute(pkcs11.CKA_TOKEN, true), pkcs11.NewAttribute(pkcs11.CKA_VALUE_LEN, 32), pkcs11.NewAttribute(pkcs11.CKA_EXTRACTABLE, false),
		pkcs11.NewAttribute(pkcs11.CKA_LABEL, label), pkcs11.NewAttribute(pkcs11.CKA_ID, id),
	}))
}

func (p *hsm) createForeign(t *testing.T, name string) func() {
	h := p.generate(name, name)
	return func() { require.NoError(t, p.library.DestroyObject(p.session, h)) }
}

func TestPKCS11(t *testing.T) {
	level.CI(t)
	p := &hsm{Cards: softhsm.New(t, "keys", "other")}
	s := p.open(t)
	require.NoError(t, s.Ping(t.Context()))
	p.library = pkcs11.New(p.Module)
	for _, slot := range must(p.library.GetSlotList(true)) {
		if strings.TrimSpace(must(p.library.GetTokenInfo(slot)).Label) == "keys" {
			p.slot, p.session = slot, must(p.library.OpenSession(slot, pkcs11.CKF_SERIAL_SESSION|pkcs11.CKF_RW_SESSION))
		}
	}

	testContract(t, p, []byHand{
		{"destroyed", func(t *testing.T, _ *managed, id string) {
			require.NoError(t, p.library.DestroyObject(p.session, p.find(t, pkcs11.CKA_ID, id)[0]))
		}, keystore.StatusNotPresent, 0},
		{"decryption forbidden", func(t *testing.T, _ *managed, id string) { p.set(t, id, pkcs11.CKA_DECRYPT, false) }, keystore.StatusActive, 0},
		{"label changed", func(t *testing.T, _ *managed, id string) { p.set(t, id, pkcs11.CKA_LABEL, "mine") }, keystore.StatusNotPresent, 0},
		{"label given to an old version", func(t *testing.T, k *managed, _ string) { p.set(t, k.ID+"/1", pkcs11.CKA_LABEL, k.Name) }, keystore.StatusActive, 0},
		{"copied", func(t *testing.T, _ *managed, id string) {
			must(p.library.CopyObject(p.session, p.find(t, pkcs11.CKA_ID, id)[0], []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_TOKEN, true)}))
		}, keystore.StatusActive, 0},
	})

	t.Run("a probe leaves no key", func(t *testing.T) {
		require.NoError(t, s.(keystore.Prober).Probe(t.Context()))
		require.Empty(t, p.find(t, pkcs11.CKA_ID, "tumbler.probe/1"))
	})

	t.Run("a revocation reaches a duplicate with another label", func(t *testing.T) {
		for state, status := range map[keystore.State]keystore.Status{keystore.Inactive: keystore.StatusNotActive, keystore.Absent: keystore.StatusNotPresent} {
			k := newKey()
			k.mustApply(t, s, keystore.StatusActive)
			label := "copy of " + k.Name
			must(p.library.CopyObject(p.session, p.find(t, pkcs11.CKA_LABEL, k.Name)[0], []*pkcs11.Attribute{pkcs11.NewAttribute(pkcs11.CKA_LABEL, label)}))
			mustEncrypt(t, p, label)
			k.set(state).mustApply(t, s, status)
			require.Empty(t, p.find(t, pkcs11.CKA_LABEL, label))
		}
	})

	t.Run("no key is destroyed as a duplicate if one of the two cannot be checked", func(t *testing.T) {
		for _, isFoundFirst := range []bool{false, true} {
			k, other := newKey(), newKey()
			k.mustApply(t, s, keystore.StatusActive)
			other.mustApply(t, s, keystore.StatusActive)
			if isFoundFirst {
				p.set(t, k.ID+"/1", pkcs11.CKA_LABEL, "former "+k.Name)
				p.set(t, other.ID+"/1", pkcs11.CKA_LABEL, k.Name)
			}
			p.set(t, other.ID+"/1", pkcs11.CKA_ENCRYPT, false) // SoftHSM2 has no check value of an unwrapped key
			p.set(t, other.ID+"/1", pkcs11.CKA_ID, k.ID+"/1")
			k.set(keystore.Inactive).mustApply(t, s, keystore.StatusNotActive)
			require.Equal(t, 2, p.copies(t, k.Key))
			for _, h := range p.find(t, pkcs11.CKA_ID, k.ID+"/1") {
				require.Error(t, p.library.DecryptInit(p.session, ecb, h))
			}
		}
	})

	t.Run("other material has the label and the id", func(t *testing.T) {
		k := newKey()
		p.generate(k.Name, k.ID+"/1")
		k.mustDiffer(t, s, keystore.StatusWrongKey)
		k.set(keystore.Absent).mustApply(t, s, keystore.StatusNotPresent)
		require.Equal(t, 1, p.copies(t, k.Key))
	})

	t.Run("a wrong PIN is tried once, also while another keystore is logged in", func(t *testing.T) {
		k := newKey()
		k.mustApply(t, s, keystore.StatusActive)
		triedWrongPIN := func() bool { return must(p.library.GetTokenInfo(p.slot)).Flags&pkcs11.CKF_USER_PIN_COUNT_LOW != 0 }
		for _, tried := range []bool{true, false} {
			require.ErrorIs(t, p.openWith(t, "keys", "000000").Ping(t.Context()), keystore.ErrConfiguration)
			require.Equal(t, tried, triedWrongPIN())
			k.mustApply(t, s, keystore.StatusActive)
		}
		k.rotate().mustApply(t, s, keystore.StatusActive)
	})

	t.Run("PINs cannot be guessed quickly", func(t *testing.T) {
		for _, pin := range []string{"111111", "222222", "333333"} {
			require.ErrorContains(t, p.openWith(t, "other", pin).Ping(t.Context()), "has rejected the PIN")
		}
		require.ErrorContains(t, p.openWith(t, "other", "444444").Ping(t.Context()), "one new PIN a minute")
	})

	t.Run("the token ends the login", func(t *testing.T) {
		k := newKey()
		k.mustApply(t, s, keystore.StatusActive)
		require.NoError(t, p.library.Logout(p.session))
		k.set(keystore.Absent).mustDiffer(t, s, keystore.StatusActive)
	})

	t.Run("the module hangs", func(t *testing.T) {
		// A second copy of the library waits for its configuration, which is a pipe.
		dir := t.TempDir()
		hanging := &hsm{Cards: &softhsm.Cards{Module: filepath.Join(dir, "copy.so"), Config: filepath.Join(dir, "pipe")}}
		require.NoError(t, errors.Join(os.WriteFile(hanging.Module, must(os.ReadFile(p.Module)), 0o600), syscall.Mkfifo(hanging.Config, 0o600)))
		t.Setenv("SOFTHSM2_CONF", hanging.Config)
		blocked := hanging.open(t)
		for range 2 {
			ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
			_, err := blocked.Apply(ctx, newKey().Key)
			cancel()
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.ErrorIs(t, err, keystore.ErrUnreachable)
		}
		require.NoError(t, s.Ping(t.Context()))
		require.NoError(t, os.WriteFile(hanging.Config, []byte("directories.tokendir = "+filepath.Join(dir, "none")+"\n"), 0o600))
	})

	t.Run("the token is gone while its session is open", func(t *testing.T) {
		require.NoError(t, s.Ping(t.Context()))
		require.NoError(t, os.Rename(p.Dir, p.Dir+".moved"))
		require.ErrorIs(t, s.Ping(t.Context()), keystore.ErrUnreachable)
	})
}
