package cryptounit

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

func TestAnObjectOpensOnlyWithItsIDAndItsRootKey(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u, id, value := c.unit(1), order.ID{7}, []byte("the value of an object")
	newKey := func(number int, version uint32, use Use) KeyBlob {
		h := c.keyHeader(number, use, order.KMS)
		h.Version = version
		return keyBlobFromHeader(c.generateBlob(1, h))
	}
	root, newer, other, standard := newKey(1, 1, UseRoot), newKey(1, 2, UseRoot), newKey(2, 2, UseRoot), newKey(3, 1, UseStandard)
	sealed, sealErr := u.SealObject(root, id, ImportObject(value))
	moved, moveErr := u.ResealObject(SealedObject{root, id, sealed}, newer)
	var origin [sha256.Size]byte
	copy(origin[:], id[:])
	dataKey, dataKeyErr := u.SealDataKey(root, origin, value)
	nonce, wrapped, wrapErr := u.WrapXAES(root, value, nil)
	if err := errors.Join(sealErr, moveErr, dataKeyErr, wrapErr); err != nil {
		t.Fatal(err)
	}
	for _, o := range []SealedObject{{root, id, sealed}, {newer, id, moved}} {
		if got, err := u.OpenObject(o); err != nil || !bytes.Equal(got, value) || bytes.Contains(o.Sealed, value) {
			t.Errorf("under version %d the value is %q (%v), or it is not encrypted", o.Root.Version, got, err)
		}
	}
	for name, err := range map[string]error{
		"another id":                second(u.OpenObject(SealedObject{root, order.ID{8}, sealed})),
		"another version":           second(u.OpenObject(SealedObject{newer, id, sealed})),
		"another root key":          second(u.OpenObject(SealedObject{other, id, moved})),
		"Unwrap":                    second(u.Unwrap(root, sealed[:gcmIVSize], sealed[gcmIVSize:], nil)),
		"UnwrapXAES":                second(u.UnwrapXAES(root, sealed[:xaesNonceSize], sealed[xaesNonceSize:], nil)),
		"OpenDataKey":               second(u.OpenDataKey(root, origin, sealed)),
		"a data key as an object":   second(u.OpenObject(SealedObject{root, id, dataKey})),
		"a ciphertext as an object": second(u.OpenObject(SealedObject{root, id, append(nonce, wrapped...)})),
	} {
		if !errors.Is(err, ErrNotAuthentic) {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
	for name, err := range map[string]error{
		"a standard key":             second(u.SealObject(standard, id, ImportObject(value))),
		"a move to another key":      second(u.ResealObject(SealedObject{root, id, sealed}, other)),
		"a move to an older version": second(u.ResealObject(SealedObject{newer, id, moved}, root)),
	} {
		if !errors.Is(err, ErrWrongUse) {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
}
