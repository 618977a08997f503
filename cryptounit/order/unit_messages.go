package order

import (
	"crypto/ed25519"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"

	"tumbler/cryptounit/masterkey"
)

// ErrStatementSignature is returned for a message that the crypto unit which it names has not
// signed.
var ErrStatementSignature = errors.New("the message is not signed by the crypto unit that it names")

// UnitSignature is the Ed25519 signature (RFC 8032) of a crypto unit.
type UnitSignature struct {
	Identity  Identity // public key of the unit
	Signature [ed25519.SignatureSize]byte
}

// signAsUnit signs an encoded message. sign must return the signature that belongs to identity.
// domain is the kind of the message (see signedBytes).
func signAsUnit(identity Identity, sign func(message []byte) []byte, domain string, der []byte) (UnitSignature, error) {
	s := UnitSignature{Identity: identity}
	if n := copy(s.Signature[:], sign(signedBytes(domain, der))); n != len(s.Signature) {
		return s, fmt.Errorf("signing the %s: the signature has %d bytes", domain, n)
	}
	return s, nil
}

// verify reports whether identity signed the message.
func (s *UnitSignature) verify(identity Identity, domain string, der []byte) bool {
	message := signedBytes(domain, der)
	verify := func() bool { return ed25519.Verify(identity[:], message, s.Signature[:]) }
	return s.Identity == identity && verifyOnce("Ed25519", verify, identity[:], message, s.Signature[:])
}

// wireUnitSigned is a message (Document) with the signature of a crypto unit.
type wireUnitSigned struct {
	Format    int64
	Document  []byte
	Identity  []byte
	Signature []byte
}

func encodeUnitSigned(document []byte, s UnitSignature) ([]byte, error) {
	return encode(wireUnitSigned{formatVersion, document, s.Identity[:], s.Signature[:]})
}

func decodeUnitSigned(der []byte, what string) (r *wireReader, document []byte, s UnitSignature) {
	var w wireUnitSigned
	r = decode(der, &w, what)
	r.format(w.Format)
	r.fixed(s.Identity[:], w.Identity, "identity")
	r.fixed(s.Signature[:], w.Signature, "signature")
	return r, w.Document, s
}

// PartReply is a crypto unit's answer to the custodian of a key part. It goes only to the
// custodian, since the replicated state must not contain the verification pattern of a part.
type PartReply struct {
	Cluster     ID
	Incarnation uint64
	Order       Digest
	Unit        uint32
	// Part is the number of the part. Pattern is the verification pattern of the value that the
	// unit received, so that the custodian can compare.
	Part    uint32
	Pattern masterkey.Pattern
	// Waiting has the numbers of the parts that the unit keeps until it has all parts, in ascending
	// order. It is empty when the unit has combined the parts and loaded the master key.
	Waiting []uint32
}

func (p *PartReply) check() error {
	switch {
	case p.Cluster.IsZero() || p.Order.IsZero() || p.Unit == 0 || p.Pattern.IsZero() || p.Incarnation == 0 || p.Incarnation > math.MaxInt64:
		return malformed("part reply: the cluster, incarnation, order, unit or pattern is missing")
	case p.Part == 0 || p.Part > maxParts:
		return malformed("part reply: there is no part %d", p.Part)
	case len(p.Waiting) > 0 && !slices.Contains(p.Waiting, p.Part):
		return malformed("part reply: part %d is not one of the waiting parts", p.Part)
	}
	last := uint32(0)
	for _, n := range p.Waiting {
		if n <= last || n > maxParts {
			return malformed("part reply: the waiting parts %v are not in ascending order from 1 to %d", p.Waiting, maxParts)
		}
		last = n
	}
	return nil
}

type wirePartReply struct {
	Format      int64
	Cluster     []byte
	Incarnation int64
	Order       []byte
	Unit        int64
	Part        int64
	Pattern     []byte
	Waiting     []int64
}

