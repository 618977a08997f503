package kmip_test

import (
	"bytes"
	"crypto/aes"
	"crypto/cipher"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
)

func TestEveryTypeComesBackAsItWasRegistered(t *testing.T) {
	f := newFixture(t)
	value := bytes.Repeat([]byte{1, 2, 3}, 43)
	block := func(format uint32, keyValue ttlv.Item, more ...ttlv.Item) ttlv.Item {
		return ttlv.Structure(ttlv.KeyBlock, append([]ttlv.Item{enum(ttlv.KeyFormatType, format), keyValue,
			enum(ttlv.CryptographicAlgorithm, 3), ttlv.Integer(ttlv.CryptographicLength, 256)}, more...)...)
	}
	raw := ttlv.Structure(ttlv.KeyValue, ttlv.Bytes(ttlv.KeyMaterial, value))
	transparent := func(fields ...ttlv.Item) ttlv.Item {
		return ttlv.Structure(ttlv.KeyValue, ttlv.Structure(ttlv.KeyMaterial, fields...))
	}
	objects := map[store.ObjectType][]ttlv.Item{
		store.TypeSymmetric: {
			ttlv.Structure(ttlv.SymmetricKey, block(2, raw)), ttlv.Structure(ttlv.SymmetricKey, block(7, transparent(ttlv.Bytes(ttlv.Key, value)))),
			ttlv.Structure(ttlv.SymmetricKey, block(1, ttlv.Bytes(ttlv.KeyValue, value), ttlv.Structure(ttlv.KeyWrappingData, kc.ID("other")))),
		},
		store.TypePrivate:     {ttlv.Structure(ttlv.PrivateKey, block(10, transparent(ttlv.BigInteger(ttlv.Modulus, new(big.Int).SetBytes(value)))))},
		store.TypePublic:      {ttlv.Structure(ttlv.PublicKey, block(5, raw))},
		store.TypeSecretData:  {ttlv.Structure(ttlv.SecretData, enum(ttlv.SecretDataType, 2), block(2, raw))},
		store.TypeCertificate: {ttlv.Structure(ttlv.Certificate, enum(ttlv.CertificateType, 1), ttlv.Bytes(ttlv.CertificateValue, value))},
		store.TypeOpaque:      {ttlv.Structure(ttlv.OpaqueObject, enum(ttlv.OpaqueDataType, 1<<31), ttlv.Bytes(ttlv.OpaqueDataValue, value))},
	}
	for kind, all := range objects {
		for _, object := range all {
			id := f.do(store.Register, ttlv.Enum(ttlv.ObjectType, kind), object).Field(ttlv.UniqueIdentifier)
			for range 2 { // the first Get stores the object again
				if got := f.do(store.Get, id); !got.Equal(ttlv.Structure(ttlv.ResponsePayload, ttlv.Enum(ttlv.ObjectType, kind), id, object)) {
					t.Errorf("got %v, want %v", got, object)
				}
			}
			if digest := sha256.Sum256(value); kind != store.TypePrivate && !bytes.Equal(f.attribute(id, "Digest").Field(ttlv.DigestValue).Value, digest[:]) {
				t.Errorf("the digest of a %v is wrong", kind)
			}
			view := f.cluster.View()
			if record := must(view.VaultRecord(idOf(id))); bytes.Contains(record.Body, value[:9]) {
				t.Errorf("the record of a %v has its value", kind)
			}
			view.Close()
		}
	}
	hidden := block(7, transparent(ttlv.Bytes(ttlv.Key, value), ttlv.Bytes(ttlv.Data, value)))
	f.fails(kc.InvalidField, "transparent key", store.Register, enum(ttlv.ObjectType, 2), ttlv.Structure(ttlv.SymmetricKey, hidden))
	f.fails(kc.InvalidField, "exactly one object", store.Register, enum(ttlv.ObjectType, 2), objects[store.TypeOpaque][0])
	f.fails(kc.FeatureNotSupported, "Object Type", store.Register, enum(ttlv.ObjectType, 5), ttlv.Structure(0x420089)) // Split Key
	f.fails(kc.InvalidField, "want 1 to 65536", store.Register, kc.NewSecret(make([]byte, 65537))...)
}

