package kmip_test

import (
	"crypto/rand"
	"crypto/x509"
	"fmt"
	"slices"
	"sync"
	"time"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/kmipclient"
	"tumbler/tests/harness"
)

// replays has the clients that are replayed. docs/use/kmip-clients.md says from what.
var replays = []struct {
	name string
	run  func(*replay) (open func())
}{
	{"mongodb-enterprise", replayMongoDBEnterprise}, {"mongodb-driver", replayMongoDBDriver}, {"mongodb-delegated", replayMongoDBDelegated},
	{"percona-mongodb", replayPerconaMongoDB}, {"percona-mysql", replayPerconaMySQL}, {"mysql-okv", replayKeyringOKV},
	{"pg-tde", replayPgTDE}, {"db2", replayDb2}, {"scylladb", replayScyllaDB},
	{"ceph-csi", replayCephCSI}, {"rook", replayRook}, {"noobaa", replayNooBaa}, {"vsphere", replayVSphere}, {"synology", replaySynology},
	{"veeam", replayVeeam}, {"netapp", replayNetApp}, {"storage-array", replayStorageArray}, {"fortigate", replayFortiGate},
}

// replays returns a program for each replay. They share an adapter, so that a Locate without its
// filter would find the objects of the others. Their certificate is self-signed and names no use,
// as that of vCenter can be.
func (s *suite) replays() (programs []*program) {
	identity := sync.OnceValue(func() kmipclient.Identity { return s.cluster.NewKMIPAdapter("replays") })
	for _, one := range replays {
		programs = append(programs, newProgram(one.name, func() use {
			return func() func() {
				r := s.newReplay(identity())
				defer r.hangUp()
				open := one.run(r)
				return func() { defer r.hangUp(); open() }
			}
		}))
	}
	return programs
}

// A replay sends requests in the manner of one client. It demands the fields of each response in
// the order of the standard, and no others, since many clients read them one after the other.
type replay struct {
	unique string // for names

	minor        int
	options      []ttlv.Item // of the header
	itemIDSize   int         // of each Unique Batch Item ID; 0: there is none
	connectsAnew bool        // for each request
	onConnect    func()

	dial func() (*kmipclient.Conn, error)
	conn *kmipclient.Conn
}

func authoritiesOf(c *harness.Cluster) *x509.CertPool {
	authorities := x509.NewCertPool()
	check.True(authorities.AppendCertsFromPEM([]byte(c.ReadFile("pki/ca.pem"))))
	return authorities
}

func (s *suite) newReplay(as kmipclient.Identity) *replay {
	address, authorities := s.cluster.Node(calledNode).KMIPAddress(), authoritiesOf(s.cluster)
	return &replay{
		unique: rand.Text(), minor: kmip.LatestMinor, onConnect: func() {},
		dial: func() (*kmipclient.Conn, error) { return kmipclient.Dial(address, authorities, as) },
	}
}

func (r *replay) hangUp() {
	if r.conn != nil {
		_ = r.conn.Close() // all was read
		r.conn = nil
	}
}

// exchange sends one request, and returns the Batch Items of the response.
func (r *replay) exchange(items ...ttlv.Item) []ttlv.Item {
	for i := range items {
		id := ttlv.Bytes(ttlv.UniqueBatchItemID, random(r.itemIDSize)).If(r.itemIDSize > 0)
		items[i] = ttlv.Structure(ttlv.BatchItem, items[i].Items[0], id, items[i].Items[1])
	}
	request := kmipclient.Message(r.minor, slices.Concat(r.options, items)...)
	response := must(r.conn.Exchange(request.Encode()))
	header, results := fields(response.Items[0], ttlv.ProtocolVersion, ttlv.TimeStamp, ttlv.BatchCount), response.Items[1:]
	check.Equal(kmip.Version(r.minor), header[0])
	check.EqualValues(len(results), header[2].Int())
	if limit := request.Items[0].Field(ttlv.MaximumResponseSize); !limit.IsAbsent() {
		check.LessOrEqual(int64(response.Size()), limit.Int())
	}
	for i, result := range results {
		repeated := items[i].Items[:len(items[i].Items)-1]
		check.Equal(repeated, result.Items[:len(repeated)])
		check.Equal(ttlv.ResultStatus, result.Items[len(repeated)].Tag)
	}
	r.checkTags(response)
	return results
}

