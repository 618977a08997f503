//go:build cgo

package cli

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"tumbler/cli/command"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/softhsm"
)

// hideCards replaces text that is different in every run.
func hideCards(text string, cards *softhsm.Cards) string {
	text = strings.ReplaceAll(text, strings.ReplaceAll(cards.Module, "_", "%5F"), "<LIBRARY>")
	text = strings.ReplaceAll(text, cards.Module, "<LIBRARY>")
	text = regexp.MustCompile(`serial number [0-9a-f]+`).ReplaceAllString(text, "serial number <SERIAL>")
	return regexp.MustCompile(`[0-9a-f]{30,64}`).ReplaceAllString(text, "<HEX>")
}

// edit replaces text in a file of the workstation.
func edit(t *testing.T, dir, name, from, to string) {
	t.Helper()
	path := filepath.Join(dir, name)
	data, err := os.ReadFile(path)
	if err != nil || !bytes.Contains(data, []byte(from)) {
		t.Fatalf("%s has no %s, %v", path, from, err)
	}
	mustWrite(t, path, bytes.ReplaceAll(data, []byte(from), []byte(to)))
}

func TestSignatureKeysOnSmartCards(t *testing.T) {
	cards := softhsm.New(t, "alice", "bob")
	f := newFakeNode(t)
	out := f.mustRun("Alice A.\n"+softhsm.PIN+"\n", "tke", "sigkey-add", "--card", cards.URI("alice"))
	f.env[signing.EnvCardPIN] = softhsm.PIN + "\n" // with the line end of a file
	bob := "pkcs11:token=bob;object=Bob?module-path=" + cards.Module
	out += f.mustRun("", "tke", "sigkey-add", "--card", bob)
	f.mustFail("has a signature key \"Bob\"", "", "tke", "sigkey-add", "--card", bob)
	f.mustFail("already is this key", "", "tke", "sigkey-add", "--card", bob, "--existing")
	out += f.mustRun("", "tke", "sigkey-rm", "--keynum", "2", "--yes")
	out += f.mustRun("", "tke", "sigkey-add", "--card", bob, "--existing")
	out += f.mustRun("", "tke", "sigkeys")
	out += f.mustRun("", "tke", "sigkey-sel", "--keynum", "1,2")
	checkGolden(t, "card-sigkeys.txt", hideCards(out, cards))

	dir := f.env[workstation.EnvDir]
	edit(t, dir, "2.sigkey", `"Bob"`, `"Eve"`)
	f.mustFail("does not match the secret", "", "tke", "sigkey-sel", "--keynum", "2")
	edit(t, dir, "2.sigkey", `"Eve"`, `"Bob"`)
	edit(t, dir, "2.sigkey", "object=Bob", "object=Carol")
	f.mustFail(`has no signature key "Carol"`, "", "tke", "sigkey-sel", "--keynum", "2")
	edit(t, dir, "2.sigkey", "object=Carol", "object=Bob")

	f.env[signing.EnvCardPIN] = "999999"
	f.mustFail("the PIN is wrong", "", "tke", "sigkey-sel", "--keynum", "2")
	f.mustFail("The last PIN that was tried for bob", "", "tke", "sigkey-sel", "--keynum", "2")
	f.env[signing.EnvCardPIN] = ""
	pin := filepath.Join(t.TempDir(), "pin")
	mustWrite(t, pin, softhsm.PIN+"\n")
	if code, _, errs := f.run(t.Context(), "", "tke", "sigkey-add", "--name", "Bob the Second", "--card", cards.URI("bob")+"&pin-source=file:"+pin); code != command.ExitDone {
		t.Errorf("with the PIN in a file: exit code %d: %s", code, errs)
	}
	cards.Remove("bob")
	f.mustFail("there are only alice", "", "tke", "sigkey-sel", "--keynum", "2")
	for _, wrong := range [][]string{
		{"--card", bob + "&pin-value=" + softhsm.PIN}, {"--card", "alice"}, {"--card", "pkcs11:token=alice"}, {"--card", bob, "--name", "Robert"}, {"--existing", "--name", "Bob"},
		{"--card", bob, "--generate-password"}, {"--card", bob, "--password-file", pin},
	} {
		if code, _, errs := f.run(t.Context(), "", append([]string{"tke", "sigkey-add"}, wrong...)...); code != command.ExitUsage || strings.Contains(errs, softhsm.PIN) {
			t.Errorf("%v: exit code %d: %s", wrong, code, errs)
		}
	}
}

