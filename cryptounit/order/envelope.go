package order

import (
	"crypto/ed25519"
	"crypto/sha256"
	"fmt"

	"tumbler/cryptounit/masterkey"
)

// MaxSealed is the largest size of Envelope.Sealed, in bytes.
const MaxSealed = 4096

// Envelope carries a master key or a key part to one crypto unit. The key is encrypted to the
// importer key that the unit made for one order. A key part is one of two or three values that are
// combined into a master key. The person who brings it is its custodian.
type Envelope struct {
	Suite Suite
	Order Digest
	Unit  uint32 // number of the unit that can decrypt the key
	Part  uint32 // number of the key part, or 0 for a master key
	// Source is the identity of the unit that encrypted the master key, or the SKI of the
	// administrator who encrypted the key part.
	Source [32]byte
	// Sealed is the encrypted key, with the encapsulated key if the suite has one.
	Sealed []byte
	// Signature covers Suite, Unit, Sealed, Retired and the context (see EnvelopeContext). It is an
	// Ed25519 signature of the unit in Source, or an encoded Signature of the administrator in
	// Source.
	Signature []byte
	// Retired has the keys of Order.RetiredFor, one after the other, encrypted with HPKE to the
	// same importer key (see RetiredInfo). It is empty if the unit gets none.
	Retired []byte
}

// EnvelopeContext says what an envelope is for. The envelope is invalid in any other context.
type EnvelopeContext struct {
	Cluster     ID
	Order       Digest
	Source      [32]byte
	Target      Identity          // identity of the unit that can decrypt the key
	ImporterKey []byte            // public importer key of that unit
	Pattern     masterkey.Pattern // pattern of the master key, or zero for a key part
	Part        uint32
}

type wireContext struct {
	Cluster     []byte
	Order       []byte
	Source      []byte
	Target      []byte
	ImporterKey []byte
	Pattern     []byte
	Part        int64
}

// Info returns the SHA-256 of the context. HPKE gets it as info (RFC 9180, section 5.1), and the
// signature of every envelope covers it.
func (c *EnvelopeContext) Info() ([]byte, error) {
	der, err := encode(wireContext{c.Cluster[:], c.Order[:], c.Source[:], c.Target[:], c.ImporterKey, emptyIfZero(c.Pattern[:]), int64(c.Part)})
	if err != nil {
		return nil, err
	}
	info := sha256.Sum256(signedBytes("envelope-info", der))
	return info[:], nil
}

type wireEnvelope struct {
	Format    int64
	Suite     int64
	Order     []byte
	Unit      int64
	Part      int64
	Source    []byte
	Sealed    []byte
	Signature []byte
	Retired   []byte `asn1:"optional,omitempty"`
}

// wireEnvelopeBody is what the signature of an envelope covers.
type wireEnvelopeBody struct {
	Info   []byte
	Suite  int64
	Unit   int64
	Sealed []byte

	Retired []byte `asn1:"optional,omitempty"`
}

func (e *Envelope) body(info []byte) ([]byte, error) {
	return encode(wireEnvelopeBody{info, int64(e.Suite), int64(e.Unit), e.Sealed, e.Retired})
}

// SignAsUnit signs the envelope of a master key. sign must return the Ed25519 signature of the unit
// that e.Source names.
func (e *Envelope) SignAsUnit(info []byte, sign func(message []byte) []byte) error {
	body, err := e.body(info)
	if err != nil {
		return err
	}
	e.Signature = sign(signedBytes("envelope", body))
	return nil
}

// VerifyUnitSignature returns an error unless the unit that e.Source names signed the envelope.
func (e *Envelope) VerifyUnitSignature(info []byte) error {
	body, err := e.body(info)
	if err != nil {
		return err
	}
	if e.Part != 0 || !ed25519.Verify(e.Source[:], signedBytes("envelope", body), e.Signature) {
		return fmt.Errorf("%w: the envelope for unit %d", ErrStatementSignature, e.Unit)
	}
	return nil
}

// SignAsAdministrator signs the envelope of a key part with the key of an administrator.
func (e *Envelope) SignAsAdministrator(info []byte, by Signer) error {
	body, err := e.body(info)
	if err != nil {
		return err
	}
	sig, err := sign(by, "part-envelope", body)
	if err != nil {
		return err
	}
	e.Signature, err = sig.Encode()
	return err
}