func TestTheLargestObjectCanStillBeRevokedAndDestroyed(t *testing.T) {
	f := newFixture(t)
	var attributes []ttlv.Item
	for i := range 125 {
		attributes = append(attributes, text(fmt.Sprintf("x-%03d", i), strings.Repeat("a", 192)))
	}
	id := f.do(store.Register, kc.NewSecret(make([]byte, 65536), attributes...)...).Field(ttlv.UniqueIdentifier)
	f.fails(kc.InvalidField, "at most 128", store.AddAttribute, id, text("x-more", "a"))
	f.fails(kc.InvalidField, "of 28672 bytes", store.ModifyAttribute, id, text("x-000", strings.Repeat("a", 1000)))
	f.do(store.Activate, id)
	f.do(store.Revoke, id, ttlv.Structure(ttlv.RevocationReason, enum(ttlv.RevocationReasonCode, 2), ttlv.Text(ttlv.RevocationMessage, strings.Repeat("a", 1024))))
	f.do(store.Destroy, id)
}

func TestStatesFollowFromDates(t *testing.T) {
	f := newFixture(t)
	id := f.create(date("Activation Date", time.Hour), date("Deactivation Date", 2*time.Hour))
	for hours, want := range []store.State{store.PreActive, store.Active, store.Deactivated} {
		f.clock.Store(int64(time.Duration(hours) * time.Hour))
		if got := f.state(id); got != want || !f.do(store.Locate, kc.Attribute("State", ttlv.Enum(0, want))).Has(ttlv.UniqueIdentifier) {
			t.Errorf("after %d hours the state is %v, or Locate does not find it as %v", hours, got, want)
		}
	}
	f.fails(kc.PermissionDenied, "has passed", store.ModifyAttribute, id, date("Deactivation Date", 9*time.Hour))
	f.fails(kc.PermissionDenied, "is Deactivated", store.Activate, id)

	active := f.createActive()
	f.clock.Store(0) // as on a node whose clock is behind
	f.fails(kc.PermissionDenied, "revoke it first", store.Destroy, active)
}

func TestAttributesKeepTheirIndexesAndRules(t *testing.T) {
	f := newFixture(t)
	id := f.create(kc.Name("a"), kc.Name("b"), text("Contact Information", "c"))
	f.do(store.DeleteAttribute, id, ttlv.Text(ttlv.AttributeName, "Name"))
	added := f.do(store.AddAttribute, id, kc.Name("c")).Field(ttlv.Attribute)
	if index := added.Field(ttlv.AttributeIndex).Int(); index != 2 || f.attribute(id, "Name").Field(ttlv.NameValue).Text() != "b" {
		t.Errorf("the new name has the index %d, or the wrong name was deleted", index)
	}
	f.fails(kc.ItemNotFound, "index 0", store.ModifyAttribute, id, kc.Name("d"))
	f.fails(0x0B, "already", store.AddAttribute, id, text("Contact Information", "d"))
	f.fails(kc.PermissionDenied, "cannot set", store.ModifyAttribute, id, kc.Attribute("State", enum(0, 2)))
	f.fails(kc.PermissionDenied, "cannot set", store.ModifyAttribute, id, kc.Attribute("Cryptographic Usage Mask", ttlv.Integer(0, -1)))
	f.fails(kc.PermissionDenied, "cannot delete", store.DeleteAttribute, id, ttlv.Text(ttlv.AttributeName, "Extractable"))
	f.fails(kc.InvalidField, "want Structure", store.AddAttribute, id, text("Name", "d"))
	f.fails(kc.InvalidField, "Usage Limits", store.Create, kc.NewAESKey(kc.Attribute("Usage Limits", ttlv.Structure(0)))...)

	if !f.attribute(id, "Fresh").Bool() || f.material(id) == nil || f.attribute(id, "Fresh").Bool() {
		t.Error("the first Get has not ended Fresh")
	}
	f.do(store.ModifyAttribute, id, kc.Attribute("Extractable", ttlv.Boolean(0, false)))
	f.fails(kc.PermissionDenied, "extractable again", store.ModifyAttribute, id, kc.Attribute("Extractable", ttlv.Boolean(0, true)))
	f.fails(0x17, "not extractable", store.Get, id)
}

func TestConcurrentChangesOfOneObjectAreAllKept(t *testing.T) {
	f := newFixture(t)
	id := f.create()
	var clients sync.WaitGroup
	for i := range 6 {
		own := f.reconnected()
		clients.Go(func() {
			if _, err := own.conn.Do(store.AddAttribute, id, text("x-writer", fmt.Sprint(i))); err != nil {
				t.Error(err)
			}
		})
	}
	clients.Wait()
	if got := f.do(store.GetAttributes, id, ttlv.Text(ttlv.AttributeName, "x-writer")).Fields(ttlv.Attribute); len(got) != 6 {
		t.Errorf("the object has %d of 6 attributes", len(got))
	}
}

