package grep11

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"maps"
	"slices"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/kms"
	"tumbler/overload"
)

// unit is the crypto unit, for an authorized call.
type unit struct{ cryptounit.EP11 }

// key returns the blob in a request: the bytes of version 1, or a blob of version 2. Of several
// blobs it prefers the one under the current master key.
func (u unit) key(v1 []byte, v2 *wire.KeyBlob) []byte {
	blobs := v2.GetKeyBlobs()
	if len(v1) > 0 || len(blobs) == 0 {
		return v1
	}
	return blobs[max(0, slices.IndexFunc(blobs, func(blob []byte) bool {
		pattern, _ := cryptounit.HeldPattern(blob)
		return pattern == u.Under
	}))]
}

// inUnit returns a method that works with the crypto unit. do may be called more than once.
func inUnit[In, Out any](name string, action kms.Action, do func(unit, *In) (*Out, error)) method {
	return rpc(name, action, func(r *request, in *In) (out *Out, err error) {
		var m *wire.Mechanism
		if with, ok := any(in).(interface{ GetMech() *wire.Mechanism }); ok {
			m = with.GetMech()
		}
		err = r.use(action, name, m, func(u cryptounit.EP11) (err error) {
			out, err = do(unit{u}, in)
			return err
		})
		return out, err
	})
}

// use authorizes a call, and lets do work with the crypto unit. The audit log gets the name of the
// mechanism, or of the call if m is nil.
func (r *request) use(action kms.Action, name string, m *wire.Mechanism, do func(cryptounit.EP11) error) error {
	if m != nil {
		name = mechanism.Name(m.Mechanism)
	}
	attempt := func(u cryptounit.EP11) error {
		if err := checkParameter(m); err != nil {
			return err
		}
		u.Generated, u.Turns = &r.generated, r
		defer r.endTurn()
		return do(u)
	}
	err := r.EP11.Use(r.ctx, r.caller, action, name, attempt)
	if r.turn.rejected { // package kms does not know this error
		return overload.ErrBusy
	}
	if r.generated.HasKey() && errors.Is(err, kms.ErrUnavailable) { // generating may have used up the time of the call, and the master key has changed meanwhile
		ctx, cancel := context.WithTimeout(context.WithoutCancel(r.ctx), callTimeout)
		defer cancel()
		return r.EP11.Use(ctx, r.caller, action, name, attempt)
	}
	return err
}

// checkParameter returns an error if a mechanism has a kind of parameter that package wire lacks. m
// may be nil.
func checkParameter(m *wire.Mechanism) error {
	if m == nil || len(m.ProtoReflect().GetUnknown()) == 0 {
		return nil
	}
	_, err := mechanism.Find(m.Mechanism)
	return cmp.Or(err, ck.CKR_MECHANISM_PARAM_INVALID.With("this kind of parameter is not supported"))
}

func cryptoMethods() []method {
	notSupported := func(unit, *wire.Empty) (*wire.Empty, error) {
		return nil, ck.CKR_FUNCTION_NOT_SUPPORTED.With("blobs cannot be bound to a session: keep keys in a PKCS #11 token to protect them with a PIN")
	}
	return slices.Concat(digestMethods(), cipherMethods(), signatureMethods(), []method{
		inUnit("GetMechanismList", kms.ActionMechanisms, listMechanisms),
		inUnit("GetMechanismInfo", kms.ActionMechanisms, describeMechanism),
		inUnit("GenerateRandom", kms.ActionRandom, generateRandom),
		heavy(inUnit("GenerateKey", kms.ActionGenerate, generateKey)),
		heavy(inUnit("GenerateKeyPair", kms.ActionGenerate, generateKeyPair)),
		inUnit("WrapKey", kms.ActionWrapKey, wrapKey),
		inUnit("UnwrapKey", kms.ActionUnwrapKey, unwrapKey),
		inUnit("DeriveKey", kms.ActionDerive, deriveKey),
		inUnit("GetAttributeValue", kms.ActionReadBlob, getAttributes),
		inUnit("SetAttributeValue", kms.ActionChangeBlob, setAttributes),
		rpc("RewrapKeyBlob", kms.ActionRewrapBlob, rewrap),
		inUnit("Login", kms.ActionLoginUser, notSupported),
		inUnit("Logout", kms.ActionLoginUser, notSupported),
	})
}

