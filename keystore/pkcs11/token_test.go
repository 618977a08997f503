//go:build cgo

package pkcs11

import (
	"testing"

	"tumbler/keystore"

	p11 "github.com/miekg/pkcs11"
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

func TestALoginStaysNotedUnlessItsResultIsClear(t *testing.T) {
	for answer, want := range map[error]string{
		nil: "accepted", p11.Error(p11.CKR_DEVICE_REMOVED): "unseen",
		p11.Error(p11.CKR_FUNCTION_FAILED): "noted", p11.Error(p11.CKR_DEVICE_ERROR): "noted", p11.Error(p11.CKR_VENDOR_DEFINED): "noted",
	} {
		var state, during string
		key := SealingKey{BeforeLogin: func() (func(bool) error, error) {
			state = "noted"
			return func(isAccepted bool) error {
				state = map[bool]string{true: "accepted", false: "unseen"}[isAccepted]
				return nil
			}, nil
		}}
		err := key.guard(func() error {
			during = state
			return answer
		})
		if during != "noted" || state != want || (err == nil) != (answer == nil) {
			t.Errorf("%v: the login is %q and then %q, want %q. Error: %v", answer, during, state, want, err)
		}
	}
}
