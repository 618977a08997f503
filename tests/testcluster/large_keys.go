package testcluster

import (
	"github.com/cockroachdb/pebble/v2"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
)

// RewriteKey changes the record of a key on all nodes, and gives it a valid tag. It changes no
// index.
func (c *Cluster) RewriteKey(key string, edit func(*fsm.Key)) {
	c.t.Helper()
	id, _ := kms.ParseID(key)
	view := c.View()
	blob := view.RecordKeyBlobs()[0]
	view.Close()
	h, _ := cryptounit.ParseHeader(blob) // MAC checks it
	recordKey := cryptounit.KeyBlob{Blob: blob, Key: h.Key, Version: h.Version, Attributes: h.Attributes}
	for _, n := range c.Nodes {
		n.EditStore(func(db *pebble.DB) error {
			return EditRecord(db, append([]byte{'k'}, id[:]...), func(k *fsm.Key) {
				edit(k)
				macs, err := c.Nodes[0].Unit.MAC(recordKey, k.AuthenticatedData())
				if err != nil {
					c.t.Fatal(err)
				}
				k.Tag = fsm.AuthTag(macs[0])
			})
		})
	}
	c.MustPropose(&fsm.SweepPurged{Limit: 1}) // services then read the record again
}

// PadVersions adds versions without material to a key until it has count, since that many rotations
// would take long. Rotate the key afterwards.
func (c *Cluster) PadVersions(key string, count int) {
	c.t.Helper()
	c.RewriteKey(key, func(k *fsm.Key) {
		for v := k.CurrentVersion(); len(k.Versions) < count; k.Versions = append(k.Versions, v) {
			v.Number++
			v.ID = fsm.ID{byte(v.Number >> 8), byte(v.Number)}
		}
	})
}
