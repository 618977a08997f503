package ceremony

import (
	"context"
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

// What happens to keys that were set aside, under a signed order and under a standing order.
const (
	setAsideIsLost    = "These keys are lost with that master key."
	setAsidePostpones = "That rotation waits until you have decided about these keys."
)

// describeSetAside returns a sentence for each member that has set aside keys which need a master
// key.
func describeSetAside(members []client.Member, pattern string) (sentences []string) {
	for _, m := range members {
		if keys, certain := m.SetAsideUnder(pattern); keys > 0 {
			under := "that may be under"
			if certain {
				under = "under"
			}
			sentences = append(sentences, fmt.Sprintf("Node %d has set aside %s %s master key %s.",
				m.Number, command.Plural(keys, "key"), under, command.ShortHash(pattern)))
		}
	}
	return sentences
}

// WarnAboutApproval names the keys that were set aside and are lost if a step of a rotation is
// approved. A node may have set them aside after the order was signed.
func (c *Ceremony) WarnAboutApproval(ctx context.Context, o *order.Order) {
	keeps := func(u order.UnitRef) bool { return o.RetiredKey == order.Keep && u.Role == order.Recovery }
	if o.Kind == order.Rotate && !slices.ContainsFunc(o.Units, keeps) {
		showSetAside(ctx, c.Invocation, []client.RetiredKey{{Pattern: o.CurrentPattern.String()}}, setAsideIsLost)
	}
}

// showSetAside prints which nodes have set aside keys that need these master keys, and then the
// consequence. It also names the nodes that cannot tell.
func showSetAside(ctx context.Context, i *command.Invocation, keys []client.RetiredKey, consequence string) {
	w := i.HumanOutput()
	status, err := i.Admin.Status(ctx)
	if err != nil {
		command.PrintLine(w, "The keys that nodes have set aside could not be listed: %v", err)
	}
	found := false
	for _, k := range keys {
		for _, sentence := range describeSetAside(status.Members, k.Pattern) {
			command.PrintWarning(w, "%s", sentence)
			found = true
		}
	}
	if found {
		command.PrintLine(w, "%s\nSee \"Keys were set aside\" in docs/operate/disasters.md.", consequence)
	}
	for _, m := range status.Members {
		if !m.Alive || m.SetAside == nil && !m.Ready || m.SetAside != nil && m.SetAside.Epoch == 0 {
			command.PrintLine(w, "Node %d cannot report now which keys it has set aside.", m.Number)
		}
	}
}