// checkTags fails if an item has a field of a later version.
func (r *replay) checkTags(item ttlv.Item) {
	check.True(item.Tag.IsIn(r.minor), "KMIP 1.%d has no %v", r.minor, item.Tag)
	for _, field := range item.Items {
		r.checkTags(field)
	}
}

// try connects if necessary, and returns the Batch Items of the response.
func (r *replay) try(items ...ttlv.Item) []ttlv.Item {
	if r.conn == nil {
		r.conn = must(r.dial())
		r.onConnect()
	}
	if r.connectsAnew {
		defer r.hangUp()
	}
	return r.exchange(items...)
}

// batch returns the payloads for several operations, which must succeed.
func (r *replay) batch(items ...ttlv.Item) (payloads []ttlv.Item) {
	for _, result := range r.try(items...) {
		payloads = append(payloads, must(kmipclient.Result(result)))
	}
	check.Len(payloads, len(items))
	return payloads
}

func (r *replay) do(operation kmip.Operation, payload ...ttlv.Item) ttlv.Item {
	return r.batch(kmipclient.Item(operation, payload...))[0]
}

// fields returns the fields of a structure, which must be exactly these.
func fields(structure ttlv.Item, want ...ttlv.Tag) []ttlv.Item {
	var got []ttlv.Tag
	for _, field := range structure.Items {
		got = append(got, field.Tag)
	}
	check.Equal(fmt.Sprint(want), fmt.Sprint(got), "the fields of %v", structure.Tag)
	return structure.Items
}

// create creates a symmetric key, and returns its Unique Identifier.
func (r *replay) create(attributes ...ttlv.Item) ttlv.Item {
	made := r.do(kmip.Create, ttlv.Enum(ttlv.ObjectType, kmip.TypeSymmetric), ttlv.Structure(ttlv.TemplateAttribute, attributes...))
	return fields(made, ttlv.ObjectType, ttlv.UniqueIdentifier)[1]
}

var objectTypes = map[ttlv.Tag]kmip.ObjectType{
	ttlv.SymmetricKey: kmip.TypeSymmetric, ttlv.SecretData: kmip.TypeSecretData, ttlv.PublicKey: kmip.TypePublic, ttlv.PrivateKey: kmip.TypePrivate,
}

// register returns the Unique Identifier of a new object.
func (r *replay) register(object ttlv.Item, attributes ...ttlv.Item) ttlv.Item {
	made := r.do(kmip.Register, ttlv.Enum(ttlv.ObjectType, objectTypes[object.Tag]), ttlv.Structure(ttlv.TemplateAttribute, attributes...), object)
	return fields(made, ttlv.UniqueIdentifier)[0]
}

// change does an operation whose result is only the id.
func (r *replay) change(operation kmip.Operation, id ttlv.Item, more ...ttlv.Item) {
	check.Equal([]ttlv.Item{id}, r.do(operation, append([]ttlv.Item{id}, more...)...).Items)
}

// retire revokes an object, and destroys it.
func (r *replay) retire(id ttlv.Item) {
	const cessationOfOperation uint32 = 6
	r.change(kmip.Revoke, id, ttlv.Structure(ttlv.RevocationReason, ttlv.Enum(ttlv.RevocationReasonCode, cessationOfOperation), ttlv.Text(ttlv.RevocationMessage, "")))
	r.change(kmip.Destroy, id)
}

// objectIn returns the object in the payload of a Get.
func objectIn(payload, id ttlv.Item) ttlv.Item {
	check.Len(payload.Items, 3)
	object := payload.Items[2]
	check.Equal([]ttlv.Item{ttlv.Enum(ttlv.ObjectType, objectTypes[object.Tag]), id}, payload.Items[:2])
	return object
}

func (r *replay) get(id ttlv.Item, more ...ttlv.Item) ttlv.Item {
	return objectIn(r.do(kmip.Get, append([]ttlv.Item{id}, more...)...), id)
}

// getKey returns a key that the server has generated. It must be a raw AES key of 256 bits.
func (r *replay) getKey(id ttlv.Item) ttlv.Item {
	object := r.get(id)
	value := materialOf(object).Value
	check.Len(value, 32)
	check.Equal(aesKey(formatRaw, value), object)
	return object
}

