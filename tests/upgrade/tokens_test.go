package upgrade_test

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/fips140"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"math/big"
	"os"
	"os/exec"
	"path/filepath"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/pkcs11/client"
	"tumbler/pkcs11/module"
)

const (
	userPIN    = "the user's PIN"
	officerPIN = "the officer's PIN"
	iv         = "sixteen bytes iv"
	secp256k1  = "\x06\x05\x2b\x81\x04\x00\x0a"
)

// Mechanisms of PKCS #11.
const (
	rsaKeyPairGen, sha256RSAPKCS = 0x0000, 0x0040
	ecKeyPairGen, ecdsaSHA256    = 0x1040, 0x1044
	edwardsKeyPairGen, edDSA     = 0x1055, 0x1057
	mlDSAKeyPairGen, mlDSA       = 0x001c, 0x001d
	aesKeyGen, aesCBCPad         = 0x1080, 0x1085
	des3KeyGen, des3CBCPad       = 0x0131, 0x0136
	genericKeyGen, sha256HMAC    = 0x0350, 0x0251
)

// createToken creates a token, API keys for it, and the configuration LABEL.yaml of the module.
func (s *site) createToken(label string) {
	s.run("pkcs11 token create "+label, "--so-pin-file", s.file("so.pin", officerPIN), "--pin-file", s.file("user.pin", userPIN))
	s.apiKey(label, "--role KeyOperator --only-token "+label)
	s.apiKey(label+"-so", "--role KeystoreOperator --only-token "+label)
	s.MustRun("pkcs11", "config", "--token", label, "--api-key-file", s.Path(label+".key"), "--so-api-key-file", s.Path(label+"-so.key"), "--out", s.Path(label+".yaml"))
}

// toolArguments returns the environment and the arguments with which pkcs11-tool logs in through
// the module of the release.
func (s *site) toolArguments(label, pin string) (env, args []string) {
	return []string{"TUMBLER_PKCS11_CONFIG=" + s.Path(label+".yaml")}, []string{"--module", filepath.Join(s.bin, "libtumbler-pkcs11.so"), "--login", "--pin", pin}
}

func writeToken(s *site) {
	s.createToken("web")
	tool := func(line string, more ...string) {
		env, login := s.toolArguments("web", userPIN)
		s.execute(env, "pkcs11-tool", append(login, words(line, more...)...)...)
	}
	input := s.file("message", message)
	tool("--keypairgen --key-type rsa:2048 --id 01 --label rsa")
	tool("--keypairgen --key-type EC:prime256v1 --id 02 --label ec")
	tool("--keygen --key-type AES:32 --private --sensitive --id 03 --label aes")
	tool("--type data --private --label private --write-object", input)
	tool("--type data --label public --write-object", input)
	tool("--type cert --id 04 --label certificate --write-object", s.Path("pki/ca.pem"))
	tool("--sign --id 01 --mechanism SHA256-RSA-PKCS --input-file", input, "--output-file", s.Path("rsa.signature"))
	tool("--read-object --type pubkey --id 02 --output-file", s.Path("ec.der"))
	tool(fmt.Sprintf("--encrypt --id 03 --mechanism AES-CBC-PAD --iv %x --input-file", iv), input, "--output-file", s.Path("aes.ciphertext"))
	s.recordGet("/api/v2/pkcs11/tokens/web")
}

// inSession opens a session with the module of this source tree, and the release's configuration.
func (s *site) inSession(label string, f func(*module.Session)) {
	s.t.Helper()
	config, err := client.ReadConfig(s.Path(label + ".yaml"))
	s.must(err)
	s.equal("the configuration has a CA", config.CA != "", true)
	config.CA = s.ReadFile("pki/ca.pem") // it was renewed
	m, err := module.New(config, func(problem string) { s.t.Error(problem) })
	s.must(err)
	defer m.Close()
	slots, err := m.Slots(true)
	s.must(err)
	s.equal("the number of slots", len(slots), 1)
	handle, err := m.OpenSession(slots[0], true)
	s.must(err)
	s.must(m.InSession(handle, func(session *module.Session) error {
		f(session)
		return nil
	}))
}

