package main

import (
	"context"
	"errors"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/kms"
)

const (
	cryptoCall, tokensCall = "/" + wire.CryptoService + "/", "/" + wire.TokensService + "/"

	attackedLabel, attackedPIN = "attacked", "right PIN"
	aesKeyGen, aesECB          = 0x1080, 0x1081 // CKM_AES_KEY_GEN, CKM_AES_ECB
)

// attackedToken is a PKCS #11 token with a private key, and an attacker who has a role.
type attackedToken struct {
	conn     *grpc.ClientConn
	attacker *client.KMS
	bearer   string // of the attacker
	id       []byte
	blob     []byte // of the key, which may only encrypt
	object   [16]byte
}

// inToken returns an attempt on a new token, which it deletes afterwards.
func inToken(role kms.Role, try func(*attackedToken, context.Context) (string, error)) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (saw string, err error) {
		err = t.withAPIKey(ctx, "token-attacker", client.Grant{Role: string(role)}, func(manager *client.KMS, made client.CreatedAPIKey) error {
			attacker, err := client.NewKMS(t.kmsConfig(1, made.Secret))
			if err != nil {
				return err
			}
			defer attacker.Close()
			return floodWorker{target: t}.withGREP11(func(conn *grpc.ClientConn) error {
				a := &attackedToken{conn: conn, attacker: attacker, id: newRequestID(), object: kms.NewID()}
				defer func() { _ = manager.DeletePKCS11Token(ctx, kms.FormatID([16]byte(a.id)), true) }() // the attacker may have deleted it
				if err := errors.Join(a.authenticate(ctx, t.APIKey), a.create(ctx), a.authenticate(ctx, made.Secret)); err != nil {
					return err
				}
				saw, err = try(a, ctx)
				return err
			})
		})
		return saw, err
	}
}

func newRequestID() []byte {
	id := kms.NewID()
	return id[:]
}

// expect makes a call, and returns an error unless it has this return code.
func (a *attackedToken) expect(ctx context.Context, want ck.Code, method string, in, out any) error {
	err := a.conn.Invoke(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+a.bearer), method, in, out)
	if got := ck.Code(wire.DetailOf(err).GetCode()); got != want || got == ck.CKR_OK && err != nil {
		return errors.Join(fmt.Errorf("%s does not answer %s", method, want.String()), err)
	}
	return nil
}

func (a *attackedToken) authenticate(ctx context.Context, secret string) error {
	var out wire.BearerToken
	err := a.conn.Invoke(metadata.AppendToOutgoingContext(ctx, "apikey", secret), tokensCall+"Authenticate", new(wire.Empty), &out)
	a.bearer = out.Token
	return err
}

func (a *attackedToken) login(ctx context.Context, want ck.Code, user ck.User, pin string, out *wire.Session) error {
	in := &wire.PINRequest{Session: &wire.Session{Token: a.id}, User: uint64(user), PIN: []byte(pin), RequestID: newRequestID()}
	return a.expect(ctx, want, tokensCall+"Login", in, out)
}

// create creates the token and its key.
func (a *attackedToken) create(ctx context.Context) error {
	officer, none := new(wire.Session), new(wire.Empty)
	return errors.Join(
		a.expect(ctx, ck.CKR_OK, tokensCall+"CreateToken", &wire.InitTokenRequest{ID: a.id, Label: attackedLabel, OfficerPIN: []byte(attackedPIN)}, none),
		a.login(ctx, ck.CKR_OK, ck.SecurityOfficer, attackedPIN, officer),
		a.expect(ctx, ck.CKR_OK, tokensCall+"InitPIN", &wire.PINRequest{Session: officer, NewPIN: []byte(attackedPIN), RequestID: newRequestID()}, none),
		a.addKey(ctx, attackedPIN))
}

