package fsm

import (
	"errors"

	"tumbler/cryptounit/order"
)

// VersionGapLevel is the feature level from which keys skip version numbers after a restore.
const VersionGapLevel = 3

// Each restored cluster has its own block of version numbers, which its incarnation selects. A key
// has far fewer versions than a block has numbers. So two clusters never give one number to
// different material of a key, even if both come from the same backup.
const (
	versionBlockSize = 10_000
	versionBlocks    = 100_000 // programs may read a version number as an int32
)

// Loss records the last restore that replaced a lost cluster. Keys and versions that were newer
// than the backup are gone, but programs may still have their ciphertexts and signatures. Loss is
// zero if there was no such restore.
type Loss struct {
	At Time `cbor:"1,keyasint"` // of the restore
	// FirstVersion is the lowest number of a new version of a restored key.
	FirstVersion uint32 `cbor:"2,keyasint"`

	// The next fields are zero if the cluster was restored below VersionGapLevel.
	Backup    Time   `cbor:"3,keyasint"` // when the backup was made
	FirstBlob uint64 `cbor:"4,keyasint"` // number of the first blob after the restore
}

// Loss returns the record of the last restore that was not for practice.
func (v *View) Loss() Loss { return v.control.loss }

// NextVersion returns the number that the next version of a key gets.
func (v *View) NextVersion(k *Key) uint32 { return v.control.nextVersion(k) }

func (c *controlState) nextVersion(k *Key) uint32 {
	next := k.CurrentVersion().Number + 1
	// Programs keep nothing for long that names a version of one of Tumbler's own keys.
	if c.cluster.FeatureLevel < VersionGapLevel || k.Class != ClassKMS || !c.loss.restored(k) {
		return next
	}
	return max(next, c.loss.FirstVersion)
}

// restored reports whether a key is older than the restore. One sign is enough: a clock may have
// been wrong, and new material for a quarantined version has a new blob number.
func (l Loss) restored(k *Key) bool {
	if len(k.Versions) == 0 {
		return false
	}
	blob := k.Versions[0].BlobNumber // 0 in the record that a proposer has computed for a new key
	return k.Created.At <= l.At || blob != 0 && blob < l.FirstBlob
}

// firstVersion returns Loss.FirstVersion for an incarnation. earlier is the Loss in the backup.
func firstVersion(incarnation uint32, earlier Loss) uint32 {
	block := max((incarnation-1)%versionBlocks, earlier.FirstVersion/versionBlockSize+1)
	return block*versionBlockSize + 1
}

// recordLoss is the last step of a restoration.
func (t *tx) recordLoss(c *Restoration) {
	if c.Practice {
		return
	}
	cluster := t.control.cluster
	loss := Loss{At: c.At, FirstVersion: firstVersion(cluster.Incarnation, Loss{})}
	if cluster.FeatureLevel >= VersionGapLevel {
		loss = Loss{c.At, firstVersion(cluster.Incarnation, t.control.loss), c.Backup, cluster.NextBlob}
		t.put(dbKey(prefixLoss), loss)
	}
	t.mutableControl().loss = loss
}

// loadLoss reads the Loss. A restore below VersionGapLevel must not store one, because members of
// the former release may join. Then loadLoss derives it from the order of the restore.
func loadLoss(from reader, cluster *Cluster) (loss Loss, err error) {
	if err := getRecord(from, dbKey(prefixLoss), &loss); !errors.Is(err, ErrNotFound) {
		return loss, err
	}
	if cluster.Incarnation <= 1 || cluster.Practice {
		return loss, nil
	}
	var newest OrderRecord
	err = scanPrefix(from, dbKey(prefixOrder), func(key, value []byte) (bool, error) {
		o, err := asRecord[OrderRecord](key, value)
		if o.Kind == order.Restore.String() && o.Number > newest.Number {
			newest = o
		}
		return true, err
	})
	if newest.At != 0 {
		loss = Loss{At: newest.At, FirstVersion: firstVersion(cluster.Incarnation, Loss{})}
	}
	return loss, err
}
