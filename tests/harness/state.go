package harness

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"tumbler/api/client"
	"tumbler/cluster/storage"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/stolenfiles"
)

// StateOnDisk returns the replicated state of a stopped node. It copies the key store, and applies
// to the copy the log entries that the store lacks, like a start of the node does.
func (c *Cluster) StateOnDisk(number uint32) *fsm.View {
	c.t.Helper()
	n := c.Node(number)
	if n.Running() {
		c.t.Fatalf("node %d is running: stop it first", number)
	}
	view, err := readState(c.t, n.DataDir())
	if err != nil {
		c.t.Fatalf("reading the replicated state of node %d: %v", number, err)
	}
	return view
}

func readState(t testing.TB, dataDir string) (*fsm.View, error) {
	dir := t.TempDir()
	if err := os.CopyFS(filepath.Join(dir, "state"), os.DirFS(filepath.Join(dataDir, "state"))); err != nil {
		return nil, err
	}
	raftDir := filepath.Join(dataDir, "raft")
	if err := copyFile(filepath.Join(dir, "log.bolt"), filepath.Join(raftDir, "log.bolt")); err != nil {
		return nil, err
	}
	store, err := fsm.Open(fsm.Config{Dir: filepath.Join(dir, "state")})
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { _ = store.Close() })
	log, err := raftboltdb.New(raftboltdb.Options{Path: filepath.Join(dir, "log.bolt"), MsgpackUseNewTimeFormat: true})
	if err != nil {
		return nil, err
	}
	defer func() { _ = log.Close() }()
	if err := replayLog(store, log, raftDir); err != nil {
		return nil, err
	}
	view, err := store.View()
	if err != nil {
		return nil, err
	}
	t.Cleanup(func() { view.Close() })
	return view, nil
}

// replayLog applies the log entries that the store does not have yet.
func replayLog(store *fsm.Store, log raft.LogStore, raftDir string) error {
	first, err := log.FirstIndex()
	if err != nil {
		return err
	}
	last, err := log.LastIndex()
	if err != nil {
		return err
	}
	for index := max(first, store.AppliedIndex()+1); index <= last; index++ {
		var entry raft.Log
		if err := log.GetLog(index, &entry); err != nil {
			return fmt.Errorf("entry %d: %w", index, err)
		}
		if entry.Extensions, err = storage.ReadTable(raftDir, &entry); err != nil {
			return fmt.Errorf("entry %d: %w", index, err)
		}
		if failed, ok := store.Apply(&entry).(error); ok {
			return fmt.Errorf("entry %d: %w", index, failed)
		}
	}
	return nil
}

func copyFile(to, from string) error {
	source, err := os.Open(from)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := os.Create(to)
	if err != nil {
		return err
	}
	_, err = io.Copy(target, source)
	return errors.Join(err, target.Close())
}

// BlobSummary identifies all blobs of an epoch by their number and a digest.
type BlobSummary struct {
	Epoch  uint64
	Count  uint64
	Digest string // SHA-256 over the number, length and bytes of each blob, in order
}

// SummarizeBlobs reads all blobs of an epoch, and returns their count and digest.
func SummarizeBlobs(view *fsm.View, epoch uint64) (BlobSummary, error) {
	b, hash := BlobSummary{Epoch: epoch}, sha256.New()
	err := view.Blobs(epoch, 1, view.Cluster().NextBlob, func(n uint64, blob []byte) (bool, error) {
		b.Count++
		var head [16]byte
		binary.BigEndian.PutUint64(head[:8], n)
		binary.BigEndian.PutUint64(head[8:], uint64(len(blob)))
		hash.Write(head[:])
		hash.Write(blob)
		return true, nil
	})
	b.Digest = hex.EncodeToString(hash.Sum(nil))
	return b, err
}

// BlobSummaries has a summary of the current epoch's blobs on the disk of each node, by the number
// of the node.
type BlobSummaries map[uint32]BlobSummary

// ReadBlobsFromDisks stops all nodes, reads all blobs from their disks, and starts the nodes again.
// It fails the test if a disk has blobs of an epoch that is not current.
func (c *Cluster) ReadBlobsFromDisks() BlobSummaries {
	c.t.Helper()
	c.WaitFor("the replacement of Tumbler's own keys, which adds a blob", func() (bool, string) {
		status, err := c.Admin().Rotation(c.t.Context())
		return err == nil && (status.Retirement == nil || status.Retirement.State == client.RetirementDone), fmt.Sprint(status.Retirement, err)
	})
	c.Stop(c.All()...)
	disks := BlobSummaries{}
	for _, number := range c.All() {
		view := c.StateOnDisk(number)
		epochs := view.Cluster().Epochs
		for epoch := uint64(1); epoch <= epochs.Last; epoch++ {
			blobs, err := SummarizeBlobs(view, epoch)
			switch {
			case err != nil:
				c.t.Fatalf("reading epoch %d on the disk of node %d: %v", epoch, number, err)
			case epoch == epochs.Current:
				disks[number] = blobs
			case blobs.Count > 0:
				c.t.Errorf("node %d still has %d blobs of epoch %d; the current one is %d", number, blobs.Count, epoch, epochs.Current)
			}
		}
	}
	c.Start(c.All()...)
	return disks
}

// Tamper changes a record in the key store of a stopped node, as an attacker with access to the
// disk can do.
func (c *Cluster) Tamper(number uint32, key, value []byte) {
	c.t.Helper()
	if c.Node(number).Running() {
		c.t.Fatalf("node %d is running: stop it first", number)
	}
	if err := stolenfiles.EditRecord(c.Node(number).DataDir(), key, value); err != nil {
		c.t.Fatal(err)
	}
}

// DamageKey changes one byte of a key's current version on every disk, so that no crypto unit can
// decrypt it. It stops all nodes for that.
func (c *Cluster) DamageKey(id string) {
	c.t.Helper()
	// A backup makes the node write its state to disk. Otherwise it would replay its log at the
	// next start, and undo the damage.
	for _, number := range c.All() {
		c.MustRun("cluster", "backup", "save", filepath.Join(c.t.TempDir(), "backup"), "--address", c.Node(number).Address())
	}
	c.Stop(c.All()...)
	view := c.StateOnDisk(1)
	parsed, _ := kms.ParseID(id)
	key, err := view.Key(parsed)
	if err != nil {
		c.t.Fatal(err)
	}
	epoch, number := view.CurrentEpoch(), key.CurrentVersion().BlobNumber
	record, err := view.Blob(epoch, number)
	if err != nil {
		c.t.Fatal(err)
	}
	bad := bytes.Clone(record.Blob)
	bad[len(bad)-1] ^= 1
	at := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64([]byte("b"), epoch), number)
	for _, number := range c.All() {
		c.Tamper(number, at, bad)
	}
	c.Start(c.All()...)
	if _, err := c.KMS(1).Wrap(c.t.Context(), id, nil); err == nil {
		c.t.Fatalf("the damaged key %s still wraps data", id)
	}
}
