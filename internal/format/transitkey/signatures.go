package transitkey

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	_ "crypto/sha1" // callers name the hash function
	_ "crypto/sha3"
	_ "crypto/sha512"
	"crypto/x509"
	"math/big"
)

// useSigningKey does the operations Sign, Verify and PublicKey.
func (k *Key) useSigningKey(r *Request) (out Result, err error) {
	if !k.spec.Type.Signs() {
		return out, refuse("a key of the type %v cannot sign, and has no public key", k.spec.Type)
	}
	private, public := k.private, k.public
	isDerived := k.spec.Derived && (r.Operation != PublicKey || len(r.Context) > 0)
	if isDerived {
		seed, err := derive(private.(ed25519.PrivateKey), r.Context, ed25519.SeedSize)
		if err != nil {
			return out, err
		}
		defer clear(seed)
		private = ed25519.NewKeyFromSeed(seed)
		public = private.Public()
	}
	if isDerived || r.Operation == PublicKey {
		if out.Public, err = x509.MarshalPKIXPublicKey(public); err != nil || r.Operation == PublicKey {
			return out, err
		}
	}
	digest, err := r.digest(public)
	if err == nil && k.onlySigns && r.Prehashed && r.Hash != 0 && len(digest) != r.Hash.Size() { // Vault signs any length with ECDSA
		err = refuse("input: %d bytes; a digest of %v has %d", len(digest), r.Hash, r.Hash.Size())
	}
	switch {
	case err != nil:
	case r.Operation == Verify:
		out.Valid = r.verify(public, digest)
	case private == nil:
		err = errOnlyPublic
	default:
		out.Data, err = r.sign(private, digest)
	}
	return out, err
}

// digest checks the options, and returns what a key signs for the data.
func (r *Request) digest(public crypto.PublicKey) ([]byte, error) {
	if _, ok := public.(ed25519.PublicKey); ok {
		if r.Prehashed {
			return nil, refuse("prehashed: Ed25519 signs the whole message")
		}
		return r.Data, nil
	}
	if r.Hash == 0 && r.Prehashed && r.PKCS1 {
		return r.Data, refuseInStrictMode(true, "a signature without a hash function")
	}
	if err := CheckHash(r.Hash); err != nil {
		return nil, err
	}
	if key, ok := public.(*rsa.PublicKey); ok {
		if err := r.checkRSA(key); err != nil {
			return nil, err
		}
	}
	if r.Prehashed {
		return r.Data, nil
	}
	h := r.Hash.New()
	h.Write(r.Data)
	return h.Sum(nil), nil
}

func (r *Request) checkRSA(key *rsa.PublicKey) error {
	switch size := r.Hash.Size(); {
	case r.Prehashed && len(r.Data) != size:
		return refuse("input: %d bytes; a digest of %v has %d", len(r.Data), r.Hash, size)
	case r.PKCS1:
		return nil
	case r.Salt < rsa.PSSSaltLengthEqualsHash || r.Salt > key.Size()-size-2:
		return refuse("salt_length: %d bytes do not fit this key", r.Salt)
	}
	return refuseInStrictMode(r.Salt > r.Hash.Size(), "a salt_length above the size of the digest: use auto")
}

func halfSize(key *ecdsa.PublicKey) int { return (key.Params().BitSize + 7) / 8 }

func (r *Request) sign(private crypto.Signer, digest []byte) (signature []byte, err error) {
	switch key := private.(type) {
	case ed25519.PrivateKey:
		return ed25519.Sign(key, digest), nil
	case *rsa.PrivateKey:
		if r.PKCS1 {
			signature, err = rsa.SignPKCS1v15(nil, key, r.Hash, digest)
		} else {
			signature, err = rsa.SignPSS(rand.Reader, key, r.Hash, digest, &rsa.PSSOptions{SaltLength: r.Salt})
		}
	case *ecdsa.PrivateKey:
		if !r.Plain {
			signature, err = ecdsa.SignASN1(rand.Reader, key, digest)
			break
		}
		var first, second *big.Int
		if first, second, err = ecdsa.Sign(rand.Reader, key, digest); err == nil {
			n := halfSize(&key.PublicKey)
			signature = append(first.FillBytes(make([]byte, n)), second.FillBytes(make([]byte, n))...)
		}
	}
	if err != nil { // the key was checked when it was decoded
		return nil, refuse("this key cannot sign a digest of %d bytes: %v", len(digest), err)
	}
	return signature, nil
}

func (r *Request) verify(public crypto.PublicKey, digest []byte) bool {
	switch key := public.(type) {
	case ed25519.PublicKey:
		return ed25519.Verify(key, digest, r.Signature)
	case *rsa.PublicKey:
		if (r.PKCS1 || r.OrPKCS1) && rsa.VerifyPKCS1v15(key, r.Hash, digest, r.Signature) == nil {
			return true
		}
		return !r.PKCS1 && rsa.VerifyPSS(key, r.Hash, digest, r.Signature, &rsa.PSSOptions{SaltLength: r.Salt}) == nil
	case *ecdsa.PublicKey:
		if n := halfSize(key); r.Plain {
			return len(r.Signature) == 2*n &&
				ecdsa.Verify(key, digest, new(big.Int).SetBytes(r.Signature[:n]), new(big.Int).SetBytes(r.Signature[n:]))
		}
		return ecdsa.VerifyASN1(key, digest, r.Signature)
	}
	return false
}
