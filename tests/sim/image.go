package main

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/tests/testcluster"
)

// startTime is the simulated time at which a cluster is created.
var startTime = time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)

// clusterShape is the number of operational nodes, of recovery nodes, and of partitions that the
// blobs are in.
type clusterShape struct{ operational, recovery, partitions int }

// clusterImage is an idle cluster with a master key and some keys. Creating one takes as long as a
// rotation, so many seeds start from copies of the same image.
type clusterImage struct {
	nodes       []*node
	referenceFS *vfs.MemFS
	base        uint64 // index of the last log entry
	admins      *cryptounittest.Administrators
	clientKeys  *clientKeys
	history     *history
}

type imageKey struct {
	clusterShape
	quorum bool // two of three administrators must sign. Otherwise there is only one
}

var (
	imagesMu sync.Mutex
	images   = map[imageKey]*clusterImage{}
)

// imageOf returns the image with a shape. It creates each image once.
func imageOf(shape clusterShape, quorum bool) (*clusterImage, error) {
	s := imageKey{shape, quorum}
	imagesMu.Lock()
	defer imagesMu.Unlock()
	if images[s] == nil {
		image, err := newImage(s)
		if err != nil {
			return nil, fmt.Errorf("create a cluster: %w", err)
		}
		images[s] = image
	}
	return images[s], nil
}

func newImage(s imageKey) (*clusterImage, error) {
	c, err := newEmptyCluster(s)
	if err != nil {
		return nil, err
	}
	for i := range s.partitions {
		if i > 0 {
			if err := c.skipBlobNumbers(order.BlobsPerPartition - 2); err != nil {
				return nil, err
			}
		}
		if err := c.runFaultFree(); err != nil {
			return nil, err
		}
		for range 5 - s.partitions {
			c.nodes[0].startWorker(calling, func() { c.nodes[0].createKey(false) })
			if err := c.runFaultFree(); err != nil {
				return nil, err
			}
		}
	}
	for _, n := range c.nodes {
		if err := errors.Join(n.store.Flush(), n.crash(0)); err != nil {
			return nil, err
		}
	}
	if err := c.reference.Flush(); err != nil {
		return nil, err
	}
	defer c.close()
	return &clusterImage{c.nodes, c.referenceFS.CrashClone(vfs.CrashCloneCfg{}), c.lastIndex(), c.admins, c.clientKeys, c.history}, nil
}

// newEmptyCluster returns a cluster without a master key. The recovery nodes have the highest
// numbers.
func newEmptyCluster(s imageKey) (*testCluster, error) {
	admins := cryptounittest.NewAdministrators(1, cryptounittest.Keys(1)...)
	if s.quorum {
		admins = cryptounittest.NewAdministrators(2, cryptounittest.Keys(3)...)
	}
	c := &testCluster{
		now: startTime, admins: admins, clientKeys: newClientKeys(), history: newHistory(), referenceFS: testcluster.NewStoreFS(), counts: counts{FaultsByKind: map[string]int{}},
	}
	var err error
	if c.reference, err = openReferenceStore(c.referenceFS); err != nil {
		return nil, err
	}
	for i := range s.operational + s.recovery {
		role := order.Operational
		if i >= s.operational {
			role = order.Recovery
		}
		n := newNode(c, uint32(i+1), role, testcluster.NewStoreFS(), newUnitDir())
		if err := errors.Join(n.start(), n.unit.SetAdministrators(admins.Administrators, admins.SignFor(n.unit.Status().Identity))); err != nil {
			return nil, err
		}
		c.nodes = append(c.nodes, n)
	}
	return c, c.commitCommand(&fsm.Bootstrap{Cluster: clusterID, Instance: instanceID, Incarnation: 1, FeatureLevel: fsm.FeatureLevel})
}

func newNode(c *testCluster, number uint32, role order.Role, storeFS *vfs.MemFS, unitDir *unitDir) *node {
	minIngestSize := []int{1, 700, fsm.MaxTableSize}[number%3] // the store ingests all tables, some, or none
	return &node{
		cluster: c, number: number, role: role, minIngestSize: minIngestSize, storeFS: storeFS, unitDir: unitDir,
		corruptedEntries: map[uint64]*raft.Log{}, corruptedBlobs: map[uint64]uint64{},
	}
}

func openReferenceStore(files vfs.FS) (*fsm.Store, error) {
	return fsm.Open(fsm.Config{Dir: "store", FS: files, CacheSize: 64 << 10})
}

// newCluster returns a copy of the cluster in the image, with all nodes started.
func (m *clusterImage) newCluster(seed uint64) (*testCluster, error) {
	c := &testCluster{
		seed: seed, now: startTime.Add(time.Hour), base: m.base, admins: m.admins, clientKeys: m.clientKeys.clone(), history: m.history.clone(),
		managedKeys: managedKeys{proposed: map[string]managedVersion{}}, counts: counts{FaultsByKind: map[string]int{}},
	}
	var err error
	c.referenceFS = m.referenceFS.CrashClone(vfs.CrashCloneCfg{})
	if c.reference, err = openReferenceStore(c.referenceFS); err != nil {
		return nil, err
	}
	for _, n := range m.nodes {
		n := newNode(c, n.number, n.role, n.storeFS.CrashClone(vfs.CrashCloneCfg{}), n.unitDir.clone())
		n.snapshotIndex, n.lastLogIndex = m.base, m.base
		n.site = siteOf(seed, n.number, len(m.nodes))
		c.nodes = append(c.nodes, n)
		if err := n.start(); err != nil {
			c.close()
			return nil, err
		}
	}
	return c, nil
}

// skipBlobNumbers increases the number of the next blob by n, so that a few blobs are in several
// partitions.
func (c *testCluster) skipBlobNumbers(n uint64) error {
	edit := func(files vfs.FS) error {
		return testcluster.EditStore(files, "store", func(db *pebble.DB) error {
			return testcluster.EditRecord(db, []byte("c"), func(cluster *fsm.Cluster) { cluster.NextBlob += n })
		})
	}
	for _, node := range c.nodes {
		if err := errors.Join(node.store.Flush(), node.crash(0), edit(node.storeFS)); err != nil {
			return err
		}
		node.snapshotIndex = c.lastIndex()
	}
	c.history.close()
	c.clientKeys.nextBlob += n
	err := errors.Join(c.reference.Flush(), c.reference.Close(), edit(c.referenceFS))
	if err == nil {
		c.reference, err = openReferenceStore(c.referenceFS)
	}
	return err
}
