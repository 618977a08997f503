package order

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/sha512"
	"crypto/x509"
	"encoding/asn1"
	"errors"
	"fmt"
	"math/big"
)

// Algorithm is the algorithm of an administrator's signature.
type Algorithm uint8

// ecdsaP521SHA512 is ECDSA (FIPS 186-5) on P-521 with SHA-512. The signature is DER, with the lower
// of the two possible values of s.
const ecdsaP521SHA512 Algorithm = 1

// maxSignature is the largest size of one signature, in bytes.
const maxSignature = 256

// MaxSignatures is how many signatures one message may have.
const MaxSignatures = 16

// Errors of administrators' signatures.
var (
	ErrInvalidSignature = errors.New("invalid signature")
	ErrTooFewSignatures = errors.New("too few signatures")
	ErrNotAdministrator = errors.New("the signer is not an administrator")
)

// TooFewSignaturesError is an ErrTooFewSignatures which says how many administrators have signed,
// and how many must sign.
type TooFewSignaturesError struct{ Have, Need int }

func (e *TooFewSignaturesError) Error() string {
	return fmt.Sprintf("%v: %d of %d: let more administrators sign the same document", ErrTooFewSignatures, e.Have, e.Need)
}

// Unwrap returns ErrTooFewSignatures.
func (e *TooFewSignaturesError) Unwrap() error { return ErrTooFewSignatures }

// Signature is the signature of one administrator.
type Signature struct {
	Algorithm Algorithm
	Signer    SKI    // identifies the administrator
	Bytes     []byte // ECDSA signature in DER
}

// Signer signs with the P-521 key of one administrator, for example on a smart card. SignMessage
// returns an ECDSA signature of the SHA-512 of message, in DER.
type Signer interface {
	Public() *ecdsa.PublicKey
	SignMessage(message []byte) ([]byte, error)
}

// KeySigner is a Signer that has its key in memory.
type KeySigner struct{ Key *ecdsa.PrivateKey }

func (k KeySigner) Public() *ecdsa.PublicKey { return &k.Key.PublicKey }

func (k KeySigner) SignMessage(message []byte) ([]byte, error) {
	digest := sha512.Sum512(message)
	return ecdsa.SignASN1(rand.Reader, k.Key, digest[:])
}

// SKIOf returns the subject key identifier of a P-521 key.
func SKIOf(key *ecdsa.PublicKey) (SKI, error) {
	point, err := key.Bytes()
	if err != nil {
		return SKI{}, fmt.Errorf("%w: %w", ErrInvalidAdministrator, err)
	}
	return sha256.Sum256(point), nil
}

// addSignature signs a message and adds the signature to sigs. If the same administrator has signed
// before, the new signature replaces the earlier one. domain is the kind of the message (see
// signedBytes).
func addSignature(sigs *[]Signature, by Signer, domain string, der []byte) error {
	signature, err := sign(by, domain, der)
	if err != nil {
		return err
	}
	for i := range *sigs {
		if (*sigs)[i].Signer == signature.Signer {
			(*sigs)[i] = signature
			return nil
		}
	}
	*sigs = append(*sigs, signature)
	return nil
}

// sign returns the signature of a message, after it has verified the signature: a smart card may be
// faulty.
func sign(by Signer, domain string, der []byte) (Signature, error) {
	message := signedBytes(domain, der)
	raw, err := by.SignMessage(message)
	if err != nil {
		return Signature{}, fmt.Errorf("signing the %s: %w", domain, err)
	}
	low, err := lowS(raw)
	if err != nil {
		return Signature{}, err
	}
	ski, err := SKIOf(by.Public())
	if err != nil {
		return Signature{}, err
	}
	spki, err := x509.MarshalPKIXPublicKey(by.Public())
	if err != nil {
		return Signature{}, fmt.Errorf("%w: %w", ErrInvalidAdministrator, err)
	}
	if !verifyECDSA(by.Public(), spki, message, low) {
		return Signature{}, fmt.Errorf("%w: it does not match the public key of the signer", ErrInvalidSignature)
	}
	return Signature{ecdsaP521SHA512, ski, low}, nil
}

