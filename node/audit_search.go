package node

import (
	"context"
	"errors"
	"slices"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/internal/operation/auditsearch"
	"tumbler/kms"
)

// auditLogs implements admin.AuditLogs.
type auditLogs struct{ *Node }

func (n auditLogs) Search(ctx context.Context, q client.AuditQuery) (client.AuditPage, error) {
	return auditsearch.Cluster{Members: n.members, Ask: n.ask, KeyOfAlias: n.keyOfAlias, Now: n.clock.NowOrMachineTime}.Search(ctx, q)
}

// members includes this node, which has a log even if it is in no cluster.
func (n auditLogs) members() []uint32 {
	numbers := append(memberNumbers(n.cluster.Members()), n.config.Number)
	slices.Sort(numbers)
	return slices.Compact(numbers)
}

func (n auditLogs) ask(ctx context.Context, number uint32, body []byte) ([]byte, error) {
	if number == n.config.Number {
		return n.auditFiles.Ask(ctx, number, body)
	}
	if slices.ContainsFunc(n.cluster.Members(), func(m cluster.Member) bool { return m.Number == number && !m.Alive }) {
		return nil, errors.New("it is down") // a call would delay each page
	}
	answer, err := n.cluster.Call(ctx, number, callSearchAudit, body)
	if errors.Is(err, cluster.ErrUnknownMethod) {
		return nil, errors.New("its release cannot search: upgrade it, or read the files on its machine")
	}
	return answer, err
}

func (n auditLogs) keyOfAlias(alias string) string {
	view, err := n.store.View()
	if err != nil {
		return ""
	}
	defer view.Close()
	key, err := view.KeyByAlias(alias)
	if err != nil {
		return ""
	}
	return kms.FormatID(key.ID)
}

func (n *Node) handleSearchAudit(ctx context.Context, _ cluster.Peer, body []byte) ([]byte, error) {
	return n.auditFiles.Ask(ctx, n.config.Number, body)
}
