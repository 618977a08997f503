package order

import (
	"fmt"
	"math"
	"time"

	"tumbler/label"
)

// Authority says who signs a Revocation.
type Authority uint8

// Values of Authority.
const (
	ByOwner          Authority = 1 // the revoked key itself
	ByCA             Authority = 2 // the key of a CA that the nodes trust
	ByAdministrators Authority = 3 // as many administrators as the signature threshold says
)

func (a Authority) String() string { return nameOf(a, "owner", "ca", "administrators") }

// Limits of a revocation.
const (
	maxOwner           = 100      // bytes of Revocation.Owner
	maxSignerChain     = 4        // certificates
	maxCertificate     = 16 << 10 // bytes
	maxSignatureOfAKey = 1024     // bytes
)

// Revocation takes back every certificate that has a certain key. It is no order: it has no number,
// and no crypto unit acts on it. So the cluster accepts it while an order is open.
type Revocation struct {
	Cluster     ID
	Instance    ID
	Incarnation uint64
	Key         Digest // see certificate.Fingerprint
	// Owner is the URI in the certificate, or "" if it is not known. It is only shown to people.
	Owner          string
	Authority      Authority
	Administrators Digest    // the list of those who sign; zero unless Authority is ByAdministrators
	NotAfter       time.Time // the last time, in whole seconds, at which the cluster may accept it
}

type wireRevocation struct {
	Format         int64
	Cluster        []byte
	Instance       []byte
	Incarnation    int64
	Key            []byte
	Owner          string `asn1:"utf8"`
	Authority      int64
	Administrators []byte
	NotAfter       int64 // Unix time in seconds
}

// Encode returns the DER of the revocation. It returns ErrMalformed if a field is not valid.
func (r *Revocation) Encode() ([]byte, error) {
	switch {
	case r.Key.IsZero() || r.Incarnation > math.MaxInt64:
		return nil, malformed("revocation: it names no key, or its incarnation is out of range")
	case r.Authority < ByOwner || r.Authority > ByAdministrators:
		return nil, malformed("revocation: the authority %d is unknown", r.Authority)
	case r.Administrators.IsZero() == (r.Authority == ByAdministrators):
		return nil, malformed("revocation: it must name a list of administrators if they sign it, and only then")
	case len(r.Owner) > maxOwner || r.Owner != "" && label.Check(r.Owner) != nil:
		return nil, malformed("revocation: the owner must have at most %d bytes, and only visible characters", maxOwner)
	}
	return encode(wireRevocation{
		formatVersion, r.Cluster[:], r.Instance[:], int64(r.Incarnation), r.Key[:], r.Owner, int64(r.Authority),
		emptyIfZero(r.Administrators[:]), r.NotAfter.Unix(),
	})
}

// SignedRevocation is an encoded Revocation with the signatures of its authority.
type SignedRevocation struct {
	Revocation []byte
	Signatures []Signature // of administrators
	// Chain has the certificate of the owner or the CA that signs, followed by those of
	// intermediate CAs (DER). KeySignature is its signature of Message.
	Chain        [][]byte
	KeySignature []byte
}

// Decode returns the revocation. It does not verify the signatures.
func (s *SignedRevocation) Decode() (*Revocation, error) {
	var w wireRevocation
	r := decode(s.Revocation, &w, "revocation")
	r.format(w.Format)
	v := &Revocation{
		Incarnation: r.u64(w.Incarnation, "incarnation"), Owner: w.Owner, NotAfter: time.Unix(w.NotAfter, 0).UTC(),
		Authority: Authority(r.enum(w.Authority, uint8(ByAdministrators), "authority")),
	}
	r.fixed(v.Cluster[:], w.Cluster, "cluster")
	r.fixed(v.Instance[:], w.Instance, "instance")
	r.fixed(v.Key[:], w.Key, "key")
	r.optional(v.Administrators[:], w.Administrators, "administrators")
	return decoded(r, v)
}

// Message returns the bytes that every signature covers.
func (s *SignedRevocation) Message() []byte { return signedBytes("revocation", s.Revocation) }

// Sign adds the signature of the administrator by.
func (s *SignedRevocation) Sign(by Signer) error {
	return addSignature(&s.Signatures, by, "revocation", s.Revocation)
}

// Signers returns the administrators who have signed so far. It returns an error if a signature is
// invalid, or if a signer is not on the list.
func (s *SignedRevocation) Signers(admins *Administrators) ([]Administrator, error) {
	return verifySigners(s.Signatures, admins, "revocation", s.Revocation)
}

// Verify returns the revocation if it names the given administrators, and a quorum of them has
// signed it.
func (s *SignedRevocation) Verify(admins *Administrators) (*Revocation, error) {
	r, err := s.Decode()
	if err != nil {
		return nil, err
	}
	if digest, err := admins.Digest(); err != nil || r.Administrators != digest {
		return nil, fmt.Errorf("%w: the revocation names list %v, not list %v", ErrAdministratorsMismatch, r.Administrators, digest)
	}
	if err := verifyQuorum(s.Signatures, admins, admins.SignatureThreshold, "revocation", s.Revocation); err != nil {
		return nil, fmt.Errorf("verifying the revocation: %w", err)
	}
	return r, nil
}

type wireSignedRevocation struct {
	Format       int64
	Revocation   []byte
	Signatures   []wireSignature
	Chain        [][]byte
	KeySignature []byte
}

// Encode returns the DER of the revocation with its signatures.
func (s *SignedRevocation) Encode() ([]byte, error) {
	isTooLong := len(s.Chain) > maxSignerChain || len(s.KeySignature) > maxSignatureOfAKey
	for _, der := range s.Chain {
		isTooLong = isTooLong || len(der) > maxCertificate
	}
	if isTooLong {
		return nil, malformed("signed revocation: it may have %d certificates of %d bytes, and a signature of %d bytes",
			maxSignerChain, maxCertificate, maxSignatureOfAKey)
	}
	return encode(wireSignedRevocation{formatVersion, s.Revocation, toWireSignatures(s.Signatures), s.Chain, s.KeySignature})
}

// DecodeSignedRevocation decodes a revocation with its signatures. It does not verify them.
func DecodeSignedRevocation(der []byte) (*SignedRevocation, error) {
	var w wireSignedRevocation
	r := decode(der, &w, "signed revocation")
	r.format(w.Format)
	s := &SignedRevocation{w.Revocation, r.signatures(w.Signatures), w.Chain, w.KeySignature}
	if r.err == nil {
		_, r.err = s.Decode()
	}
	return decoded(r, s)
}