// readersForCards has the rows of TestEveryReaderTakesEveryVariant that need a card.
func readersForCards(t *testing.T) []fileReader {
	f, cards := newFakeNode(t), softhsm.New(t, "alice")
	keys := 0
	add := func(path string) string {
		keys++
		return f.reading(fmt.Sprintf("tke sigkey-add --name key%d --card %s&pin-source=file:FILE", keys, cards.URI("alice")))(path)
	}
	return []fileReader{{name: "pin-source", clean: softhsm.PIN + "\n", read: add, want: succeeds, keepsBlanks: true}}
}

// mustAddCards creates a signature key and a key part on each card, and makes the owners the
// administrators of every unit.
func mustAddCards(p *realCluster, cards *softhsm.Cards, names ...string) {
	p.t.Helper()
	p.env[signing.EnvCardPIN] = softhsm.PIN
	for _, name := range names {
		p.mustRun("", "tke", "sigkey-add", "--name", name, "--card", cards.URI(name))
		p.mustRun("", "tke", "mk-add", "--random", "--description", "part of "+name, "--card", cards.URI(name))
	}
	p.mustInstallAdministrators(len(names), false)
}

// TestAMasterKeyFromSmartCards loads a master key from cards that support different mechanisms.
func TestAMasterKeyFromSmartCards(t *testing.T) {
	level.CI(t)
	for mechanisms, suite := range map[string]order.Suite{"ALL": order.SuiteECDH, "-,CKM_ECDH1_DERIVE": order.SuiteRSA, "-,CKM_SHA256": order.SuiteECDH} {
		t.Run(mechanisms, func(t *testing.T) {
			cards := softhsm.New(t, "alice", "bob")
			cards.AllowMechanisms(mechanisms)
			p := newRealCluster(t)
			mustAddCards(p, cards, "alice", "bob")
			shown := p.mustRun("", "tke", "mks")
			out := p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
			if o := p.orders[0]; o.Suite != suite {
				t.Errorf("the order uses suite %v", o.Suite)
			}
			if !strings.Contains(out, "encrypted with "+suite.String()+", which is not post-quantum") {
				t.Errorf("the output does not say that the suite is not post-quantum:\n%s", out)
			}
			p.checkRegisters(masterkey.NewRegisterFullUncommitted, p.registers(0).NewPattern)
			if suite == order.SuiteECDH && mechanisms == "ALL" {
				checkGolden(t, "card-mk-load.txt", hideCards(trimFingerprints(shown+out), cards))
			}
			p.mustRun("", "tke", "cryptounit-mk-commit")
			p.checkRegisters(masterkey.NewRegisterFullCommitted, p.registers(0).NewPattern)
			p.mustRun("y\n", "tke", "cryptounit-mk-setimm", "--keynum", "1")
		})
	}
}

