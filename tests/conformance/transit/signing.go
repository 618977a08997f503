package main

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ed25519"
	"os"
	"strings"

	"github.com/sigstore/sigstore/pkg/signature"
	"github.com/sigstore/sigstore/pkg/signature/kms/hashivault"
)

const message = "release 1.0"

// cosign takes the URI of a key that does not exist. It creates a key with a similar name for each
// algorithm of the provider.
func cosign(args []string) {
	for _, algorithm := range new(hashivault.SignerVerifier).SupportedAlgorithms() {
		uri, hashes := args[0]+"."+algorithm, []crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512}
		if algorithm == hashivault.AlgorithmED25519 {
			fails(errorOf(create(uri, algorithm, crypto.SHA512).SignMessage(strings.NewReader(message))), "prehashed") // Ed25519ph
			hashes = []crypto.Hash{0, crypto.SHA256}
		} else {
			create(uri, algorithm, hashes[0])
		}
		for _, hash := range hashes {
			signAndVerify(uri, hash)
		}
		if algorithm != hashivault.AlgorithmRSA3072 && algorithm != hashivault.AlgorithmRSA4096 { // a new version of these takes seconds
			signAcrossRotation(uri, hashes[0])
		}
	}
}

func load(uri string, hash crypto.Hash) *hashivault.SignerVerifier {
	return must(hashivault.LoadSignerVerifier(uri, hash))
}

func create(uri, algorithm string, hash crypto.Hash) *hashivault.SignerVerifier {
	key := load(uri, hash)
	fails(errorOf(key.PublicKey()), "could not read data") // the provider's words for a key that does not exist
	must(key.CreateKey(context.Background(), algorithm))
	return key
}

// signAndVerify returns a signature that the cluster accepts, and that the public key verifies
// without the cluster.
func signAndVerify(uri string, hash crypto.Hash) []byte {
	key := load(uri, hash)
	signed, public := must(key.SignMessage(strings.NewReader(message))), must(key.PublicKey())
	ok(key.VerifySignature(bytes.NewReader(signed), strings.NewReader(message)))
	fails(key.VerifySignature(bytes.NewReader(signed), strings.NewReader("another release")), "failed vault verification")

	data := []byte(message)
	if _, isEd25519 := public.(ed25519.PublicKey); isEd25519 && hash != 0 { // the provider gives the digest as the message
		h := hash.New()
		h.Write(data)
		data = h.Sum(nil)
	}
	ok(must(signature.LoadVerifier(public, hash)).VerifySignature(bytes.NewReader(signed), bytes.NewReader(data)))
	return signed
}

// signAcrossRotation checks that each signature is valid only for its own version of the key.
func signAcrossRotation(uri string, hash crypto.Hash) {
	verify := func(signed []byte) error {
		return load(uri, hash).VerifySignature(bytes.NewReader(signed), strings.NewReader(message))
	}
	old := signAndVerify(uri, hash)
	rotate(strings.TrimPrefix(uri, hashivault.ReferenceScheme))
	ok(verify(old))

	ok(os.Setenv("VAULT_KEY_PREFIX", "vault:v2:"))
	signed := signAndVerify(uri, hash)
	fails(verify(old), "failed vault verification")
	ok(os.Unsetenv("VAULT_KEY_PREFIX"))
	fails(verify(signed), "failed vault verification")
}
