//go:build cgo

package orchestrator_test

import (
	"testing"

	"tumbler/keystore"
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