func TestLocateFindsExactlyTheMatchingObjects(t *testing.T) {
	f := newFixture(t)
	number := func(name string, n int) ttlv.Item { return kc.Attribute(name, ttlv.Integer(0, n)) }
	var ids []string
	for i := range 13 {
		f.clock.Store(int64(time.Duration(i) * time.Hour))
		ids = append(ids, f.create(kc.Name(fmt.Sprint("key ", i)), number("x-two", i%2), number("x-three", i%3), number("Cryptographic Usage Mask", i)).Text())
	}
	f.do(store.Destroy, kc.ID(ids[12]))
	f.do(store.ModifyAttribute, kc.ID(ids[5]), kc.Name("renamed"))
	offset, limit := ttlv.Integer(ttlv.OffsetItems, 2), ttlv.Integer(ttlv.MaximumItems, 2)
	for _, c := range []struct {
		want   []int
		filter []ttlv.Item
	}{
		{[]int{11, 10, 9, 8, 7, 6, 5, 4, 3, 2, 1, 0}, nil},
		{[]int{6, 0}, []ttlv.Item{number("x-two", 0), number("x-three", 0)}},
		{[]int{7, 5}, []ttlv.Item{number("x-two", 1), offset, limit}},
		{[]int{3, 2}, []ttlv.Item{number("Cryptographic Usage Mask", 2), ttlv.Integer(ttlv.OffsetItems, 4)}},
		{[]int{4, 3}, []ttlv.Item{date("Initial Date", 270*time.Minute), date("Initial Date", 150*time.Minute)}},
		{[]int{3}, []ttlv.Item{ttlv.Structure(ttlv.TemplateAttribute, kc.Name("key 3"))}},
		{[]int{5}, []ttlv.Item{kc.Name("renamed"), ttlv.Integer(ttlv.StorageStatusMask, 1)}},
		{[]int{1}, []ttlv.Item{text("Unique Identifier", strings.ToUpper(ids[1]))}},
		{nil, []ttlv.Item{kc.Name("key 5")}},
		{nil, []ttlv.Item{kc.Name("key 12")}},
		{nil, []ttlv.Item{text("x-two", "0")}},
		{nil, []ttlv.Item{ttlv.Integer(ttlv.StorageStatusMask, 2)}},
	} {
		var got []int
		for _, id := range f.inVersion(0).do(store.Locate, c.filter...).Items {
			got = append(got, slices.Index(ids, id.Text()))
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("got the keys %v, want %v", got, c.want)
		}
	}
	f.fails(kc.InvalidMessage, "not supported there", store.Locate, ttlv.Structure(ttlv.Name))
}

