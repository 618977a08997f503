package upgrade_test

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/pkcs11/module"
)

// writeSwitchedOffVersion makes a key whose first version is off, and whose second has a count of
// encryptions.
func writeSwitchedOffVersion(s *site) {
	s.createKey("renewed")
	old := s.wrap("renewed")
	s.run("kms key rotate renewed")
	s.run("kms key min-version renewed current --yes")
	s.post(transit+"encrypt/renewed", object{"plaintext": encode(message)})
	s.WaitFor("the count of encryptions", func() (bool, string) {
		versions := fmt.Sprint(s.get(keys + "renewed/versions"))
		return strings.Contains(versions, "transitEncryptions:1"), versions
	})
	s.record(old.rejected(http.StatusConflict))
	s.record(s.wrap("renewed"))
	s.recordGet(keys + "renewed/versions")
	s.keep(old)
}

func switchVersionOn(s *site) {
	s.run("kms key min-version renewed 1")
	s.mustUnwrap(kept[call](s))
}

// waitForRetirement waits until all nodes have cleaned up after the last rotation.
func (s *site) waitForRetirement() {
	s.t.Helper()
	var r *client.Retirement
	s.WaitFor("the end of the retirement", func() (bool, string) {
		last := s.Rotation()
		r = last.Retirement
		return r != nil && r.Order == last.Order.Number && r.State == client.RetirementDone, fmt.Sprint(r)
	})
	s.equal("the vaults and records that were left", []any{r.VaultsLeft, r.UntaggedRecords}, []int{0, 0})
	s.disconnect() // a break-in ends all tokens
}

// writeBreakIn gives all earlier records new tags, and hashes a PIN under two record keys. The
// lockout stays open, since the stolen API keys stay.
func writeBreakIn(s *site) {
	s.createToken("rehashed")
	s.StartRotation("--after-break-in", "--policy", "online")
	s.waitForRetirement()
	s.keep(s.run("cluster exposed --kind api-key --ids"))
}

func useBreakIn(s *site) {
	stolen := s.run("cluster exposed --kind api-key --ids")
	s.equal("what differs in the stolen API keys", difference(kept[object](s), stolen, true), "")
	s.inSession("rehashed", func(session *module.Session) {
		s.must(session.Login(ck.NormalUser, []byte(userPIN)))
	})
}

// writeStandingOrder leaves a derived rotation with its receipt, and an order that is not due.
func writeStandingOrder(s *site) {
	const create = "tke standing-order create --until 3000d --keep 100 --keynum 1,2 --yes --every "
	s.MustRun(words(create + "15s --for-tests")...)
	s.WaitFor("a derived rotation", func() (bool, string) {
		r := s.Rotation()
		return r.Order.StandingOrder != 0 && r.State == client.StateComplete, r.State
	})
	s.MustRun(words(create + "731d")...)
	s.waitForRetirement()
	s.keepReceipt("derived.receipt")
}

func endStandingOrder(s *site) {
	s.equal("the order is in force", s.field(s.run("tke standing-order show"), "standing_order", "in_force"), true)
	s.MustRun(words("tke standing-order end --yes --keynum 1")...)
}

// retireEverything takes the data of a release through the replacement of Tumbler's own keys, the
// clean-up, and a new record key.
func (s *site) retireEverything(releaseLevel uint32) {
	if releaseLevel < fsm.FeatureLevel {
		s.WaitForSuccess(words("cluster upgrade finalize --yes")...)
	}
	s.StartRotation("--after-break-in", "--policy", "online")
	s.waitForRetirement()
	s.kinds = slices.DeleteFunc(s.kinds, func(k kind) bool { // a break-in ends these
		return strings.HasPrefix(k.name, "held blobs") || k.name == "open rotation" || strings.HasPrefix(k.name, "import token") ||
			strings.HasPrefix(k.name, "wrapping key")
	})
	for name, calls := range s.archive.Calls { // and it replaces the wrapping key
		s.archive.Calls[name] = slices.DeleteFunc(calls, func(c call) bool { return strings.HasSuffix(c.Request, "/wrapping_key") })
	}
	s.useAll("after a break-in")
}
