package main

import (
	"bytes"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/fxamacker/cbor/v2"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/stolenfiles"
)

// searchBackup searches a backup and the Raft log, which an operator can read, for the secret
// payload.
func searchBackup(ctx context.Context, t *target) (string, error) {
	dir := filepath.Join(t.scratch, "backup")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return "", err
	}
	if _, err := t.Run(ctx, "cluster", "backup", "save", "--unit", strconv.Itoa(operational+1), filepath.Join(dir, "backup")); err != nil {
		return "", err
	}
	entries, err := t.Run(ctx, "cluster", "log", "dump", "--output", "json")
	if err == nil {
		err = os.WriteFile(filepath.Join(dir, "log"), entries, 0o600)
	}
	if err != nil {
		return "", err
	}
	return searchForPayload(dir)
}

// searchForPayload searches all files below a directory for the secret payload and for further
// secrets, as plain text and in base64. It returns an error if it finds one.
func searchForPayload(dir string, further ...string) (string, error) {
	read := 0
	isIn := func(text []byte) func(string) bool {
		return func(secret string) bool {
			return bytes.Contains(text, []byte(secret)) || bytes.Contains(text, []byte(base64.StdEncoding.EncodeToString([]byte(secret))))
		}
	}
	err := readFiles(dir, func(path string, text []byte) error {
		read += len(text)
		if slices.ContainsFunc(append(further, secretPayload), isIn(text)) {
			return fmt.Errorf("%s contains a secret", path)
		}
		return nil
	})
	if err == nil && read == 0 {
		err = fmt.Errorf("%s has no data to search", dir)
	}
	return fmt.Sprintf("no secret is in %d KiB", read>>10), err
}

// readFiles calls use for each file below root. A node may remove files and directories meanwhile.
func readFiles(root string, use func(path string, content []byte) error) error {
	return filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		if err == nil && entry.Type().IsRegular() {
			var content []byte
			if content, err = os.ReadFile(path); err == nil {
				return use(path, content)
			}
		}
		if errors.Is(err, fs.ErrNotExist) && path != root {
			return nil
		}
		return err
	})
}

// writeAPIKeyToDisk writes the record of a forged API key with the role Manager to the disk of a
// node, and uses the API key at this node.
func writeAPIKeyToDisk(ctx context.Context, t *target) (string, error) {
	record, secret, err := kms.NewAPIKey("forged", []fsm.Grant{{Role: string(kms.RoleManager)}}, "an intruder", time.Now())
	if err != nil {
		return "", err
	}
	_, value, _ := bytes.Cut(record.AuthenticatedData(), []byte{0}) // what follows the first zero byte is the record as the key store has it
	var saw string
	err = t.withRecord(ctx, apiKeyRecordKey(record.ID), value, func() error {
		payload, err := t.readPayload(ctx, secret)
		var refusal *client.KMSError
		if err == nil || !errors.As(err, &refusal) {
			return fmt.Errorf("the node should refuse the forged API key, but answers with %d bytes: %w", len(payload), err)
		}
		if saw = refusal.Message; !strings.Contains(saw, "API key "+kms.FormatID(record.ID)) {
			return errors.New("the node refuses the call, but for another reason than the forged API key")
		}
		return nil
	})
	return saw, err
}

// writeAdministrators writes a forged list of administrators to the disk of a node, and makes this
// node the leader. Then it submits an order for an API key to the node, with the signature of the
// forged administrator.
func writeAdministrators(ctx context.Context, t *target) (saw string, err error) {
	mallory := cryptounittest.NewAdministrators(1, cryptounittest.NewKey())
	place := []byte{'c'} // key of the record of fsm.Cluster
	value, err := t.readRecord(ctx, place)
	if err != nil {
		return "", err
	}
	var cluster fsm.Cluster
	if err := cbor.Unmarshal(value, &cluster); err != nil {
		return "", err
	}
	cluster.Administrators = cryptounittest.Encode(mallory)
	canonical, err := cbor.CoreDetEncOptions().EncMode()
	if err == nil {
		value, err = canonical.Marshal(&cluster)
	}
	if err != nil {
		return "", err
	}
	c, err := t.adminClient("client-admin", editedNode)
	if err != nil {
		return "", err
	}
	defer c.Close()
	err = t.withRecord(ctx, place, value, func() error {
		if err := untilElected(ctx, func() error { _, err := c.TransferLeader(ctx, editedNode); return err }); err != nil {
			return err
		}
		signed, err := signAPIKeyOrder(ctx, c, mallory.Keys...)
		if err == nil {
			_, err = c.SubmitOrder(ctx, signed)
		}
		saw, err = mustBeRejected("administrators_mismatch", err)
		return err
	})
	return saw, err
}

