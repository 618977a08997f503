package format0_test

import (
	"bytes"
	"crypto/sha256"
	"encoding/asn1"
	"encoding/binary"
	"encoding/pem"
	"os"
	"slices"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/fxamacker/cbor/v2"
	"github.com/google/uuid"
	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/tests/fixtures/level"
)

// flipped returns a copy of data in which one bit is changed.
func flipped(data []byte, at int) []byte {
	data = bytes.Clone(data)
	data[at] ^= 1
	return data
}

func TestOldReceiptsVerify(t *testing.T) {
	t.Parallel()
	f := thaw(t)
	for name, says := range map[string]string{
		"init": "Outcome: complete", "parts": "commit, by first, second", "cancelled": "Outcome: cancelled", "quarantine": "Excluded keys: 2",
	} {
		receipt := f.read("receipts/" + name + ".receipt")
		f.write("printed", pem.EncodeToMemory(&pem.Block{Type: "TUMBLER RECEIPT", Bytes: receipt}))
		require.Contains(t, f.mustRun("tke rotation receipt --verify receipts/"+name+".receipt"), says)
		require.Contains(t, f.mustRun("tke rotation receipt --verify printed"), says)
	}
	f.mustRefuse("tke rotation receipt --verify receipts/parts.receipt --administrators tke/administrators-"+f.Instance+".der", "does not match the administrators")
	f.mustRefuse("tke rotation receipt --verify orders/rotate.order", "too few signatures: 1 of 2")
}

func TestOldDataIsNotCalledDamaged(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := thaw(t)
	f.mustRun("cluster backup convert open.tumbler --out new.tumbler" + keyOfNode3)
	for line, says := range map[string]string{
		"node run --config node-3/node.yaml":                                   "is a data_dir of format 0",
		"node run --config node-1/node.yaml --check":                           "is a data_dir of format 0",
		"cluster backup show first.tumbler":                                    "is a backup of format 0",
		"cluster snapshot show open.tumbler":                                   "is a backup of format 0",
		"cluster backup restore open.tumbler --config node-3/node.yaml --lost": "is a backup of format 0",
		"cluster backup restore new.tumbler --unit-file open.tumbler --lost":   "is the file of a crypto unit of format 0",
		"tke order sign orders/rotate.order":                                   "is for a cluster of format 0",
		"tke order submit orders/commit.order":                                 "is for a cluster of format 0",
	} {
		out := f.mustRefuse(line, says)
		require.Contains(t, out, "tumbler cluster backup convert")
		require.NotContains(t, out, "damaged")
	}
	f.mustRefuse("cluster backup restore new.tumbler --config node-3/node.yaml --lost", "a restore needs an empty one")
	backup := f.read("open.tumbler")
	f.write("broken", flipped(backup, len(backup)-100))
	f.mustRefuse("cluster backup show broken", "damaged")
}

func TestNewerDataNeedsANewerRelease(t *testing.T) {
	t.Parallel()
	f := thaw(t)
	der := func(fields ...any) []byte {
		encoded, err := asn1.Marshal(fields)
		require.NoError(t, err)
		return encoded
	}
	manifest := []byte(`{"format":2,"index":"of another type","more":1}` + "\n")
	sum := sha256.Sum256(manifest)
	f.write("manifest", slices.Concat([]byte("TUMBLERARCHIVE\x01"), manifest, []byte{0, 0, 0, byte(len(manifest))}, sum[:]))
	f.write("head", []byte("TUMBLERARCHIVE\x02 and more"))
	f.write("message", der(2, "more"))
	f.write("approvals", der(asn1.RawValue{Tag: asn1.TagUTF8String, Bytes: []byte("tumbler/v1/approvals")}, 2))
	f.write("tke/5.sigkey", []byte(`{"format":3,"more":1}`))
	for _, line := range []string{
		"cluster backup show manifest", "cluster backup show head", "tke rotation receipt --verify message",
		"tke rotation receipt --verify receipts/init.receipt --administrators message",
		"tke order sign message", "tke order sign approvals", "tke sigkeys",
	} {
		require.NotRegexp(t, "damaged|malformed", f.mustRefuse(line, "use a newer release"))
	}
}

