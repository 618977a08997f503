package order

import (
	"fmt"
	"math"
	"time"
)

// Intake lets a running cluster take exactly the keys in some batches, which come from a backup.
// Like a Revocation it is no order: it has no number, and changes no crypto unit.
type Intake struct {
	Cluster        ID
	Instance       ID
	Incarnation    uint64
	Administrators Digest    // the list of those who sign
	NotAfter       time.Time // the last time, in whole seconds, at which the cluster may accept it
	Previous       Digest    // the cluster's last intake, which this one ends; zero: none
	Batches        []Digest  // see BatchDigest
}

// BatchDigest returns the digest by which an Intake names a batch.
func BatchDigest(batch []byte) Digest { return digestOf("intake-batch", batch) }

type wireIntake struct {
	Format         int64
	Cluster        []byte
	Instance       []byte
	Incarnation    int64
	Administrators []byte
	NotAfter       int64 // Unix time in seconds
	Previous       []byte
	Batches        [][]byte
}

// Encode returns the DER of the intake. It returns ErrMalformed if a field is not valid.
func (in *Intake) Encode() ([]byte, error) {
	if len(in.Batches) == 0 || in.Incarnation > math.MaxInt64 {
		return nil, malformed("intake: it names no batch, or its incarnation is out of range")
	}
	w := wireIntake{
		formatVersion, in.Cluster[:], in.Instance[:], int64(in.Incarnation), in.Administrators[:],
		in.NotAfter.Unix(), emptyIfZero(in.Previous[:]), nil,
	}
	for _, batch := range in.Batches {
		w.Batches = append(w.Batches, batch[:])
	}
	return encode(w)
}

// SignedIntake is an encoded Intake with the signatures of administrators.
type SignedIntake struct {
	Intake     []byte
	Signatures []Signature
}

// Decode returns the intake. It does not verify the signatures.
func (s *SignedIntake) Decode() (*Intake, error) {
	var w wireIntake
	r := decode(s.Intake, &w, "intake")
	r.format(w.Format)
	in := &Intake{
		Incarnation: r.u64(w.Incarnation, "incarnation"), NotAfter: time.Unix(w.NotAfter, 0).UTC(),
		Batches: make([]Digest, len(w.Batches)),
	}
	r.fixed(in.Cluster[:], w.Cluster, "cluster")
	r.fixed(in.Instance[:], w.Instance, "instance")
	r.fixed(in.Administrators[:], w.Administrators, "administrators")
	r.optional(in.Previous[:], w.Previous, "previous intake")
	for i, batch := range w.Batches {
		r.fixed(in.Batches[i][:], batch, "batch")
	}
	return decoded(r, in)
}

// Digest identifies the intake, whoever has signed it.
func (s *SignedIntake) Digest() Digest { return digestOf("intake", s.Intake) }

// Sign adds the signature of the administrator by.
func (s *SignedIntake) Sign(by Signer) error {
	return addSignature(&s.Signatures, by, "intake", s.Intake)
}

// Signers returns the administrators who have signed so far. It returns an error if a signature is
// invalid, or if a signer is not on the list.
func (s *SignedIntake) Signers(admins *Administrators) ([]Administrator, error) {
	return verifySigners(s.Signatures, admins, "intake", s.Intake)
}

// Verify returns the intake if it names the given administrators, and a quorum of them has signed
// it.
func (s *SignedIntake) Verify(admins *Administrators) (*Intake, error) {
	in, err := s.Decode()
	if err != nil {
		return nil, err
	}
	if digest, err := admins.Digest(); err != nil || in.Administrators != digest {
		return nil, fmt.Errorf("%w: the intake names list %v, not list %v", ErrAdministratorsMismatch, in.Administrators, digest)
	}
	if err := verifyQuorum(s.Signatures, admins, admins.SignatureThreshold, "intake", s.Intake); err != nil {
		return nil, fmt.Errorf("verifying the intake: %w", err)
	}
	return in, nil
}

type wireSignedIntake struct {
	Format     int64
	Intake     []byte
	Signatures []wireSignature
}

// Encode returns the DER of the intake with its signatures.
func (s *SignedIntake) Encode() ([]byte, error) {
	return encode(wireSignedIntake{formatVersion, s.Intake, toWireSignatures(s.Signatures)})
}

// DecodeSignedIntake decodes an intake with its signatures. It does not verify them.
func DecodeSignedIntake(der []byte) (*SignedIntake, error) {
	var w wireSignedIntake
	r := decode(der, &w, "signed intake")
	r.format(w.Format)
	s := &SignedIntake{w.Intake, r.signatures(w.Signatures)}
	if r.err == nil {
		_, r.err = s.Decode()
	}
	return decoded(r, s)
}