// Encode returns the DER of the reply.
func (p *PartReply) Encode() ([]byte, error) {
	if err := p.check(); err != nil {
		return nil, err
	}
	w := wirePartReply{
		Format: formatVersion, Cluster: p.Cluster[:], Incarnation: int64(p.Incarnation), Order: p.Order[:],
		Unit: int64(p.Unit), Part: int64(p.Part), Pattern: p.Pattern[:],
	}
	for _, n := range p.Waiting {
		w.Waiting = append(w.Waiting, int64(n))
	}
	return encode(w)
}

func DecodePartReply(der []byte) (*PartReply, error) {
	var w wirePartReply
	r := decode(der, &w, "part reply")
	r.format(w.Format)
	p := &PartReply{Incarnation: r.u64(w.Incarnation, "incarnation"), Unit: r.u32(w.Unit, "unit"), Part: r.u32(w.Part, "part")}
	r.fixed(p.Cluster[:], w.Cluster, "cluster")
	r.fixed(p.Order[:], w.Order, "order")
	r.fixed(p.Pattern[:], w.Pattern, "pattern")
	for _, n := range w.Waiting {
		p.Waiting = append(p.Waiting, r.u32(n, "waiting part"))
	}
	return decoded(r, p)
}

// SignedPartReply is an encoded PartReply with the signature of the crypto unit.
type SignedPartReply struct {
	Reply []byte
	UnitSignature
}

// SignPartReply signs a reply. sign must return the Ed25519 signature that belongs to identity.
func SignPartReply(p *PartReply, identity Identity, sign func(message []byte) []byte) (*SignedPartReply, error) {
	der, err := p.Encode()
	if err != nil {
		return nil, err
	}
	signature, err := signAsUnit(identity, sign, "part-reply", der)
	return &SignedPartReply{der, signature}, err
}

// Verify returns the reply if identity signed it. The caller must check that the reply is about the
// right order, unit and part.
func (s *SignedPartReply) Verify(identity Identity) (*PartReply, error) {
	p, err := DecodePartReply(s.Reply)
	if err != nil {
		return nil, err
	}
	if !s.verify(identity, "part-reply", s.Reply) {
		return nil, fmt.Errorf("%w: the reply of unit %d about part %d", ErrStatementSignature, p.Unit, p.Part)
	}
	return p, nil
}

// Encode returns the DER of the reply with its signature.
func (s *SignedPartReply) Encode() ([]byte, error) { return encodeUnitSigned(s.Reply, s.UnitSignature) }

// DecodeSignedPartReply decodes a reply with its signature. It does not verify the signature.
func DecodeSignedPartReply(der []byte) (*SignedPartReply, error) {
	r, document, signature := decodeUnitSigned(der, "signed part reply")
	if r.err == nil {
		_, r.err = DecodePartReply(document)
	}
	return decoded(r, &SignedPartReply{document, signature})
}

// AuditHead identifies a line of the audit log that the unit's node writes. The unit signs it, so
// that anyone can verify the log up to that line.
type AuditHead struct {
	File uint64 // number of the file, from 1
	Line uint64 // number of the line in its file, from 1
	Hash Digest // SHA-256 of the line. Each line contains the hash of the previous one
}

// signedBytes returns what a signature of the head covers: the domain, File and Line in eight bytes
// each, and Hash.
func (h AuditHead) signedBytes() []byte {
	body := binary.BigEndian.AppendUint64(nil, h.File)
	body = binary.BigEndian.AppendUint64(body, h.Line)
	return signedBytes("audit-head", append(body, h.Hash[:]...))
}

// Sign returns the signature of the head. sign must return the Ed25519 signature of the unit.
func (h AuditHead) Sign(sign func(message []byte) []byte) []byte { return sign(h.signedBytes()) }

// Verify returns ErrInvalidSignature unless the crypto unit with this identity signed the head.
func (h AuditHead) Verify(identity Identity, signature []byte) error {
	if !ed25519.Verify(identity[:], h.signedBytes(), signature) {
		return fmt.Errorf("%w: crypto unit %v did not make it", ErrInvalidSignature, identity)
	}
	return nil
}
