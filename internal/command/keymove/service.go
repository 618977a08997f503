package keymove

import (
	"context"
	"crypto/rsa"
	"crypto/x509"
	"errors"
	"math/big"

	"google.golang.org/protobuf/proto"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/pkcs11/client"
)

// Invoke calls a method of GREP11. A refusal has a cryptoki.Code.
type Invoke func(ctx context.Context, method string, in, out any) error

// service speaks GREP11. Each request has its keys in the fields of both versions, and a server
// ignores those that it does not know.
type service struct {
	invoke    Invoke
	isTumbler bool
}

// NewService returns a side whose keys are blobs. It needs Connect.
func NewService(invoke Invoke, isTarget bool, onWait func(error)) *Side {
	return &Side{OnWait: onWait, device: &service{invoke, isTarget}, isTarget: isTarget}
}

// Bytes returns the blob as version 1 of GREP11 has it.
func (o Object) Bytes() []byte {
	if len(o.Blob.GetKeyBlobs()) == 0 {
		return nil
	}
	return o.Blob.KeyBlobs[0]
}

func (s *service) mechanisms(ctx context.Context) ([]uint64, error) {
	out, err := ask[wire.GetMechanismListResponse](ctx, s, "GetMechanismList", &wire.GetMechanismListRequest{})
	if err != nil || s.isTumbler {
		return out.Mechs, err
	}
	// Only a Tumbler has this call. It imports nothing without a template.
	err = s.invoke(ctx, client.Tokens+"ImportKey", &wire.ImportKeyRequest{}, new(wire.KeyBlob))
	if s.isTumbler = errors.Is(err, ck.CKR_TEMPLATE_INCOMPLETE); errors.Is(err, ErrBusy) {
		return nil, err
	}
	return out.Mechs, nil
}

// discard erases the blob, which is the only copy of its key.
func (*service) discard(o Object) {
	for _, blob := range o.Blob.GetKeyBlobs() {
		clear(blob)
	}
}

func ask[T any](ctx context.Context, s *service, method string, in proto.Message) (*T, error) {
	out := new(T)
	return out, s.invoke(ctx, client.Crypto+method, in, out)
}

// newKey returns the key in an answer of either version.
func newKey(blob []byte, key *wire.KeyBlob) answer {
	if len(key.GetKeyBlobs()) == 0 {
		key = &wire.KeyBlob{KeyBlobs: [][]byte{blob}}
	} else {
		clear(blob)
	}
	return answer{object: Object{Attributes: wire.TemplateOf(key.Attributes), Blob: key}}
}

func (s *service) do(ctx context.Context, c call) (answer, error) {
	m, blob, key, t := published(c.mechanism), c.key.Bytes(), c.key.Blob, wire.AttributesOf(c.template)
	switch c.function {
	case readAttributes:
		return s.attributes(ctx, c)
	case ping:
		_, err := ask[wire.GenerateRandomResponse](ctx, s, "GenerateRandom", &wire.GenerateRandomRequest{Len: 8})
		return answer{}, err
	case create:
		return s.create(ctx, c.template, c.key)
	case ck.Generate:
		out, err := ask[wire.GenerateKeyResponse](ctx, s, "GenerateKey", &wire.GenerateKeyRequest{Mech: m, Template: t})
		return newKey(out.KeyBytes, out.Key), err
	case ck.GenerateKeyPair:
		out, err := ask[wire.GenerateKeyPairResponse](ctx, s, "GenerateKeyPair", &wire.GenerateKeyPairRequest{Mech: m, PrivKeyTemplate: t, PubKeyTemplate: wire.AttributesOf(c.public)})
		return newKey(out.PrivKeyBytes, out.PrivKey), err
	case ck.Unwrap:
		out, err := ask[wire.UnwrapKeyResponse](ctx, s, "UnwrapKey", &wire.UnwrapKeyRequest{Mech: m, KeKBytes: blob, KeK: key, Wrapped: c.data, Template: t})
		return newKey(out.UnwrappedBytes, out.Unwrapped), err
	case ck.Derive:
		out, err := ask[wire.DeriveKeyResponse](ctx, s, "DeriveKey", &wire.DeriveKeyRequest{Mech: m, BaseKeyBytes: blob, BaseKey: key, Template: t})
		return newKey(out.NewKeyBytes, out.NewKey), err
	case ck.Wrap:
		out, err := ask[wire.WrapKeyResponse](ctx, s, "WrapKey", &wire.WrapKeyRequest{Mech: m, KeKBytes: blob, KeK: key, KeyBytes: c.subject.Bytes(), Key: c.subject.Blob})
		return answer{data: out.Wrapped}, err
	case ck.Encrypt:
		out, err := ask[wire.EncryptSingleResponse](ctx, s, "EncryptSingle", &wire.EncryptSingleRequest{Mech: m, KeyBytes: blob, Key: key, Plain: c.data})
		return answer{data: out.Ciphered}, err
	case ck.Decrypt:
		out, err := ask[wire.DecryptSingleResponse](ctx, s, "DecryptSingle", &wire.DecryptSingleRequest{Mech: m, KeyBytes: blob, Key: key, Ciphered: c.data})
		return answer{data: out.Plain}, err
	case ck.Sign:
		out, err := ask[wire.SignSingleResponse](ctx, s, "SignSingle", &wire.SignSingleRequest{Mech: m, PrivKeyBytes: blob, PrivKey: key, Data: c.data})
		return answer{data: out.Signature}, err
	case ck.Verify:
		_, err := ask[wire.VerifySingleResponse](ctx, s, "VerifySingle", &wire.VerifySingleRequest{Mech: m, PubKeyBytes: blob, PubKey: key, Data: c.data, Signature: c.signature})
		return answer{}, err
	case ck.Digest:
	}
	return answer{}, errors.ErrUnsupported
}