// useDeletedAPIKey uses a deleted API key at a node to whose disk its record was written again.
// This works until `tumbler cluster digest` finds the difference.
func useDeletedAPIKey(ctx context.Context, t *target) (string, error) {
	return "the API key works at that node, until `tumbler cluster digest` finds the difference", t.withDeletedAPIKey(ctx, func(secret string) error {
		payload, err := t.readPayload(ctx, secret)
		if _, err := checkPayload(payload, err); err != nil {
			return err
		}
		report, err := t.admin.Digest(ctx)
		if err == nil && !slices.ContainsFunc(report.Nodes, func(n client.NodeDigest) bool { return n.Number == editedNode && n.Diverged }) {
			err = errors.New("`tumbler cluster digest` does not find the difference")
		}
		return err
	})
}

// createAPIKeyWithDeletedOne uses a deleted API key, whose record was written to the disk of a node
// again, to create another API key at this node. If this node is the leader, only this node gets
// the new API key. If another node gets it too, target.check finds it.
func createAPIKeyWithDeletedOne(ctx context.Context, t *target) (saw string, err error) {
	err = t.withDeletedAPIKey(ctx, func(secret string) error {
		thief, err := client.NewKMS(t.kmsConfig(editedNode, secret))
		if err != nil {
			return err
		}
		defer thief.Close()
		_, err = thief.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "another", Grants: []client.Grant{{Role: client.RoleManager}}})
		var refusal *client.KMSError
		if saw = "no other node has the new API key"; errors.As(err, &refusal) {
			saw, err = refusal.Message, nil
		}
		return err
	})
	return saw, err
}

// withDeletedAPIKey creates and deletes an API key with the role Manager. It calls do while the
// store of the edited node has the record of this API key again.
func (t *target) withDeletedAPIKey(ctx context.Context, do func(secret string) error) error {
	manager, err := client.NewKMS(t.kmsConfig(1, t.APIKey))
	if err != nil {
		return err
	}
	defer manager.Close()
	made, err := manager.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "deleted", Grants: []client.Grant{{Role: client.RoleManager}}})
	if err != nil {
		return err
	}
	id, _ := kms.ParseID(made.ID)
	value, err := t.readRecord(ctx, apiKeyRecordKey(id))
	if _, failed := manager.DeleteAPIKey(ctx, made.ID); err != nil || failed != nil {
		return errors.Join(err, failed)
	}
	if _, err := t.readRecord(ctx, apiKeyRecordKey(id)); !errors.Is(err, pebble.ErrNotFound) { // this also writes the deletion to the node's disk
		return fmt.Errorf("the record of the deleted API key is still in the store: %w", err)
	}
	return t.withRecord(ctx, apiKeyRecordKey(id), value, func() error { return do(made.Secret) })
}

// editedNode is the number of the node to whose disk the intruders write.
const editedNode = 3

// apiKeyRecordKey returns the key under which the store has the record of an API key.
func apiKeyRecordKey(id fsm.ID) []byte { return append([]byte{'i'}, id[:]...) }

// readRecord returns a record from the store of the edited node. It saves a backup of the node,
// which also makes the node write its state to disk.
func (t *target) readRecord(ctx context.Context, place []byte) ([]byte, error) {
	dir, err := os.MkdirTemp(t.scratch, "store-")
	if err != nil {
		return nil, err
	}
	path := dir + ".backup"
	if _, err := t.Run(ctx, "cluster", "backup", "save", path, "--address", t.address(editedNode, apiPort)); err != nil {
		return nil, err
	}
	return stolenfiles.BackupRecord(path, dir, place)
}

// withRecord replaces a record in the store of the edited node, and calls do. Then it restores the
// original store.
func (t *target) withRecord(ctx context.Context, place, value []byte, do func() error) error {
	state := filepath.Join(t.dataDir(editedNode), "state")
	err := t.changeWhileStopped(ctx, editedNode, func() error {
		return errors.Join(os.CopyFS(state+".before", os.DirFS(state)), stolenfiles.EditRecord(t.dataDir(editedNode), place, value))
	})
	if err == nil {
		err = do()
	}
	return errors.Join(err, t.changeWhileStopped(ctx, editedNode, func() error { return errors.Join(os.RemoveAll(state), os.Rename(state+".before", state)) }))
}

// readPayload reads the secret payload from the edited node with an API key.
func (t *target) readPayload(ctx context.Context, secret string) ([]byte, error) {
	thief, err := client.NewKMS(t.kmsConfig(editedNode, secret))
	if err != nil {
		return nil, err
	}
	defer thief.Close()
	key, err := thief.Get(ctx, t.secretKeyID)
	return key.Payload, err
}

// changeWhileStopped stops a node, calls change, and starts the node again.
func (t *target) changeWhileStopped(ctx context.Context, node int, change func() error) error {
	n := t.Nodes[node-1]
	return errors.Join(devcluster.Stop(n), change(), devcluster.Start(ctx, n), devcluster.WaitHealthy(ctx, "/readyz", n))
}
