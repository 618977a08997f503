package leak

import (
	"crypto/rand"
	"fmt"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
)

// createKMIPObjects lets a crypto unit generate a key that no client reads, and registers a secret.
// It uses both on another node. It returns a function that lets the cluster move them to a new
// version of their root key, and uses them again.
func (r *demoRun) createKMIPObjects() (useAgain func()) {
	r.t.Helper()
	identity, secret := r.NewKMIPAdapter("kmip"), []byte(rand.Text())
	for _, n := range encodings(secret[:halfSize]) {
		r.kmipSecret = append(r.kmipSecret, needle{n.bytes, "value of a KMIP object, " + n.what})
	}
	do := func(node uint32, operation store.Operation, payload ...ttlv.Item) ttlv.Item {
		return must[ttlv.Item](r.t)(r.DialKMIP(node, identity).Do(operation, payload...))
	}
	key := do(1, store.Create, kc.NewAESKey()...).Field(ttlv.UniqueIdentifier)
	registered := do(1, store.Register, kc.NewSecret(secret)...).Field(ttlv.UniqueIdentifier)
	do(1, store.Activate, key)
	use := func() {
		const gcm uint32 = 9
		mode := ttlv.Structure(ttlv.CryptographicParameters, ttlv.Enum(ttlv.BlockCipherMode, gcm))
		out := do(2, store.Encrypt, key, mode, ttlv.Bytes(ttlv.Data, []byte("a message")))
		do(1, store.Decrypt, key, mode, out.Field(ttlv.Data), out.Field(ttlv.IVCounterNonce), out.Field(ttlv.AuthenticatedEncryptionTag))
		do(2, store.GetAttributes, key) // one of them is the digest of the value
		do(2, store.Get, registered)
	}
	use()
	return func() {
		r.run("kms", "key", "rotate", "kmip")
		r.WaitFor("the KMIP objects to move", func() (bool, string) {
			_, err := r.KMS().SetMinVersion(r.t.Context(), "kmip", 2)
			return err == nil, fmt.Sprint(err)
		})
		use()
		r.run("cluster", "log", "dump")
	}
}