// addKey creates the key, with the PIN of the token's user.
func (a *attackedToken) addKey(ctx context.Context, pin string) error {
	user, key, none := new(wire.Session), new(wire.GenerateKeyResponse), new(wire.Empty)
	asked := wire.AttributesOf(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32), ck.CKA_ENCRYPT: ck.Bool(true)})
	err := errors.Join(
		a.login(ctx, ck.CKR_OK, ck.NormalUser, pin, user),
		a.expect(ctx, ck.CKR_OK, cryptoCall+"GenerateKey", &wire.GenerateKeyRequest{Mech: &wire.Mechanism{Mechanism: aesKeyGen}, Template: asked}, key))
	a.blob = key.KeyBytes
	object := &wire.Object{ID: a.object[:], Blob: a.blob, Attributes: wire.AttributesOf(ck.Template{ck.CKA_PRIVATE: ck.Bool(true)})}
	return errors.Join(err, a.expect(ctx, ck.CKR_OK, tokensCall+"CreateObjects", &wire.ObjectsRequest{Session: user, Objects: []*wire.Object{object}}, none))
}

func (a *attackedToken) encrypt(ctx context.Context, want ck.Code, key []byte) error {
	in := &wire.EncryptSingleRequest{Mech: &wire.Mechanism{Mechanism: aesECB}, KeyBytes: key, Plain: make([]byte, 16)}
	return a.expect(ctx, want, cryptoCall+"EncryptSingle", in, new(wire.Empty))
}

func (a *attackedToken) useBlob(ctx context.Context) (string, error) {
	return "it encrypts", a.encrypt(ctx, ck.CKR_OK, a.blob)
}

func (a *attackedToken) misuseBlob(ctx context.Context) (string, error) {
	decrypt := &wire.DecryptSingleRequest{Mech: &wire.Mechanism{Mechanism: aesECB}, KeyBytes: a.blob, Ciphered: make([]byte, 16)}
	read := &wire.GetAttributeValueRequest{Object: a.blob, Attributes: wire.AttributesOf(ck.Template{ck.CKA_VALUE: nil})}
	widen := &wire.SetAttributeValueRequest{Object: a.blob, Attributes: wire.AttributesOf(ck.Template{ck.CKA_EXTRACTABLE: ck.Bool(true)})}
	stranger := attackedToken{conn: a.conn}
	return "4 calls", errors.Join(
		a.expect(ctx, ck.CKR_KEY_FUNCTION_NOT_PERMITTED, cryptoCall+"DecryptSingle", decrypt, new(wire.Empty)),
		a.expect(ctx, ck.CKR_ATTRIBUTE_SENSITIVE, cryptoCall+"GetAttributeValue", read, new(wire.Empty)),
		a.expect(ctx, ck.CKR_ATTRIBUTE_READ_ONLY, cryptoCall+"SetAttributeValue", widen, new(wire.Empty)),
		stranger.encrypt(ctx, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED, a.blob))
}

func (a *attackedToken) guessPIN(ctx context.Context) (string, error) {
	err := a.encrypt(ctx, ck.CKR_KEY_HANDLE_INVALID, ck.Reference(a.object, nil))
	for guess := range ck.MaxPINAttempts {
		err = errors.Join(err, a.login(ctx, ck.CKR_PIN_INCORRECT, ck.NormalUser, fmt.Sprint("guess ", guess), new(wire.Session)))
	}
	if _, refusal := a.attacker.UnlockPKCS11Token(ctx, attackedLabel); refusal == nil {
		err = errors.Join(err, errors.New("the attacker has unlocked the token"))
	}
	return "the PIN is locked", errors.Join(err, a.login(ctx, ck.CKR_PIN_LOCKED, ck.NormalUser, attackedPIN, new(wire.Session)))
}

func (a *attackedToken) takeOver(ctx context.Context) (string, error) {
	newPIN := &wire.PINRequest{Session: &wire.Session{Token: a.id}, NewPIN: []byte("own PIN"), RequestID: newRequestID()}
	return "2 calls", errors.Join(
		a.expect(ctx, ck.CKR_USER_NOT_LOGGED_IN, tokensCall+"InitPIN", newPIN, new(wire.Empty)), a.encrypt(ctx, ck.CKR_FUNCTION_REJECTED, ck.Reference(a.object, nil)))
}

func (a *attackedToken) unlockAndDelete(ctx context.Context) (string, error) {
	_, err := a.attacker.UnlockPKCS11Token(ctx, attackedLabel)
	return "the token is gone", errors.Join(err, a.attacker.DeletePKCS11Token(ctx, kms.FormatID([16]byte(a.id)), true))
}
