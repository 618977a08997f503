//go:build cgo

package pkcs11_test

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"maps"
	"math/big"
	"slices"
	"strings"
	"time"

	"github.com/google/uuid"
	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/harness"
)

// This file has the objects that `tumbler migrate` moves, and the means to look at them.

// objects has the attributes of objects by their names. A name is the label, with a suffix for a
// public key or a certificate.
type objects map[string]ck.Template

const publicSuffix, certificateSuffix = ".pub", ".crt"

func nameOf(t ck.Template) string {
	return string(t[ck.CKA_LABEL]) + map[ck.Class]string{ck.CKO_PUBLIC_KEY: publicSuffix, ck.CKO_CERTIFICATE: certificateSuffix}[t.Class()]
}

func namesOf[V any](m map[string]V) []string { return slices.Sorted(maps.Keys(m)) }

// usesOf has the uses that a key of each class can have.
var usesOf = map[ck.Class][]ck.Attribute{
	ck.CKO_SECRET_KEY:  {ck.CKA_ENCRYPT, ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_VERIFY, ck.CKA_WRAP, ck.CKA_UNWRAP, ck.CKA_DERIVE},
	ck.CKO_PRIVATE_KEY: {ck.CKA_DECRYPT, ck.CKA_SIGN, ck.CKA_UNWRAP, ck.CKA_DERIVE},
	ck.CKO_PUBLIC_KEY:  {ck.CKA_ENCRYPT, ck.CKA_VERIFY, ck.CKA_WRAP},
}

// newObjects returns count extractable keys, of which 60 % are AES, 30 % EC and 10 % RSA. It adds
// their public keys, the pair "www" with its certificate, and two keys that are not extractable.
func newObjects(count int) objects {
	o := objects{}
	for i := range count {
		switch label := keyLabel(i); i % 10 {
		case 0, 1, 2, 3:
			o.addAES(label, 32)
		case 4:
			o.addAES(label, 16, ck.CKA_WRAP, ck.CKA_UNWRAP)
		case 5:
			o.addAES(label, 24)
			o[label][ck.CKA_SENSITIVE] = ck.Bool(false) // the command could read it, but must not
		case 6, 7:
			o.addEC(label)
		case 8:
			o.addEC(label, ck.CKA_DERIVE)
		default:
			o.addRSA(label)
		}
	}
	o.addAES("fixed-aes", 32)
	o.addEC("fixed-ec")
	o["fixed-aes"][ck.CKA_EXTRACTABLE], o["fixed-ec"][ck.CKA_EXTRACTABLE] = ck.Bool(false), ck.Bool(false)

	key, site := o.addEC("www"), &x509.Certificate{Subject: pkix.Name{CommonName: "www"}, DNSNames: []string{"www.example.com"}, NotAfter: time.Now().AddDate(0, 0, 1)}
	site = must(x509.ParseCertificate(must(x509.CreateCertificate(rand.Reader, site, site, key.Public(), key))))
	o.add("www", ck.CKO_CERTIFICATE, ck.Template{ck.CKA_CERTIFICATE_TYPE: ck.Number(p11.CKC_X_509), ck.CKA_SUBJECT: site.RawSubject, ck.CKA_VALUE: site.Raw})
	return o
}

func keyLabel(i int) string { return fmt.Sprintf("key-%04d", i) }

func (o objects) add(label string, class ck.Class, t ck.Template, uses ...ck.Attribute) {
	t = t.With(ck.Template{ck.CKA_CLASS: ck.Number(class), ck.CKA_LABEL: []byte(label), ck.CKA_ID: []byte("\x00\xff" + label), ck.CKA_TOKEN: ck.Bool(true)})
	if t[ck.CKA_PRIVATE] = ck.Bool(isSecret(t)); isSecret(t) {
		t[ck.CKA_SENSITIVE], t[ck.CKA_EXTRACTABLE] = ck.Bool(true), ck.Bool(true)
	}
	for _, use := range usesOf[class] {
		t[use] = ck.Bool(slices.Contains(uses, use))
	}
	o[nameOf(t)] = t
}

func isSecret(t ck.Template) bool {
	return t.Class() == ck.CKO_SECRET_KEY || t.Class() == ck.CKO_PRIVATE_KEY
}

func (o objects) addAES(label string, size int, uses ...ck.Attribute) {
	value := make([]byte, size)
	rand.Read(value)
	o.add(label, ck.CKO_SECRET_KEY, ck.Template{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_AES), ck.CKA_VALUE: value}, append(uses, ck.CKA_ENCRYPT, ck.CKA_DECRYPT)...)
}

func (o objects) addEC(label string, uses ...ck.Attribute) *ecdsa.PrivateKey {
	key, both := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader)), ck.Template{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_EC), ck.CKA_EC_PARAMS: p256}
	o.add(label, ck.CKO_PUBLIC_KEY, both.With(ck.Template{ck.CKA_EC_POINT: must(asn1.Marshal(must(key.PublicKey.Bytes())))}), ck.CKA_VERIFY)
	o.add(label, ck.CKO_PRIVATE_KEY, both.With(ck.Template{ck.CKA_VALUE: must(key.Bytes())}), append(uses, ck.CKA_SIGN)...)
	return key
}

