// Package revocation decides whether a revocation of a certificate has the signature that it needs:
// that of the revoked key itself, of a CA that the nodes trust, or of a quorum of administrators.
// It also makes the first two kinds. Package order has the format, and package fsm the list of
// revoked keys.
package revocation

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"fmt"
	"strings"
	"time"

	"tumbler/certificate"
	"tumbler/cryptounit/order"
)

// ErrNoAuthority means that the key that has signed a revocation may not revoke that certificate.
var ErrNoAuthority = errors.New("the signer may not revoke this certificate")

// Owner returns the URI that names the node or the person in a certificate, or "".
func Owner(c *x509.Certificate) string {
	for _, uri := range c.URIs {
		if text := uri.String(); strings.HasPrefix(text, "tumbler://") {
			return text
		}
	}
	return ""
}

// algorithmOf returns how the key of a certificate signs a revocation.
func algorithmOf(key crypto.PublicKey) (x509.SignatureAlgorithm, crypto.SignerOpts) {
	switch key.(type) {
	case *ecdsa.PublicKey:
		return x509.ECDSAWithSHA256, crypto.SHA256
	case *rsa.PublicKey:
		return x509.SHA256WithRSAPSS, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: crypto.SHA256}
	case ed25519.PublicKey:
		return x509.PureEd25519, crypto.Hash(0)
	}
	return x509.UnknownSignatureAlgorithm, nil
}

// Sign signs a revocation with the key of its owner or of a CA. chain begins with the certificate
// of that key (DER).
func Sign(r order.Revocation, chain [][]byte, key crypto.Signer) (*order.SignedRevocation, error) {
	_, options := algorithmOf(key.Public())
	if options == nil {
		return nil, fmt.Errorf("a key of type %T cannot sign a revocation: let administrators sign it", key.Public())
	}
	der, err := r.Encode()
	if err != nil {
		return nil, err
	}
	signed := &order.SignedRevocation{Revocation: der, Chain: chain}
	signed.KeySignature, err = crypto.SignMessage(key, rand.Reader, signed.Message(), options)
	return signed, err
}

// Verify returns the revocation if its authority has signed it. administrators is the cluster's
// list (DER), and roots has the CAs of the nodes. Either may be nil. Verify does not check for
// which cluster the revocation is.
func Verify(signed *order.SignedRevocation, administrators []byte, roots *x509.CertPool, now time.Time) (*order.Revocation, error) {
	r, err := signed.Decode()
	if err != nil {
		return nil, err
	}
	if r.Authority == order.ByAdministrators {
		list, err := order.DecodeAdministrators(administrators)
		if err != nil {
			return nil, fmt.Errorf("%w: the cluster has no valid list of administrators", order.ErrAdministratorsMismatch)
		}
		return signed.Verify(list)
	}
	if roots == nil || len(signed.Chain) == 0 { // for nil, package x509 would trust the CAs of the machine
		return nil, fmt.Errorf("%w: the revocation has no certificate that can be verified", ErrNoAuthority)
	}
	chain := make([]*x509.Certificate, len(signed.Chain))
	for i, der := range signed.Chain {
		if chain[i], err = x509.ParseCertificate(der); err != nil {
			return nil, fmt.Errorf("%w: %w", ErrNoAuthority, err)
		}
	}
	if err := checkSigner(r, chain, roots, now); err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNoAuthority, err)
	}
	algorithm, _ := algorithmOf(chain[0].PublicKey)
	if err := chain[0].CheckSignature(algorithm, signed.Message(), signed.KeySignature); err != nil {
		return nil, fmt.Errorf("%w: the signature does not match its certificate: %w", ErrNoAuthority, err)
	}
	return r, nil
}

var errNotTheCA = errors.New("its certificate is not in tls.ca of the nodes. If the CA was renewed or replaced, copy its ca.pem to the nodes first")

// checkSigner returns an error unless the first certificate of the chain may sign the revocation.
func checkSigner(r *order.Revocation, chain []*x509.Certificate, roots *x509.CertPool, now time.Time) error {
	signer := chain[0]
	if r.Authority == order.ByOwner {
		if certificate.Fingerprint(signer) != r.Key || Owner(signer) != r.Owner {
			return errors.New("it is the certificate of somebody else")
		}
		return certificate.VerifyChain(chain, roots, x509.ExtKeyUsageClientAuth, now) // or anybody could fill the list with new keys
	}
	// The flag IsCA is not enough: some tools set it in every certificate. A chain has one
	// certificate only if that is among the roots.
	chains, _ := signer.Verify(x509.VerifyOptions{Roots: roots, CurrentTime: now, KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageAny}})
	if len(chains) == 0 || len(chains[0]) != 1 {
		return errNotTheCA
	}
	return nil
}
