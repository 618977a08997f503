package core

import (
	"context"
	"encoding/asn1"
	"maps"
	"runtime"
	"slices"

	"golang.org/x/sync/semaphore"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
)

// Besides root keys and standard keys there are two kinds, which have versions, states, aliases and
// policies like a root key, and a type in Metadata.Algorithm. A transit key has any type of Vault.
// A signing key is a private key that only signs: Create makes those, and so does CreateTransitKey
// below fsm.TransitLevel.

// signingAlgorithms has the values of NewKey.Algorithm, each with the attributes of its public key.
var signingAlgorithms = map[string]ck.Template{
	"ecdsa-p256": onCurve("P-256"), "ecdsa-p384": onCurve("P-384"), "ecdsa-p521": onCurve("P-521"), "ed25519": onCurve("edwards25519"),
	"rsa-2048": {ck.CKA_MODULUS_BITS: ck.Number(2048)}, "rsa-3072": {ck.CKA_MODULUS_BITS: ck.Number(3072)}, "rsa-4096": {ck.CKA_MODULUS_BITS: ck.Number(4096)},
}

func onCurve(name string) ck.Template {
	parameters, _ := asn1.Marshal(name) // a text always encodes
	return ck.Template{ck.CKA_EC_PARAMS: parameters}
}

// SigningAlgorithms returns the values of NewKey.Algorithm for signing keys.
func SigningAlgorithms() []string { return slices.Sorted(maps.Keys(signingAlgorithms)) }

// checkAlgorithm returns an error if a new key cannot have its algorithm.
func (n NewKey) checkAlgorithm() error {
	switch {
	case n.Algorithm == "":
		return nil
	case signingAlgorithms[n.Algorithm] == nil:
		return ErrInvalidField.WithDetail("type: %q is not one of %v", Printable(n.Algorithm), SigningAlgorithms())
	case n.Extractable || n.Payload != nil:
		return ErrInvalidField.WithDetail("a signing key can be neither imported nor read")
	}
	return nil
}

// TypeOf returns the type of a key. A root key counts as AES-256.
func TypeOf(key *fsm.Key) transitkey.Type { return SpecOf(&key.Metadata).Type }

// kindOf names the kind of a key that has an algorithm.
func kindOf(key fsm.Key) string {
	if TypeOf(&key).Signs() {
		return "signing key"
	}
	return "transit key"
}

// SpecOf returns what all versions of a key have in common.
func SpecOf(m *fsm.KeyMetadata) transitkey.Spec {
	s := transitkey.Spec{
		Type: transitkey.AES256, Size: int(m.Transit.Size), Exportable: m.Transit.Exportable,
		Derived: m.Transit.Context >= fsm.ContextDerives, Convergent: m.Transit.Context == fsm.ContextConverges,
	}
	if m.Algorithm != "" {
		s.Type, _ = transitkey.ParseType(m.Algorithm) // the record is authentic, and a new type needs a new feature level
	}
	return s
}

// These semaphores keep slow work from taking the processors away from quick calls. Callers get a
// slot in the order in which they ask.
var (
	generatingSlots = semaphore.NewWeighted(int64(max(1, runtime.GOMAXPROCS(0)/2))) // an RSA key takes seconds, and a rotation through any interface can ask for one
	signingSlots    = semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0)))           // an operation of RSA, P-384 or P-521 takes up to 10 ms
)

// generateMaterial lets the crypto unit make a version of a transit key or a signing key, and
// returns it with the use of its blobs. The caller must erase it.
func generateMaterial(ctx context.Context, m *fsm.KeyMetadata) (*cryptounit.HiddenMaterial, cryptounit.Use, error) {
	spec, generator := SpecOf(m), "CKM_EC_KEY_PAIR_GEN"
	if spec.Type.IsRSA() {
		generator = "CKM_RSA_PKCS_KEY_PAIR_GEN"
		if err := generatingSlots.Acquire(ctx, 1); err != nil {
			return nil, 0, TranslateError(err)
		}
		defer generatingSlots.Release(1)
	}
	if m.Transit.IsTransitKey {
		material, err := cryptounit.GenerateTransitKey(spec)
		return material, cryptounit.UseTransit, TranslateError(err)
	}
	material, err := cryptounit.GenerateSigningKey(ck.Mechanism{Type: mechanism.Number(generator)}, signingAlgorithms[m.Algorithm])
	return material, cryptounit.UseSigning, err
}

// NeedsMaterial reports whether only the owner of a key can bring its next version.
func NeedsMaterial(key fsm.Key) bool {
	if t := key.Metadata.Transit; t.IsTransitKey {
		return t.Imported && !t.AllowRotation
	}
	return key.CurrentVersion().Imported
}

func (c *call) hasTransitLevel() bool { return c.view.Cluster().FeatureLevel >= fsm.TransitLevel }

func (c *call) hasAuthorityLevel() bool { return c.view.Cluster().FeatureLevel >= fsm.AuthorityLevel }

// checkTransitLevel returns ErrTooEarly below fsm.TransitLevel. what says what needs that level.
func (c *call) checkTransitLevel(what string) error {
	if c.hasTransitLevel() {
		return nil
	}
	return UpgradeNotFinal(what)
}
