// Package testtoken fills PKCS #11 tokens in a test cluster, for the tests of what shows them.
package testtoken

import (
	"context"
	"encoding/asn1"
	"net/http"
	"testing"

	"tumbler/api/rest"
	"tumbler/audit"
	"tumbler/audit/audittest"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/ep11"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

// The PINs of every token.
const (
	OfficerPIN = "officer's PIN"
	UserPIN    = "user's PIN"
)

// Token is a token whose user has logged in with the API key of a Manager.
type Token struct {
	ID      string
	Handler http.Handler // serves the key interface of the cluster

	t       *testing.T
	ctx     context.Context
	service *ep11.Service
	caller  kms.Caller
	login   ep11.Login
}

// New creates an empty token.
func New(t *testing.T, c *testcluster.Cluster, label string) *Token {
	t.Helper()
	log, _ := audittest.Open(t)
	node, id := c.Nodes[0], kms.NewID()
	k := &Token{ID: kms.FormatID(id), t: t, ctx: audit.WithCall(t.Context(), log.Begin("test", "", "")), login: ep11.Login{Token: label}}
	keys, err := kms.New(kms.Config{Proposer: node, Reader: node, Unit: node.Unit, Auditor: rest.Auditor{}, Now: c.Now})
	k.check(err)
	k.Handler, err = rest.New(rest.Config{Service: keys, Audit: log})
	k.check(err)
	bearer, err := keys.IssueToken(k.ctx, c.APIKey, kms.Caller{RemoteAddr: "127.0.0.1:1234"})
	k.check(err)
	k.service, k.caller = ep11.New(keys), kms.Caller{Token: bearer.AccessToken, Instance: testcluster.InstanceID.String(), RemoteAddr: "127.0.0.1:1234"}
	_, err = k.service.CreateToken(k.ctx, k.caller, ep11.NewToken{ID: id, Label: label, OfficerPIN: []byte(OfficerPIN), UserPIN: []byte(UserPIN)})
	k.check(err)
	k.login.Ticket, err = k.service.Login(k.ctx, k.caller, label, ck.NormalUser, []byte(UserPIN), kms.NewID())
	k.check(err)
	return k
}

func (k *Token) check(err error) {
	k.t.Helper()
	if err != nil {
		k.t.Fatal(err)
	}
}

// AddKeys adds three objects: a pair on P-256 that signs, with the label "tls" and the CKA_ID 01, and an AES key that encrypts, with the label "data".
func (k *Token) AddKeys() *Token {
	k.t.Helper()
	const ckmECKeyPairGen, ckmAESKeyGen = 0x1040, 0x1080
	p256, err := asn1.Marshal(asn1.ObjectIdentifier{1, 2, 840, 10045, 3, 1, 7})
	k.check(err)
	var public, private, secret cryptounit.HeldKey
	k.check(k.service.Use(k.ctx, k.caller, kms.ActionGenerate, "", func(unit cryptounit.EP11) (err error) {
		public, private, err = unit.GeneratePair(ck.Mechanism{Type: ckmECKeyPairGen}, onlyFor(ck.CKA_VERIFY).With(ck.Template{ck.CKA_EC_PARAMS: p256}), onlyFor(ck.CKA_SIGN))
		if err == nil {
			secret, err = unit.Generate(ck.Mechanism{Type: ckmAESKeyGen}, onlyFor(ck.CKA_ENCRYPT, ck.CKA_DECRYPT).With(ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}))
		}
		return err
	}))
	pair := ck.Template{ck.CKA_LABEL: []byte("tls"), ck.CKA_ID: {1}}
	k.add(pair, public.Blob)
	k.add(pair, private.Blob)
	k.add(ck.Template{ck.CKA_LABEL: []byte("data")}, secret.Blob)
	return k
}

// onlyFor returns the template of a key that has these uses and no others.
func onlyFor(uses ...ck.Attribute) ck.Template {
	t := ck.Restrictions.Only(ck.Uses...)
	for _, use := range uses {
		t[use] = ck.Bool(true)
	}
	return t
}

// AddData adds a public data object.
func (k *Token) AddData(label, value string) *Token {
	k.t.Helper()
	k.add(ck.Template{ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_LABEL: []byte(label), ck.CKA_VALUE: []byte(value)}, nil)
	return k
}

func (k *Token) add(attributes ck.Template, blob []byte) {
	k.t.Helper()
	_, err := k.service.CreateObjects(k.ctx, k.caller, k.login, []ep11.NewObject{{ID: kms.NewID(), Attributes: attributes, Blob: blob}})
	k.check(err)
}

// Guess tries a wrong PIN of the user so many times.
func (k *Token) Guess(times int) *Token {
	k.t.Helper()
	for range times {
		if _, err := k.service.Login(k.ctx, k.caller, k.ID, ck.NormalUser, []byte("wrong"), kms.NewID()); ck.CodeOf(err) != ck.CKR_PIN_INCORRECT {
			k.t.Fatalf("a wrong PIN returns %v", err)
		}
	}
	return k
}