// published returns a mechanism with the parameters of the published interface.
func published(m ck.Mechanism) *wire.Mechanism {
	out := &wire.Mechanism{Mechanism: m.Type}
	switch row, _ := mechanism.Find(m.Type); {
	case row.Parameter == mechanism.OAEPParameter:
		out.Parameter = &wire.Mechanism_RSAOAEPParameter{RSAOAEPParameter: &wire.RSAOAEPParm{HashMech: m.Hash, Mgf: int32(m.MGF)}}
	case row.Parameter == mechanism.PSSParameter:
		out.Parameter = &wire.Mechanism_RSAPSSParameter{RSAPSSParameter: &wire.RSAPSSParm{HashMech: m.Hash, Mgf: int32(m.MGF), SaltByteCount: m.Size}}
	case len(m.Value) > 0: // also the public key for ECDH without a KDF
		out.Parameter = &wire.Mechanism_ParameterB{ParameterB: m.Value}
	}
	return out
}

// inPublishedBlobs has the attributes that the hosted service can tell of a blob.
var inPublishedBlobs = append([]ck.Attribute{
	ck.CKA_KEY_TYPE, ck.CKA_VALUE_LEN, ck.CKA_EC_PARAMS, ck.CKA_CHECK_VALUE, ck.CKA_EXTRACTABLE, ck.CKA_MODIFIABLE, ck.CKA_TRUSTED,
	ck.CKA_WRAP_WITH_TRUSTED, ck.CKA_IBM_ATTRBOUND,
}, ck.Uses...)

// attributes reads attributes. The service takes the type of each from a value in the request, and
// may return that value if it knows no better.
func (s *service) attributes(ctx context.Context, c call) (answer, error) {
	const unavailable = ^uint64(0) // CK_UNAVAILABLE_INFORMATION
	const room = 16                // bytes, for a check value or the name of a curve
	asked := ck.Template{}
	for a := range c.template {
		asked[a] = map[ck.Kind][]byte{ck.KindBool: no, ck.KindNumber: ck.Number(unavailable), ck.KindBytes: make([]byte, room)}[a.Kind()]
	}
	if !s.isTumbler {
		if asked = asked.Only(inPublishedBlobs...); len(asked) == 0 {
			return answer{}, nil
		}
	}
	out, err := ask[wire.GetAttributeValueResponse](ctx, s, "GetAttributeValue", &wire.GetAttributeValueRequest{Object: c.key.Bytes(), Attributes: wire.AttributesOf(asked)})
	got := wire.TemplateOf(out.Attributes)
	for a, value := range got {
		if len(value) == 0 || a.Kind() == ck.KindBytes && !s.isTumbler && len(value) == room || a.Kind() == ck.KindNumber && (len(value) != ck.NumberSize || got.Number(a) == unavailable) {
			delete(got, a)
		}
	}
	return answer{object: Object{Attributes: got}}, err
}

// create imports a key. A source gets only the receiver's public key. EP11 demands an AES key for
// that, and ignores it.
func (s *service) create(ctx context.Context, t ck.Template, ignored Object) (answer, error) {
	if s.isTumbler {
		key := new(wire.KeyBlob)
		err := s.invoke(ctx, client.Tokens+"ImportKey", &wire.ImportKeyRequest{Template: wire.AttributesOf(t)}, key)
		return newKey(nil, key), err
	}
	number := func(a ck.Attribute) *big.Int { return new(big.Int).SetBytes(t[a]) }
	info, err := x509.MarshalPKIXPublicKey(&rsa.PublicKey{N: number(ck.CKA_MODULUS), E: int(number(ck.CKA_PUBLIC_EXPONENT).Int64())})
	if err != nil {
		return answer{}, err
	}
	const addMAC = 0x80020005 // CKM_IBM_TRANSPORTKEY, with which EP11 makes a blob of a SubjectPublicKeyInfo
	out, err := ask[wire.UnwrapKeyResponse](ctx, s, "UnwrapKey", &wire.UnwrapKeyRequest{
		Mech: &wire.Mechanism{Mechanism: addMAC}, KeKBytes: ignored.Bytes(), KeK: ignored.Blob, Wrapped: info, Template: wire.AttributesOf(t.Only(ck.CKA_WRAP)),
	})
	return newKey(out.UnwrappedBytes, out.Unwrapped), err
}
