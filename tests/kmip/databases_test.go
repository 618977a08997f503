package kmip_test

import (
	"fmt"
	"slices"
	"strings"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
)

// replayMongoDBEnterprise uses 1.2, and then 1.0, as with the setting useLegacyProtocol.
func replayMongoDBEnterprise(r *replay) func() {
	r.minor = 2
	id := r.create(isAES, has256Bits, encrypts)
	r.change(kmip.Activate, id)
	key := r.getKey(id)
	r.minor = 0
	return func() {
		check.Equal(key, r.get(id))
		r.has(id, isActive)
	}
}

func replayMongoDBDriver(r *replay) func() {
	r.minor, r.connectsAnew = 0, true
	secret := secretData(typeSeed, random(96))
	id := r.register(secret, number(usageMask, 0))
	r.change(kmip.Activate, id)
	return func() { check.Equal(secret, r.get(id)) }
}

// replayMongoDBDelegated activates its key in 1.0, and leaves the IV to the server.
func replayMongoDBDelegated(r *replay) func() {
	r.minor, r.connectsAnew = 2, true
	id, dataKey := r.create(isAES, has256Bits, encrypts), ttlv.Bytes(ttlv.Data, random(96))
	r.minor = 0
	r.change(kmip.Activate, id)
	r.minor = 2
	encrypted := fields(r.do(kmip.Encrypt, id, cbc(ttlv.Boolean(ttlv.RandomIV, true)), dataKey), ttlv.UniqueIdentifier, ttlv.Data, ttlv.IVCounterNonce)
	check.Len(encrypted[2].Value, 16)
	return func() {
		check.Equal(list(id, dataKey), r.do(kmip.Decrypt, id, cbc(), encrypted[1], encrypted[2]).Items)
	}
}

// useLibkmip makes the requests those of libkmip, which reads at most 8,192 bytes.
func (r *replay) useLibkmip() {
	r.minor, r.options = 0, list(ttlv.Integer(ttlv.MaximumResponseSize, 8192), now())
}

// inLatest calls f with KMIP 1.4, which Percona's libkmip uses for some operations.
func (r *replay) inLatest(f func()) {
	r.minor = 4
	f()
	r.minor = 0
}

// replayPerconaMongoDB polls the state of its key, and tells a missing key by the reason.
func replayPerconaMongoDB(r *replay) func() {
	r.useLibkmip()
	key := aesKey(formatRaw, random(32))
	id := r.register(key, isAES, has256Bits, encrypts)
	r.change(kmip.Activate, id)
	for _, missing := range []string{"42", "00000000-0000-4000-8000-000000000000"} {
		result := r.try(kmipclient.Item(kmip.Get, kmipclient.ID(missing)))[0]
		check.EqualValues(kmipclient.ItemNotFound, fields(result, ttlv.Operation, ttlv.ResultStatus, ttlv.ResultReason, ttlv.ResultMessage)[2].Enum())
	}
	return func() {
		check.Equal(key, r.get(id))
		r.has(id, isActive)
	}
}

// replayPerconaMySQL reads all objects of its group at its start. It asks for pages of 16 with
// Offset Items, which 1.0 does not have, until a page is empty.
func replayPerconaMySQL(r *replay) func() {
	const pageSize = 16
	r.useLibkmip()
	group := text("Object Group", r.unique)
	objects, names := map[string]ttlv.Item{}, map[string]ttlv.Item{}
	store := func(object ttlv.Item, attributes ...ttlv.Item) (id ttlv.Item) {
		name := kmipclient.Name(fmt.Sprint("INNODBKey-", r.unique, "-", len(objects)))
		r.inLatest(func() { id = r.register(object, append(attributes, name, group)...) })
		r.change(kmip.Activate, id)
		check.Less(len(id.Value), 128)
		objects[id.Text()], names[id.Text()] = object, name
		return id
	}
	for range pageSize + 1 {
		store(aesKey(formatRaw, random(32)), isAES, has256Bits, encrypts)
	}
	store(secretData(typePassword, random(20)), number(usageMask, usageDerive|usageExport))
	removed := store(aesKey(formatRaw, random(32)), isAES, has256Bits, encrypts)
	r.retire(removed)
	delete(objects, removed.Text())
	return func() {
		read := map[string]ttlv.Item{}
		for _, kind := range []kmip.ObjectType{kmip.TypeSymmetric, kmip.TypeSecretData} {
			for offset, size := 0, 1; size > 0; offset += size {
				page := r.do(kmip.Locate, ttlv.Integer(ttlv.MaximumItems, pageSize), ttlv.Integer(ttlv.OffsetItems, offset).If(offset > 0), enum("Object Type", kind), group)
				size = len(page.Items)
				check.LessOrEqual(size, pageSize)
				for _, id := range page.Items {
					check.NotContains(read, id.Text())
					read[id.Text()] = r.get(id)
					r.inLatest(func() { r.has(id, names[id.Text()]) })
				}
			}
		}
		check.Equal(objects, read)
	}
}

