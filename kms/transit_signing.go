package kms

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/fips140"
	"crypto/hmac"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"maps"
	"math/big"
	"runtime"
	"slices"
	"time"

	"golang.org/x/sync/semaphore"

	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/fsm"
)

// A signing key is the private key of a pair. It has versions, states, aliases and policies like a
// root key, but it signs instead of wrapping.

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
		return ErrInvalidField.WithDetail("type: %q is not one of %v", printable(n.Algorithm), SigningAlgorithms())
	case n.Extractable || n.Payload != nil:
		return ErrInvalidField.WithDetail("a signing key can be neither imported nor read")
	}
	return nil
}

// These semaphores keep slow work from taking the processors away from quick calls. Callers get a
// slot in the order in which they ask.
var (
	generatingSlots = semaphore.NewWeighted(int64(max(1, runtime.GOMAXPROCS(0)/2))) // an RSA key takes seconds, and a rotation through any interface can ask for one
	signingSlots    = semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0)))           // a signature of RSA, P-384 or P-521 takes up to 10 ms
)

// newSigningKey lets the crypto unit generate a signing key.
func newSigningKey(ctx context.Context, algorithm string) (*cryptounit.HiddenMaterial, error) {
	size, name := signingAlgorithms[algorithm], "CKM_EC_KEY_PAIR_GEN"
	if size.Has(ck.CKA_MODULUS_BITS) {
		name = "CKM_RSA_PKCS_KEY_PAIR_GEN"
		if err := generatingSlots.Acquire(ctx, 1); err != nil {
			return nil, translateError(err)
		}
		defer generatingSlots.Release(1)
	}
	return cryptounit.GenerateSigningKey(ck.Mechanism{Type: mechanism.Number(name)}, size)
}

// SignatureOptions say how data is signed. Ed25519 needs none of them.
type SignatureOptions struct {
	Hash      crypto.Hash // SHA-224, SHA-256, SHA-384 or SHA-512
	Prehashed bool        // the data is a digest
	PKCS1     bool        // RSA: PKCS #1 v1.5 instead of PSS
	OrPKCS1   bool        // RSA with PSS, only to verify: a signature with PKCS #1 v1.5 is valid too
	Salt      int         // RSA with PSS: bytes of salt, or one of the constants PSSSaltLength… of package rsa
	Plain     bool        // ECDSA: r and s side by side as in JWS, instead of DER
}

// maxSalt is the size of the largest RSA key, in bytes. Package rsa panics if the length of a salt
// is near the largest int.
const maxSalt = 4096 / 8

// hashNames has how PKCS #11 names each hash function: as a mechanism, and for MGF1. oid ends its
// object identifier.
var hashNames = map[crypto.Hash]struct {
	mechanism string
	mgf       uint64
	oid       int
}{
	crypto.SHA224: {"CKM_SHA224", 5, 4}, crypto.SHA256: {"CKM_SHA256", 2, 1}, crypto.SHA384: {"CKM_SHA384", 3, 2}, crypto.SHA512: {"CKM_SHA512", 4, 3},
}

// digest returns what a key signs for the data.
func (o SignatureOptions) digest(public crypto.PublicKey, data []byte) ([]byte, error) {
	_, isEd25519 := public.(ed25519.PublicKey)
	switch {
	case isEd25519 && o.Prehashed:
		return nil, ErrInvalidField.WithDetail("prehashed: Ed25519 signs the whole message")
	case o.Prehashed && len(data) != o.Hash.Size():
		return nil, ErrInvalidField.WithDetail("input: %d bytes; a digest of %v has %d", len(data), o.Hash, o.Hash.Size())
	case isEd25519 || o.Prehashed:
		return data, nil
	}
	h := o.Hash.New()
	h.Write(data)
	return h.Sum(nil), nil
}

// mechanism returns how the crypto unit signs a digest, and what it gets for that.
func (o SignatureOptions) mechanism(public crypto.PublicKey, digest []byte) (m ck.Mechanism, data []byte, err error) {
	hash := hashNames[o.Hash]
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ck.Mechanism{Type: mechanism.Number("CKM_EDDSA")}, digest, nil
	case *rsa.PublicKey:
		if o.PKCS1 { // it signs the DigestInfo of RFC 8017, section 9.2
			data, err = asn1.Marshal([]any{[]any{asn1.ObjectIdentifier{2, 16, 840, 1, 101, 3, 4, 2, hash.oid}, asn1.NullRawValue}, digest})
			return ck.Mechanism{Type: mechanism.Number("CKM_RSA_PKCS")}, data, err
		}
		salt, isSpecial := map[int]int{rsa.PSSSaltLengthAuto: key.Size() - len(digest) - 2, rsa.PSSSaltLengthEqualsHash: len(digest)}[o.Salt]
		if !isSpecial {
			salt = o.Salt
		} else if fips140.Enabled() { // FIPS 186-5, section 5.4, allows no longer salt
			salt = len(digest)
		}
		return ck.Mechanism{Type: mechanism.Number("CKM_RSA_PKCS_PSS"), Hash: mechanism.Number(hash.mechanism), MGF: hash.mgf, Size: uint64(salt)}, digest, nil
	}
	return ck.Mechanism{Type: mechanism.Number("CKM_ECDSA")}, digest, nil
}

