package node

import (
	"context"
	"errors"
	"fmt"
	"math"
	"time"

	"tumbler/api/admin"
	"tumbler/cluster"
	"tumbler/fsm"
)

// featureLevelTimeout is how long a node waits for the members to say which feature levels they
// support.
const featureLevelTimeout = 3 * time.Second

// FinalizeUpgrade asks the leader to raise the feature level, because only the leader may propose
// that.
func (n adminBackend) FinalizeUpgrade(ctx context.Context, level uint32) error {
	if err := n.checkMembersSupport(ctx, level); err != nil { // the leader checks it again, but only the text of its error would arrive here
		return err
	}
	leader, known := n.cluster.Leader()
	if !known {
		return admin.ErrNoLeader
	}
	_, err := n.cluster.Call(ctx, leader, callFinalizeUpgrade, encodeNumber(uint64(level)))
	if err == nil {
		err = n.replica.requireLeader(ctx) // so that the status of this node has the new level
	}
	if err != nil {
		return fmt.Errorf("%w: %w", admin.ErrOutcomeUnknown, err)
	}
	return nil
}

// handleFinalizeUpgrade raises the cluster's feature level to the one in the body, if every member
// supports it.
func (n *Node) handleFinalizeUpgrade(ctx context.Context, caller cluster.Peer, body []byte) ([]byte, error) {
	level, err := decodeNumber(body, nil)
	if err != nil {
		return nil, err
	}
	if level > math.MaxUint32 {
		return nil, fmt.Errorf("%d is not a feature level: this release supports levels 1 to %d",
			level, supportedFeatureLevel())
	}
	if level <= uint64(n.store.FeatureLevel()) {
		return nil, nil
	}
	if err := n.checkMembersSupport(ctx, uint32(level)); err != nil {
		return nil, err
	}
	if _, err := n.replica.Propose(ctx, &fsm.RaiseFeatureLevel{Level: uint32(level)}); err != nil {
		return nil, err
	}
	n.log.Info("finalized the upgrade: releases with a lower feature level no longer start", "level", level, "asked_by_node", caller.Number)
	return nil, nil
}

// checkMembersSupport returns an error unless every member answers, and supports a feature level. A
// member that does not would stop for good.
func (n *Node) checkMembersSupport(ctx context.Context, level uint32) error {
	ctx, cancel := context.WithTimeout(ctx, featureLevelTimeout)
	defer cancel()
	var problems []error
	for _, a := range callAll(ctx, n.cluster, memberNumbers(n.cluster.Members()), callFeatureLevel, nil) {
		switch supported, err := decodeNumber(a.body, a.err); {
		case err != nil:
			problems = append(problems, fmt.Errorf("node %d does not answer", a.node))
		case supported < uint64(level):
			problems = append(problems, fmt.Errorf("node %d runs a release that supports feature level %d, not %d", a.node, supported, level))
		}
	}
	if len(problems) > 0 {
		return fmt.Errorf("%w: %w", admin.ErrUpgradeIncomplete, errors.Join(problems...))
	}
	return nil
}

func handleFeatureLevel(context.Context) ([]byte, error) {
	return encodeNumber(uint64(supportedFeatureLevel())), nil
}
