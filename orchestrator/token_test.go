//go:build cgo

package orchestrator_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/keystore"
	"tumbler/kms"
	o "tumbler/orchestrator"
	"tumbler/tests/fixtures/softhsm"
)

// TestOperationsOnATokenDuringAMasterKeyRotation is not parallel, because SoftHSM2 finds its tokens
// through the environment.
func TestOperationsOnATokenDuringAMasterKeyRotation(t *testing.T) {
	f := newFixtureWith(t, map[string]string{"soft": softhsm.New(t, "keys").Module})
	token := o.KeystoreFields{Type: keystore.TypePKCS11, Module: new("soft"), Token: new("keys"), Credentials: &keystore.Credentials{Secret: softhsm.PIN}}
	f.tryOperationsDuringRotations(map[string]o.KeystoreFields{"token": token})
}

func TestATokenIsProbedWhenItIsAdded(t *testing.T) {
	for _, lacking := range []string{"CKM_RSA_PKCS_KEY_PAIR_GEN", "CKM_RSA_PKCS_OAEP", "CKM_AES_ECB"} {
		cards := softhsm.New(t, "keys")
		cards.AllowMechanisms("-," + lacking)
		// The library reads its configuration once, and other tests may still have it open.
		library, err := os.ReadFile(cards.Module)
		module := filepath.Join(t.TempDir(), "copy.so")
		f := newFixtureWith(t, map[string]string{"soft": module})
		f.check(errors.Join(err, os.WriteFile(module, library, 0o600)))
		token := o.KeystoreFields{Type: keystore.TypePKCS11, Module: new("soft"), Token: new("keys"), Credentials: &keystore.Credentials{Secret: softhsm.PIN}}
		err = f.try(f.manager, o.Request{Action: kms.ActionCreateKeystore, ID: f.vault, Name: new("token"), Keystore: token, DryRun: true})
		if got, _ := errors.AsType[*kms.Error](err); got == nil || !got.Is(o.ErrConnection) || !strings.Contains(got.Detail, lacking) {
			t.Errorf("a token without %s gives the error %v", lacking, err)
		}
	}
}