// halves returns the numbers r and s of a plain ECDSA signature.
func halves(signature []byte) []*big.Int {
	return []*big.Int{new(big.Int).SetBytes(signature[:len(signature)/2]), new(big.Int).SetBytes(signature[len(signature)/2:])}
}

// verifies reports whether a signature belongs to a digest.
func (o SignatureOptions) verifies(public crypto.PublicKey, digest, signature []byte) bool {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, digest, signature)
	case *rsa.PublicKey:
		if (o.PKCS1 || o.OrPKCS1) && rsa.VerifyPKCS1v15(key, o.Hash, digest, signature) == nil {
			return true
		}
		return !o.PKCS1 && rsa.VerifyPSS(key, o.Hash, digest, signature, &rsa.PSSOptions{SaltLength: o.Salt}) == nil
	case *ecdsa.PublicKey:
		if o.Plain {
			pair := halves(signature)
			return len(signature) == 2*((key.Params().BitSize+7)/8) && ecdsa.Verify(key, digest, pair[0], pair[1])
		}
		return ecdsa.VerifyASN1(key, digest, signature)
	}
	return false
}

// canSign returns a check that a key is a signing key in one of these states, and that the options
// are valid.
func (o SignatureOptions) canSign(states ...State) func(*call, fsm.Key) error {
	return func(c *call, key fsm.Key) error {
		if key.Metadata.Algorithm == "" {
			return ErrInvalidField.WithDetail("key %s is no signing key: create one with a type such as ecdsa-p256", FormatID(key.ID))
		}
		if o.Salt < rsa.PSSSaltLengthEqualsHash || o.Salt > maxSalt {
			return ErrInvalidField.WithDetail("salt_length: %d bytes fit no key", o.Salt)
		}
		if err := canHash(o.Hash, states...)(c, key); err != nil {
			return err
		}
		isPSS := !o.PKCS1 && signingAlgorithms[key.Metadata.Algorithm].Has(ck.CKA_MODULUS_BITS)
		if isPSS && fips140.Enforced() && o.Salt > o.Hash.Size() {
			return ErrInvalidField.WithDetail("salt_length: this node runs in strict FIPS mode, which allows at most %d bytes: use auto", o.Hash.Size())
		}
		return nil
	}
}

// canHash returns a check that a key is no standard key, and in one of these states, and that the
// hash function is supported.
func canHash(hash crypto.Hash, states ...State) func(*call, fsm.Key) error {
	return func(c *call, key fsm.Key) error {
		switch {
		case hashNames[hash].mechanism == "":
			return ErrInvalidField.WithDetail("the hash function must be one of SHA-2")
		case key.Metadata.Extractable:
			return ErrRootKeyRequired.WithDetail("key %s is a standard key, which the cluster only stores", FormatID(key.ID))
		case !slices.Contains(states, key.StateAt(fsm.TimeOf(c.now()))):
			return c.keyStateError(key)
		}
		return nil
	}
}

// withDigest calls use with the blob and the public key of the item's version, and with the digest
// of its data.
func (c *call) withDigest(key fsm.Key, o SignatureOptions, in Item, use func(cryptounit.KeyBlob, crypto.PublicKey, []byte) error) (version uint32, err error) {
	if algorithm := key.Metadata.Algorithm; algorithm != "ecdsa-p256" && algorithm != "ed25519" {
		if err := signingSlots.Acquire(c.ctx, 1); err != nil {
			return 0, translateError(err)
		}
		defer signingSlots.Release(1)
	}
	return c.withVersion(key, in.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) error {
		der, err := unit.PublicKey(blob)
		if err != nil {
			return err
		}
		public, err := x509.ParsePKIXPublicKey(der)
		if err != nil {
			return err
		}
		digest, err := o.digest(public, in.Data)
		if err != nil {
			return err
		}
		return use(blob, public, digest)
	})
}