func TestSmartCardsAndFilesTogether(t *testing.T) {
	level.CI(t)
	cards := softhsm.New(t, "alice")
	p := newPartsCluster(t, 1, false, "Bob", "Carol")
	p.mustAddParts(7)
	p.env[signing.EnvCardPIN] = softhsm.PIN
	p.mustRun("", "tke", "mk-add", "--random", "--description", "on a card", "--card", cards.URI("alice"))
	p.mustFail(`"on a card" supports only ecdh-p521-aes-kw, rsa-4096-oaep`, "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes", "--suite", "hpke")
	out := p.mustRun("", "tke", "cryptounit-mk-load", "--mk", "2 1", "--yes", "--suite", "rsa-4096-oaep", "--output", "json")
	if o := p.orders[0]; o.Suite != order.SuiteRSA || !strings.Contains(out, `"suite": "rsa-4096-oaep"`) {
		t.Errorf("the order's suite is %v; the command printed: %s", o.Suite, out)
	}
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, p.registers(0).NewPattern)
	p.mustRun("", "tke", "cryptounit-mk-clrnew", "--yes")

	p.mustRun("", "tke", "cryptounit-mk-load", "--parts", "2", "--part", "1", "--mk", "1", "--yes")
	p.mustFail(`"on a card" supports only ecdh-p521-aes-kw, rsa-4096-oaep, and the order uses hpke for all its key parts`, "", "tke", "cryptounit-mk-load", "--part", "2", "--mk", "2", "--yes")
	if code, _, errs := p.run(t.Context(), "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--suite", "rot13"); code == command.ExitDone {
		t.Errorf("exit code %d: %s", code, errs)
	}
}

func TestKeyPartsOnSmartCardsAreCheckedAgainstTheirFiles(t *testing.T) {
	level.CI(t)
	cards := softhsm.New(t, "alice", "bob")
	p := newPartsCluster(t, 1, false, "Alice")
	p.env[signing.EnvCardPIN] = softhsm.PIN
	uri := "pkcs11:token=alice;object=first?module-path=" + cards.Module
	p.mustRun("", "tke", "mk-add", "--random", "--card", uri)
	p.mustFail(`has a key part "first"`, "", "tke", "mk-add", "--random", "--card", uri)
	p.mustFail("already is this key part", "", "tke", "mk-add", "--random", "--card", uri, "--existing")
	p.mustFail("no key part \"second\"", "", "tke", "mk-add", "--random", "--card", cards.URI("bob"), "--description", "second", "--existing")
	if code, _, errs := p.run(t.Context(), "", "tke", "mk-add", "--value", "--card", uri); code != command.ExitUsage {
		t.Errorf("exit code %d: %s", code, errs)
	}
	p.mustPrint("still on the smart card", "", "tke", "mk-rm", "--keynum", "1", "--yes")
	p.mustRun("", "tke", "mk-add", "--random", "--card", uri, "--existing")
	dir := p.workstationDir()
	info, err := dir.KeyPart(1)
	if err != nil {
		t.Fatal(err)
	}
	p.mustAddParts(7)
	edit(t, dir.Path(), "1.mkpart", info.Pattern, strings.Repeat("ab", 32))
	p.mustFail("does not match the secret", "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	edit(t, dir.Path(), "1.mkpart", strings.Repeat("ab", 32), info.Pattern)
	cards.Remove("alice")
	p.mustFail("there are only bob", "", "tke", "cryptounit-mk-load", "--mk", "1 2", "--yes")
	if len(p.orders) > 0 {
		t.Errorf("an order was submitted although a card is missing: %+v", p.orders[0])
	}
}

// TestThreeButtonsWithSmartCards loads, commits and activates a master key in the browser.
// Signature keys and key parts are on two cards.
func TestThreeButtonsWithSmartCards(t *testing.T) {
	level.CI(t)
	cards := softhsm.New(t, "alice", "bob")
	p := newRealCluster(t)
	mustAddCards(p, cards, "alice", "bob")
	b := p.openApp()
	b.press("trust")
	const alice, bob = "PIN of card alice", "PIN of card bob"
	b.press("load", alice, softhsm.PIN, bob, "999999")
	b.see("bob", "the PIN is wrong")
	if len(p.orders) > 0 {
		t.Fatal("an order was signed with a wrong PIN")
	}
	b.press("load", alice, softhsm.PIN, bob, softhsm.PIN)
	b.see("The last PIN that was tried for bob", "bob, load part 2 of 2", "Compare the pattern of part 1 aloud")
	b.press("load", bob, softhsm.PIN)
	p.checkRegisters(masterkey.NewRegisterFullUncommitted, p.registers(0).NewPattern)
	b.press("commit", alice, softhsm.PIN, bob, softhsm.PIN)
	b.press("rotate", alice, softhsm.PIN)
	b.see("All three crypto units have the new master key")
}
