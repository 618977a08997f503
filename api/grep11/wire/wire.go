// Package wire has the messages of GREP11, and of the calls for PKCS #11 tokens. It converts them
// to and from the types of package cryptoki.
package wire

import (
	"cmp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	ck "tumbler/cryptoki"
)

//go:generate sh -c "protoc --plugin=$(go tool -modfile=../../../scripts/tools.mod -n protoc-gen-go) --go_out=. --go_opt=paths=source_relative grep11.proto tokens.proto"

// The names of the two services.
const (
	CryptoService = "grep11.Crypto"
	TokensService = "tumbler.Tokens"
)

const (
	// MaxMessageSize is the largest size of a request in bytes. It has room for the most data that
	// an operation takes, with its key and parameter.
	MaxMessageSize = 1<<20 + 128<<10
	// MaxRandom is the most bytes that one call of GenerateRandom returns.
	MaxRandom = 1 << 20
	// MaxBatch is the largest number of operations in a call of Batch.
	MaxBatch = 64
	// CheckSumSize is the size of a key's check value (3 bytes) and length in bits (4 bytes).
	// DeriveKey appends the ciphertext of ML-KEM to them.
	CheckSumSize = 7
)

// Attributes is a template in a message.
type Attributes = map[uint64]*AttributeValue

// TemplateOf returns the template in a message.
func TemplateOf(attributes Attributes) ck.Template {
	t := make(ck.Template, len(attributes))
	for a, value := range attributes {
		switch v := value.GetOneAttr().(type) {
		case *AttributeValue_AttributeTF:
			t[ck.Attribute(a)] = ck.Bool(v.AttributeTF)
		case *AttributeValue_AttributeI:
			t[ck.Attribute(a)] = ck.Number(uint64(v.AttributeI))
		default:
			t[ck.Attribute(a)] = value.GetAttributeB()
		}
	}
	return t
}

// AttributesOf returns a template for a message.
func AttributesOf(t ck.Template) Attributes {
	attributes := make(Attributes, len(t))
	for a, value := range t {
		v := &AttributeValue{OneAttr: &AttributeValue_AttributeB{value}}
		if a.Kind() == ck.KindBool && len(value) == 1 {
			v.OneAttr = &AttributeValue_AttributeTF{t.Is(a)}
		} else if a.Kind() == ck.KindNumber && len(value) == ck.NumberSize {
			v.OneAttr = &AttributeValue_AttributeI{int64(t.Number(a))}
		}
		attributes[uint64(a)] = v
	}
	return attributes
}

// Cryptoki returns the mechanism in a message, which may be nil.
func (m *Mechanism) Cryptoki() ck.Mechanism {
	out := ck.Mechanism{Type: m.GetMechanism(), Value: m.GetParameterB()}
	if p := m.GetCryptokiParameter(); p != nil {
		out.Value, out.Data, out.Size, out.Hash, out.MGF, out.KDF = p.Value, p.Data, p.Size, p.Hash, p.MGF, p.KDF
	} else if p := m.GetRSAOAEPParameter(); p != nil {
		out.Hash, out.MGF, out.Data = p.HashMech, uint64(p.Mgf), p.EncodingParm
	} else if p := m.GetRSAPSSParameter(); p != nil {
		out.Hash, out.MGF, out.Size = p.HashMech, uint64(p.Mgf), p.SaltByteCount
	} else if p := m.GetECDH1DeriveParameter(); p != nil {
		out.KDF, out.Data, out.Value = uint64(p.Kdf), p.SharedData, p.PublicData
	} else if p := m.GetKyberKEMParameter(); p != nil {
		out.KDF, out.Data, out.Value = uint64(p.Kdf), slices.Concat(p.SharedData, p.Blob), p.CipherText
	}
	return out
}

// MechanismOf returns a mechanism for a message.
func MechanismOf(m ck.Mechanism) *Mechanism {
	out := &Mechanism{Mechanism: m.Type}
	if len(m.Data) > 0 || cmp.Or(m.Size, m.Hash, m.MGF, m.KDF) != 0 {
		out.Parameter = &Mechanism_CryptokiParameter{&CryptokiParm{Value: m.Value, Data: m.Data, Size: m.Size, Hash: m.Hash, MGF: m.MGF, KDF: m.KDF}}
	} else if len(m.Value) > 0 {
		out.Parameter = &Mechanism_ParameterB{m.Value}
	}
	return out
}

// DetailOf returns the Grep11Error in the error of a call, or nil if it has none: then the call has
// not reached a node's handler.
func DetailOf(err error) *Grep11Error {
	for _, detail := range status.Convert(err).Details() {
		if e, ok := detail.(*Grep11Error); ok {
			return e
		}
	}
	return nil
}

// Err returns the error with its return code.
func (e *Grep11Error) Err() error { return &ck.Error{Code: ck.Code(e.Code), Detail: e.Detail} }

// Status returns an error of gRPC with e as its detail.
func (e *Grep11Error) Status(code codes.Code) error {
	s, err := status.New(code, e.Err().Error()).WithDetails(e)
	if err != nil {
		return err
	}
	return s.Err()
}
