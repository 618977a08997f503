package grep11_test

import (
	"bytes"
	"crypto/x509"
	"net"
	"os"
	"path"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

// application logs a module in to a new token, and returns a function that works in its session.
// Each call of the module goes to relay, whose argument send passes it on to the server.
func (f fixture) application(label string, relay func(method string, send func() error) error) func(func(*module.Session) error) {
	f.newToken(label)
	files := f.ca.Issue("tumbler://node/2", x509.ExtKeyUsageServerAuth)
	identity, err := credentials.NewServerTLSFromFile(files.Cert, files.Key)
	port, failed := net.Listen("tcp", "127.0.0.1:0")
	f.check(err, failed)
	proxy := grpc.NewServer(grpc.Creds(identity), grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		var in, out wire.Empty // they keep the fields that they do not know
		method, _ := grpc.MethodFromServerStream(stream)
		headers, _ := metadata.FromIncomingContext(stream.Context())
		err := stream.RecvMsg(&in)
		if err == nil {
			err = relay(path.Base(method), func() error {
				return f.conn.Invoke(metadata.NewOutgoingContext(stream.Context(), headers), method, &in, &out)
			})
		}
		if err != nil {
			return err
		}
		return stream.SendMsg(&out)
	}))
	go func() { _ = proxy.Serve(port) }()
	f.t.Cleanup(proxy.Stop)
	ca, err := os.ReadFile(files.CA)
	m, failed := module.New(client.Config{Nodes: []string{port.Addr().String()}, CA: string(ca), APIKey: client.APIKey{Secret: f.apiKey}, Tokens: []string{label}, Timeout: time.Minute}, func(string) {})
	f.check(err, failed)
	f.t.Cleanup(m.Close)
	slots, err := m.Slots(true)
	f.check(err)
	session, err := m.OpenSession(slots[0], true)
	f.check(err, m.InSession(session, func(s *module.Session) error { return s.Login(ck.NormalUser, pin) }))
	return func(do func(*module.Session) error) {
		f.t.Helper()
		f.check(m.InSession(session, do))
	}
}

func TestTheModuleGetsBlobsOfTokenKeysOnlyFromOlderNodes(t *testing.T) {
	f := newFixture(t)
	var calls atomic.Int64
	for name, relay := range map[string]func(string, func() error) error{
		"each first answer is lost": func(method string, send func() error) error {
			if slices.Contains([]string{"GenerateKeyPair", "DeriveKey", "CreateObjects"}, method) {
				t.Errorf("the module has called %s", method)
			}
			if err := send(); method != "CreateKeys" || calls.Add(1)%2 == 0 {
				return err
			}
			return status.Error(codes.Unavailable, "lost")
		},
		"an older node": func(method string, send func() error) error {
			if method == "CreateKeys" || method == "ReadObject" {
				return status.Error(codes.Unimplemented, "unknown method")
			}
			return send()
		},
	} {
		f.application(name, relay)(func(s *module.Session) error {
			pair, err := s.GenerateKeyPair(named("CKM_ML_KEM_KEY_PAIR_GEN").Cryptoki(), ck.Template{ck.CKA_PARAMETER_SET: ck.Number(2)}, ck.Template{ck.CKA_TOKEN: yes})
			f.check(err)
			kem, secrets := named("CKM_ML_KEM").Cryptoki(), [][]byte{}
			kem.Value = make([]byte, 1088)
			for _, key := range pair {
				key, kem.Value, err = s.DeriveKey(kem, key, ck.Template{ck.CKA_TOKEN: yes, ck.CKA_EXTRACTABLE: yes, ck.CKA_SENSITIVE: no})
				f.check(err, s.Refresh(key, ck.CKA_LABEL))
				attributes, err := s.Attributes(key, true)
				f.check(err)
				secrets = append(secrets, attributes[ck.CKA_VALUE])
			}
			f.check(s.FindInit(ck.Template{ck.CKA_TOKEN: yes}))
			found, err := s.Find(9)
			if len(found) != 3 || len(secrets[0]) == 0 || !bytes.Equal(secrets[0], secrets[1]) {
				t.Errorf("%s: the token has %d objects, and the secrets are %x", name, len(found), secrets)
			}
			return err
		})
	}
}

var p256 = ck.Template{ck.CKA_EC_PARAMS: []byte("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07")}

func TestTheModuleImportsPublicKeysAgain(t *testing.T) {
	f := newFixture(t)
	inSession := f.application("first", func(_ string, send func() error) error { return send() })
	pairs := map[string][]uint64{}
	for signer, kind := range map[string]struct {
		generator string
		public    ck.Template
	}{
		"CKM_ECDSA_SHA256":    {"CKM_EC_KEY_PAIR_GEN", p256},
		"CKM_EDDSA":           {"CKM_EC_EDWARDS_KEY_PAIR_GEN", ck.Template{ck.CKA_EC_PARAMS: []byte("\x06\x03\x2b\x65\x70")}},
		"CKM_SHA256_RSA_PKCS": {"CKM_RSA_PKCS_KEY_PAIR_GEN", ck.Template{ck.CKA_MODULUS_BITS: ck.Number(1024)}},
		"CKM_ML_DSA":          {"CKM_ML_DSA_KEY_PAIR_GEN", ck.Template{ck.CKA_PARAMETER_SET: ck.Number(2)}},
	} {
		inSession(func(s *module.Session) (err error) {
			pairs[signer], err = s.GenerateKeyPair(named(kind.generator).Cryptoki(), kind.public, ck.Template{ck.CKA_TOKEN: yes})
			return err
		})
	}
	f.cluster.Submit(order.Rotate, func(o *order.Order) { o.Policy = order.Restricted })
	f.cluster.AdvanceTo(fsm.StateComplete)
	for signer, pair := range pairs {
		m, signature := named(signer).Cryptoki(), &module.Buffer{Room: make([]byte, 4096)}
		inSession(func(s *module.Session) error {
			f.check(s.Init(ck.Sign, m, pair[1]), s.Init(ck.Verify, m, pair[0]))
			return s.Process(ck.Sign, module.Part{Data: block, Output: signature})
		})
		inSession(func(s *module.Session) error {
			return s.Process(ck.Verify, module.Part{Data: block, Signature: signature.Room[:signature.Size]})
		})
	}
}