// verifyECDSA reports whether a signature is valid. spki is the encoded key.
func verifyECDSA(key *ecdsa.PublicKey, spki, message, signature []byte) bool {
	digest := sha512.Sum512(message)
	return verifyOnce("ECDSA", func() bool { return ecdsa.VerifyASN1(key, digest[:], signature) }, spki, digest[:], signature)
}

type ecdsaSignature struct{ R, S *big.Int }

// lowS returns the same signature with the lower of the two values of s that are valid. So each
// signature has only one form.
func lowS(raw []byte) ([]byte, error) {
	var sig ecdsaSignature
	if rest, err := asn1.Unmarshal(raw, &sig); err != nil || len(rest) > 0 {
		return nil, fmt.Errorf("%w: it is not DER", ErrInvalidSignature)
	}
	n := elliptic.P521().Params().N
	if sig.S.Cmp(new(big.Int).Rsh(n, 1)) > 0 {
		sig.S.Sub(n, sig.S)
	}
	return asn1.Marshal(sig)
}

// verify returns an error unless admin has made the signature of this message.
func (s Signature) verify(admin Administrator, domain string, der []byte) error {
	if s.Algorithm != ecdsaP521SHA512 {
		return fmt.Errorf("%w: the algorithm %d is unknown", ErrInvalidSignature, s.Algorithm)
	}
	key, err := admin.PublicKey()
	if err != nil {
		return err
	}
	low, err := lowS(s.Bytes)
	if err != nil {
		return err
	}
	if string(low) != string(s.Bytes) || !verifyECDSA(key, admin.Key, signedBytes(domain, der), s.Bytes) {
		return fmt.Errorf("%w: of administrator %q", ErrInvalidSignature, admin.Name)
	}
	return nil
}

// verifyQuorum returns an error unless every signature is valid and at least need different
// administrators signed.
func verifyQuorum(sigs []Signature, admins *Administrators, need uint32, domain string, der []byte) error {
	if admins.InImprintMode() {
		return fmt.Errorf("%w: a unit in imprint mode has no signature threshold", ErrTooFewSignatures)
	}
	distinct, err := verifySigners(sigs, admins, domain, der)
	if err != nil {
		return err
	}
	if len(distinct) < int(need) || need == 0 {
		return &TooFewSignaturesError{len(distinct), int(need)}
	}
	return nil
}

// verifySigners verifies every signature. It returns the administrators who signed, each of them
// once.
func verifySigners(sigs []Signature, admins *Administrators, domain string, der []byte) ([]Administrator, error) {
	if len(sigs) > MaxSignatures {
		return nil, fmt.Errorf("%w: there are %d signatures, and at most %d are allowed", ErrInvalidSignature, len(sigs), MaxSignatures)
	}
	seen := map[SKI]bool{}
	var distinct []Administrator
	for _, s := range sigs {
		admin, ok := admins.Find(s.Signer)
		if !ok {
			return nil, fmt.Errorf("%w: %v", ErrNotAdministrator, s.Signer)
		}
		if err := s.verify(admin, domain, der); err != nil {
			return nil, err
		}
		if !seen[s.Signer] {
			seen[s.Signer] = true
			distinct = append(distinct, admin)
		}
	}
	return distinct, nil
}

type wireSignature struct {
	Algorithm int64
	Signer    []byte
	Bytes     []byte
}

// wireSigned is a message (Document) with the signatures of administrators.
type wireSigned struct {
	Format     int64
	Document   []byte
	Signatures []wireSignature
}

func encodeSigned(document []byte, sigs []Signature) ([]byte, error) {
	return encode(wireSigned{formatVersion, document, toWireSignatures(sigs)})
}

func decodeSigned(der []byte, what string) (r *wireReader, document []byte, sigs []Signature) {
	var w wireSigned
	r = decode(der, &w, what)
	r.format(w.Format)
	return r, w.Document, r.signatures(w.Signatures)
}

func toWireSignatures(sigs []Signature) []wireSignature {
	w := make([]wireSignature, len(sigs))
	for i, s := range sigs {
		w[i] = wireSignature{int64(s.Algorithm), s.Signer[:], s.Bytes}
	}
	return w
}