func TestBadInputIsRefusedWhole(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := thaw(t)
	const convert = "cluster backup convert --out out.tumbler" + keyOfNode3 + " "
	f.mustRun("cluster backup convert open.tumbler --out new.tumbler" + keyOfNode3)
	backup := f.read("open.tumbler")
	f.write("state", flipped(backup, 5000))
	f.write("unit", flipped(backup, len(backup)-2000))
	f.write("short", backup[:len(backup)-1])
	for sources, says := range map[string]string{
		"state": "damaged", "unit": "damaged", "short": "damaged",
		"new.tumbler":                          "does not have format 0",
		"open.tumbler --unit-file new.tumbler": "does not have format 0",
		"expected.json":                        "neither a backup nor",
		"first.tumbler":                        "--unit-file",
		"node-1/data":                          "no key in node-3/sealing.key decrypts it",
		"node-3":                               "give the data_dir",
		"node-3/data open.tumbler":             "is not a directory",
		"node-3/data node-3/data":              "give each node once",
	} {
		f.mustRefuse(convert+sources, says)
	}
	f.mustRefuse("cluster backup convert open.tumbler --out new.tumbler"+keyOfNode3, "exists")
	f.mustRefuse("cluster backup convert open.tumbler --out nowhere/new.tumbler"+keyOfNode3, "there is no directory nowhere")
	out := f.mustRefuse("cluster backup convert open.tumbler --out out.tumbler --sealing-key expected.json", "is not a file with sealing keys")
	require.NotContains(t, out, "openssl rand", "a new key would not help")
	f.mustRefuse("cluster backup convert node-3/data --out node-3/data/raft/new"+keyOfNode3, "must not change")
	f.mustRefuse("cluster backup convert first.tumbler --unit-file node-1/data/unit/unit.sealed --sealing-key node-1/sealing.key --out out.tumbler",
		"which crypto unit 1 does not have")

	running, err := os.Open(f.path(logName))
	require.NoError(t, err)
	require.NoError(t, syscall.Flock(int(running.Fd()), syscall.LOCK_EX))
	f.mustRefuse(convert+"node-3/data", "its node is running")
	require.NoError(t, syscall.Flock(int(running.Fd()), syscall.LOCK_UN))
	require.NoError(t, running.Close())
}

// Records of format 0 have no tags. So somebody who could write to a disk may have changed them.
func TestARecordThatContradictsItsBlobIsRefused(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(record map[int]any){
		"a root key is marked as readable": func(record map[int]any) { record[3].(map[any]any)[uint64(6)] = true },
		"a version has another key's blob": func(record map[int]any) { record[5].([]any)[0].(map[any]any)[uint64(3)] = 9 },
	} {
		t.Run(name, func(t *testing.T) {
			f := thaw(t)
			id := f.editStore(func(_ *pebble.DB, record map[int]any) { change(record) })
			const line = "cluster backup convert node-3/data --out new.tumbler" + keyOfNode3
			f.mustRefuse(line, id.String()+` ("bulk 0") cannot be converted: its record does not match`)
			require.Contains(t, f.mustRun(line+" --allow-damaged-keys"), "key "+id.String()+" has a version that cannot be decrypted")
		})
	}
}

// The log has the orders for a quarantine, but does not show whether the cluster accepted them.
func TestAKeyThatDecryptsIsNotQuarantined(t *testing.T) {
	t.Parallel()
	f := thaw(t)
	const line = "cluster backup convert node-3/data" + keyOfNode3
	require.Contains(t, f.mustRun(line+" --out before.tumbler"), "Quarantined: 1 version,")
	f.editStore(func(db *pebble.DB, record map[int]any) {
		number := record[5].([]any)[0].(map[any]any)[uint64(3)].(uint64)
		require.NoError(t, db.Set(binary.BigEndian.AppendUint64([]byte("x"), number), []byte("blob"), pebble.NoSync))
	})
	require.Contains(t, f.mustRun(line+" --out after.tumbler"), "Quarantined: 1 version,")
}

// editStore lets edit change the store of node 3 and the record of one key, whose id it returns.
func (f *frozen) editStore(edit func(db *pebble.DB, record map[int]any)) (id uuid.UUID) {
	t := f.t
	t.Helper()
	for _, k := range f.Moments["first"].Keys {
		if k.Name == "bulk 0" {
			id = uuid.MustParse(k.ID)
		}
	}
	db, err := pebble.Open(f.path("node-3/data/state/store-0"), fsm.PebbleOptions(nil))
	require.NoError(t, err)
	at := append([]byte("k"), id[:]...)
	value, closer, err := db.Get(at)
	require.NoError(t, err)
	var record map[int]any
	require.NoError(t, cbor.Unmarshal(value, &record))
	require.NoError(t, closer.Close())
	edit(db, record)
	value, err = cbor.Marshal(record)
	require.NoError(t, err)
	require.NoError(t, db.Set(at, value, pebble.NoSync))
	require.NoError(t, db.Flush())
	require.NoError(t, db.Close())
	return id
}
