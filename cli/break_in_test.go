package cli

import (
	"net/url"
	"strings"
	"testing"

	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
)

const costOfBackups = "Backups under the old master key become unreadable"

func TestEverybodySeesTheCostsOfABreakInBeforeSigning(t *testing.T) {
	level.CI(t)
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	p.mustAddParts(1, 70)
	file := t.TempDir() + "/order"
	if code, _, _ := p.run(t.Context(), "", "tke", "auto-mk-rotate", "--after-break-in", "--retired-key", "keep"); code != 2 {
		t.Errorf("with --retired-key keep the exit code is %d", code)
	}
	p.mustFail("no rotation after a break-in", "", "cluster", "exposed")
	for _, line := range []string{
		"auto-mk-rotate --after-break-in --order " + file + "-unused",
		"cryptounit-mk-load --after-break-in --parts 2 --order " + file,
		"order sign --yes " + file,
		"cryptounit-mk-load --after-break-in --parts 2 --part 1 --mk 1",
		"cryptounit-mk-load --part 2 --mk 2",
		"cryptounit-mk-commit",
		"cryptounit-mk-rotate --yes",
	} {
		p.mustPrint(costOfBackups, "", strings.Fields("tke "+line)...)
	}
	if code, out, _ := p.run(t.Context(), "", "cluster", "exposed"); code != 3 || !strings.Contains(out, "apikey delete") {
		t.Errorf("the list ends with %d, and prints:\n%s", code, out)
	}

	p.mustRun("", "tke", "auto-mk-rotate", "--hold")
	p.mustFail("in progress with --after-break-in=false", "", "tke", "auto-mk-rotate", "--after-break-in")
	p.mustRun("", "tke", "rotation", "activate")
	p.mustRun("", "tke", "cryptounit-mk-load", "--after-break-in", "--mk", "1 2")
	p.mustFail("may know this earlier master key", "", "tke", "cryptounit-mk-commit")
}

func TestAppRotatesAfterABreakIn(t *testing.T) {
	parallel(t)
	p := newCustodians(t)
	b := p.openApp()
	if b.see(`<option value="after-break-in">`); strings.Contains(b.page, costOfBackups) {
		t.Error("a routine rotation shows the costs of a break-in")
	}
	b.post("/choose", url.Values{"reason": {"after-break-in"}})
	b.see(costOfBackups)
	b.press("load", aliceKey, testPassword, bobKey, testPassword, part1, partPassword)
	if got := p.orders[0].RetiredKey; got != order.AfterBreakIn {
		t.Errorf("the order says %v", got)
	}
	p.openApp().see(costOfBackups)
}