func listMechanisms(u unit, _ *wire.GetMechanismListRequest) (*wire.GetMechanismListResponse, error) {
	out := new(wire.GetMechanismListResponse)
	for _, m := range mechanism.All() {
		if _, err := u.Policy.Find(m.Number); err == nil {
			out.Mechs = append(out.Mechs, m.Number)
		}
	}
	return out, nil
}

func describeMechanism(u unit, in *wire.GetMechanismInfoRequest) (*wire.GetMechanismInfoResponse, error) {
	m, err := u.Policy.Find(in.Mech)
	if err != nil {
		return nil, err
	}
	return &wire.GetMechanismInfoResponse{MechInfo: &wire.MechanismInfo{MinKeySize: m.Min, MaxKeySize: m.Max, Flags: m.Flags()}}, nil
}

func generateRandom(_ unit, in *wire.GenerateRandomRequest) (*wire.GenerateRandomResponse, error) {
	if in.Len > wire.MaxRandom {
		return nil, ck.CKR_ARGUMENTS_BAD.With("a call returns at most %d random bytes", wire.MaxRandom)
	}
	out := &wire.GenerateRandomResponse{Rnd: make([]byte, in.Len)}
	rand.Read(out.Rnd)
	return out, nil
}

// keyBlob returns a new key in the form of version 2. Its attributes include those of the template
// that only describe it, such as CKA_LABEL.
func keyBlob(key cryptounit.HeldKey, asked wire.Attributes) (*wire.KeyBlob, error) {
	attributes, err := ck.NewObject(wire.TemplateOf(asked), key.Attributes)
	return &wire.KeyBlob{KeyBlobID: key.ID[:], Attributes: wire.AttributesOf(attributes), KeyBlobs: [][]byte{key.Blob}}, err
}

// checkSum returns the check value of a secret key and its length in bits. For other keys they are
// zero.
func checkSum(key cryptounit.HeldKey) []byte {
	sum := make([]byte, wire.CheckSumSize-4, wire.CheckSumSize)
	copy(sum, key.Attributes[ck.CKA_CHECK_VALUE])
	return binary.BigEndian.AppendUint32(sum, uint32(8*key.Attributes.Number(ck.CKA_VALUE_LEN)))
}

func generateKey(u unit, in *wire.GenerateKeyRequest) (*wire.GenerateKeyResponse, error) {
	key, err := u.Generate(in.Mech.Cryptoki(), wire.TemplateOf(in.Template))
	blob, errBlob := keyBlob(key, in.Template)
	return &wire.GenerateKeyResponse{KeyBytes: key.Blob, CheckSum: checkSum(key), Key: blob}, cmp.Or(err, errBlob)
}

func generateKeyPair(u unit, in *wire.GenerateKeyPairRequest) (*wire.GenerateKeyPairResponse, error) {
	public, private, err := u.GeneratePair(in.Mech.Cryptoki(), wire.TemplateOf(in.PubKeyTemplate), wire.TemplateOf(in.PrivKeyTemplate))
	publicBlob, errPublic := keyBlob(public, in.PubKeyTemplate)
	privateBlob, errPrivate := keyBlob(private, in.PrivKeyTemplate)
	return &wire.GenerateKeyPairResponse{PrivKeyBytes: private.Blob, PubKeyBytes: public.Blob, PrivKey: privateBlob, PubKey: publicBlob}, cmp.Or(err, errPublic, errPrivate)
}

func importKey(u unit, in *wire.ImportKeyRequest) (*wire.KeyBlob, error) {
	key, err := u.Import(wire.TemplateOf(in.Template))
	blob, errBlob := keyBlob(key, in.Template)
	return blob, cmp.Or(err, errBlob)
}