// findObject returns the handle of the one object with this class and label.
func (s *site) findObject(session *module.Session, class ck.Class, label string) uint64 {
	s.must(session.FindInit(ck.Template{ck.CKA_CLASS: ck.Number(class), ck.CKA_LABEL: []byte(label)}))
	found, err := session.Find(2)
	s.must(err)
	s.must(session.FindFinal())
	s.equal("the number of objects with the label "+label, len(found), 1)
	return found[0]
}

func useToken(s *site) {
	s.inSession("web", func(session *module.Session) {
		find := func(class ck.Class, label string) uint64 { return s.findObject(session, class, label) }
		process := func(f ck.Function, m ck.Mechanism, key uint64, input string) []byte {
			out := module.Buffer{Room: make([]byte, 1024)}
			s.must(session.Init(f, m, key))
			s.must(session.Process(f, module.Part{Data: []byte(input), Output: &out}))
			return out.Room[:out.Size]
		}
		value := func(class ck.Class, label string) []byte {
			attributes, err := session.Attributes(find(class, label), true)
			s.must(err)
			return attributes[ck.CKA_VALUE]
		}
		s.must(session.Login(ck.SecurityOfficer, []byte(officerPIN)))
		s.must(session.Logout())
		s.equal("the public data", string(value(ck.CKO_DATA, "public")), message)
		_, err := x509.ParseCertificate(value(ck.CKO_CERTIFICATE, "certificate"))
		s.must(err)

		s.must(session.Login(ck.NormalUser, []byte(userPIN)))
		s.equal("the private data", string(value(ck.CKO_DATA, "private")), message)
		plain := process(ck.Decrypt, ck.Mechanism{Type: aesCBCPad, Value: []byte(iv)}, find(ck.CKO_SECRET_KEY, "aes"), s.ReadFile("aes.ciphertext"))
		s.equal("the plaintext", string(plain), message)
		s.equal("the signature of RSA", process(ck.Sign, ck.Mechanism{Type: sha256RSAPKCS}, find(ck.CKO_PRIVATE_KEY, "rsa"), message), []byte(s.ReadFile("rsa.signature")))

		public, err := x509.ParsePKIXPublicKey([]byte(s.ReadFile("ec.der")))
		s.must(err)
		signature, hash := process(ck.Sign, ck.Mechanism{Type: ecdsaSHA256}, find(ck.CKO_PRIVATE_KEY, "ec"), message), sha256.Sum256([]byte(message))
		valid := ecdsa.Verify(public.(*ecdsa.PublicKey), hash[:], new(big.Int).SetBytes(signature[:32]), new(big.Int).SetBytes(signature[32:]))
		s.equal("the signature of ECDSA is valid", valid, true)
	})
}

func writeLockedPIN(s *site) {
	s.createToken("locked")
	env, login := s.toolArguments("locked", "a wrong PIN")
	for range 10 {
		command := exec.CommandContext(s.t.Context(), "pkcs11-tool", append(login, "--list-objects")...)
		command.Env = append(os.Environ(), env...)
		s.equal("the login fails", command.Run() != nil, true)
	}
	s.recordGet("/api/v2/pkcs11/tokens/locked")
}

func unlockPIN(s *site) {
	s.inSession("locked", func(session *module.Session) {
		s.equal("the login with a locked PIN", ck.CodeOf(session.Login(ck.NormalUser, []byte(userPIN))), ck.CKR_PIN_LOCKED)
		s.run("pkcs11 token unlock locked")
		s.must(session.Login(ck.NormalUser, []byte(userPIN)))
	})
}

// A heldKey is a held blob of GREP11, with what the release computed from the message.
type heldKey struct {
	Function  ck.Function // Encrypt or Sign
	Mechanism uint64
	IV        []byte `json:",omitempty"`
	Key       []byte
	Public    []byte `json:",omitempty"`
	Output    []byte
	State     []byte `json:",omitempty"` // of the same operation, before the last part of the message
}

func (k heldKey) operation(f ck.Function, key []byte, data string) *wire.Operation {
	return &wire.Operation{Function: uint64(f), Mech: wire.MechanismOf(ck.Mechanism{Type: k.Mechanism, Value: k.IV}), Key: key, Data: []byte(data)}
}

func (s *site) operate(caller *client.Caller, o *wire.Operation) *wire.Result {
	s.t.Helper()
	result, err := caller.Operate(o)
	s.must(err)
	return result
}

