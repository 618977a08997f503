package upgrade_test

import (
	"crypto/fips140"
	"debug/buildinfo"
	"fmt"
	"os"
	"runtime/debug"
	"slices"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/fixtures/softhsm"
)

// softHSM is where Debian has the library. The archives contain this path.
const softHSM = "/usr/lib/softhsm/libsofthsm2.so"

// The directories with the tokens of SoftHSM2, which are a part of the archive.
const (
	cardsDir    = "softhsm-cards"    // for commands
	keystoreDir = "softhsm-keystore" // for node 1
)

// tokensIn returns the environment in which SoftHSM2 has the tokens in a directory of the site.
func (s *site) tokensIn(dir string) []string {
	s.must(os.MkdirAll(s.Path(dir), 0o700))
	return []string{"SOFTHSM2_CONF=" + s.file(dir+".conf", "directories.tokendir = "+s.Path(dir)+"\nlog.level = ERROR\n")}
}

func (s *site) plugInTokens() {
	s.CommandEnv = slices.Concat(s.CommandEnv, s.tokensIn(cardsDir), []string{"TUMBLER_CARD_PIN=" + softhsm.PIN})
	s.Node(1).Env = s.tokensIn(keystoreDir)
}

// needSoftHSM ends the running subtest unless the machine and the program can use those tokens.
func (s *site) needSoftHSM() {
	level.CI(s.t)
	if fips140.Enforced() {
		s.t.Skip("the FIPS build loads no PKCS #11 library")
	}
	need.Programs(s.t, "softhsm2-util", "pkcs11-tool")
	if _, err := os.Stat(softHSM); err != nil {
		need.Missing(s.t, softHSM)
	}
	program, err := buildinfo.ReadFile(s.Binary())
	s.must(err)
	if !slices.Contains(program.Settings, debug.BuildSetting{Key: "CGO_ENABLED", Value: "1"}) {
		need.Missing(s.t, "gcc, for a program that is built with CGO_ENABLED=1,")
	}
}

// createCard creates a token of SoftHSM2, and returns its URI.
func (s *site) createCard(dir, label string) string {
	s.execute(s.tokensIn(dir), "softhsm2-util", words("--init-token --free --so-pin 13572468 --pin "+softhsm.PIN+" --label "+label)...)
	return "pkcs11:token=" + label + "?module-path=" + softHSM
}

// writeCards makes Erin an administrator, with signature key 5 on a card. Her card and that of
// Frank get the key parts 5 to 8, and the first two of them become the master key.
func writeCards(s *site) {
	cards := []string{s.createCard(cardsDir, "erin"), s.createCard(cardsDir, "frank")}
	s.run("tke sigkey-add --name Erin --card", cards[0])
	s.run("tke cryptounit-admin-add --administrator Erin --keynum 1,2")
	for i := range 4 {
		s.equal("the KEYNUM of the key part", s.MustAddCardPart(cards[i%2], fmt.Sprint("on a card, ", i+1)), i+5)
	}
	s.keepWorkstation()
	s.rotateFromCards("rsa-4096-oaep", "5", "6")
	s.keepReceipt("cards.receipt")
}

func (s *site) rotateFromCards(suite string, parts ...string) {
	s.MustLoadParts(parts, "--keynum", "2,5", "--policy", "online", "--suite", suite)
	s.MustRun(words("tke cryptounit-mk-commit --keynum 3,5")...)
	s.MustRun(words("tke cryptounit-mk-rotate --keynum 5 --yes")...)
	s.MustHaveMasterKey(s.WaitRotationState(client.StateComplete).PatternAfter)
}

// useCards orders an API key with the signature key on the card.
func useCards(s *site) {
	verifyReceipts(s)
	if s.Rotation().State == client.StateRewrapped {
		return // the order would take the number of the one that writeOpenRotation has left in a file
	}
	s.cardOrders++
	name := fmt.Sprint("by-card-", s.cardOrders)
	s.run("tke apikey-add --keynum 1,5 --name "+name+" --secret-out", s.Path(name+".key"))
	s.send(call{Request: "GET " + keys + "orders", APIKey: s.apiKey(name, "")})
}

func useKeyPartsOnCards(s *site) {
	s.rotateFromCards("ecdh-p521-aes-kw", "7", "8")
	s.repeatCalls("root keys")
}

// tokenKey is a managed key in the token of a keystore.
type tokenKey struct {
	ID          string
	Ciphertexts [][]byte // of the message, under each version
}

// onKeystore runs pkcs11-tool for a version of a managed key, as a program that uses the token.
func (s *site) onKeystore(id string, version int, line string, more ...string) {
	s.t.Helper()
	login := fmt.Sprintf("--module %s --token-label shop --login --pin %s --id %x ", softHSM, softhsm.PIN, fmt.Sprint(id, "/", version))
	s.execute(s.tokensIn(keystoreDir), "pkcs11-tool", words(login+line, more...)...)
}

func (s *site) encryptInKeystore(id string) (ciphertexts [][]byte) {
	s.t.Helper()
	for version := 1; version <= 2; version++ {
		s.onKeystore(id, version, fmt.Sprintf("--encrypt --mechanism AES-CBC-PAD --iv %x --input-file", iv), s.file("message", message), "--output-file", s.Path("keystore.ciphertext"))
		ciphertexts = append(ciphertexts, []byte(s.ReadFile("keystore.ciphertext")))
	}
	return ciphertexts
}

func writeTokenKeystore(s *site) {
	s.createCard(keystoreDir, "shop")
	paths := s.createVault("hardware", "--type pkcs11 --module softhsm --token shop --credentials-file", s.file("keystore.pin", softhsm.PIN))
	id := s.createManagedKey("hardware", "tapes")
	s.keep(tokenKey{id, s.encryptInKeystore(id)})
	s.recordGet(paths...)
}

// useTokenKeystore deletes one version in the token. The vault must recognize the other one, and
// bring back the same material.
func useTokenKeystore(s *site) {
	key := kept[tokenKey](s)
	s.onKeystore(key.ID, 2, "--delete-object --type secrkey")
	s.sync(key.ID)
	s.equal("the ciphertexts of the token", s.encryptInKeystore(key.ID), key.Ciphertexts)
}