func (r *wireReader) signatures(w []wireSignature) (sigs []Signature) {
	if len(w) > MaxSignatures {
		r.fail("signatures", "there are %d, and at most %d are allowed", len(w), MaxSignatures)
		return nil
	}
	for _, s := range w {
		if len(s.Bytes) == 0 || len(s.Bytes) > maxSignature {
			r.fail("signature", "it has %d bytes", len(s.Bytes))
		}
		sig := Signature{Algorithm: Algorithm(r.enum(s.Algorithm, 255, "algorithm")), Bytes: s.Bytes}
		r.fixed(sig.Signer[:], s.Signer, "signer")
		sigs = append(sigs, sig)
	}
	return sigs
}

// Encode returns the DER of the signature without the message.
func (s *Signature) Encode() ([]byte, error) {
	return encode(toWireSignatures([]Signature{*s})[0])
}

// DecodeSignature decodes a signature without its message. It does not verify the signature.
func DecodeSignature(der []byte) (*Signature, error) {
	var w wireSignature
	r := decode(der, &w, "signature")
	return decoded(r, &r.signatures([]wireSignature{w})[0])
}

// SignedOrder is an encoded Order with the signatures of administrators.
type SignedOrder struct {
	Order      []byte
	Signatures []Signature
}

// Digest returns the digest by which statements, approvals and cancels name the order.
func (s *SignedOrder) Digest() Digest { return digestOf("order", s.Order) }

// Decode returns the order. It does not verify the signatures.
func (s *SignedOrder) Decode() (*Order, error) { return DecodeOrder(s.Order) }

// Sign adds the signature of the administrator by.
func (s *SignedOrder) Sign(by Signer) error { return addSignature(&s.Signatures, by, "order", s.Order) }

// Signers returns the administrators who have signed so far. It returns an error if a signature is
// invalid, or if a signer is not on the list.
func (s *SignedOrder) Signers(admins *Administrators) ([]Administrator, error) {
	return verifySigners(s.Signatures, admins, "order", s.Order)
}

// Verify returns the order if enough of the given administrators have signed it, and nobody else.
// The order must name the same list of administrators. For a derived order, they must have signed
// its standing order.
func (s *SignedOrder) Verify(admins *Administrators) (*Order, error) {
	o, err := s.Decode()
	if err != nil {
		return nil, err
	}
	digest, err := admins.Digest()
	if err != nil {
		return nil, err
	}
	if o.Administrators != digest {
		return nil, fmt.Errorf("%w: it names list %v, not list %v", ErrAdministratorsMismatch, o.Administrators, digest)
	}
	if o.IsDerived() {
		return s.verifyDerived(o, admins)
	}
	need, err := o.Threshold(admins)
	if err != nil {
		return nil, err
	}
	if err := verifyQuorum(s.Signatures, admins, need, "order", s.Order); err != nil {
		return nil, fmt.Errorf("verifying order %d (%v): %w", o.Number, o.Kind, err)
	}
	return o, nil
}

// Threshold returns how many of the given administrators must sign the order: one for a cancel or
// the end of a standing order, otherwise a quorum. See thresholdForChange
// for an order that changes the administrators.
func (o *Order) Threshold(admins *Administrators) (uint32, error) {
	switch o.Kind { //nolint:exhaustive // the others need a quorum
	case Cancel, EndStanding:
		return 1, nil
	case ChangeAdministrators:
		next, err := DecodeAdministrators(o.Subject.Administrators)
		if err != nil {
			return 0, err
		}
		return admins.thresholdForChange(next), nil
	}
	return admins.SignatureThreshold, nil
}

// Encode returns the DER of the order with its signatures.
func (s *SignedOrder) Encode() ([]byte, error) { return encodeSigned(s.Order, s.Signatures) }

// DecodeSignedOrder decodes an order with its signatures. It does not verify the signatures.
func DecodeSignedOrder(der []byte) (*SignedOrder, error) {
	r, document, sigs := decodeSigned(der, "signed order")
	if r.err == nil {
		_, r.err = DecodeOrder(document)
	}
	return decoded(r, &SignedOrder{document, sigs})
}