func materialOf(object ttlv.Item) ttlv.Item {
	return fields(object.Field(ttlv.KeyBlock).Field(ttlv.KeyValue), ttlv.KeyMaterial)[0]
}

// finds fails unless a Locate returns exactly these ids.
func (r *replay) finds(filter []ttlv.Item, ids ...ttlv.Item) {
	check.ElementsMatch(ids, r.do(kmip.Locate, filter...).Items)
}

// has asks for attributes by their names, and demands exactly these.
func (r *replay) has(id ttlv.Item, attributes ...ttlv.Item) {
	check.Equal(list(id, attributes...), r.do(kmip.GetAttributes, list(id, namesOf(attributes...)...)...).Items)
}

func namesOf(attributes ...ttlv.Item) (names []ttlv.Item) {
	for _, a := range attributes {
		names = append(names, a.Field(ttlv.AttributeName))
	}
	return names
}

func query(functions ...uint32) ttlv.Item {
	var payload []ttlv.Item
	for _, f := range functions {
		payload = append(payload, ttlv.Enum(ttlv.QueryFunction, f))
	}
	return kmipclient.Item(kmip.Query, payload...)
}

// Names of attributes, and values of the standard.
const (
	algorithm, length, usageMask = "Cryptographic Algorithm", "Cryptographic Length", "Cryptographic Usage Mask"

	algorithmAES, algorithmRSA uint32 = 3, 4
	formatRaw, formatOpaque    uint32 = 1, 2
	typePassword, typeSeed     uint32 = 1, 2

	usageVerify, usageEncryptAndDecrypt, usageExport, usageDerive = 0x02, 0x0C, 0x40, 0x200
)

var (
	isAES, has256Bits = enum(algorithm, algorithmAES), number(length, 256)
	encrypts          = number(usageMask, usageEncryptAndDecrypt)
	isSymmetric       = enum("Object Type", kmip.TypeSymmetric)
	isActive          = enum("State", kmip.Active)
)

func enum[T ~uint32](name string, value T) ttlv.Item {
	return kmipclient.Attribute(name, ttlv.Enum(0, value))
}
func number(name string, value int) ttlv.Item {
	return kmipclient.Attribute(name, ttlv.Integer(0, value))
}
func text(name, value string) ttlv.Item { return kmipclient.Attribute(name, ttlv.Text(0, value)) }

func list(first ttlv.Item, more ...ttlv.Item) []ttlv.Item { return append([]ttlv.Item{first}, more...) }

func now() ttlv.Item { return ttlv.Date(ttlv.TimeStamp, time.Now().Unix()) }

func random(size int) []byte {
	value := make([]byte, size)
	rand.Read(value)
	return value
}

func keyBlock(format uint32, value []byte, more ...ttlv.Item) ttlv.Item {
	material := ttlv.Structure(ttlv.KeyValue, ttlv.Bytes(ttlv.KeyMaterial, value))
	return ttlv.Structure(ttlv.KeyBlock, append(list(ttlv.Enum(ttlv.KeyFormatType, format), material), more...)...)
}

// aesKey returns a Symmetric Key that claims to have 256 bits.
func aesKey(format uint32, value []byte) ttlv.Item {
	return ttlv.Structure(ttlv.SymmetricKey, keyBlock(format, value, ttlv.Enum(ttlv.CryptographicAlgorithm, algorithmAES), ttlv.Integer(ttlv.CryptographicLength, 256)))
}

func secretData(kind uint32, value []byte) ttlv.Item {
	return ttlv.Structure(ttlv.SecretData, ttlv.Enum(ttlv.SecretDataType, kind), keyBlock(formatOpaque, value))
}

// cbc returns the Cryptographic Parameters for AES with CBC and PKCS #5.
func cbc(more ...ttlv.Item) ttlv.Item {
	const modeCBC, paddingPKCS5 uint32 = 1, 3
	named := list(ttlv.Enum(ttlv.BlockCipherMode, modeCBC), ttlv.Enum(ttlv.PaddingMethod, paddingPKCS5), ttlv.Enum(ttlv.CryptographicAlgorithm, algorithmAES))
	return ttlv.Structure(ttlv.CryptographicParameters, append(named, more...)...)
}