func (o objects) addRSA(label string) {
	key := must(rsa.GenerateKey(rand.Reader, 2048))
	both := ck.Template{ck.CKA_KEY_TYPE: ck.Number(ck.CKK_RSA), ck.CKA_MODULUS: key.N.Bytes(), ck.CKA_PUBLIC_EXPONENT: big.NewInt(int64(key.E)).Bytes()}
	o.add(label, ck.CKO_PUBLIC_KEY, both, ck.CKA_VERIFY, ck.CKA_ENCRYPT)
	o.add(label, ck.CKO_PRIVATE_KEY, both.With(ck.Template{
		ck.CKA_PRIVATE_EXPONENT: key.D.Bytes(), ck.CKA_PRIME_1: key.Primes[0].Bytes(), ck.CKA_PRIME_2: key.Primes[1].Bytes(),
		ck.CKA_EXPONENT_1: key.Precomputed.Dp.Bytes(), ck.CKA_EXPONENT_2: key.Precomputed.Dq.Bytes(), ck.CKA_COEFFICIENT: key.Precomputed.Qinv.Bytes(),
	}), ck.CKA_SIGN, ck.CKA_DECRYPT)
}

func (o objects) without(names ...string) objects {
	rest := maps.Clone(o)
	for _, name := range names {
		delete(rest, name)
	}
	return rest
}

// oldUse returns how a key has been used before its move: a private key has signed message, and
// any other has encrypted it. f is 0 if the object can do neither.
func oldUse(t ck.Template) (f ck.Function, m ck.Mechanism) {
	switch {
	case strings.HasPrefix(nameOf(t), oddPrefix):
	case t.Is(ck.CKA_SIGN) && t.KeyType() == ck.CKK_EC:
		return ck.Sign, ck.Mechanism{Type: p11.CKM_ECDSA}
	case t.Is(ck.CKA_SIGN):
		return ck.Sign, ck.Mechanism{Type: p11.CKM_SHA256_RSA_PKCS}
	case t.Is(ck.CKA_ENCRYPT) && t.KeyType() == ck.CKK_RSA:
		return ck.Encrypt, ck.Mechanism{Type: p11.CKM_RSA_PKCS}
	case t.Is(ck.CKA_ENCRYPT):
		return ck.Encrypt, ck.Mechanism{Type: p11.CKM_AES_CBC_PAD, Value: iv}
	}
	return 0, m
}

// fill stores objects in the token of a session, and returns the result of each key's oldUse.
func (s session) fill(o objects) map[string][]byte {
	results := map[string][]byte{}
	for name, t := range o {
		var pairs []any
		for a, value := range t {
			if pairs = append(pairs, int(a), value); a.Kind() == ck.KindNumber {
				pairs[len(pairs)-1] = uint(t.Number(a))
			}
		}
		handle := must(s.create(pairs...))
		if f, m := oldUse(t); f == ck.Sign {
			results[name] = must(s.sign(with(uint(m.Type), nil), handle, message))
		} else if f == ck.Encrypt {
			results[name] = must(s.encrypt(with(uint(m.Type), m.Value), handle, message))
		}
	}
	return results
}

// remote calls a cluster without the module, which serves only one cluster in a process.
type remote struct{ caller *moduleclient.Caller }

func remoteOf(c *harness.Cluster) remote { return remote{c.GREP11(c.Operational()[0])} }

func ask[Out any](r remote, method string, in any) *Out {
	out := new(Out)
	return must(out, r.caller.Call(method, in, out))
}

func (r remote) operate(f ck.Function, m ck.Mechanism, key, data, signature []byte) []byte {
	return must(r.caller.Operate(&wire.Operation{Function: uint64(f), Mech: wire.MechanismOf(m), Key: key, Data: data, Signature: signature})).Output
}

func newID() []byte { return must(uuid.New().MarshalBinary()) }

func (r remote) login(label string) *wire.Session {
	all := ask[wire.TokenList](r, moduleclient.Tokens+"ListTokens", &wire.Empty{}).Tokens
	token := all[slices.IndexFunc(all, func(t *wire.Token) bool { return t.Label == label })]
	return ask[wire.Session](r, moduleclient.Tokens+"Login", &wire.PINRequest{Session: &wire.Session{Token: token.ID}, User: p11.CKU_USER, PIN: []byte(userPIN), RequestID: newID()})
}

// list returns all objects of a token, and their ids. No name may occur twice.
func (r remote) list(e *env, in *wire.Session) (objects, map[string][]byte) {
	found, ids, request := objects{}, map[string][]byte{}, &wire.FindObjectsRequest{Session: in}
	for more := true; more; {
		page := ask[wire.ObjectList](r, moduleclient.Tokens+"FindObjects", request)
		for _, o := range page.Objects {
			t := wire.TemplateOf(o.Attributes)
			require.Nil(e, ids[nameOf(t)], "the token has %s twice", nameOf(t))
			found[nameOf(t)], ids[nameOf(t)], request.After = t, o.ID, o.ID
		}
		more = page.More
	}
	return found, ids
}
