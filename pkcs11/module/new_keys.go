package module

import (
	"errors"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
)

// newKeys makes a key, or the public and the private key of a pair, and returns their handles. r
// says how. The cluster stores a key of the token in the same call, so the module never has its
// blob.
func (s *Session) newKeys(a access, r *wire.KeysRequest, templates ...ck.Template) (handles []uint64, ciphertext []byte, err error) {
	r.Session = a.session
	for _, asked := range templates {
		if err := s.checkWritable(a, asked); err != nil {
			return nil, nil, err
		}
		o := &wire.Object{Attributes: wire.AttributesOf(asked)}
		if r.Objects = append(r.Objects, o); asked.Is(ck.CKA_TOKEN) {
			o.ID = newID()
		}
	}
	if templates[len(templates)-1].Is(ck.CKA_TOKEN) { // otherwise the token gets at most a public key
		handles, ciphertext, err = s.newStoredKeys(a, r)
		if !errors.Is(err, errors.ErrUnsupported) && ck.CodeOf(err) != ck.CKR_FUNCTION_NOT_SUPPORTED {
			return handles, ciphertext, err
		}
	}
	keys, ciphertext, err := a.newHeldKeys(r)
	if err != nil {
		return nil, nil, err
	}
	for i, key := range keys { // the ids stay, since a newer node may have served an earlier attempt
		r.Objects[i].Attributes, r.Objects[i].Blob = key.Attributes, key.KeyBlobs[0]
	}
	handles, err = s.add(a, r.Objects...)
	return handles, ciphertext, err
}

func (s *Session) newKey(a access, r *wire.KeysRequest, asked ck.Template) (uint64, error) {
	handles, _, err := s.newKeys(a, r, asked)
	if err != nil {
		return 0, err
	}
	return handles[0], nil
}

func (s *Session) newStoredKeys(a access, r *wire.KeysRequest) (handles []uint64, ciphertext []byte, err error) {
	var out wire.CreatedKeys
	if err := a.call(client.Tokens+"CreateKeys", r, &out); err != nil {
		return nil, nil, err
	}
	for i, o := range out.Objects {
		if r.Objects[i].ID != nil {
			handles = append(handles, s.rememberStored(o))
			continue
		}
		if len(o.Blob) == 0 { // the answer to the first attempt was lost
			if o.Blob, err = a.importPublicKey(wire.TemplateOf(o.Attributes)); err != nil {
				return nil, nil, err
			}
		}
		handles = append(handles, s.rememberHeld(o))
	}
	return handles, out.Ciphertext, nil
}

// newHeldKeys makes keys with the calls that return blobs.
func (a access) newHeldKeys(r *wire.KeysRequest) (keys []*wire.KeyBlob, ciphertext []byte, err error) {
	switch asked := r.Objects[0].Attributes; r.Function {
	case uint64(ck.Generate):
		var out wire.GenerateKeyResponse
		err = a.call(client.Crypto+"GenerateKey", &wire.GenerateKeyRequest{Mech: r.Mech, Template: asked}, &out)
		return []*wire.KeyBlob{out.Key}, nil, err
	case uint64(ck.GenerateKeyPair):
		var out wire.GenerateKeyPairResponse
		err = a.call(client.Crypto+"GenerateKeyPair", &wire.GenerateKeyPairRequest{Mech: r.Mech, PubKeyTemplate: asked, PrivKeyTemplate: r.Objects[1].Attributes}, &out)
		return []*wire.KeyBlob{out.PubKey, out.PrivKey}, nil, err
	case uint64(ck.Unwrap):
		var out wire.UnwrapKeyResponse
		err = a.call(client.Crypto+"UnwrapKey", &wire.UnwrapKeyRequest{Mech: r.Mech, Wrapped: r.Wrapped, KeKBytes: r.Key, MacKeyBytes: r.MacKey, Template: asked}, &out)
		return []*wire.KeyBlob{out.Unwrapped}, nil, err
	case uint64(ck.Derive):
		var out wire.DeriveKeyResponse
		if err := a.call(client.Crypto+"DeriveKey", &wire.DeriveKeyRequest{Mech: r.Mech, BaseKeyBytes: r.Key, Template: asked}, &out); err != nil {
			return nil, nil, err
		}
		return []*wire.KeyBlob{out.NewKey}, out.CheckSum[wire.CheckSumSize:], nil
	default:
		out := new(wire.KeyBlob)
		return []*wire.KeyBlob{out}, nil, a.call(client.Tokens+"ImportKey", &wire.ImportKeyRequest{Template: asked}, out)
	}
}

// importPublicKey returns a new blob for the public key with these attributes.
func (a access) importPublicKey(attributes ck.Template) ([]byte, error) {
	asked := attributes.Only(ck.Uses...).With(attributes.Only(
		ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_MODIFIABLE, ck.CKA_ALLOWED_MECHANISMS, ck.CKA_IBM_ATTRBOUND, ck.CKA_WRAP_TEMPLATE,
		ck.CKA_MODULUS, ck.CKA_PUBLIC_EXPONENT, ck.CKA_EC_PARAMS, ck.CKA_EC_POINT, ck.CKA_PRIME, ck.CKA_SUBPRIME, ck.CKA_BASE, ck.CKA_PARAMETER_SET, ck.CKA_VALUE,
	))
	var key wire.KeyBlob
	if err := a.call(client.Tokens+"ImportKey", &wire.ImportKeyRequest{Template: wire.AttributesOf(asked)}, &key); err != nil {
		return nil, err
	}
	return key.KeyBlobs[0], nil
}
