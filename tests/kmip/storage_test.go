package kmip_test

import (
	"crypto/rsa"
	"crypto/x509"
	"encoding/hex"
	"math/big"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// useGemalto makes the requests those of the programs with gemalto/kmip-go. For each operation they
// connect, offer 1.4, and demand that one version.
func (r *replay) useGemalto() {
	r.itemIDSize, r.connectsAnew = 16, true
	r.onConnect = func() {
		only := kmip.Version(4)
		check.Equal(list(only), must(kmipclient.Result(r.exchange(kmipclient.Item(kmip.DiscoverVersions, only))[0])).Items)
	}
}

// replayCephCSI encrypts a passphrase with a key that somebody else has made. With
// USE_CRYPTO_RPC=false it gets the key.
func replayCephCSI(r *replay) func() {
	id := r.create(isAES, has256Bits)
	r.change(kmip.Activate, id)
	r.useGemalto()
	key, passphrase, iv := r.getKey(id), ttlv.Bytes(ttlv.Data, random(28)), ttlv.Bytes(ttlv.IVCounterNonce, random(16))
	encrypted := fields(r.do(kmip.Encrypt, id, cbc(), passphrase, iv), ttlv.UniqueIdentifier, ttlv.Data)[1]
	return func() {
		check.Equal(list(id, passphrase), r.do(kmip.Decrypt, id, cbc(), encrypted, iv).Items)
		check.Equal(key, r.get(id))
	}
}

// replayRook registers 128 bytes as a key of 256 bits.
func replayRook(r *replay) func() { return r.keepWithGemalto(aesKey(formatOpaque, random(128))) }

func replayNooBaa(r *replay) func() { return r.keepWithGemalto(aesKey(formatRaw, random(32))) }

// keepWithGemalto registers a key twice, activates neither, and destroys one.
func (r *replay) keepWithGemalto(key ttlv.Item) func() {
	r.useGemalto()
	r.change(kmip.Destroy, r.register(key, number(usageMask, usageExport)))
	id := r.register(key, number(usageMask, usageExport))
	return func() { check.Equal(key, r.get(id)) }
}

// replayVSphere asks for an attribute before it exists, and adds three in one batch.
func replayVSphere(r *replay) func() {
	r.minor = 1
	check.Contains(r.do(kmip.DiscoverVersions).Items, kmip.Version(1))
	r.itemIDSize = 8
	check.NotEmpty(r.batch(query(3))[0].Field(ttlv.VendorIdentification).Text())
	id := r.create(isAES, encrypts, has256Bits)
	added := list(text("x-Product_Version", "7.0.3"), text("x-Vendor", "VMware, Inc."), text("x-Product", "VMware vSphere"))
	r.change(kmip.GetAttributes, id, namesOf(added[0])...)
	var items []ttlv.Item
	for _, a := range added {
		items = append(items, kmipclient.Item(kmip.AddAttribute, id, a))
	}
	for i, payload := range r.batch(items...) {
		check.Equal(list(id, added[i]), payload.Items)
	}
	key := r.getKey(id)
	r.change(kmip.Activate, id)
	return func() {
		r.has(id, added...)
		check.Equal(key, r.get(id))
	}
}

// replaySynology registers a secret under a long name, and then gives it that of the volume.
func replaySynology(r *replay) func() {
	r.minor, r.connectsAnew = 2, true
	volume, secret := kmipclient.Name(r.unique), secretData(typePassword, random(72))
	check.Contains(r.batch(query(1, 2, 3, 4, 5, 6))[0].Items, ttlv.Enum(ttlv.Operation, kmip.ModifyAttribute))
	r.finds(list(volume))
	id := r.register(secret, number(usageMask, usageVerify), text("Operation Policy Name", "default"), kmipclient.Name(hex.EncodeToString(random(64))))
	check.Equal(list(id, volume), r.do(kmip.ModifyAttribute, id, volume).Items)
	r.change(kmip.Activate, id)
	return func() {
		r.finds(list(volume), id)
		check.Subset(r.do(kmip.GetAttributeList, id).Items, namesOf(volume, isActive))
		r.has(id, isActive, enum("Object Type", kmip.TypeSecretData))
		check.Equal(secret, r.get(id))
	}
}

// replayVeeam reads both halves of an RSA key, and fails if a Key Value has attributes. It names a
// format, but no report says which, so the replay asks for each.
func replayVeeam(r *replay) func() {
	const pkcs1, pkcs8, spki, transparentPrivate, transparentPublic uint32 = 3, 4, 5, 0x0A, 0x0B
	name := kmipclient.Name(r.unique)
	r.finds(list(name))
	private, public := r.createPair(name)
	r.change(kmip.Activate, private)
	r.change(kmip.Activate, public)
	get := func(id ttlv.Item, format uint32) ttlv.Item {
		asked := ttlv.Enum(ttlv.KeyFormatType, format)
		object := r.get(id, asked)
		check.Equal(asked, fields(object.Items[0], ttlv.KeyFormatType, ttlv.KeyValue, ttlv.CryptographicAlgorithm, ttlv.CryptographicLength)[0])
		return materialOf(object)
	}
	modulusOf := func(key ttlv.Item) *big.Int { return new(big.Int).SetBytes(key.Field(ttlv.Modulus).Value) }
	want := must(x509.ParsePKCS1PublicKey(get(public, pkcs1).Value)).N
	return func() {
		r.finds(list(name), private, public)
		for _, got := range []*big.Int{
			must(x509.ParsePKIXPublicKey(get(public, spki).Value)).(*rsa.PublicKey).N, modulusOf(get(public, transparentPublic)),
			must(x509.ParsePKCS1PrivateKey(get(private, pkcs1).Value)).N, modulusOf(get(private, transparentPrivate)),
			must(x509.ParsePKCS8PrivateKey(get(private, pkcs8).Value)).(*rsa.PrivateKey).N,
		} {
			check.Zero(want.Cmp(got))
		}
	}
}

// replayNetApp describes its key with many texts, and finds it by some of them.
func replayNetApp(r *replay) func() {
	var described []ttlv.Item
	for _, name := range []string{
		"KeyId", "ClusterId", "ClusterName", "NodeId", "NodeName", "VserverId", "VserverUuid", "VolumeId", "Tag", "Product", "Version",
		"KeyUsage", "KeyType", "PartnerClusterId", "PartnerNodeID", "PartnerNodeName",
	} {
		described = append(described, text("x-NETAPP-"+name, name+r.unique))
	}
	key := aesKey(formatRaw, random(32))
	id := r.register(key, list(encrypts, described...)...)
	return func() {
		r.finds(described[:2], id)
		r.has(id, described...)
		check.Equal(key, r.get(id))
	}
}

// replayStorageArray finds and reads its key in one batch, which passes the id on. It asks for the
// format Opaque.
func replayStorageArray(r *replay) func() {
	r.minor, r.itemIDSize, r.options = 0, 8, list(ttlv.Boolean(ttlv.BatchOrderOption, true))
	resource, system, generation := text("x-ResourceID", r.unique), text("x-SystemID", "4711"), number("x-Generation", 2)
	secret := secretData(typePassword, random(32))
	id := r.register(secret, resource, system, generation)
	return func() {
		all := r.batch(query(1, 2, 3, 4), kmipclient.Item(kmip.Locate, resource, system), kmipclient.Item(kmip.Get, ttlv.Enum(ttlv.KeyFormatType, formatOpaque)),
			kmipclient.Item(kmip.GetAttributes, namesOf(text("Unique Identifier", ""), generation)...))
		check.Equal(list(id), all[1].Items)
		check.Equal(secret, objectIn(all[2], id))
		check.Equal(list(id, text("Unique Identifier", id.Text()), generation), all[3].Items)
	}
}

// replayFortiGate sends a user and a password. It has the filter of Locate in a Template-Attribute,
// and takes the first result.
func replayFortiGate(r *replay) func() {
	const credential, credentialType, credentialValue, username, password ttlv.Tag = 0x420023, 0x420024, 0x420025, 0x420099, 0x4200A1
	user := ttlv.Structure(credentialValue, ttlv.Text(username, "firewall"), ttlv.Text(password, "ignored"))
	r.minor, r.options = 0, list(ttlv.Structure(ttlv.Authentication, ttlv.Structure(credential, ttlv.Enum(credentialType, typePassword), user)))
	filter := func(suffix string) []ttlv.Item {
		return list(ttlv.Integer(ttlv.MaximumItems, 1), ttlv.Structure(ttlv.TemplateAttribute, kmipclient.Name(r.unique+suffix)))
	}
	ids, keys := map[string]ttlv.Item{}, map[string]ttlv.Item{}
	for _, suffix := range []string{"-enc", "-auth"} {
		r.finds(filter(suffix))
		id := r.create(isAES, has256Bits, encrypts, kmipclient.Name(r.unique+suffix))
		r.change(kmip.Activate, id)
		ids[suffix], keys[suffix] = id, r.getKey(id)
	}
	return func() {
		for suffix, id := range ids {
			r.finds(filter(suffix), id)
			check.Equal(keys[suffix], r.get(id))
		}
	}
}