func wrapKey(u unit, in *wire.WrapKeyRequest) (*wire.WrapKeyResponse, error) {
	wrapped, err := u.Wrap(in.Mech.Cryptoki(), u.key(in.KeyBytes, in.Key), u.key(in.KeKBytes, in.KeK), u.key(in.MacKeyBytes, in.MacKey))
	return &wire.WrapKeyResponse{Wrapped: wrapped}, err
}

func unwrapKey(u unit, in *wire.UnwrapKeyRequest) (*wire.UnwrapKeyResponse, error) {
	key, err := u.Unwrap(in.Mech.Cryptoki(), in.Wrapped, u.key(in.KeKBytes, in.KeK), u.key(in.MacKeyBytes, in.MacKey), wire.TemplateOf(in.Template))
	blob, errBlob := keyBlob(key, in.Template)
	return &wire.UnwrapKeyResponse{UnwrappedBytes: key.Blob, CheckSum: checkSum(key), Unwrapped: blob}, cmp.Or(err, errBlob)
}

func deriveKey(u unit, in *wire.DeriveKeyRequest) (*wire.DeriveKeyResponse, error) {
	if len(in.Data) > 0 {
		return nil, ck.CKR_ARGUMENTS_BAD.With("no supported mechanism takes the field Data")
	}
	key, ciphertext, err := u.Derive(in.Mech.Cryptoki(), u.key(in.BaseKeyBytes, in.BaseKey), wire.TemplateOf(in.Template))
	blob, errBlob := keyBlob(key, in.Template)
	return &wire.DeriveKeyResponse{NewKeyBytes: key.Blob, CheckSum: append(checkSum(key), ciphertext...), NewKey: blob}, cmp.Or(err, errBlob)
}

// getAttributes returns the attributes that the request names, in the form in which it names them.
// If it names none, the answer has all but the secret ones.
func getAttributes(u unit, in *wire.GetAttributeValueRequest) (*wire.GetAttributeValueResponse, error) {
	asked := slices.AppendSeq(slices.Collect(maps.Keys(in.Attributes)), maps.Keys(in.AttributesBytes))
	all, err := u.Attributes(in.Object, slices.ContainsFunc(asked, func(a uint64) bool { return ck.Attribute(a).MayBeSecret() }))
	if err != nil || len(asked) == 0 {
		return &wire.GetAttributeValueResponse{Attributes: wire.AttributesOf(all)}, err
	}
	out, typed := &wire.GetAttributeValueResponse{AttributesBytes: map[uint64][]byte{}}, ck.Template{}
	for _, number := range asked {
		a := ck.Attribute(number)
		if !all.Has(a) && all.IsSecret(a) {
			return nil, ck.CKR_ATTRIBUTE_SENSITIVE.With("%v cannot be read", a)
		} else if !all.Has(a) {
			return nil, ck.CKR_ATTRIBUTE_TYPE_INVALID.With("the blob has no attribute %v", a)
		}
		if _, ok := in.Attributes[number]; ok {
			typed[a] = all[a]
		}
		if _, ok := in.AttributesBytes[number]; ok {
			out.AttributesBytes[number] = all[a]
		}
	}
	out.Attributes = wire.AttributesOf(typed)
	return out, nil
}

func setAttributes(u unit, in *wire.SetAttributeValueRequest) (*wire.SetAttributeValueResponse, error) {
	key, err := u.Change(in.Object, wire.TemplateOf(in.Attributes))
	return &wire.SetAttributeValueResponse{Object: key.Blob}, err
}

// rewrap takes the last of several blobs, which is the newest.
func rewrap(r *request, in *wire.RewrapKeyBlobRequest) (*wire.RewrapKeyBlobResponse, error) {
	blob, key := in.WrappedKeyBytes, cmp.Or(in.WrappedKey, new(wire.KeyBlob))
	if n := len(key.KeyBlobs); len(blob) == 0 && n > 0 {
		blob = key.KeyBlobs[n-1]
	}
	blob, err := r.EP11.Rewrap(r.ctx, r.caller, blob)
	key.KeyBlobs = [][]byte{blob}
	return &wire.RewrapKeyBlobResponse{RewrappedKeyBytes: blob, RewrappedKey: key}, err
}