// heldKeys generates a key of each family under the current master key.
func (s *site) heldKeys(caller *client.Caller) (all []heldKey) {
	curve := func(oid string) ck.Template { return ck.Template{ck.CKA_EC_PARAMS: []byte(oid)} }
	for _, k := range []struct {
		generate uint64
		template ck.Template
		heldKey
	}{
		{aesKeyGen, ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}, heldKey{Function: ck.Encrypt, Mechanism: aesCBCPad, IV: []byte(iv)}},
		{des3KeyGen, nil, heldKey{Function: ck.Encrypt, Mechanism: des3CBCPad, IV: []byte(iv[:8])}},
		{genericKeyGen, ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)}, heldKey{Function: ck.Sign, Mechanism: sha256HMAC}},
		{rsaKeyPairGen, ck.Template{ck.CKA_MODULUS_BITS: ck.Number(2048)}, heldKey{Function: ck.Sign, Mechanism: sha256RSAPKCS}},
		{ecKeyPairGen, curve("\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07"), heldKey{Function: ck.Sign, Mechanism: ecdsaSHA256}}, // P-256
		{ecKeyPairGen, curve(secp256k1), heldKey{Function: ck.Sign, Mechanism: ecdsaSHA256}},
		{edwardsKeyPairGen, curve("\x06\x03\x2b\x65\x70"), heldKey{Function: ck.Sign, Mechanism: edDSA}}, // Ed25519
		{mlDSAKeyPairGen, ck.Template{ck.CKA_PARAMETER_SET: ck.Number(1)}, heldKey{Function: ck.Sign, Mechanism: mlDSA}},
	} {
		mechanism, template := &wire.Mechanism{Mechanism: k.generate}, wire.AttributesOf(k.template)
		if k.Function == ck.Encrypt || k.Mechanism == sha256HMAC {
			var made wire.GenerateKeyResponse
			s.must(caller.Call(client.Crypto+"GenerateKey", &wire.GenerateKeyRequest{Mech: mechanism, Template: template}, &made))
			k.Key = made.KeyBytes
		} else {
			var made wire.GenerateKeyPairResponse
			s.must(caller.Call(client.Crypto+"GenerateKeyPair", &wire.GenerateKeyPairRequest{Mech: mechanism, PubKeyTemplate: template}, &made))
			k.Key, k.Public = made.PrivKeyBytes, made.PubKeyBytes
		}
		k.Output = s.operate(caller, k.operation(k.Function, k.Key, message)).Output
		first := k.operation(k.Function, k.Key, message[:firstPart])
		first.More = true
		k.State = s.operate(caller, first).State
		all = append(all, k.heldKey)
	}
	return all
}

// firstPart is shorter than a block, so a cipher has no output for it.
const firstPart = 5

func writeHeldBlobs(s *site) { s.keep(s.heldKeys(s.GREP11(1))) }

// useHeldBlobs computes each output again, with the key and with the state of the operation.
func useHeldBlobs(s *site) {
	caller := s.GREP11(1)
	for _, k := range kept[[]heldKey](s) {
		if fips140.Enforced() && (k.Mechanism == des3CBCPad || k.Mechanism == mlDSA || bytes.Contains(k.Public, []byte(secp256k1))) {
			continue // strict mode refuses these algorithms
		}
		rest := k.operation(k.Function, nil, message[firstPart:])
		rest.State = k.State
		for _, output := range [][]byte{k.Output, s.operate(caller, k.operation(k.Function, k.Key, message)).Output, s.operate(caller, rest).Output} {
			if k.Public == nil {
				s.equal(fmt.Sprintf("the output of mechanism %#x", k.Mechanism), output, k.Output)
				continue
			}
			verify := k.operation(ck.Verify, k.Public, message)
			verify.Signature = output
			s.operate(caller, verify)
		}
	}
}

// rewrappedKeys returns keys that a program has moved to the new master key of an open rotation.
func (s *site) rewrappedKeys() []heldKey {
	caller := s.GREP11(1)
	all := s.heldKeys(caller)[:1]
	var moved wire.RewrapKeyBlobResponse
	s.must(caller.Call(client.Crypto+"RewrapKeyBlob", &wire.RewrapKeyBlobRequest{WrappedKeyBytes: all[0].Key}, &moved))
	all[0].Key = moved.RewrappedKeyBytes
	return all
}