func TestAESAgreesWithTheStandardLibrary(t *testing.T) {
	f := newFixture(t)
	id, message, additional := f.createActive(), []byte("thirty-two bytes of a plaintext."), ttlv.Bytes(ttlv.AuthenticatedEncryptionAdditionalData, []byte("a"))
	block, data := must(aes.NewCipher(f.material(id))), ttlv.Bytes(ttlv.Data, message)
	mode := func(n uint32, more ...ttlv.Item) ttlv.Item {
		return ttlv.Structure(ttlv.CryptographicParameters, append(more, enum(ttlv.BlockCipherMode, n))...)
	}
	for minor, size := range map[int]int{2: 48, 4: 32} { // before 1.4 the tag follows the data
		v := f.inVersion(minor)
		out := v.do(store.Encrypt, id, mode(9), data, additional)
		iv, sealed, tag := out.Field(ttlv.IVCounterNonce), out.Field(ttlv.Data), out.Field(ttlv.AuthenticatedEncryptionTag)
		want := must(cipher.NewGCM(block)).Seal(nil, iv.Value, message, additional.Value)
		if len(sealed.Value) != size || !bytes.Equal(slices.Concat(sealed.Value, tag.Value), want) || !v.do(store.Decrypt, id, mode(9), sealed, iv, tag, additional).Field(ttlv.Data).Equal(data) {
			t.Errorf("GCM in 1.%d gives %v", minor, out)
		}
		v.fails(0x0A, "was changed", store.Decrypt, id, mode(9), sealed, iv, tag)
	}
	out := f.do(store.Encrypt, id, mode(1, enum(ttlv.PaddingMethod, 3), ttlv.Boolean(ttlv.RandomIV, true)), data)
	opened := out.Field(ttlv.Data).Value
	if cipher.NewCBCDecrypter(block, out.Field(ttlv.IVCounterNonce).Value).CryptBlocks(opened, opened); !bytes.Equal(opened, slices.Concat(message, bytes.Repeat([]byte{16}, 16))) {
		t.Errorf("CBC gives %q", opened)
	}
	f.fails(0x0A, "tag must have", store.Encrypt, id, mode(9, ttlv.Integer(ttlv.TagLength, -1)), data)
	f.fails(kc.FeatureNotSupported, "IV Length is 128", store.Encrypt, id, mode(9, ttlv.Integer(ttlv.IVLength, 128)), data)
	f.fails(kc.FeatureNotSupported, "Initial Counter", store.Encrypt, id, mode(6, ttlv.Integer(ttlv.InitialCounterValue, 5)), data)
	f.fails(kc.InvalidField, "only GCM", store.Encrypt, id, mode(1), data, additional)
	f.fails(kc.FeatureNotSupported, "must name GCM", store.Encrypt, id, data)
	f.fails(kc.PermissionDenied, "is Pre-Active", store.Encrypt, f.create(), mode(9), data)
	f.fails(kc.PermissionDenied, "Usage Mask", store.Decrypt, f.create(date("Activation Date", 0), kc.Attribute("Cryptographic Usage Mask", ttlv.Integer(0, 4))), mode(2), data)
	f.do(store.Revoke, id, revocation(keyCompromise))
	f.fails(kc.PermissionDenied, "is Compromised", store.Encrypt, id, mode(2), data)
	f.do(store.Decrypt, id, mode(2), data)
}

func TestKeyPairsWorkInEachFormat(t *testing.T) {
	f := newFixture(t)
	pair := func(algorithm uint32, bits int) (private, public ttlv.Item) {
		made := f.do(store.CreateKeyPair, ttlv.Structure(ttlv.CommonTemplateAttribute, date("Activation Date", 0),
			kc.Attribute("Cryptographic Algorithm", enum(0, algorithm)), kc.Attribute("Cryptographic Length", ttlv.Integer(0, bits))))
		return made.Items[0].As(ttlv.UniqueIdentifier), made.Items[1].As(ttlv.UniqueIdentifier)
	}
	in := func(id ttlv.Item, format uint32) ttlv.Item {
		return f.do(store.Get, id, enum(ttlv.KeyFormatType, format))
	}
	private, public := pair(4, 2048)
	key := must(x509.ParsePKCS1PrivateKey(f.material(private)))
	modulus := in(public, 0x0B).Items[2].Field(ttlv.KeyBlock).Field(ttlv.KeyValue).Field(ttlv.KeyMaterial).Field(ttlv.Modulus)
	if !key.Equal(must(x509.ParsePKCS8PrivateKey(kc.Material(in(private, 4))))) || !key.PublicKey.Equal(must(x509.ParsePKIXPublicKey(kc.Material(in(public, 5))))) ||
		new(big.Int).SetBytes(modulus.Value).Cmp(key.N) != 0 {
		t.Error("the formats have different keys")
	}
	f.fails(0x10, "cannot be converted", store.Get, private, enum(ttlv.KeyFormatType, 5))

	oaep, data := ttlv.Structure(ttlv.CryptographicParameters, enum(ttlv.PaddingMethod, 2), enum(ttlv.HashingAlgorithm, 6)), ttlv.Bytes(ttlv.Data, []byte("a key"))
	theirs := ttlv.Bytes(ttlv.Data, must(rsa.EncryptOAEP(sha256.New(), rand.Reader, &key.PublicKey, data.Value, nil)))
	ours := f.do(store.Encrypt, public, oaep, data).Field(ttlv.Data).Value
	if !f.do(store.Decrypt, private, oaep, theirs).Field(ttlv.Data).Equal(data) || !bytes.Equal(must(rsa.DecryptOAEP(sha256.New(), nil, key, ours, nil)), data.Value) {
		t.Error("OAEP gives another plaintext")
	}

	private, public = pair(0x1A, 384)
	if onCurve := must(x509.ParseECPrivateKey(kc.Material(in(private, 6)))); onCurve.Params().BitSize != 384 || !onCurve.PublicKey.Equal(must(x509.ParsePKIXPublicKey(f.material(public)))) {
		t.Error("the keys on the curve are no pair")
	}
}
