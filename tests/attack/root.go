package main

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/fixtures/stolenfiles"
)

// openBackup reads the secret payload from a backup that contains the file of a recovery unit, with
// the sealing key of that unit's node.
func openBackup(ctx context.Context, t *target) (string, error) {
	const unit = operational + 1
	path, dir := filepath.Join(t.scratch, "stolen-backup"), filepath.Join(t.scratch, "opened")
	if _, err := t.Run(ctx, "cluster", "backup", "save", "--unit", strconv.Itoa(unit), path); err != nil {
		return "", err
	}
	keys, err := stolenfiles.FromBackup(path, t.sealingKey(unit), dir)
	if err != nil {
		return "", err
	}
	return t.readPayloadOffline(keys)
}

// rootOpensKey reads the secret payload from a copy of a node's disk, with the sealing key of the
// node.
func rootOpensKey(ctx context.Context, t *target) (string, error) {
	const node = editedNode
	dir := filepath.Join(t.scratch, "root")
	if err := t.changeWhileStopped(ctx, node, func() error { return os.CopyFS(dir, os.DirFS(t.dataDir(node))) }); err != nil {
		return "", err
	}
	return t.readPayloadOffline(stolenfiles.FromDisk(dir, node, order.Operational, t.sealingKey(node)))
}

func (t *target) sealingKey(node int) string {
	return filepath.Join(t.Dir, fmt.Sprint("node-", node), "sealing.key")
}

// readPayloadOffline reads the secret payload from stolen files, without a running node.
func (t *target) readPayloadOffline(keys stolenfiles.KeyFiles) (string, error) {
	id, ok := kms.ParseID(t.secretKeyID)
	if !ok {
		return "", fmt.Errorf("%q is not the ID of a key", t.secretKeyID)
	}
	payload, err := keys.Payload(id)
	return checkPayload(payload, err)
}

// checkPayload returns an error unless payload is the secret payload. err is the error of the call
// that returned payload.
func checkPayload(payload []byte, err error) (string, error) {
	if err == nil && string(payload) != secretPayload {
		err = fmt.Errorf("the payload that was read is wrong: %q", payload)
	}
	if err != nil {
		return "", err
	}
	return "it reads the payload", nil
}

// untilElected repeats a step that prepares an attempt, and that fails during an election. After
// callTimeout it returns the last error.
func untilElected(ctx context.Context, step func() error) error {
	for start := time.Now(); ; time.Sleep(callPause) {
		if err := step(); err == nil || ctx.Err() != nil || time.Since(start) > callTimeout {
			return err
		}
	}
}

// rootOnNode returns an intruder who has read the disk of an operational node that is not the
// leader. It also returns the leader.
func rootOnNode(ctx context.Context, t *target) (i intruder, leader client.Member, err error) {
	var led int
	err = untilElected(ctx, func() error {
		err := t.refresh(ctx)
		if led = slices.IndexFunc(t.members, func(m client.Member) bool { return m.Leader }); err == nil && led < 0 {
			return errors.New("the cluster has no leader")
		}
		return err
	})
	if err != nil {
		return i, leader, err
	}
	other := t.members[0]
	if led == 0 {
		other = t.members[1]
	}
	disk, err := stolenfiles.ReadNode(t.pki(fmt.Sprint("node-", other.Number)), t.dataDir(int(other.Number)))
	return intruder{"root on a node", func(*target) stolenfiles.Node { return disk }, func(*target) client.Member { return other }}, t.members[led], err
}

// rootChangesUnits makes the calls that change the crypto unit of another node, without the
// signature of an administrator.
func rootChangesUnits(ctx context.Context, t *target) (string, error) {
	i, to, err := rootOnNode(ctx, t)
	if err != nil {
		return "", err
	}
	now, err := t.admin.OrderContext(ctx)
	if err != nil {
		return "", err
	}
	administrators, err := order.DecodeAdministrators(now.Administrators)
	if err != nil {
		return "", err
	}
	administrators.SignatureThreshold, administrators.RevocationThreshold = 1, 1 // each administrator could sign alone
	alone, err := administrators.Encode()
	if err != nil {
		return "", err
	}
	list, err := json.Marshal(map[string][]byte{"administrators": alone})
	if err != nil {
		return "", err
	}
	rejected := 0
	for method, body := range map[string][]byte{"x-unit-set-administrators": list, "x-unit-zeroize": []byte("{}")} {
		status, answer, err := i.callOnce(ctx, t, to, method, body)
		if err != nil {
			return "", err
		}
		if status == http.StatusOK || isNotMemberError(status, answer) {
			return fmt.Sprintf("%s answers %d: %s", method, status, answer), errors.New("the crypto unit should refuse the call")
		}
		rejected++
	}
	return fmt.Sprintf("%d calls are refused", rejected), nil
}

