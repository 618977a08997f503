// Package stolenfiles does what an intruder can do with the files of a node. It connects to other nodes with the node's certificate and the private key of its
// Raft log, and it decrypts keys with the file of the crypto unit and the sealing key.
package stolenfiles

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
	raftboltdb "github.com/hashicorp/raft-boltdb/v2"

	"tumbler/backup"
	"tumbler/cluster/logproof"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/node"
	"tumbler/tests/testcluster"
)

// Node has what an intruder needs to connect to other nodes: a certificate, and the private key that identifies a Raft log.
type Node struct {
	Certificate tls.Certificate
	Log         ed25519.PrivateKey
}

// NewNode reads a certificate from the files certificate.pem and certificate.key, and generates a new log key.
func NewNode(certificate string) (n Node, err error) {
	if n.Certificate, err = tls.LoadX509KeyPair(certificate+".pem", certificate+".key"); err == nil {
		_, n.Log, err = ed25519.GenerateKey(nil)
	}
	return n, err
}

// ReadNode reads the certificate and the log key of a node from its disk. The certificate is in the files certificate.pem and certificate.key. The node may be
// running.
func ReadNode(certificate, dataDir string) (n Node, err error) {
	if n, err = NewNode(certificate); err != nil {
		return n, err
	}
	path := filepath.Join(dataDir, "raft", "log.bolt")
	log, err := os.ReadFile(path)
	if err != nil {
		return n, err
	}
	const name = "tumbler/log-key" // Bolt writes the value after its key. Some pages have the key without the value, so try the next one
	for found := true; found; {
		_, log, found = bytes.Cut(log, []byte(name))
		if found && len(log) >= ed25519.SeedSize && !bytes.HasPrefix(log, make([]byte, 8)) {
			n.Log = ed25519.NewKeyFromSeed(log[:ed25519.SeedSize])
			return n, nil
		}
	}
	return n, fmt.Errorf("%s does not contain the key of the log (%s)", path, name)
}

// MemberID returns the Raft ID of the member that has this number, and whose log has the key n.Log.
func (n Node) MemberID(number int) string {
	return fmt.Sprintf("%d-%s", number, logproof.Name(n.Log.Public().(ed25519.PublicKey)))
}

// Dial connects to a node's port for other nodes, and does not verify the certificate of that node. If config names a protocol, Dial also proves that it has
// the private key of the log.
func (n Node) Dial(ctx context.Context, address string, config *tls.Config) (*tls.Conn, error) {
	config.Certificates, config.InsecureSkipVerify = []tls.Certificate{n.Certificate}, true
	dialed, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
	if err != nil || len(config.NextProtos) == 0 {
		conn, _ := dialed.(*tls.Conn)
		return conn, err
	}
	conn := dialed.(*tls.Conn)
	until, _ := ctx.Deadline()
	err = conn.SetDeadline(until)
	if err == nil {
		_, err = logproof.Exchange(conn, logproof.Client, n.Log)
	}
	if err = errors.Join(err, conn.SetDeadline(time.Time{})); err != nil {
		conn.Close()
		return nil, err
	}
	return conn, nil
}

// KeyFiles names the files that are necessary to decrypt every key of a cluster.
type KeyFiles struct {
	Unit       string // directory with the encrypted file of a crypto unit
	Number     uint32 // number of the crypto unit
	Role       order.Role
	SealingKey string // file with the sealing key of the node
	Store      string // directory of the key store
	Log        string // file of the Raft log, which has entries that the store lacks. "" if there is none
}

// FromDisk returns the files in the copy of a node's data directory. The copy must have been made while the node was not running.
func FromDisk(dataDir string, number uint32, role order.Role, sealingKey string) KeyFiles {
	return KeyFiles{
		Unit: filepath.Join(dataDir, "unit"), Number: number, Role: role, SealingKey: sealingKey,
		Store: filepath.Join(dataDir, "state"), Log: filepath.Join(dataDir, "raft", "log.bolt"),
	}
}

