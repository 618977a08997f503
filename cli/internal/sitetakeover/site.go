// Package sitetakeover is the workstation's part in a takeover: it finds the nodes of a site, makes
// the order, and gives it to each of them. It needs no leader.
package sitetakeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cryptounit/order"
	"tumbler/internal/operation/takeover"
)

const (
	answerTimeout = 5 * time.Second // for one question to a node. Those of the lost site never answer
	pollInterval  = 200 * time.Millisecond
)

// node is the answer of one node.
type node struct {
	client.TakeoverStatus
	address string
	err     error
}

func ask(ctx context.Context, c *ceremony.Ceremony, address string) node {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	status, err := c.Admin.At(address).TakeoverStatus(ctx)
	return node{status, address, err}
}

// hasDone reports whether the node knows the cluster that an order has created.
func (n node) hasDone(signed *order.SignedOrder) bool {
	return n.Done != nil && n.Done.Order == signed.Digest().String()
}

// site has the nodes of a site that answer, by number.
type site map[uint32]node

// findSite asks all known addresses, and those that the nodes of the site name. If wanted is not
// empty, it returns as soon as those nodes have answered.
func findSite(ctx context.Context, c *ceremony.Ceremony, name string, wanted []order.UnitRef) (site, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers, asked := make(chan node, len(c.Admin.Addresses())+order.MaxUnits), map[string]bool{}
	begin := func(addresses []string) {
		for _, address := range addresses {
			if !asked[address] && len(asked) < cap(answers) {
				asked[address] = true
				go func() { answers <- ask(ctx, c, address) }()
			}
		}
	}
	begin(c.Admin.Addresses())
	found := site{}
	var elsewhere []node
	var failures error
	for count := 0; count < len(asked) && (len(wanted) == 0 || len(found.lacks(wanted)) > 0); count++ {
		switch n := <-answers; {
		case n.err != nil:
			failures = errors.Join(failures, n.err)
		case n.Site == name:
			if found[n.Node] = n; n.Draft != nil {
				begin(n.Draft.APIAddresses)
			}
		case len(wanted) == 0:
			elsewhere = append(elsewhere, n)
		}
	}
	if len(found) == 0 {
		return nil, errors.Join(fmt.Errorf("no node of site %s answers: start them, or give the --address of one", name), failures)
	}
	for _, n := range elsewhere {
		command.PrintWarning(c.Streams.Err, "node %d is not at site %s, and is NOT OFF: it answers at %s", n.Node, name, n.address)
	}
	return found, nil
}

func (s site) numbers() []uint32 { return slices.Sorted(maps.Keys(s)) }

// lacks returns the numbers of the units whose nodes do not answer.
func (s site) lacks(units []order.UnitRef) []uint32 {
	return slices.DeleteFunc(ceremony.NumbersOf(units), func(number uint32) bool { return s[number].Node == number })
}

func (s site) checkHas(units []order.UnitRef) error {
	if silent := s.lacks(units); len(silent) > 0 {
		return fmt.Errorf("node %s of the site does not answer, and may be the only one with the newest changes: start it. "+
			"If it is lost, leave it out with `tumbler cluster takeover --without NUMS`", command.JoinNumbers(silent))
	}
	return nil
}

// newest returns the node with the newest state, and its draft.
func (s site) newest() (best node, newest *order.Order, _ error) {
	problem := errors.New("--without leaves no node of the site that answers")
	for _, number := range s.numbers() {
		draft, err := takeover.DecodeDraft(s[number].Draft)
		if err != nil {
			problem = s[number].cannotTakePart(err)
		} else if newest == nil || takeover.CompareStates(draft, newest) > 0 {
			best, newest = s[number], draft
		}
	}
	if newest == nil {
		return best, nil, problem
	}
	return best, newest, nil
}

func (n node) cannotTakePart(err error) error {
	return fmt.Errorf("node %d cannot take over: %s. Correct that and run the command again, or leave the node out with --without",
		n.Node, cmp.Or(n.Problem, err.Error()))
}