// Sign returns the signature of each item.
func (s *Service) Sign(ctx context.Context, caller Caller, idOrAlias string, o SignatureOptions, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionKeySign, idOrAlias, items, o.canSign(Active), func(c *call, key fsm.Key, in Item) (out Item, err error) {
		out.Version, err = c.withDigest(key, o, in, func(blob cryptounit.KeyBlob, public crypto.PublicKey, digest []byte) error {
			m, data, err := o.mechanism(public, digest)
			if err == nil {
				out.Data, err = s.cfg.Unit.Sign(blob, m, data)
			}
			if _, isECDSA := public.(*ecdsa.PublicKey); err == nil && isECDSA && !o.Plain {
				out.Data, err = asn1.Marshal(halves(out.Data))
			}
			if errors.Is(err, ck.CKR_MECHANISM_PARAM_INVALID) || errors.Is(err, ck.CKR_DATA_LEN_RANGE) {
				return ErrInvalidField.WithDetail("salt_length: %d bytes do not fit this key", o.Salt)
			}
			return err
		})
		return out, err
	})
}

// Verify reports for each item whether its proof is a signature of its data.
func (s *Service) Verify(ctx context.Context, caller Caller, idOrAlias string, o SignatureOptions, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionKeyVerify, idOrAlias, items, o.canSign(Active, Deactivated), func(c *call, key fsm.Key, in Item) (out Item, err error) {
		out.Version, err = c.withDigest(key, o, in, func(_ cryptounit.KeyBlob, public crypto.PublicKey, digest []byte) error {
			out.Valid = o.verifies(public, digest, in.Proof)
			return nil
		})
		return out, err
	})
}

// HMAC returns the HMAC of each item, made with a root key or a signing key.
func (s *Service) HMAC(ctx context.Context, caller Caller, idOrAlias string, hash crypto.Hash, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionKeyHMAC, idOrAlias, items, canHash(hash, Active), func(c *call, key fsm.Key, in Item) (Item, error) {
		return c.hmacOfItem(key, hash, in)
	})
}

// VerifyHMAC reports for each item whether its proof is the HMAC of its data.
func (s *Service) VerifyHMAC(ctx context.Context, caller Caller, idOrAlias string, hash crypto.Hash, items []Item) ([]Item, error) {
	return s.eachItem(ctx, caller, ActionKeyVerify, idOrAlias, items, canHash(hash, Active, Deactivated), func(c *call, key fsm.Key, in Item) (Item, error) {
		mac, err := c.hmacOfItem(key, hash, in)
		return Item{Version: mac.Version, Valid: hmac.Equal(mac.Data, in.Proof)}, err
	})
}

func (c *call) hmacOfItem(key fsm.Key, hash crypto.Hash, in Item) (out Item, err error) {
	out.Version, err = c.withVersion(key, in.Version, func(unit *cryptounit.Unit, blob cryptounit.KeyBlob) (err error) {
		out.Data, err = unit.HMAC(blob, hash, in.Data)
		return err
	})
	return out, err
}

// NumberedVersion is a version of a key, as the transit interface shows it.
type NumberedVersion struct {
	Number       uint32
	Created      time.Time
	PublicKey    []byte // SubjectPublicKeyInfo, if it is a signing key
	ImportedSize int    // bytes of the key, if this is the newest version and it was imported
}

// NumberedVersions returns a key with the versions that are not switched off, the oldest first. So
// a program that verifies by itself gets no public key that it must not trust. It is the action
// ActionVersions.
func (s *Service) NumberedVersions(ctx context.Context, caller Caller, idOrAlias string) (Key, []NumberedVersion, error) {
	c, key, err := s.beginWithKey(ctx, caller, ActionVersions, idOrAlias)
	if err != nil {
		return Key{}, nil, err
	}
	defer c.end()
	isOff := func(v fsm.KeyVersion) bool { return v.Number < key.MinVersion }
	versions := slices.DeleteFunc(slices.Clone(key.Versions), isOff)
	all := make([]NumberedVersion, len(versions))
	for i, v := range versions {
		all[i] = NumberedVersion{Number: v.Number, Created: v.Created.At.Time()}
		if key.Metadata.Algorithm == "" {
			if v.Imported && i == len(versions)-1 {
				_ = c.withMaterial(key, v, func(blob cryptounit.KeyBlob) error { // a key without material is listed too
					all[i].ImportedSize = blob.Size()
					return nil
				})
			}
			continue
		}
		err := c.withMaterial(key, v, func(blob cryptounit.KeyBlob) (err error) {
			all[i].PublicKey, err = s.cfg.Unit.PublicKey(blob)
			return err
		})
		if err == nil || errors.Is(err, fsm.ErrQuarantined) { // the other versions still work
			err = ctx.Err()
		}
		if err != nil {
			return Key{}, nil, translateError(err)
		}
	}
	return c.toKey(key), all, nil
}