// VerifyAdministratorSignature returns an error unless the administrator that e.Source names is on
// the list and signed the envelope.
func (e *Envelope) VerifyAdministratorSignature(info []byte, admins *Administrators) error {
	body, err := e.body(info)
	if err != nil {
		return err
	}
	sig, err := DecodeSignature(e.Signature)
	if err != nil {
		return err
	}
	if e.Part == 0 || sig.Signer != SKI(e.Source) {
		return fmt.Errorf("%w: the envelope of a key part for unit %d", ErrInvalidSignature, e.Unit)
	}
	return verifyQuorum([]Signature{*sig}, admins, 1, "part-envelope", body)
}

// Encode returns the DER of the envelope.
func (e *Envelope) Encode() ([]byte, error) {
	if !e.Suite.validSealedSize(len(e.Sealed)) || len(e.Signature) > 2*maxSignature || e.Unit == 0 || e.Part > maxParts || e.Part == 0 && e.Suite != SuiteHPKE {
		return nil, malformed("envelope: a field is out of range")
	}
	if len(e.Retired) > maxSealedRetired || len(e.Retired) > 0 && e.Part != 0 {
		return nil, malformed("envelope: it has too many retired keys, or has some with a key part")
	}
	return encode(wireEnvelope{formatVersion, int64(e.Suite), e.Order[:], int64(e.Unit), int64(e.Part), e.Source[:], e.Sealed, e.Signature, e.Retired})
}

// DecodeEnvelope decodes an envelope. It does not verify the signature.
func DecodeEnvelope(der []byte) (*Envelope, error) {
	var w wireEnvelope
	r := decode(der, &w, "envelope")
	r.format(w.Format)
	e := &Envelope{
		Suite: Suite(r.enum(w.Suite, 255, "suite")), Unit: r.u32(w.Unit, "unit"), Part: r.u32(w.Part, "part"),
		Sealed: w.Sealed, Signature: w.Signature, Retired: w.Retired,
	}
	r.fixed(e.Order[:], w.Order, "order")
	r.fixed(e.Source[:], w.Source, "source")
	return decoded(r, e)
}

// Digest returns the digest by which a Generated statement names the envelope.
func (e *Envelope) Digest() (Digest, error) {
	der, err := e.Encode()
	if err != nil {
		return Digest{}, err
	}
	return digestOf("envelope", der), nil
}

// Suite is the way in which a key is encrypted to an importer key. Smart cards do not know HPKE, so
// key parts on cards need SuiteRSA or SuiteECDH. A quantum computer could break these two suites.
// They also do not bind a key part to its context: only the custodian's signature does.
type Suite uint8

// Values of Suite.
const (
	// SuiteHPKE is HPKE (RFC 9180) in base mode with ML-KEM-768 + X25519, HKDF-SHA256 and
	// AES-256-GCM.
	SuiteHPKE Suite = 1
	// SuiteRSA is RSAES-OAEP (RFC 8017) with RSA-4096, SHA-1, MGF1 with SHA-1 and no label
	// (CKM_RSA_PKCS_OAEP in PKCS #11). The importer key is the modulus. The exponent is 65537.
	SuiteRSA Suite = 2
	// SuiteECDH is ECDH on P-521, for which the sender makes a new key for each part. The last 32
	// bytes of the shared secret (CKM_ECDH1_DERIVE with CKD_NULL in PKCS #11) are an AES-256 key
	// that wraps the part (RFC 3394 or RFC 5649). The importer key is an uncompressed point.
	// Envelope.Sealed consists of the sender's point and the wrapped part.
	SuiteECDH Suite = 3
)

func (s Suite) String() string { return nameOf(s, "hpke", "rsa-4096-oaep", "ecdh-p521-aes-kw") }

// PostQuantum reports whether envelopes of this suite are safe from a quantum computer.
func (s Suite) PostQuantum() bool { return s == SuiteHPKE }

// ImporterKeySize returns the size of a public importer key in bytes, or 0 if the suite is unknown.
func (s Suite) ImporterKeySize() int {
	switch s {
	case SuiteHPKE:
		return 1184 + 32 // ML-KEM-768 and X25519
	case SuiteRSA:
		return 512
	case SuiteECDH:
		return 133
	}
	return 0
}

// validSealedSize reports whether Envelope.Sealed may have n bytes.
func (s Suite) validSealedSize(n int) bool {
	switch s {
	case SuiteHPKE:
		return n > 0 && n <= MaxSealed
	case SuiteRSA:
		return n == 512
	case SuiteECDH:
		return n == 133+40
	}
	return false
}
