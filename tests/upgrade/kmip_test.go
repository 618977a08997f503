package upgrade_test

import (
	"crypto/tls"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// kmipAdapter is what the clients of an adapter know.
type kmipAdapter struct {
	Name             string
	Certificate, Key string // of its client, in PEM
	Calls            []kmipCall
	Destroyed        string // id of a secret whose value is the message
}

// A kmipCall is an operation that changes nothing, with the answer that the release gave.
type kmipCall struct {
	Operation kmip.Operation
	Request   []byte // the payload, in TTLV
	Answer    []byte `json:",omitempty"`
	Reason    uint32 `json:",omitempty"` // of a rejection
}

// kmipSession is a connection of an adapter's client.
type kmipSession struct {
	*site
	kmipAdapter
	conn *kmipclient.Conn
}

func (s *site) dialKMIP(a kmipAdapter) *kmipSession {
	pair, err := tls.X509KeyPair([]byte(a.Certificate), []byte(a.Key))
	s.must(err)
	return &kmipSession{s, a, s.DialKMIP(1, kmipclient.Identity{Certificate: pair})}
}

// try returns the payload of the answer, or the reason of a rejection.
func (k *kmipSession) try(operation kmip.Operation, payload ...ttlv.Item) (answer ttlv.Item, reason uint32) {
	k.t.Helper()
	k.WaitFor("node 1 to serve KMIP", func() (bool, string) { // it loses its leader if the machine stalls
		var err error
		answer, err = k.conn.Do(operation, payload...)
		if failure, isRejected := errors.AsType[*kmipclient.Failure](err); isRejected {
			reason = failure.Reason
			return reason != kmipclient.GeneralFailure, failure.Message
		}
		k.must(err)
		reason = 0
		return true, ""
	})
	return answer, reason
}

func (k *kmipSession) do(operation kmip.Operation, payload ...ttlv.Item) ttlv.Item {
	k.t.Helper()
	answer, reason := k.try(operation, payload...)
	k.equal(fmt.Sprint("the reason why the node rejects ", operation.Action()), reason, 0)
	return answer
}

// add does an operation that makes an object, and returns the object's id.
func (k *kmipSession) add(operation kmip.Operation, payload ...ttlv.Item) ttlv.Item {
	k.t.Helper()
	return k.do(operation, payload...).Field(ttlv.UniqueIdentifier)
}

// recordKMIP saves an operation that must end with this reason; 0: it must succeed.
func (k *kmipSession) recordKMIP(want uint32, operation kmip.Operation, payload ...ttlv.Item) {
	k.t.Helper()
	answer, reason := k.try(operation, payload...)
	k.equal(fmt.Sprint("the reason why the node rejects ", operation.Action()), reason, want)
	c := kmipCall{Operation: operation, Request: ttlv.Structure(ttlv.RequestPayload, payload...).Encode(), Reason: reason}
	if reason == 0 {
		c.Answer = answer.Encode()
	}
	k.Calls = append(k.Calls, c)
}

// cbc returns the payload of Encrypt or Decrypt for AES-CBC with padding.
func cbc(key ttlv.Item, data []byte) []ttlv.Item {
	const modeCBC, pkcs5 uint32 = 1, 3
	parameters := ttlv.Structure(ttlv.CryptographicParameters, ttlv.Enum(ttlv.BlockCipherMode, modeCBC), ttlv.Enum(ttlv.PaddingMethod, pkcs5))
	return []ttlv.Item{key, parameters, ttlv.Bytes(ttlv.Data, data), ttlv.Bytes(ttlv.IVCounterNonce, []byte(iv))}
}

// writeKMIP makes an adapter with an object of each type and in each state. Its root key gets a
// second version in between.
func writeKMIP(s *site) {
	const rsa, ec, x509, compromised, superseded uint32 = 4, 0x1A, 1, 2, 5
	name := strings.ReplaceAll(strings.ToLower(s.kind), " ", "-")
	client := kmipclient.NewIdentity(name, time.Now().AddDate(100, 0, 0))
	s.createKey(name)
	s.run("kmip adapter create " + name + " --description frozen --root-key " + name)
	s.run("kmip client add database --adapter "+name+" --certificate", s.file(name+".pem", client.PEM))
	k := s.dialKMIP(kmipAdapter{Name: name, Certificate: client.PEM, Key: client.KeyPEM})

	group := kmipclient.Attribute("Object Group", ttlv.Text(0, "tablespaces"))
	active := k.add(kmip.Create, kmipclient.NewAESKey(kmipclient.Name("active"), group)...)
	k.do(kmip.Activate, active)
	k.do(kmip.AddAttribute, active, kmipclient.Attribute("x-tablespace", ttlv.Integer(0, 7)))
	all := []ttlv.Item{active, k.add(kmip.Register, kmipclient.NewSecret([]byte(material), kmipclient.Name("pre-active"))...)}
	for algorithm, bits := range map[uint32]int{rsa: 2048, ec: 256} {
		pair := k.do(kmip.CreateKeyPair, ttlv.Structure(ttlv.CommonTemplateAttribute,
			kmipclient.Attribute("Cryptographic Algorithm", ttlv.Enum(0, algorithm)), kmipclient.Attribute("Cryptographic Length", ttlv.Integer(0, bits))))
		all = append(all, pair.Items[0].As(ttlv.UniqueIdentifier), pair.Items[1].As(ttlv.UniqueIdentifier))
	}

	s.run("kms key rotate " + name)
	for kind, value := range map[kmip.ObjectType]ttlv.Item{
		kmip.TypeCertificate: ttlv.Structure(ttlv.Certificate, ttlv.Enum(ttlv.CertificateType, x509), ttlv.Bytes(ttlv.CertificateValue, client.Certificate.Certificate[0])),
		kmip.TypeOpaque:      ttlv.Structure(ttlv.OpaqueObject, ttlv.Enum(ttlv.OpaqueDataType, uint32(0x80000000)), ttlv.Bytes(ttlv.OpaqueDataValue, []byte(message))),
	} {
		all = append(all, k.add(kmip.Register, ttlv.Enum(ttlv.ObjectType, kind), ttlv.Structure(ttlv.TemplateAttribute), value))
	}
	for _, reason := range []uint32{compromised, superseded} {
		revoked := k.add(kmip.Create, kmipclient.NewAESKey(group)...)
		k.do(kmip.Activate, revoked)
		k.do(kmip.Revoke, revoked, ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, reason), ttlv.Text(ttlv.RevocationMessage, "frozen")))
		all = append(all, revoked)
	}
	destroyed := k.add(kmip.Register, kmipclient.NewSecret([]byte(message), kmipclient.Name("destroyed"))...)
	k.do(kmip.Destroy, destroyed)

	for _, id := range all {
		k.recordKMIP(0, kmip.Get, id)
		k.recordKMIP(0, kmip.GetAttributes, id)
	}
	k.recordKMIP(kmipclient.ItemNotFound, kmip.Get, destroyed)
	k.recordKMIP(0, kmip.GetAttributes, destroyed)
	k.recordKMIP(0, kmip.Locate)
	for _, by := range []ttlv.Item{kmipclient.Name("active"), kmipclient.Name("destroyed"), group, kmipclient.Attribute("x-tablespace", ttlv.Integer(0, 7))} {
		k.recordKMIP(0, kmip.Locate, by)
	}
	k.recordKMIP(0, kmip.Decrypt, cbc(active, k.do(kmip.Encrypt, cbc(active, []byte(message))...).Field(ttlv.Data).Value)...)
	k.recordKMIP(0, kmip.Encrypt, cbc(active, []byte(message))...)

	adapter := "/api/v2/kmip_adapters/" + name
	s.record(call{Request: "GET " + adapter, APIKey: s.apiKey("adapters", "--role KmipAdapterManager")})
	s.recordGet(adapter+"/certificates/database", adapter+"/kmip_objects?state=1,2,3,4,5,6&totalCount=true")
	s.record(call{Request: "DELETE " + keys + name + "?force=true", Status: http.StatusConflict})
	k.Destroyed = destroyed.Text()
	s.keep(k.kmipAdapter)
}

