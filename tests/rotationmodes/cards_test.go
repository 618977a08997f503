package rotationmodes_test

import (
	"fmt"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/softhsm"
)

// rotateByCards rotates the master key to one that is made of key parts on smart cards. Each owner
// has a card with one key part. The first owner also becomes an administrator, with a signature key
// on the same card.
func (i *instance) rotateByCards(suite order.Suite, owners ...string) {
	cards := softhsm.New(i.t, owners...)
	i.t.Setenv("TUMBLER_CARD_PIN", softhsm.PIN)
	i.cluster.MustRun("tke", "sigkey-add", "--name", owners[0], "--card", cards.URI(owners[0]))
	i.cluster.MustRun("tke", "cryptounit-admin-add", "--administrator", "4", "--keynum", "1,2")
	i.rotate(fmt.Sprintf("%d smart cards, %v", len(owners), suite), func(*testing.T) {
		var parts []string
		for _, owner := range owners {
			parts = append(parts, i.cluster.MustAddCardPart(cards.URI(owner), "of "+owner))
		}
		i.cluster.MustLoadParts(parts, "--keynum", []string{"2,4", "2,3,4"}[len(owners)-2], "--suite", suite.String())
		i.commitAndRotate()
	})
}
