package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/failpoint"
	"tumbler/fsm"
)

// ErrStateDiverged stops a node whose replicated state is not that of the majority. It must not
// serve keys or vote.
var ErrStateDiverged = errors.New("this node's replicated state differs from that of the majority")

// divergedFileName is a file in state/ that keeps the node from starting again. It disappears with
// that directory.
const divergedFileName = "DIFFERS"

func (c Config) divergedFile() string { return filepath.Join(c.DataDir, "state", divergedFileName) }

func (c Config) divergedError(index uint64) error {
	return fmt.Errorf("%w at index %d: remove raft/ and state/ in %s, keep unit/, start the node, "+
		"remove it from the cluster (`tumbler cluster leave --number %d` on another node), and let it join again with a new token",
		ErrStateDiverged, index, c.DataDir, c.Number)
}

// checkNotDiverged returns an error if this node has stopped before because its state differs from
// that of the majority.
func (c Config) checkNotDiverged() error {
	text, err := os.ReadFile(c.divergedFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return err
	}
	var index uint64
	if _, err := fmt.Sscan(string(text), &index); err != nil {
		return fmt.Errorf("%w (cannot read %s: %w)", c.divergedError(0), c.divergedFile(), err)
	}
	return c.divergedError(index)
}

// Digest lets every member compute the digest of its state at one index. A node whose digest is not
// that of the majority stops.
func (n adminBackend) Digest(ctx context.Context) (client.DigestReport, error) {
	if err := n.replica.requireLeader(ctx); err != nil {
		return client.DigestReport{}, err
	}
	result, err := n.replica.Propose(ctx, &fsm.DigestState{})
	if err != nil {
		return client.DigestReport{}, err
	}
	out := client.DigestReport{Index: result.Index}
	out.Nodes, out.Majority = n.compareDigests(ctx, result.Index)
	out.Agreed = digestsAgree(out.Nodes, out.Majority)
	for i := range out.Nodes {
		other := &out.Nodes[i]
		if other.Digest == "" || out.Majority == "" || other.Digest == out.Majority {
			continue
		}
		other.Diverged = true
		if _, err := n.cluster.Call(ctx, other.Number, callDiverged, encodeNumber(result.Index)); err != nil {
			other.Error = "cannot stop the node: " + err.Error()
		} else {
			other.Stopped = true
		}
	}
	return out, nil
}

// compareDigests returns the digest of every member's state at an index, and the one that more than
// half of the members with a vote have. majority is "" if there is none.
func (n *Node) compareDigests(ctx context.Context, index uint64) (nodes []client.NodeDigest, majority string) {
	members := n.cluster.Members()
	votes, voters := map[string]int{}, 0
	for i, a := range callAll(ctx, n.cluster, memberNumbers(members), callDigest, encodeNumber(index)) {
		node := client.NodeDigest{Number: a.node}
		if a.err != nil {
			node.Error = a.err.Error()
		} else {
			node.Digest = fmt.Sprintf("%x", a.body)
		}
		nodes = append(nodes, node)
		if members[i].Voter {
			votes[node.Digest]++
			voters++
		}
	}
	for digest, count := range votes {
		if digest != "" && count > voters/2 {
			majority = digest
		}
	}
	return nodes, majority
}

// digestsAgree reports whether a majority has one digest, and no node has another one. Nodes
// without a digest do not count.
func digestsAgree(nodes []client.NodeDigest, majority string) bool {
	return majority != "" && !slices.ContainsFunc(nodes, func(n client.NodeDigest) bool { return n.Digest != "" && n.Digest != majority })
}

func (n *Node) handleDigest(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	index, err := decodeNumber(body, nil)
	if err != nil {
		return nil, err
	}
	digest, err := n.store.DigestAt(ctx, index)
	return digest[:], err
}

// divergedStopDelay gives the node time to send its answer before it stops.
const divergedStopDelay = 300 * time.Millisecond

// handleDiverged stops this node if its state differs from that of the majority. It compares the
// digests itself, because the calling node may be compromised.
func (n *Node) handleDiverged(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	index, err := decodeNumber(body, nil)
	if err != nil {
		return nil, err
	}
	digest, err := n.store.DigestAt(ctx, index)
	if err != nil {
		return nil, err
	}
	_, majority := n.compareDigests(ctx, index)
	if majority == "" {
		return nil, fmt.Errorf("at index %d no majority of the nodes has the same digest, so node %d does not stop", index, n.config.Number)
	}
	if majority == fmt.Sprintf("%x", digest) {
		return nil, fmt.Errorf("at index %d node %d has the digest of the majority, so it does not stop", index, n.config.Number)
	}
	if err := failpoint.Step("differs-note", func() error { return os.WriteFile(n.config.divergedFile(), fmt.Appendln(nil, index), 0o600) }); err != nil {
		n.log.Warn("cannot write the file that keeps this node from starting again: do not start it before you have rebuilt its state", "error", err)
	}
	time.AfterFunc(divergedStopDelay, func() { n.fail(n.config.divergedError(index)) })
	return nil, nil
}