// useKMIP repeats the operations. Only Get Attributes may answer more than the release did.
func useKMIP(s *site) {
	k := s.dialKMIP(kept[kmipAdapter](s))
	for i, c := range k.Calls {
		what := fmt.Sprintf("call %d (%s)", i, c.Operation.Action())
		request, err := ttlv.Decode(c.Request)
		s.must(err)
		got, reason := k.try(c.Operation, request.Items...)
		if s.equal("the reason why the node rejects "+what, reason, c.Reason); reason != 0 {
			continue
		}
		want, err := ttlv.Decode(c.Answer)
		s.must(err)
		if c.Operation == kmip.GetAttributes {
			got.Items = slices.DeleteFunc(got.Items, func(item ttlv.Item) bool { return !slices.ContainsFunc(want.Items, item.Equal) })
		}
		s.equal("the answer to "+what, got, want)
	}
}

// changeKMIP undoes the release's Destroy, and adds an object beside those of the release.
func changeKMIP(s *site) {
	k := s.dialKMIP(kept[kmipAdapter](s))
	s.run("kmip object restore --adapter " + k.Name + " " + k.Destroyed)
	restored := k.do(kmip.Locate, kmipclient.Name("destroyed")).Field(ttlv.UniqueIdentifier)
	s.equal("the restored secret", string(kmipclient.Material(k.do(kmip.Get, restored))), message)
	added := k.add(kmip.Register, kmipclient.NewSecret([]byte(material), kmipclient.Name("active"))...)
	s.equal("the new secret", kmipclient.Material(k.do(kmip.Get, added)), []byte(material))
	s.equal("the number of objects with its name", len(k.do(kmip.Locate, kmipclient.Name("active")).Items), 2)
}
