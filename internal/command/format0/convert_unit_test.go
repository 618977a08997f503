package format0

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

func TestRetiredKeysAreComparedWithTheCluster(t *testing.T) {
	l := newTestLog(t)
	kept, destroyed, replaced := masterkey.Pattern{7}, masterkey.Pattern{8}, l.cluster.Pattern
	l.cluster.Retired = []retiredKey{{Pattern: kept}, {Pattern: destroyed}}
	l.takeOrder(order.Digest{1}, &order.Order{Kind: order.DestroyRetiredKey, Number: 4, Subject: order.Subject{Pattern: destroyed}})
	l.rotation.State, l.rotation.NewPattern = stateRewrapping, masterkey.Pattern{2}
	l.takeOrder(order.Digest{2}, &order.Order{Kind: order.DestroyRetiredKey, Number: 5, Subject: order.Subject{Pattern: kept}}) // rejected
	l.advance()                                                                                                                 // the cutover
	warnings := func(retired ...masterkey.Pattern) string {
		c := conversion{state: l.state}
		c.warnAboutRetiredKeys(cryptounit.Status{Role: order.Recovery, Retired: retired})
		return strings.Join(c.result.Warnings, "\n")
	}
	require.Empty(t, warnings(kept, replaced))
	require.Contains(t, warnings(replaced), "lacks the retired master key "+kept.String())
	require.Contains(t, warnings(kept), "lacks the retired master key "+replaced.String())
	require.Contains(t, warnings(kept, replaced, destroyed), "still has the retired master key "+destroyed.String())
}

func TestAUnitThatMissedAChangeOfAdministratorsIsReported(t *testing.T) {
	l := newTestLog(t)
	l.takeOrder(order.Digest{1}, &order.Order{Kind: order.ChangeAdministrators, Number: 4})
	for lastOrder, warnings := range map[uint64]int{3: 1, 4: 0} {
		c := conversion{state: l.state}
		c.warnAboutAdministrators(cryptounit.Status{LastOrder: lastOrder})
		require.Len(t, c.result.Warnings, warnings, "the unit's last order is %d", lastOrder)
	}
}
