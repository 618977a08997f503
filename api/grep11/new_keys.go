package grep11

import (
	"context"
	"errors"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/ep11"
	"tumbler/kms"
	"tumbler/overload"
)

// importing is the function of a wire.KeysRequest whose template has the key in the clear.
const importing = 0

var actionOfNewKey = map[ck.Function]kms.Action{
	importing: kms.ActionImportBlob, ck.Generate: kms.ActionGenerate, ck.GenerateKeyPair: kms.ActionGenerate, ck.Unwrap: kms.ActionUnwrapKey, ck.Derive: kms.ActionDerive,
}

func createKeys(r *request, in *wire.KeysRequest) (*wire.CreatedKeys, error) {
	f := ck.Function(in.Function)
	n := ep11.NewKeys{Action: actionOfNewKey[f], Detail: "in the clear"}
	if n.Action == "" || (f == ck.GenerateKeyPair) != (len(in.Objects) > 1) {
		return nil, ck.CKR_ARGUMENTS_BAD.With("the function %#x does not make %d keys", in.Function, len(in.Objects))
	}
	if f != importing {
		n.Detail = mechanism.Name(in.Mech.GetMechanism())
	}
	for _, o := range in.Objects {
		n.Objects = append(n.Objects, ep11.NewObject{ID: idOf(o.ID), Attributes: wire.TemplateOf(o.Attributes)})
	}
	n.Make = func(u cryptounit.EP11) ([]cryptounit.HeldKey, []byte, error) {
		u.Generated, u.Turns = &r.generated, r
		defer r.endTurn()
		return makeKeys(u, in)
	}
	created, err := r.EP11.CreateKeys(r.ctx, r.caller, loginOf(in.Session), n)
	if r.turn.rejected { // package kms does not know this error
		return nil, overload.ErrBusy
	}
	isLate := errors.Is(err, kms.ErrUnavailable) || errors.Is(err, kms.ErrOutcomeUnknown)
	if isLate && r.generated.HasKey() && !errors.Is(r.ctx.Err(), context.Canceled) { // generating may have used up the time of the call
		ctx, cancel := context.WithTimeout(context.WithoutCancel(r.ctx), callTimeout)
		defer cancel()
		created, err = r.EP11.CreateKeys(ctx, r.caller, loginOf(in.Session), n)
	}
	if err != nil {
		return nil, err
	}
	out := &wire.CreatedKeys{Objects: objectsOf(created.Objects...), Ciphertext: created.Ciphertext}
	out.Objects[0].Blob = created.PublicBlob
	return out, nil
}

// makeKeys returns a key for each object of a request.
func makeKeys(u cryptounit.EP11, in *wire.KeysRequest) (keys []cryptounit.HeldKey, ciphertext []byte, err error) {
	if err := checkParameter(in.Mech); err != nil {
		return nil, nil, err
	}
	keys = make([]cryptounit.HeldKey, len(in.Objects))
	asked := wire.TemplateOf(in.Objects[0].Attributes)
	delete(asked, ck.CKA_TRUSTED) // it belongs to the object, and package ep11 knows who may set it
	switch m := in.Mech.Cryptoki(); in.Function {
	case uint64(ck.Generate):
		keys[0], err = u.Generate(m, asked)
	case uint64(ck.GenerateKeyPair):
		keys[0], keys[1], err = u.GeneratePair(m, asked, wire.TemplateOf(in.Objects[1].Attributes))
	case uint64(ck.Unwrap):
		keys[0], err = u.Unwrap(m, in.Wrapped, in.Key, in.MacKey, asked)
	case uint64(ck.Derive):
		keys[0], ciphertext, err = u.Derive(m, in.Key, asked)
	default:
		keys[0], err = u.Import(asked)
	}
	return keys, ciphertext, err
}
