package transitkey_test

import (
	"bytes"
	"crypto"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"

	"golang.org/x/crypto/chacha20poly1305"

	"tumbler/internal/format/transitkey"
)

// A sample has the backup of a key that Vault 2.0.1 has made, and what the key has returned there
// for the data "attack at dawn" with the context "tenant".
type sample struct {
	Backup                      []byte
	Ciphertext, Signature, HMAC string
}

var data, context = []byte("attack at dawn"), []byte("tenant")

func samples(t testing.TB) (byName map[string]sample) {
	text, err := os.ReadFile("testdata/from-vault.json")
	if err == nil {
		err = json.Unmarshal(text, &byName)
	}
	if err != nil {
		t.Fatal(err)
	}
	return byName
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func bytesOf(text string) []byte {
	return must(base64.StdEncoding.DecodeString(text[strings.LastIndexByte(text, ':')+1:]))
}

func TestKeysOfVaultDoTheSameHere(t *testing.T) {
	for name, s := range samples(t) {
		t.Run(name, func(t *testing.T) {
			b := must(transitkey.DecodeBackup(s.Backup, 10))
			b = must(transitkey.DecodeBackup(must(b.Encode()), 10))
			key := must(transitkey.Decode(must(transitkey.Import(b.Spec, b.Versions[0].Parts))))
			do := func(operation transitkey.Operation, data, signature []byte) transitkey.Result {
				return must(key.Do(&transitkey.Request{Operation: operation, Data: data, Context: context, Signature: signature, Options: transitkey.Options{Hash: crypto.SHA256}}))
			}
			if !bytes.Equal(do(transitkey.MAC, data, nil).Data, bytesOf(s.HMAC)) {
				t.Error("the HMAC is another one")
			}
			if b.Type.Encrypts() {
				own := do(transitkey.Encrypt, data, nil).Data
				if !bytes.Equal(do(transitkey.Decrypt, bytesOf(s.Ciphertext), nil).Data, data) || !bytes.Equal(do(transitkey.Decrypt, own, nil).Data, data) {
					t.Error("a ciphertext has another plaintext")
				}
				if bytes.Equal(own, bytesOf(s.Ciphertext)) != b.Convergent {
					t.Error("only convergent encryption may repeat a ciphertext, and it must")
				}
			}
			if b.Type.Signs() {
				for _, signature := range [][]byte{bytesOf(s.Signature), do(transitkey.Sign, data, nil).Data} {
					if !do(transitkey.Verify, data, signature).Valid || do(transitkey.Verify, context, signature).Valid {
						t.Error("a signature must be valid for its data, and for no other")
					}
				}
			}
		})
	}
}

func TestOnlyTheMaterialSaysThatAKeyIsExportable(t *testing.T) {
	for _, isExportable := range []bool{false, true} {
		spec := transitkey.Spec{Type: transitkey.AES256, Exportable: isExportable}
		key := must(transitkey.Decode(must(transitkey.Generate(spec, func(b []byte) { rand.Read(b) }))))
		if out, err := key.Do(&transitkey.Request{Operation: transitkey.Export}); (err == nil) != isExportable || (out.Secret != nil) != isExportable {
			t.Errorf("exportable is %t, and the error is %v", isExportable, err)
		}
	}
}

// useInEveryWay fails if an operation has an error that does not blame the request.
func useInEveryWay(t *testing.T, material, input []byte) {
	key, err := transitkey.Decode(material)
	for operation := transitkey.Encrypt; err == nil && operation <= transitkey.Export; operation++ {
		options := transitkey.Options{Hash: crypto.SHA256, Prehashed: len(input)%2 == 1, PKCS1: len(input)%3 == 1, Plain: len(input)%5 == 1, Salt: len(input) % 7}
		_, failed := key.Do(&transitkey.Request{Operation: operation, Data: input, Context: context, Signature: input, Options: options})
		if _, isRefusal := errors.AsType[transitkey.Refusal](failed); failed != nil && !isRefusal && !errors.Is(failed, transitkey.ErrNotAuthentic) {
			t.Errorf("operation %d: %v", operation, failed)
		}
	}
}

func FuzzMaterial(f *testing.F) {
	for _, s := range samples(f) {
		b := must(transitkey.DecodeBackup(s.Backup, 10))
		f.Add(must(transitkey.Import(b.Spec, b.Versions[0].Parts)), bytesOf(s.Ciphertext+s.Signature))
	}
	f.Fuzz(func(t *testing.T, material, input []byte) {
		useInEveryWay(t, material, input)
		_, _ = transitkey.DecodeSigningKey(material)
	})
}

func FuzzBackup(f *testing.F) {
	for _, s := range samples(f) {
		f.Add(s.Backup)
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		b, err := transitkey.DecodeBackup(text, 10)
		if _, isRefusal := errors.AsType[transitkey.Refusal](err); isRefusal {
			return
		}
		if err != nil || len(b.Versions) == 0 || len(b.Versions) > 10 {
			t.Fatalf("the backup is read as %v: %v", b, err)
		}
		for _, v := range b.Versions {
			if material, err := transitkey.Import(b.Spec, v.Parts); err == nil {
				useInEveryWay(t, material, data)
			}
		}
	})
}

