package keymove

import (
	"context"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"errors"
	"math/big"
	"slices"

	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
)

// outsideBlobs has the attributes that only a token, or a message of version 2, has for a key.
var outsideBlobs = []ck.Attribute{
	ck.CKA_LABEL, ck.CKA_ID, ck.CKA_SUBJECT, ck.CKA_START_DATE, ck.CKA_END_DATE, ck.CKA_PRIVATE, ck.CKA_COPYABLE, ck.CKA_DESTROYABLE,
}

// DescribeBlob reads the attributes of a blob of the source. They replace those that o has.
func (s *Side) DescribeBlob(ctx context.Context, o *Object) error {
	given := *o
	delete(given.Attributes, ck.CKA_SENSITIVE) // only the source itself can say that a key may be read
	delete(given.Attributes, ck.CKA_CHECK_VALUE)
	for _, blob := range given.Blob.KeyBlobs { // after a rotation of the master key only one may open
		*o = Object{Attributes: given.Attributes, Blob: proto.CloneOf(given.Blob)}
		o.Blob.KeyBlobs = [][]byte{blob}
		if err := s.describeBlob(ctx, o); err != nil || o.Unreadable == nil {
			return err
		}
	}
	return nil
}

func (s *Side) describeBlob(ctx context.Context, o *Object) error {
	if public, isBare := publicKeyIn(o.Bytes()); isBare { // it has no attributes, and allows everything
		o.Attributes = onlyUses(ck.CKA_VERIFY, ck.CKA_ENCRYPT).With(o.Attributes, public)
		return nil
	} else if public != nil {
		o.Attributes = o.Attributes.With(public)
	} else {
		if err := s.read(ctx, o, ck.CKA_KEY_TYPE, ck.CKA_EXTRACTABLE); err != nil || o.Unreadable != nil {
			return err
		}
		if !o.Attributes.Has(ck.CKA_KEY_TYPE) {
			if !o.Attributes.IsFalse(ck.CKA_EXTRACTABLE) {
				o.Unreadable = errors.New(`the source does not tell the type of the key: add "type" to its line`)
			}
			return nil
		}
		class := ck.CKO_SECRET_KEY
		if keyType := o.Attributes.KeyType(); ofPublic[keyType] != nil || keyType >= vendorTypes {
			class = ck.CKO_PRIVATE_KEY
		}
		o.Attributes[ck.CKA_CLASS] = ck.Number(class)
	}
	err := s.read(ctx, o, slices.DeleteFunc(o.wanted(), func(a ck.Attribute) bool {
		return slices.Contains(outsideBlobs, a) || a.Kind() == ck.KindBytes && o.Attributes.Has(a)
	})...)
	if o.is(ck.CKO_PUBLIC_KEY) && len(o.Attributes.Only(ck.Uses...)) == 0 {
		o.Attributes = o.Attributes.With(onlyUses(ck.CKA_VERIFY, ck.CKA_ENCRYPT))
	}
	if len(o.Blob.Attributes) == 0 {
		o.Blob.Attributes = wire.AttributesOf(o.Attributes)
	}
	return err
}

const vendorTypes ck.KeyType = 0x80000000 // CKK_VENDOR_DEFINED

// publicKeyIn returns the public key whose SubjectPublicKeyInfo begins a blob, or nil. isBare says
// that nothing follows.
func publicKeyIn(blob []byte) (_ ck.Template, isBare bool) {
	var info struct {
		Algorithm pkix.AlgorithmIdentifier
		Key       asn1.BitString
	}
	rest, err := asn1.Unmarshal(blob, &info)
	if err != nil {
		return nil, false
	}
	t, curve := classAndType(ck.CKO_PUBLIC_KEY, vendorTypes), info.Algorithm.Parameters.FullBytes
	switch info.Algorithm.Algorithm.String() {
	case "1.2.840.113549.1.1.1": // RFC 3279
		if key, err := x509.ParsePKCS1PublicKey(info.Key.Bytes); err == nil {
			t[ck.CKA_KEY_TYPE], t[ck.CKA_MODULUS], t[ck.CKA_PUBLIC_EXPONENT] = ck.Number(ck.CKK_RSA), key.N.Bytes(), big.NewInt(int64(key.E)).Bytes()
		}
	case "1.3.101.110", "1.3.101.112": // RFC 8410
		curve, _ = asn1.Marshal(info.Algorithm.Algorithm)
		fallthrough
	case "1.2.840.10045.2.1": // RFC 5480
		t[ck.CKA_KEY_TYPE], t[ck.CKA_EC_PARAMS] = ck.Number(ck.CKK_EC), curve
		t[ck.CKA_EC_POINT], _ = asn1.Marshal(info.Key.Bytes)
	}
	return t, len(rest) == 0
}

// EarlierBlob returns the Earlier for a key to which an earlier run has given this blob of the
// target. A rotation or a restore may have ended that blob.
func (s *Side) EarlierBlob(ctx context.Context, blob *wire.KeyBlob) (Earlier, error) {
	o := Object{Blob: blob}
	got, err := s.call(ctx, call{function: readAttributes, key: o})
	if errors.Is(err, ck.CKR_IBM_WKID_MISMATCH) {
		return Earlier{}, errors.New("the blobs in the new file are under another master key than this cluster's, as after some rotations: name another file with --out")
	}
	if isRefusal(err) {
		return Earlier{conflict: obstacle("different", "Its blob in the new file does not open (%v). Delete the line with this name there, and run the command again.", err)}, nil
	}
	o.Attributes = got.object.Attributes
	return Earlier{
		byFingerprint: map[string][]Object{o.fingerprint(): {o}}, isComplete: true,
		conflict: obstacle("different", "The new file has another key under this name. Give each key a name of its own, or write another file."),
	}, err
}
