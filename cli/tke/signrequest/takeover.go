package signrequest

import (
	"cmp"
	"fmt"
	"io"

	"tumbler/cli/command"
	"tumbler/cryptounit/order"
)

// IsTakeover reports whether the request is for the takeover by a site.
func (r *SigningRequest) IsTakeover() bool { return r.IsOrder() && r.Order.Takeover != nil }

// describeOrder returns what an order does.
func describeOrder(o *order.Order) string {
	if o.Takeover != nil {
		return "let one site take over, and end the cluster everywhere else"
	}
	return DescribeKind(o.Kind)
}

// showTakeover prints every field of a takeover, which may be nil.
func showTakeover(w io.Writer, t *order.Takeover) {
	if t == nil {
		return
	}
	command.PrintFields(w, "Site", t.Site, "Its newest change", "log entry "+command.FormatCount(t.Index))
	if len(t.Without) > 0 {
		command.PrintFields(w, "Without its nodes", command.JoinNumbers(t.Without)+": changes that only they have confirmed are LOST")
	}
	for _, der := range t.Missed {
		command.PrintFields(w, "Also completes", describeMissed(der))
	}
	command.PrintLine(w, "  Addresses of all nodes of the original cluster, by number:")
	for _, address := range t.Addresses {
		command.PrintLine(w, "    %s", cmp.Or(address, "unknown"))
	}
}

func describeMissed(der []byte) string {
	if signed, err := order.DecodeSignedOrder(der); err == nil {
		if o, err := signed.Decode(); err == nil {
			return fmt.Sprintf("order %d (%s), %v", o.Number, DescribeKind(o.Kind), signed.Digest())
		}
	}
	return fmt.Sprintf("an order that cannot be read (%.32x)", der)
}
