//go:build cgo

package pkcs11

import (
	"testing"

	"tumbler/keystore"
)

// The tokens of users have objects with these names, so they never change.
func TestTheNamesOfObjectsAreThoseOfEveryRelease(t *testing.T) {
	key := keystore.Key{ID: "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", Name: "orders"}
	if got, want := objectID(key, 12), key.ID+"/12"; got != want {
		t.Errorf("CKA_ID is %q, want %q", got, want)
	}
	if got, want := versionLabel(key, 12), "orders.v12"; got != want {
		t.Errorf("CKA_LABEL is %q, want %q", got, want)
	}
}
