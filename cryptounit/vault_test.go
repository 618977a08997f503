package cryptounit

import (
	"crypto"
	"crypto/aes"
	"crypto/rand"
	"crypto/rsa"
	"errors"
	"testing"

	"tumbler/cryptounit/order"
)

// TestAManagedKeyLeavesOnlyWrapped also tries to get the key as a secret, as another version, and
// with the KEK of another vault.
func TestAManagedKeyLeavesOnlyWrapped(t *testing.T) {
	c := newInitializedInstance(t, 1, 1)
	u := c.unit(1)
	blob := func(i int, use Use) KeyBlob {
		return keyBlobFromHeader(c.generateBlob(1, c.keyHeader(i, use, order.SystemInternal)))
	}
	kek := blob(1, UseKEK)
	key, check, err := u.GenerateManagedKey(kek, order.ID{1}, 1, 32)
	private, failed := rsa.GenerateKey(rand.Reader, 2048)
	if err := errors.Join(err, failed); err != nil {
		t.Fatal(err)
	}
	wrapped, err := u.WrapManagedKey(kek, key, &private.PublicKey, crypto.SHA256)
	value, failed := rsa.DecryptOAEP(crypto.SHA256.New(), nil, private, wrapped, nil)
	block, invalid := aes.NewCipher(value)
	if err := errors.Join(err, failed, invalid); err != nil {
		t.Fatal(err)
	}
	zeros := make([]byte, aes.BlockSize)
	if block.Encrypt(zeros, zeros); [3]byte(zeros) != check {
		t.Errorf("the check value is %x, want %x", check, zeros[:3])
	}
	small, err := rsa.GenerateKey(rand.Reader, 1024)
	if err != nil {
		t.Fatal(err)
	}
	errorOf := func(_ any, err error) error { return err }
	for name, test := range map[string]struct{ got, want error }{
		"as a secret":         {errorOf(u.OpenSecret(kek, key.Key, key.Sealed)), ErrNotAuthentic},
		"as another version":  {errorOf(u.OpenManagedKey(kek, ManagedKey{key.Key, 2, key.Sealed})), ErrNotAuthentic},
		"in another vault":    {errorOf(u.OpenManagedKey(blob(2, UseKEK), key)), ErrNotAuthentic},
		"under a root key":    {errorOf(u.SealSecret(blob(3, UseRoot), key.Key, nil)), ErrWrongUse},
		"for a small RSA key": {errorOf(u.WrapManagedKey(kek, key, &small.PublicKey, crypto.SHA256)), ErrWrongUse},
	} {
		if !errors.Is(test.got, test.want) {
			t.Errorf("%s: got error %v, want %v", name, test.got, test.want)
		}
	}
}