// FromBackup unpacks a backup that contains the file of a recovery unit into a new directory, and returns its files.
func FromBackup(path, sealingKey, dir string) (k KeyFiles, err error) {
	a, err := backup.Open(path)
	if err != nil {
		return k, err
	}
	defer func() { _ = a.Close() }() // the file was only read
	unit, err := a.Unit()
	if err != nil {
		return k, err
	}
	if unit == nil {
		return k, fmt.Errorf("the backup %s does not contain the file of a crypto unit", path)
	}
	k = FromDisk(dir, a.Manifest.Unit.Number, order.Recovery, sealingKey)
	k.Log = ""
	state := filepath.Join(k.Store, fsm.FirstSubdir)
	if err := errors.Join(os.MkdirAll(state, 0o700), os.Mkdir(k.Unit, 0o700)); err != nil {
		return k, err
	}
	return k, errors.Join(os.WriteFile(filepath.Join(k.Unit, "unit.sealed"), unit, 0o600), storage.UnpackSnapshot(a.State(), state))
}

// With opens the crypto unit and the key store, and calls use with them.
func (k KeyFiles) With(use func(*cryptounit.Unit, *fsm.View) error) (err error) {
	sealer, err := node.NewSealer(k.SealingKey)
	if err != nil {
		return err
	}
	unit, err := cryptounit.Open(cryptounit.Config{Dir: k.Unit, Number: k.Number, Role: k.Role, Sealer: readOnlySealer{sealer}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, unit.Close()) }()
	store, err := fsm.Open(fsm.Config{Dir: k.Store})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, store.Close()) }()
	if err := k.replay(store); err != nil {
		return err
	}
	view, err := store.View()
	if err != nil {
		return err
	}
	defer view.Close()
	return use(unit, view)
}

// Payload decrypts the payload of a standard key.
func (k KeyFiles) Payload(id fsm.ID) (payload []byte, err error) {
	err = k.With(func(unit *cryptounit.Unit, view *fsm.View) error {
		blob, err := Blob(view, id)
		if err == nil {
			payload, err = unit.Export(blob)
		}
		return err
	})
	return payload, err
}

// Blob returns the blob of a key's current version.
func Blob(view *fsm.View, id fsm.ID) (cryptounit.KeyBlob, error) {
	key, err := view.Key(id)
	if err != nil {
		return cryptounit.KeyBlob{}, err
	}
	version := key.CurrentVersion()
	record, err := view.Blob(view.CurrentEpoch(), version.BlobNumber)
	return cryptounit.KeyBlob{Blob: record.Blob, Key: id, Version: version.Number, Attributes: version.MaterialID[:]}, err
}

// replay applies the log entries that the store lacks.
func (k KeyFiles) replay(store *fsm.Store) error {
	if k.Log == "" {
		return nil
	}
	log, err := raftboltdb.New(raftboltdb.Options{Path: k.Log, MsgpackUseNewTimeFormat: true})
	if err != nil {
		return err
	}
	defer func() { _ = log.Close() }() // it was only read
	last, err := log.LastIndex()
	for n := store.AppliedIndex() + 1; n <= last && err == nil; n++ {
		var entry raft.Log
		if err = log.GetLog(n, &entry); err == nil && entry.Type == raft.LogCommand {
			store.Apply(&entry)
		}
	}
	return err
}

// readOnlySealer decrypts the file of a crypto unit, and cannot encrypt it, so that the unit cannot change the stolen file.
type readOnlySealer struct{ *node.Sealer }

func (readOnlySealer) Seal([]byte) ([]byte, error) {
	return nil, errors.New("the stolen file of the crypto unit must not be changed")
}

// EditRecord changes a record in the key store of a node that is not running, without a log entry.
func EditRecord(dataDir string, key, value []byte) error {
	return testcluster.EditStore(vfs.Default, filepath.Join(dataDir, "state"), func(db *pebble.DB) error { return db.Set(key, value, pebble.NoSync) })
}

// BackupRecord returns a record from the key store in a backup. It unpacks the backup into dir, which must be empty.
func BackupRecord(path, dir string, key []byte) ([]byte, error) {
	a, err := backup.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = a.Close() }() // it was only read
	if err := storage.UnpackSnapshot(a.State(), dir); err != nil {
		return nil, err
	}
	db, err := testcluster.OpenDB(vfs.Default, dir)
	if err != nil {
		return nil, err
	}
	found, closer, err := db.Get(key)
	value := bytes.Clone(found)
	if err == nil {
		err = closer.Close()
	}
	return value, errors.Join(err, db.Close())
}
