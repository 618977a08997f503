package grep11

import (
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/ep11"
	"tumbler/fsm"
	"tumbler/kms"
)

func tokenMethods() []method {
	return []method{
		{name: "Authenticate", action: kms.ActionIssueToken, handle: authenticate},
		rpc("Batch", kms.ActionSign, batch),
		rpc("OperateWithPIN", kms.ActionSign, operateWithPIN),
		heavy(inUnit("ImportKey", kms.ActionImportBlob, importKey)), // it may have to test primes
		scan(rpc("ListTokens", kms.ActionListTokens, listTokens)),
		rpc("CreateToken", kms.ActionCreateToken, func(r *request, in *wire.InitTokenRequest) (*wire.Empty, error) {
			_, err := r.EP11.CreateToken(r.ctx, r.caller, ep11.NewToken{ID: idOf(in.ID), Label: in.Label, OfficerPIN: in.OfficerPIN})
			return &wire.Empty{}, err
		}),
		rpc("ResetToken", kms.ActionResetToken, func(r *request, in *wire.InitTokenRequest) (*wire.Empty, error) {
			return &wire.Empty{}, r.EP11.ResetToken(r.ctx, r.caller, kms.FormatID(idOf(in.ID)), in.OfficerPIN, in.Label, idOf(in.RequestID))
		}),
		// The action of the next two depends on the user, which is in the message. Both users may
		// list tokens.
		rpc("Login", kms.ActionListTokens, login),
		rpc("SetPIN", kms.ActionListTokens, func(r *request, in *wire.PINRequest) (*wire.Session, error) {
			ticket, err := r.EP11.SetPIN(r.ctx, r.caller, loginOf(in.Session).Token, ck.User(in.User), in.PIN, pinChangeOf(in))
			return &wire.Session{Token: in.Session.GetToken(), Ticket: ticket}, err
		}),
		rpc("InitPIN", kms.ActionInitUserPIN, func(r *request, in *wire.PINRequest) (*wire.Empty, error) {
			return &wire.Empty{}, r.EP11.InitPIN(r.ctx, r.caller, loginOf(in.Session), pinChangeOf(in))
		}),
		scan(rpc("FindObjects", kms.ActionFindObjects, func(r *request, in *wire.FindObjectsRequest) (*wire.ObjectList, error) {
			page, err := r.EP11.FindObjects(r.ctx, r.caller, loginOf(in.Session), wire.TemplateOf(in.Template), idOf(in.After))
			return &wire.ObjectList{Objects: objectsOf(page.Objects...), More: page.More}, err
		})),
		rpc("ReadObject", kms.ActionFindObjects, func(r *request, in *wire.ObjectRequest) (*wire.Object, error) {
			o, err := r.EP11.ReadObject(r.ctx, r.caller, loginOf(in.Session), idOf(in.Object.GetID()))
			return objectsOf(o)[0], err
		}),
		heavy(rpc("CreateKeys", kms.ActionCreateObject, createKeys)),
		heavy(rpc("CreateObjects", kms.ActionCreateObject, createObjects)), // it decodes keys, which may be slow ones
		rpc("UpdateObject", kms.ActionUpdateObject, func(r *request, in *wire.ObjectRequest) (*wire.Object, error) {
			o, err := r.EP11.UpdateObject(r.ctx, r.caller, loginOf(in.Session), idOf(in.Object.GetID()), wire.TemplateOf(in.Object.GetAttributes()))
			return objectsOf(o)[0], err
		}),
		rpc("DestroyObject", kms.ActionDeleteObject, func(r *request, in *wire.ObjectRequest) (*wire.Empty, error) {
			return &wire.Empty{}, r.EP11.DestroyObject(r.ctx, r.caller, loginOf(in.Session), idOf(in.Object.GetID()))
		}),
	}
}

// idOf returns the id in a message. If it has another size, the result is zero, which nothing has
// as its id.
func idOf(b []byte) (id fsm.ID) {
	if len(b) == len(id) {
		copy(id[:], b)
	}
	return id
}

func loginOf(s *wire.Session) ep11.Login {
	return ep11.Login{Token: kms.FormatID(idOf(s.GetToken())), Ticket: s.GetTicket()}
}

func pinChangeOf(in *wire.PINRequest) ep11.PINChange {
	return ep11.PINChange{Request: idOf(in.RequestID), New: in.NewPIN, Renewable: in.Renewable}
}

func objectsOf(objects ...ep11.Object) (out []*wire.Object) {
	for _, o := range objects {
		out = append(out, &wire.Object{ID: o.ID[:], Attributes: wire.AttributesOf(o.Attributes)})
	}
	return out
}

// authenticate reads no message, since its caller is not known yet.
func authenticate(r *request, _ func(any) error) (_ any, err error) {
	var token kms.Token
	if rule := header(r.ctx, "sign-in-rule"); rule != "" {
		token, err = r.KMS.IssueWorkloadToken(r.ctx, kms.Workload{Rule: rule, JWT: header(r.ctx, "jwt")}, r.caller)
	} else {
		token, err = r.KMS.IssueToken(r.ctx, header(r.ctx, "apikey"), r.caller)
	}
	return &wire.BearerToken{Token: token.AccessToken, Seconds: int64(token.ValidFor.Seconds())}, err
}

func login(r *request, in *wire.PINRequest) (_ *wire.Session, err error) {
	out, earlier := &wire.Session{Token: in.Session.GetToken()}, loginOf(in.Session)
	if in.Renewable {
		out.Ticket, err = r.EP11.LoginRenewable(r.ctx, r.caller, earlier, ck.User(in.User), in.PIN, idOf(in.RequestID))
	} else {
		out.Ticket, err = r.EP11.Login(r.ctx, r.caller, earlier.Token, ck.User(in.User), in.PIN, idOf(in.RequestID))
	}
	return out, err
}

func listTokens(r *request, _ *wire.Empty) (*wire.TokenList, error) {
	tokens, err := r.EP11.Tokens(r.ctx, r.caller)
	out := &wire.TokenList{MayCreate: r.KMS.MayDo(r.ctx, r.caller, kms.ActionCreateToken, "")}
	for _, t := range tokens {
		out.Tokens = append(out.Tokens, &wire.Token{
			ID: t.ID[:], Label: t.Label, HasUserPIN: t.User.IsSet, UserAttemptsLeft: int32(t.User.AttemptsLeft), OfficerAttemptsLeft: int32(t.Officer.AttemptsLeft),
		})
	}
	return out, err
}

func createObjects(r *request, in *wire.ObjectsRequest) (*wire.ObjectList, error) {
	var wanted []ep11.NewObject
	for _, o := range in.Objects {
		wanted = append(wanted, ep11.NewObject{ID: idOf(o.ID), Attributes: wire.TemplateOf(o.Attributes), Blob: o.Blob, CopyOf: idOf(o.CopyOf)})
	}
	created, err := r.EP11.CreateObjects(r.ctx, r.caller, loginOf(in.Session), wanted)
	return &wire.ObjectList{Objects: objectsOf(created...)}, err
}