func TestABackupCannotTakeMuchMoreMemoryThanItsText(t *testing.T) {
	for _, list := range []string{`{}` + strings.Repeat(`,{}`, 1000), `{"rsa_key":{"Primes":[1` + strings.Repeat(`,1`, 10000) + `]}}`} {
		if _, err := transitkey.DecodeBackup([]byte(`{"policy":{},"archived_keys":{"keys":[`+list+`]}}`), 10); err == nil || !strings.Contains(err.Error(), "trim it") {
			t.Errorf("%.20s: %v", list, err)
		}
	}
}

func TestAPublicKeyAloneIsUsable(t *testing.T) {
	for _, s := range samples(t) {
		b := must(transitkey.DecodeBackup(s.Backup, 10))
		key := must(transitkey.Decode(must(transitkey.Import(b.Spec, b.Versions[0].Parts))))
		public, _ := key.Do(&transitkey.Request{Operation: transitkey.PublicKey})
		material, err := transitkey.Import(b.Spec, transitkey.Parts{Public: public.Public})
		if (err == nil) != (b.Type.Signs() && !b.Derived) {
			t.Errorf("%+v: %v", b.Spec, err)
		}
		useInEveryWay(t, material, data)
	}
}

func TestABackupOfOpenBaoHasItsOwnNumbersOfTypes(t *testing.T) {
	secret := bytes.Repeat([]byte{7}, 32)
	for fields, want := range map[string]string{`"type":10,"key_size":32`: "hmac", `"type":11,"key_size":32`: "hmac", `"type":11`: "xchacha20-poly1305"} {
		b := must(transitkey.DecodeBackup([]byte(`{"policy":{`+fields+`,"latest_version":1,"keys":{"1":{"key":"`+base64.StdEncoding.EncodeToString(secret)+`"}}}}`), 10))
		if b = must(transitkey.DecodeBackup(must(b.Encode()), 10)); b.Type.String() != want {
			t.Errorf("%s is read as %v", fields, b.Type)
		}
	}
	key := must(transitkey.Decode(must(transitkey.Import(transitkey.Spec{Type: transitkey.XChaCha20}, transitkey.Parts{Secret: secret}))))
	nonce := make([]byte, chacha20poly1305.NonceSizeX)
	ciphertext := must(chacha20poly1305.NewX(secret)).Seal(nonce, nonce, data, nil)
	if !bytes.Equal(must(key.Do(&transitkey.Request{Operation: transitkey.Decrypt, Data: ciphertext})).Data, data) {
		t.Error("a ciphertext has another plaintext")
	}
}