// replayKeyringOKV gives each attribute an index, and Locate a Storage Status Mask.
func replayKeyringOKV(r *replay) func() {
	const online = 1
	r.minor = 1
	indexed := func(a ttlv.Item) ttlv.Item {
		return ttlv.Structure(ttlv.Attribute, a.Items[0], ttlv.Integer(ttlv.AttributeIndex, 0), a.Items[1])
	}
	name := indexed(kmipclient.Name(r.unique))
	id := r.create(indexed(isAES), indexed(has256Bits), indexed(encrypts), name)
	r.change(kmip.Activate, id)
	key := r.getKey(id)
	return func() {
		r.finds(list(ttlv.Integer(ttlv.StorageStatusMask, online), name), id)
		check.Equal(key, r.get(id))
	}
}

// replayPgTDE never activates its key. Older versions send a Key Compression Type with it.
func replayPgTDE(r *replay) func() {
	const uncompressed uint32 = 1
	r.useLibkmip()
	r.connectsAnew = true
	value, name := random(32), kmipclient.Name(r.unique)
	filter := list(ttlv.Integer(ttlv.MaximumItems, 16), isSymmetric, name)
	r.finds(filter)
	sent := aesKey(formatRaw, value)
	sent.Items[0].Items = slices.Insert(sent.Items[0].Items, 1, ttlv.Enum(ttlv.KeyCompressionType, uncompressed))
	var id ttlv.Item
	r.inLatest(func() { id = r.register(sent, isAES, has256Bits, encrypts, name) })
	return func() {
		r.finds(filter, id)
		check.Equal(aesKey(formatRaw, value), r.get(id))
	}
}

// replayDb2 inserts a master key, and finds it by its label.
func replayDb2(r *replay) func() {
	r.minor = 1
	key, label := aesKey(formatRaw, random(32)), kmipclient.Name("DB2_SYSGEN_db2inst1_"+r.unique)
	id := r.register(key, encrypts, label)
	r.change(kmip.Activate, id)
	return func() {
		r.finds(list(label), id)
		check.Equal(key, r.get(id))
	}
}

// replayScyllaDB tests each connection with a Query, and keeps an id as the 16 bytes of a UUID.
func replayScyllaDB(r *replay) func() {
	r.itemIDSize, r.options = 4, list(ttlv.Boolean(ttlv.BatchOrderOption, true))
	r.onConnect = func() { must(kmipclient.Result(r.exchange(query(1, 2))[0])) }
	namespace := text("x-key-namespace", r.unique)
	filter := list(ttlv.Integer(ttlv.MaximumItems, 1), namespace, isSymmetric, isAES, has256Bits, isActive, encrypts)
	id := r.create(isAES, has256Bits, encrypts, namespace)
	r.finds(filter)
	r.change(kmip.Activate, id)
	key, kept := r.getKey(id), kmipclient.ID(strings.ToLower(id.Text()))
	return func() {
		r.finds(filter, id)
		both := r.batch(kmipclient.Item(kmip.Get, kept, ttlv.Enum(ttlv.KeyFormatType, formatRaw)), kmipclient.Item(kmip.GetAttributes, kept))
		check.Equal(key, objectIn(both[0], id))
		check.Subset(both[1].Items, list(namespace, isActive))
		for _, a := range both[1].Fields(ttlv.Attribute) {
			check.True(a.Has(ttlv.AttributeValue))
		}
	}
}
