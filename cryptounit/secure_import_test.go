package cryptounit

import (
	"errors"
	"fmt"
	"testing"

	"tumbler/cryptounit/order"
)

// TestHiddenMaterialHasOnlyItsUse: if an imported root key could become a standard key, a program
// could read it.
func TestHiddenMaterialHasOnlyItsUse(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u := c.unit(1)
	hidden := hide(UseRoot, []byte("0123456789abcdef"))
	makeKey := func(use Use) error {
		_, err := u.MakeKeys([]KeySpec{{Header: c.keyHeader(1, use, order.KMS), Hidden: hidden, Size: 32}}, u.Status().Registers.CurrentPattern)
		return err
	}
	if err := makeKey(UseRoot); err != nil {
		t.Fatal(err)
	}
	if err := makeKey(UseStandard); !errors.Is(err, ErrWrongUse) {
		t.Errorf("a root key as a standard key: got error %v, want ErrWrongUse", err)
	}
	if text := fmt.Sprintf("%v %x %#v", hidden, *hidden, hidden); text != "[redacted] [redacted] [redacted]" {
		t.Errorf("the key is printed as %s", text)
	}
	if hidden.Erase(); makeKey(UseRoot) == nil {
		t.Error("erased material has become a key")
	}
	root := keyBlobFromHeader(c.generateBlob(1, c.keyHeader(1, UseRoot, order.KMS)))
	if _, err := u.TransportPublicKey(root); !errors.Is(err, ErrWrongUse) {
		t.Errorf("a root key as a transport key: got error %v, want ErrWrongUse", err)
	}
}
