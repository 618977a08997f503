package node

import (
	"context"
	"encoding/json"
	"time"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/ep11"
	"tumbler/kms"
)

const (
	// callAffectedCalls asks a node which of its recent calls a policy of mechanisms would affect.
	callAffectedCalls    = "affected-calls"
	affectedCallsTimeout = 3 * time.Second
)

// shareRecentCalls lets a check of a policy of mechanisms see the calls of all members.
func (n *Node) shareRecentCalls() {
	n.cluster.Handle(callAffectedCalls, n.handleAffectedCalls)
	n.ep11.AskNodesWith(n.askForAffectedCalls)
}

func (n *Node) handleAffectedCalls(_ context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	var choice client.MechanismChoice
	if err := json.Unmarshal(body, &choice); err != nil {
		return nil, err
	}
	now := n.clock.Now()
	if now.IsZero() {
		return nil, errTimeUnknown
	}
	own, err := n.ep11.OwnCalls(kms.MechanismChoice(choice), now)
	if err != nil {
		return nil, err
	}
	return json.Marshal(own)
}

func (n *Node) askForAffectedCalls(ctx context.Context, choice kms.MechanismChoice) (all []ep11.NodeCalls) {
	ctx, cancel := context.WithTimeout(ctx, affectedCallsTimeout)
	defer cancel()
	body, _ := json.Marshal(client.MechanismChoice(choice)) // texts always encode
	for _, a := range callAll(ctx, n.cluster, memberNumbers(n.cluster.Members()), callAffectedCalls, body) {
		calls := ep11.NodeCalls{Node: a.node, Err: a.err}
		if a.err == nil {
			calls.Err = json.Unmarshal(a.body, &calls)
		}
		all = append(all, calls)
	}
	return all
}
