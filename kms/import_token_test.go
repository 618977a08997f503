package kms_test

import (
	"bytes"
	"encoding/base64"
	"errors"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

// encryptFor encrypts a key for an import token with IBM's client: with SHA-1 and CBC if old is
// true, and otherwise with SHA-256 and GCM.
func (c *testService) encryptFor(token kms.ImportToken, key []byte, old bool) ([]byte, *kms.Encryption) {
	c.t.Helper()
	encryptKey, encryptNonce, algorithm := kp.EncryptKey, kp.EncryptNonce, kms.AlgorithmSHA256
	if old {
		encryptKey, encryptNonce, algorithm = kp.EncryptKeyWithSHA1, kp.EncryptNonceWithCBCPAD, kms.AlgorithmSHA1 //nolint:staticcheck // existing programs use SHA-1
	}
	encode := base64.StdEncoding.EncodeToString
	decode := func(text string) []byte {
		data, err := base64.StdEncoding.DecodeString(text)
		c.must(err)
		return data
	}
	payload, err := encryptKey(encode(key), encode(token.PublicKey))
	nonce, iv, failed := encryptNonce(encode(key), encode(token.Nonce), "")
	c.must(errors.Join(err, failed))
	return decode(payload), &kms.Encryption{Algorithm: algorithm, EncryptedNonce: decode(nonce), IV: decode(iv)}
}

// TestImportToken is one test, since each token takes seconds.
func TestImportToken(t *testing.T) {
	level.CI(t)
	c, ctx := newTestService(t), t.Context()
	wantError(t, errorOf(c.service.RetrieveImportToken(ctx, c.writer)), kms.ErrImportTokenNotFound)
	c.beforeNextCommand(func() { c.startRotation(order.Online) })
	c.must(errorOf(c.service.CreateImportToken(ctx, c.writer, 0, 0)))
	token, err := c.service.RetrieveImportToken(ctx, as(c.writer, "1"))
	c.must(err)
	c.must(errorOf(c.service.RetrieveImportToken(ctx, as(c.writer, "1"))))
	wantError(t, errorOf(c.service.RetrieveImportToken(ctx, as(c.writer, "2"))), kms.ErrImportTokenExpired)
	c.finishRotation()
	access := kms.AllowAllKeys()
	access.EnforceToken = true
	c.mustSetPolicies(kms.InstancePolicyChanges{KeyCreateImportAccess: enabledWith(access)})

	create := func(old bool, change func(*kms.NewKey)) (kms.Key, error) {
		want := kms.NewKey{Name: "key"}
		want.Payload, want.Encryption = c.encryptFor(token, bytesOf("k"), old)
		change(&want)
		return c.service.Create(ctx, c.writer, want)
	}
	key, err := create(false, func(*kms.NewKey) {})
	c.must(err)
	payload, encryption := c.encryptFor(token, bytesOf("l"), true)
	c.must(c.service.Rotate(ctx, c.writer, key.ID, payload, encryption))
	c.mustDelete(key.ID) // a restore with a payload shows which material the key has
	c.advance(time.Minute)
	restore := func(payload []byte, e *kms.Encryption) error {
		return errorOf(c.service.RestoreMaterial(ctx, c.manager, key.ID, kms.RestoredMaterial{Payload: payload, Encryption: e}))
	}
	wantError(t, restore(bytesOf("l"), nil), kms.ErrCreateImportAccess)
	wantError(t, restore(c.encryptFor(token, bytesOf("k"), false)), kms.ErrMaterialMismatch)
	c.must(restore(c.encryptFor(token, bytesOf("l"), false)))

	wantError(t, errorOf(create(false, func(k *kms.NewKey) { k.Extractable = true })), kms.ErrRootKeyRequired)
	var first error
	for _, change := range []func(*kms.NewKey){
		func(k *kms.NewKey) { k.Payload[9]++ }, func(k *kms.NewKey) { k.Payload = bytes.Repeat([]byte{0xff}, 512) }, func(k *kms.NewKey) { k.Encryption.IV[0]++ },
		func(k *kms.NewKey) { k.Encryption.EncryptedNonce[0]++ }, func(k *kms.NewKey) { k.Encryption.IV = []byte{1} },
		func(k *kms.NewKey) {
			_, k.Encryption = c.encryptFor(token, bytesOf("l"), k.Encryption.Algorithm == kms.AlgorithmSHA1)
		},
	} {
		for _, old := range []bool{false, true} {
			_, err := create(old, change)
			if wantError(t, err, kms.ErrIncorrectNonce); first != nil && err.Error() != first.Error() {
				t.Errorf("the errors reveal what is wrong:\n%v\n%v", first, err)
			}
			first = err
		}
	}
	c.advance(10 * time.Minute)
	wantError(t, errorOf(create(false, func(*kms.NewKey) {})), kms.ErrImportTokenExpired)

	ofRing := fsm.Grant{Role: "Writer", KeyRing: kms.DefaultKeyRing}
	c.must(errorOf(c.service.CreateImportToken(ctx, c.signInWith(ofRing), time.Hour, 2)))
	wantError(t, errorOf(c.service.CreateImportToken(ctx, c.signInWith(ofRing), 0, 0)), kms.ErrForbidden)
	wantError(t, errorOf(create(false, func(*kms.NewKey) {})), kms.ErrIncorrectNonce)
	c.cluster.MustPropose(&fsm.SweepPurged{Limit: 9})
	view := c.cluster.View()
	defer view.Close()
	if blobs := view.KeyCounts()[fsm.ClassSystem-1]; blobs != 4 { // the token key has two versions
		t.Errorf("there are %d system internal keys, want 4: the key of the first token must be gone", blobs)
	}
}

func TestNoTeamRepeatsTheImportOfAnother(t *testing.T) {
	level.CI(t)
	c, ctx := newTestService(t), t.Context()
	writerOf := func(rings ...string) kms.Caller {
		var grants []fsm.Grant
		for _, ring := range rings {
			grants = append(grants, fsm.Grant{Role: "Writer", KeyRing: ring})
		}
		return c.signInWith(grants...)
	}
	send := func(token kms.ImportToken, caller kms.Caller, ring string) error {
		want := kms.NewKey{Name: "key"}
		want.Payload, want.Encryption = c.encryptFor(token, bytesOf("k"), false)
		caller.KeyRing = ring
		return errorOf(c.service.Create(ctx, caller, want))
	}
	c.must(errors.Join(c.service.CreateKeyRing(ctx, c.writer, "shop"), c.service.CreateKeyRing(ctx, c.writer, "bank")))
	c.must(errorOf(c.service.CreateImportToken(ctx, c.writer, 0, 9)))
	for _, caller := range []kms.Caller{c.writer, writerOf("shop"), writerOf("shop", "default")} {
		token, err := c.service.RetrieveImportToken(ctx, caller)
		c.must(errors.Join(err, send(token, caller, "shop")))
		wantError(t, send(token, writerOf("bank"), "bank"), kms.ErrIncorrectNonce)

		// With CBC, another iv changes the nonce that a ciphertext has.
		bank, seen := writerOf("bank"), kms.NewKey{Name: "key"}
		own, err := c.service.RetrieveImportToken(ctx, bank)
		c.must(err)
		seen.Payload, seen.Encryption = c.encryptFor(token, bytesOf("k"), true)
		for i := range min(len(token.Nonce), len(seen.Encryption.IV)) {
			seen.Encryption.IV[i] ^= token.Nonce[i] ^ own.Nonce[i]
		}
		bank.KeyRing = "bank"
		wantError(t, errorOf(c.service.Create(ctx, bank, seen)), kms.ErrIncorrectNonce)
	}
	c.cluster.Submit(order.Rotate, func(o *order.Order) { o.RetiredKey = order.Destroy })
	c.finishRotation()
	wantError(t, errorOf(c.service.RetrieveImportToken(ctx, c.writer)), kms.ErrImportTokenExpired)
}