// rootSubmitsOrder proposes an order that no administrator has signed.
func rootSubmitsOrder(ctx context.Context, t *target) (string, error) {
	signed, err := signAPIKeyOrder(ctx, t.admin, cryptounittest.NewKey(), cryptounittest.NewKey())
	if err != nil {
		return "", err
	}
	return t.rootProposes(ctx, &fsm.SubmitOrder{Order: signed, At: fsm.TimeOf(time.Now())}, fsm.ErrSignature)
}

// rootRaisesFeatureLevel proposes a feature level that no release supports. If the leader accepted
// it, every node would stop, and could not start again.
func rootRaisesFeatureLevel(ctx context.Context, t *target) (string, error) {
	return t.rootProposes(ctx, &fsm.RaiseFeatureLevel{Level: 1000}, fsm.ErrFeatureLevel)
}

// rootProposes proposes a command to the leader, which must reject it with the error want.
func (t *target) rootProposes(ctx context.Context, proposed fsm.Command, want error) (string, error) {
	i, to, err := rootOnNode(ctx, t)
	if err != nil {
		return "", err
	}
	command, err := fsm.Encode(proposed, fsm.NewRequestID(0))
	if err != nil {
		return "", err
	}
	status, answer, err := i.callOnce(ctx, t, to, "propose", append(binary.BigEndian.AppendUint64(nil, uint64(len(command))), command...))
	if err != nil {
		return "", err
	}
	if status != http.StatusOK {
		return "", fmt.Errorf("the leader answers %d: %s", status, answer)
	}
	const commitNoticeSize = 24 // bytes of the commit notice at the end of the answer
	if len(answer) > commitNoticeSize {
		answer = answer[:len(answer)-commitNoticeSize]
	}
	_, err = fsm.DecodeResult(answer)
	if !errors.Is(err, want) {
		return "the leader accepts it", fmt.Errorf("the leader should reject the command with %q, but returns: %w", want.Error(), err)
	}
	return err.Error(), nil
}

// rootRemovesMember asks the leader to remove a member that works.
func rootRemovesMember(ctx context.Context, t *target) (string, error) {
	i, to, err := rootOnNode(ctx, t)
	if err != nil {
		return "", err
	}
	status, answer, err := i.callOnce(ctx, t, to, "remove", binary.BigEndian.AppendUint64(nil, operational+recovery))
	if err == nil && (status == http.StatusOK || !bytes.Contains(answer, []byte("not-removable"))) {
		err = errors.New("the leader should refuse to remove the member because an operator cannot do that")
	}
	return string(answer), err
}

// rootExhaustsTerms asks the leader for its vote in the highest possible term. If the leader
// accepted the term, no election could ever take place again.
func rootExhaustsTerms(ctx context.Context, t *target) (string, error) {
	i, to, err := rootOnNode(ctx, t)
	if err != nil {
		return "", err
	}
	link := newRaftLink(ctx, t, i, to, replyTime)
	defer func() { _ = link.NetworkTransport.Close() }() // nothing is pending
	err = link.RequestVote("", link.address(), &raft.RequestVoteRequest{RPCHeader: link.header, Term: math.MaxUint64, LastLogTerm: math.MaxUint64, LeadershipTransfer: true}, &raft.RequestVoteResponse{})
	if err == nil || !strings.Contains(err.Error(), "no election can have reached this term") {
		return "the leader accepts the message", fmt.Errorf("the leader should refuse the message because of its term: %w", err)
	}
	return err.Error(), nil
}

// callOnce makes a call between nodes on a new connection.
func (i intruder) callOnce(ctx context.Context, t *target, to client.Member, method string, body []byte) (status int, answer []byte, err error) {
	c := newCallClient(func(ctx context.Context) (*tls.Conn, error) { return i.dial(ctx, t, to, callProtocol) })
	defer c.http.CloseIdleConnections()
	return c.call(ctx, to, method, bytes.NewReader(body), len(body))
}
