package leak

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/subtle"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"filippo.io/age"

	"tumbler/api/client"
	"tumbler/cryptounit/masterkey"
	"tumbler/tests/fixtures/softhsm"
)

// custodians has the secrets, the files and the programs of the administrators and custodians in
// the demo.
type custodians struct {
	sigPassword, partPassword, pin string
	tempDir                        string         // TMPDIR of every process
	secrets                        []needle       // key parts, master keys made of them, signature keys, passwords, and the PIN of the cards
	partPatterns                   []needle       // verification patterns of key parts
	commandLines                   func() []byte  // see recordCommandLines
	cards                          *softhsm.Cards // the smart cards
	cardProgram                    string         // path of the program with support for smart cards. Only custodians use it
	cardReader                     string         // path of the program that prints the key parts on the cards
	pinSource                      string         // file with the PIN. "" unless the build encrypts nothing
}

// Names of the secrets that are on smart cards, for the output.
const (
	cardPIN       = "PIN"
	cardPart      = "key part on a card"
	cardMasterKey = "master key of cards"
)

// newCustodians creates passwords and smart cards. It also sets TMPDIR, so that all later processes
// keep their temporary files in a directory that the test searches.
func newCustodians(t *testing.T, tags string) *custodians {
	t.Helper()
	p := &custodians{sigPassword: rand.Text(), partPassword: rand.Text(), pin: rand.Text(), tempDir: t.TempDir(), cardProgram: *withCards}
	p.cards, p.cardReader = softhsm.WithPIN(t, p.pin, "dora", "erin"), build(t, "", "./tests/leak/cardreader", withCgo)
	p.addSecret(cardPIN, []byte(p.pin))
	p.addSecret("password of signature keys", []byte(p.sigPassword))
	p.addSecret("password of key parts", []byte(p.partPassword))
	files := map[string]string{"sentinel": "a file that the search must read"}
	if tags == unsealedTags {
		p.cardProgram, p.pinSource = build(t, tags, "./cli/tumbler", withCgo), filepath.Join(p.tempDir, "pin")
		files["pin"] = p.pin
	}
	for name, text := range files {
		if err := os.WriteFile(filepath.Join(p.tempDir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	t.Setenv("TMPDIR", p.tempDir)
	p.commandLines = recordCommandLines(t) // must come after the creation of the cards, because softhsm2-util gets the PIN as an argument
	return p
}

// halfNeedles returns needles for a secret value: halfSize bytes from the start of each half, in
// all encodings. what names the secret.
func halfNeedles(what string, value []byte) (all []needle) {
	for _, at := range []int{0, len(value) / 2} {
		for _, w := range encodings(value[at : at+halfSize]) {
			all = append(all, needle{w.bytes, what + ", " + w.what})
		}
	}
	return all
}

func (p *custodians) addSecret(what string, value []byte) {
	p.secrets = append(p.secrets, halfNeedles(what, value)...)
}

// addParts adds key parts and the master key that they form to secrets, and the verification
// patterns of the parts to partPatterns. It returns the verification pattern of the master key.
func (p *custodians) addParts(partKind, masterKeyKind string, values ...[]byte) string {
	whole := make([]byte, masterkey.Size)
	for _, value := range values {
		subtle.XORBytes(whole, whole, value)
		p.addSecret(partKind, value)
		pattern := masterkey.PatternOf(value)
		p.partPatterns = append(p.partPatterns, halfNeedles("pattern of a "+partKind, pattern[:])...)
	}
	p.addSecret(masterKeyKind, whole)
	return masterkey.PatternOf(whole).String()
}

// addSignatureKey decrypts the file of a signature key with its password, and adds the private key
// to the secrets.
func (r *demoRun) addSignatureKey(path string) {
	r.t.Helper()
	var file struct {
		Sealed []byte `json:"sealed"`
	}
	var content struct {
		Key []byte `json:"key"`
	}
	unmarshal := func(text []byte, to any) {
		r.t.Helper()
		if err := json.Unmarshal(text, to); err != nil {
			r.t.Fatalf("decoding %s: %v", path, err)
		}
	}
	unmarshal(mustRead(r.t, path), &file)
	plain := bytes.TrimPrefix(file.Sealed, []byte(r.custodians.sigPassword+"\n"))
	if r.tags != unsealedTags {
		identity := must[*age.ScryptIdentity](r.t)(age.NewScryptIdentity(r.custodians.sigPassword))
		plain = must[[]byte](r.t)(io.ReadAll(must[io.Reader](r.t)(age.Decrypt(bytes.NewReader(file.Sealed), identity))))
	}
	unmarshal(plain, &content)
	key := must[any](r.t)(x509.ParsePKCS8PrivateKey(content.Key)).(*ecdsa.PrivateKey)
	r.custodians.addSecret("signature key", must[[]byte](r.t)(key.Bytes()))
}

// rotateByParts rotates the master key to one that is made of two key parts in files. While the
// crypto units have only the first part, it searches their files and memory.
func (r *demoRun) rotateByParts() {
	r.t.Helper()
	for _, name := range []string{"1.sigkey", "2.sigkey"} {
		r.addSignatureKey(filepath.Join(r.WorkstationDir(), name))
	}
	values := [][]byte{make([]byte, masterkey.Size), make([]byte, masterkey.Size)}
	for n, description := range []string{"first", "second"} {
		rand.Read(values[n])
		r.addPart(description, hex.EncodeToString(values[n]))
	}
	pattern := r.custodians.addParts("key part", "master key of key parts", values...)
	r.run("tke", "mks")
	r.run("tke", "cryptounit-mk-load", "--parts", "2", "--part", "1", "--mk", "1", "--keynum", "1,2", "--yes")
	r.TrackOpenOrder()
	r.run("cluster", "log", "dump")
	r.places = append(r.places, r.searchNodeFiles(r.newSearcher(), "files of crypto units with one key part", "data/unit"))
	r.searchMemory("core dumps with one key part")
	r.run("tke", "cryptounit-mk-load", "--part", "2", "--mk", "2", "--keynum", "2")
	r.run("tke", "cryptounit-mk-commit", "--keynum", "1,2")
	r.run("tke", "cryptounit-mk-rotate", "--keynum", "1", "--yes")
	r.mustHaveRotatedTo(pattern)
}

func (r *demoRun) mustHaveRotatedTo(pattern string) {
	r.t.Helper()
	if after := r.WaitRotationState(client.StateComplete).PatternAfter; after != pattern {
		r.t.Fatalf("the rotation ended with the master key %s, but the key parts form %s", after, pattern)
	}
}

// addPart adds a key part to the workstation. If the build encrypts nothing, it also puts the value
// into a temporary file and into an argument, so that the search must find it there. The program
// must reject the argument.
func (r *demoRun) addPart(description, value string) {
	r.t.Helper()
	args := []string{"tke", "mk-add", "--value", "--description", description}
	if r.tags != unsealedTags {
		r.t.Setenv("TUMBLER_KEYPART_VALUE", value)
		r.run(args...)
		r.t.Setenv("TUMBLER_KEYPART_VALUE", "")
		return
	}
	r.repeatUntilRecorded(value, func() {
		if _, err := r.Run(append(args, value)...); err == nil {
			r.t.Fatal("the program accepts a key part as an argument")
		}
	})
	file := filepath.Join(r.custodians.tempDir, description)
	if err := os.WriteFile(file, []byte(value+"\n"), 0o600); err != nil {
		r.t.Fatal(err)
	}
	r.run(append(args, "--value-file", file)...)
}

// repeatUntilRecorded runs a command until recordCommandLines has seen its argument. A command that
// rejects its arguments may end too soon for that.
func (r *demoRun) repeatUntilRecorded(argument string, run func()) {
	r.t.Helper()
	r.WaitFor("the arguments of a command to be recorded", func() (bool, string) {
		run()
		return bytes.Contains(r.custodians.commandLines(), []byte(argument)), "the command ends too soon"
	})
}

// searchWorkstation searches the files of the custodians, the temporary files, and the arguments of
// all processes. It also checks that the search has found the verification patterns of key parts in
// replies, where they must be.
func (r *demoRun) searchWorkstation(s *searcher, replies *searchResult) []*searchResult {
	r.t.Helper()
	seen, arguments := r.custodians.commandLines(), &searchResult{name: "arguments of processes"}
	s.searchBytes(arguments, "arguments", seen)
	for _, command := range []string{"mk-add", "cryptounit-mk-load", "cryptounit-mk-commit"} {
		if !bytes.Contains(seen, []byte("tke "+command+" ")) {
			r.t.Errorf("the arguments of %s were not recorded: this search proves nothing", command)
		}
	}
	if replies.found == 0 {
		r.t.Errorf("the search found no pattern of a key part in %d bytes of replies to custodians, where they must be: it proves nothing", replies.bytes)
	}
	return []*searchResult{
		r.searchFiles(s, "directories of custodians", r.WorkstationDir(), r.custodians.cards.Dir),
		r.searchFiles(s, "temporary files", r.custodians.tempDir),
		arguments,
	}
}

// recordCommandLines records the arguments of all processes of the machine until the test ends. all
// returns the command lines that were recorded so far.
func recordCommandLines(t *testing.T) (all func() []byte) {
	var seen sync.Map // its keys are the command lines
	go func() {
		again := time.NewTicker(4 * time.Millisecond)
		defer again.Stop()
		for ; t.Context().Err() == nil; <-again.C {
			paths, _ := filepath.Glob("/proc/[1-9]*/cmdline")
			for _, path := range paths {
				if line, err := os.ReadFile(path); err == nil { // an error means that the process has ended
					seen.Store(strings.ReplaceAll(string(line), "\x00", " "), true)
				}
			}
		}
	}()
	return func() (lines []byte) {
		for line := range seen.Range {
			lines = fmt.Appendln(lines, line)
		}
		return lines
	}
}

// cardCommand returns a command that can use the smart cards. Its environment has the PIN, unless
// the program reads it from pinSource.
func (r *demoRun) cardCommand(program string, args ...string) *exec.Cmd {
	command := exec.CommandContext(r.t.Context(), program, args...)
	command.Env = append(append(os.Environ(), r.Environment()...), "TUMBLER_SIGKEY_PASSWORD="+r.custodians.sigPassword)
	if program == r.custodians.cardReader || r.custodians.pinSource == "" {
		command.Env = append(command.Env, "TUMBLER_CARD_PIN="+r.custodians.pin)
	}
	return command
}

// runWithCards runs the program that supports smart cards, and keeps its output for the search.
func (r *demoRun) runWithCards(args ...string) {
	r.t.Helper()
	out, err := r.cardCommand(r.custodians.cardProgram, args...).CombinedOutput()
	if err != nil {
		r.t.Fatalf("tumbler %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	r.output.Write(out)
}

// rotateByCards rotates the master key to one that is made of key parts on two smart cards. One
// card also has the signature key of an administrator. If the build encrypts nothing, it first
// passes the PIN as an argument, so that the search must find it there. The program must reject the
// argument.
func (r *demoRun) rotateByCards() {
	r.t.Helper()
	dora, erin := r.custodians.cards.URI("dora"), r.custodians.cards.URI("erin")
	addKey := []string{"tke", "sigkey-add", "--name", "Dora", "--card"}
	if r.tags == unsealedTags {
		withPIN := dora + "&pin-value=" + r.custodians.pin
		r.repeatUntilRecorded(withPIN, func() {
			out, err := r.cardCommand(r.custodians.cardProgram, append(addKey, withPIN)...).CombinedOutput()
			if err == nil || !bytes.Contains(out, []byte("has a PIN")) {
				r.t.Fatalf("the program accepts a PIN as an argument: %v\n%s", err, out)
			}
		})
		dora, erin = dora+"&pin-source=file:"+r.custodians.pinSource, erin+"&pin-source=file:"+r.custodians.pinSource
	}
	r.runWithCards(append(addKey, dora)...)
	r.runWithCards("tke", "cryptounit-admin-add", "--administrator", "3", "--keynum", "1,2")
	var objects []string
	for _, uri := range []string{dora, erin} {
		r.runWithCards("tke", "mk-add", "--random", "--card", uri, "--description", "part")
		objects = append(objects, strings.Replace(uri, "?", ";object=part?", 1))
	}
	reader := r.cardCommand(r.custodians.cardReader, objects...)
	reader.Stderr = os.Stderr
	var values [][]byte
	for line := range strings.FieldsSeq(string(must[[]byte](r.t)(reader.Output()))) {
		values = append(values, must[[]byte](r.t)(hex.DecodeString(line)))
	}
	pattern := r.custodians.addParts(cardPart, cardMasterKey, values...)
	r.runWithCards("tke", "cryptounit-mk-load", "--mk", "3 4", "--keynum", "2,3", "--yes")
	r.TrackOpenOrder()
	r.runWithCards("tke", "cryptounit-mk-commit", "--keynum", "1,3")
	r.runWithCards("tke", "cryptounit-mk-rotate", "--keynum", "3", "--yes")
	r.mustHaveRotatedTo(pattern)
}

// cardResults returns additional results that count only secrets of smart cards. It returns one for
// each place where the search must find such secrets if nothing is encrypted.
func cardResults(all []*searchResult) (list []*searchResult) {
	for _, p := range all {
		if kinds := map[string][]string{
			"files of crypto units": {cardMasterKey}, "temporary files": {cardPIN}, "arguments of processes": {cardPIN},
			"connections of the API": {cardPart}, "calls between nodes": {cardPart}, "core dumps": {cardPart, cardMasterKey},
		}[p.name]; kinds != nil {
			list = append(list, p.filter("secrets of cards: "+p.name, kinds))
		}
	}
	return list
}

// filter returns a copy of the result with a new name. The copy has only findings of the given
// kinds of secrets.
func (p *searchResult) filter(name string, kinds []string) *searchResult {
	some := &searchResult{name: name, bytes: p.bytes}
	for _, f := range p.findings {
		kind, _, _ := strings.Cut(f.what, ", ")
		if slices.Contains(kinds, kind) {
			some.findings, some.found = append(some.findings, f), some.found+f.count
		}
	}
	return some
}
