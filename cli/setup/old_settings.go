package setup

import (
	"context"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/internal/nodesettings"
)

// oldSettings returns lines about the settings of the nodes that the invited ones replace. A node
// with a new number may replace any removed node.
func (d *directory) oldSettings(ctx context.Context, admin *client.Client, nodes []member) []string {
	var numbers []uint32
	for _, m := range nodes {
		if !slices.ContainsFunc(d.Nodes, func(old member) bool { return old.Number == m.Number }) {
			numbers = []uint32{0}
			break
		}
		numbers = append(numbers, m.Number)
	}
	var text strings.Builder
	for _, number := range numbers {
		nodesettings.Print(ctx, admin, &text, number)
	}
	if text.Len() == 0 {
		return nil
	}
	return strings.Split("\n"+strings.TrimSpace(text.String()), "\n")
}
