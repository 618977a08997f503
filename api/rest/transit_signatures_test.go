package rest_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/hkdf"
	"crypto/hmac"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"math"
	"math/big"
	"strings"
	"testing"

	"tumbler/kms"
	"tumbler/tests/fixtures/level"
)

// publicKey returns the published public key of a version.
func (v vault) publicKey(key, version string) crypto.PublicKey {
	v.t.Helper()
	text := v.must("GET keys/"+key, nil).Data["keys"].(object)[version].(object)["public_key"].(string)
	if block, _ := pem.Decode([]byte(text)); block != nil {
		public, err := x509.ParsePKIXPublicKey(block.Bytes)
		v.check(err)
		return public
	}
	raw, err := base64.StdEncoding.DecodeString(text)
	v.check(err)
	return ed25519.PublicKey(raw)
}

// isSignature verifies a signature of version 1 with the standard library. Ed25519 has the whole
// message as its digest.
func isSignature(public crypto.PublicKey, hash crypto.Hash, digest []byte, text, variant string) bool {
	encoding := map[bool]*base64.Encoding{false: base64.StdEncoding, true: base64.RawURLEncoding}[variant == "jws"]
	signature, _ := encoding.DecodeString(strings.TrimPrefix(text, "vault:v1:")) // a part of a signature does not verify
	switch key := public.(type) {
	case *ecdsa.PublicKey:
		if half := len(signature) / 2; variant == "jws" {
			return half == (key.Params().BitSize+7)/8 && ecdsa.Verify(key, digest, new(big.Int).SetBytes(signature[:half]), new(big.Int).SetBytes(signature[half:]))
		}
		return ecdsa.VerifyASN1(key, digest, signature)
	case *rsa.PublicKey:
		if variant == "pkcs1v15" {
			return rsa.VerifyPKCS1v15(key, hash, digest, signature) == nil
		}
		salt := map[string]int{"": key.Size() - len(digest) - 2, "jws": key.Size() - len(digest) - 2, "hash": len(digest), "20": 20}[variant]
		return rsa.VerifyPSS(key, hash, digest, signature, &rsa.PSSOptions{SaltLength: salt}) == nil
	}
	return ed25519.Verify(public.(ed25519.PublicKey), digest, signature)
}

func TestSignaturesVerifyWithThePublishedKey(t *testing.T) {
	level.CI(t)
	v := newVault(t)
	options := map[string]string{"jws": "marshaling_algorithm", "pkcs1v15": "signature_algorithm", "hash": "salt_length", "20": "salt_length", "": "salt_length"}
	hashes := map[string]crypto.Hash{"sha2-224": crypto.SHA224, "sha2-256": crypto.SHA256, "sha2-384": crypto.SHA384, "sha2-512": crypto.SHA512}
	for _, kind := range kms.SigningAlgorithms() {
		v.must("keys/"+kind, object{"type": kind})
		public := v.publicKey(kind, "1")
		if key, ok := public.(*rsa.PublicKey); ok && kind != fmt.Sprint("rsa-", key.N.BitLen()) {
			t.Errorf("a key of the type %s has %d bits", kind, key.N.BitLen())
		}
		if key, ok := public.(*ecdsa.PublicKey); ok && kind != fmt.Sprint("ecdsa-p", key.Params().BitSize) {
			t.Errorf("a key of the type %s is on %s", kind, key.Params().Name)
		}
		for variant, option := range options {
			for name, hash := range hashes {
				if (kind == "rsa-3072" || kind == "rsa-4096") && hash != crypto.SHA512 || kind[0] != 'r' && variant != "" && variant != "jws" {
					continue // slow, or the same again
				}
				h := hash.New()
				h.Write([]byte("attack at dawn"))
				digest := h.Sum(nil)
				bodies := []object{{"input": message, option: variant}, {"input": digest, "prehashed": true, option: variant}}
				if kind == "ed25519" {
					digest, bodies = []byte("attack at dawn"), bodies[:1]
				}
				for _, body := range bodies {
					signature := v.must("sign/"+kind+"/"+name, body).text("signature")
					if !isSignature(public, hash, digest, signature, variant) {
						t.Errorf("%s with %s and %v makes a wrong signature", kind, name, body)
					}
					body["signature"], body["hash_algorithm"] = signature, name
					v.wantField("verify/"+kind, body, "valid", true)
					body["input"] = make([]byte, hash.Size())
					v.wantField("verify/"+kind, body, "valid", false)
				}
			}
		}
	}
	v.wantError("sign/ed25519", object{"input": make([]byte, 32), "prehashed": true}, 400, "whole message")
	v.wantError("sign/rsa-2048", object{"input": message, "salt_length": 300}, 400, "salt_length")
	signed := v.signed("rsa-2048")
	for _, signed["salt_length"] = range []int{-2, math.MaxInt} {
		v.wantError("verify/rsa-2048", signed, 400, "salt_length")
	}
}

func TestEachVersionHasItsOwnSignatures(t *testing.T) {
	v := newVault(t)
	signature, mac := v.signed("signer"), v.authenticated("root")
	v.must("keys/signer/rotate", nil)
	v.must("keys/root/rotate", nil)
	for key, body := range map[string]object{"signer": signature, "root": mac} {
		field := map[string]string{"signer": "signature", "root": "hmac"}[key]
		other := object{"input": message, field: strings.Replace(body[field].(string), "v1", "v2", 1)}
		v.wantField("verify/"+key, object{"batch_input": []object{body, other}}, "batch_results", []object{{"valid": true, "reference": ""}, {"valid": false, "reference": ""}})
	}
	digest := sha256.Sum256([]byte("attack at dawn"))
	old := v.must("sign/signer", object{"input": message, "key_version": 1}).text("signature")
	if !isSignature(v.publicKey("signer", "1"), 0, digest[:], old, "") || isSignature(v.publicKey("signer", "2"), 0, digest[:], old, "") {
		t.Error("a signature of version 1 should verify with its public key, and with no other")
	}
}

// TestHMACKeyIsDerived holds the format: programs store HMACs.
func TestHMACKeyIsDerived(t *testing.T) {
	v := newVault(t)
	v.create(kms.NewKey{Name: "known", Payload: make([]byte, 32)})
	key, err := hkdf.Key(sha256.New, make([]byte, 32), nil, "tumbler/v1/hmac", 32)
	v.check(err)
	mac := hmac.New(sha512.New, key)
	mac.Write([]byte("attack at dawn"))
	v.wantField("hmac/known/sha2-512", input, "hmac", "vault:v1:"+b64(mac.Sum(nil)))
	v.wantField("verify/known/sha2-512", object{"input": message, "hmac": "vault:v1:" + b64(mac.Sum(nil)[:32])}, "valid", false)
}
