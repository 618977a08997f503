package leak

import (
	"bytes"
	"cmp"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/api/client"
	"tumbler/cluster/logproof"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var (
	sealing   = flag.String("sealing", "on", "on: search a cluster for keys; off: the same on a build that encrypts and erases nothing, so that the test must fail")
	released  = flag.String("released", "", "path of the released program, which must not contain code of test builds (default: that of make build)")
	withCards = flag.String("cards", "", "path of the released program with smart cards, which must not contain code of test builds either (default: that of make cards)")
)

// Build tags of the program in the demo.
const (
	plantedTags  = ",failpoints,plantedkeys" // crypto units generate keys that the test recognizes, and nodes record connections
	unsealedTags = plantedTags + ",unsealed" // in addition, nothing is encrypted or erased
)

// TestNoKeyIsFound runs the demo, and searches all its files, connections and memory. Only memory
// that core dumps do not contain may have keys, and the search must find them there. With
// -sealing=off the test must fail.
func TestNoKeyIsFound(t *testing.T) {
	level.CI(t)
	tags, known := map[string]string{"on": plantedTags, "off": unsealedTags}[*sealing]
	if !known {
		t.Fatalf("-sealing is %q: it must be on or off", *sealing)
	}
	for _, p := range searchDemo(t, tags) {
		if p.found > 0 {
			t.Errorf("%s: found %d secrets", p.name, p.found)
		}
	}
}

// TestProofThatTheSearchFindsKeys checks that it finds them in every place if nothing is encrypted.
func TestProofThatTheSearchFindsKeys(t *testing.T) {
	level.Long(t)
	const want = 24
	places := searchDemo(t, unsealedTags)
	if len(places) != want {
		t.Errorf("the search has %d places, want %d", len(places), want)
	}
	for _, p := range places {
		if p.found == 0 {
			t.Errorf("%s: found nothing, although nothing is encrypted: this search proves nothing", p.name)
		}
	}
}

// searchDemo runs the demo with a build that has these tags. It logs and returns what the search
// has found in each place.
func searchDemo(t *testing.T, tags string) (places []*searchResult) {
	level.WithoutRace(t)
	if os.Geteuid() != 0 {
		level.Pick(t.Skip, t.Fatal)("only root can read the memory of a node")
	}
	if *released == "" || *withCards == "" {
		bin := harness.Make(t, "build", "cards")
		*released, *withCards = cmp.Or(*released, filepath.Join(bin, "tumbler")), cmp.Or(*withCards, filepath.Join(bin, "tumbler-cards"))
	}
	binary := build(t, tags, "./cli/tumbler")
	for _, program := range []string{*released, *withCards} {
		mustHaveNoTestCode(t, program, binary)
	}
	if !t.Run("Demo", func(t *testing.T) { // a subtest, so that the output shows whether the cluster failed or the search found keys
		r := runDemo(t, rand.Text(), tags, binary)
		places = r.searchAll()
		for _, kind := range []string{"master key", "key part"} {
			if tags == plantedTags && r.excluded.filter("", []string{kind}).found == 0 {
				t.Errorf("the search found no %s in the %d bytes of memory that core dumps do not contain, where it must be: it proves nothing", kind, r.excluded.bytes)
			}
		}
	}) {
		t.FailNow()
	}
	if len(places) == 0 {
		t.Skip("the demo was skipped")
	}
	for _, p := range places {
		t.Logf("%-42s %11d bytes searched   found %d", p.name, p.bytes, p.found)
		for _, f := range p.findings {
			t.Logf("    found %d halves of secrets: %s, the first in %s", f.count, f.what, f.first)
		}
	}
	return places
}

// mustHaveNoTestCode checks that the program released does not contain the names of environment
// variables that only test builds read. test is the path of a test build.
func mustHaveNoTestCode(t *testing.T, released, test string) {
	t.Helper()
	program, testProgram := mustRead(t, released), mustRead(t, test)
	planted := []string{"TUMBLER_PLANTED", "TUMBLER_TAPS"}
	for _, text := range append(planted, "TUMBLER_FAILPOINTS", "TUMBLER_FEATURE_LEVEL", "TUMBLER_CLOCK") {
		if bytes.Contains(program, []byte(text)) {
			t.Errorf("the released program %s contains %q, which only test builds may contain", released, text)
		}
	}
	for _, text := range planted {
		if !bytes.Contains(testProgram, []byte(text)) {
			t.Errorf("the test build does not contain %q, so its absence in a released program proves nothing", text)
		}
	}
}

func mustRead(t *testing.T, path string) []byte {
	t.Helper()
	return must[[]byte](t)(os.ReadFile(path))
}

func must[T any](t *testing.T) func(T, error) T {
	return func(value T, err error) T {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return value
	}
}

// keyCount is the number of root keys. It is large enough for two partitions, and for enough log
// entries that nodes take snapshots.
const keyCount = 1300

// demoRun is a run of the demo, with the places that the test searches.
type demoRun struct {
	*harness.Cluster
	t          *testing.T
	seed       string          // test builds derive their keys from it
	tags       string          // plantedTags or unsealedTags
	taps       string          // directory with the recorded connections
	custodians *custodians     // administrators and custodians
	output     strings.Builder // output of all commands
	kmipSecret []needle        // of a value that a KMIP client has registered and read
	backupFile string          // path of a backup
	places     []*searchResult // results of searches during the demo
	excluded   *searchResult   // findings in memory that core dumps do not contain
}

// withCgo is the value of env in build for a program that links C.
const withCgo = "CGO_ENABLED=1"

// build builds a program with additional build tags, and otherwise like a release. env has further
// environment variables for the build. It returns the path of the program. The program measures no
// coverage, because the counters would change what the compiler inlines.
func build(t *testing.T, tags, program string, env ...string) string {
	t.Helper()
	binary := filepath.Join(t.TempDir(), filepath.Base(program))
	profile := "cli/tumbler/cpu.pgo" // it changes what the compiler inlines, and so where copies of keys lie
	if slices.Contains(env, withCgo) {
		profile = "off"
	}
	command := exec.Command("go", "build", "-buildvcs=false", "-trimpath", "-cover=false", "-ldflags=-w", "-pgo", profile,
		"-tags", "hashicorpmetrics,pebblegozstd"+tags, "-o", binary, program)
	command.Dir = "../.."
	command.Env = append(append(os.Environ(), "CGO_ENABLED=0", "GOEXPERIMENT=runtimesecret"), env...)
	if out, err := command.CombinedOutput(); err != nil {
		t.Fatalf("building the program: %v\n%s", err, out)
	}
	return binary
}

// runDemo runs the demo. At the end it pauses all nodes, right after a garbage collection.
func runDemo(t *testing.T, seed, tags, binary string) *demoRun {
	t.Helper()
	r := &demoRun{t: t, seed: seed, tags: tags, taps: t.TempDir(), excluded: &searchResult{}}
	t.Setenv("TUMBLER_BINARY", binary)
	t.Setenv("TUMBLER_PLANTED", seed)
	t.Setenv("TUMBLER_TAPS", r.taps)
	t.Setenv("TUMBLER_SNAPSHOT_BYTES", strconv.Itoa(128<<10)) // low, so that nodes take snapshots, which the test can search
	r.custodians = newCustodians(t, tags)
	r.Cluster = harness.NewCluster(t, 3, 2, harness.WithKMIP, harness.Configuration("keys: {policy_month: 10s}"),
		harness.Passwords(r.custodians.sigPassword, r.custodians.partPassword))
	r.BlockAtFailpoint("before-cleanup-touch", 5) // so that one node keeps the files of earlier epochs
	many := r.MustCreateKeys(keyCount)
	standard := r.createEveryKindOfKey(many)
	useEP11Keys := r.createEP11Keys()
	r.useTransitKeys()
	useObjects := r.createKMIPObjects()

	r.StartRotation("--policy", "online")
	for i := range 5 {
		if err := many.Add(fmt.Sprintf("during a rotation, %d", i)); err != nil {
			t.Fatal(err)
		}
	}
	previous := r.WaitRotationState(client.StateComplete).PatternBefore
	r.replaceUnit(3)
	r.run("tke", "retired-key", "destroy", previous, "--yes")
	r.rotateByParts()
	useEP11Keys()
	useObjects()
	r.useTransitKeys()
	r.rotateByCards()

	r.StartRotation("--hold")
	r.WaitRotationState(client.StateRewrapped)
	r.backupFile = filepath.Join(r.Node(1).Dir, "backup") // the backup has the current, the new and retired master keys, and every key under the first two
	r.run("cluster", "backup", "save", "--unit", "4", r.backupFile)
	r.searchMemory("core dumps during a rotation")
	r.run("tke", "rotation", "status")
	r.run("tke", "rotation", "cancel", "--keynum", "1", "--yes")
	r.WaitRotationState(client.StateCancelled)

	many.MustUnwrapAll()
	for _, args := range [][]string{
		{"tke", "cryptounits"}, {"tke", "retired-key", "list"}, {"tke", "cryptounit-compare"}, {"tke", "rotation", "history"}, {"cluster", "members"},
		{"cluster", "digest"}, {"cluster", "log", "dump"}, {"kms", "key", "show", standard},
	} {
		r.run(args...)
	}
	r.WaitForSuccess("cluster", "status")
	r.run("cluster", "status")
	r.searchMemory("core dumps")
	r.PauseAfterGC(r.All()...)
	return r
}

// createEveryKindOfKey creates and uses keys of each kind. It returns the ID of a standard key that
// a crypto unit generated.
func (r *demoRun) createEveryKindOfKey(many *harness.Keys) string {
	r.t.Helper()
	ctx, kms := r.t.Context(), r.KMS()
	create := func(request client.CreateKeyRequest) string {
		return must[client.Key](r.t)(kms.Create(ctx, request)).ID
	}
	standard := create(client.CreateKeyRequest{Name: "standard", Extractable: true})
	imported := create(client.CreateKeyRequest{Name: "imported", Payload: []byte("0123456789abcdef0123456789abcdef")})
	create(client.CreateKeyRequest{Name: "imported standard", Extractable: true, Payload: []byte("a payload of a client")})
	must[client.Key](r.t)(kms.Get(ctx, standard))
	must[client.WrapResult](r.t)(kms.Wrap(ctx, imported, nil))
	published := r.KeyProtectClient(2)
	if err := published.Rotate(ctx, many.ID(0), ""); err != nil {
		r.t.Fatal(err)
	}
	if _, err := published.DeleteKey(ctx, imported, 0); err != nil {
		r.t.Fatal(err)
	}
	r.importSecurely(published)
	r.createManagedKey()
	r.run("cluster", "log", "dump") // prints the log entries of all these calls, so that the test searches them
	return standard
}

// importSecurely imports a root key with an import token, and uses it. The key looks like one that
// a crypto unit has made, so the search finds it.
func (r *demoRun) importSecurely(published *kp.Client) {
	r.t.Helper()
	ctx, halves := r.t.Context(), plantedKinds()[1].halves(r.seed)
	key := base64.StdEncoding.EncodeToString(slices.Concat(halves[0], []byte("from"), halves[1], []byte("here")))
	must[*kp.ImportTokenMetadata](r.t)(published.CreateImportToken(ctx, 0, 0))
	token := must[*kp.ImportTokenKeyResponse](r.t)(published.GetImportTokenTransportKey(ctx))
	nonce, iv, err := kp.EncryptNonce(key, token.Nonce, "")
	if err != nil {
		r.t.Fatal(err)
	}
	made := must[*kp.Key](r.t)(published.CreateImportedRootKey(ctx, "imported securely", nil, must[string](r.t)(kp.EncryptKey(key, token.Payload)), nonce, iv))
	must[*kp.KeyActionResponse](r.t)(published.WrapCreateDEKV2(ctx, made.ID, nil))
}

// createManagedKey creates a vault with a managed key in the internal keystore, and rotates and
// uses the key. A crypto unit makes the managed key and the key-encryption key of the vault, so the
// search finds both.
func (r *demoRun) createManagedKey() {
	r.t.Helper()
	ctx, kms, wait := r.t.Context(), r.KMS(), client.ChangeOptions{}
	vault := client.Reference{ID: must[client.Vault](r.t)(kms.Vaults().Create(ctx, client.VaultFields{Name: "vault"}, wait)).ID}
	must[client.Keystore](r.t)(kms.Keystores().Create(ctx, client.KeystoreFields{
		Vault: vault, Name: "internal", KeystoreConnection: client.KeystoreConnection{Type: client.KeystoreKMS, Variant: client.VariantInternal},
	}, wait))
	must[client.Template](r.t)(kms.Templates().Create(ctx, client.TemplateFields{
		Vault: vault, Name: "aes", Key: client.TemplateKey{Algorithm: "aes", Size: "256", State: "active"},
		Keystores: []client.TemplateTarget{{Type: client.KeystoreKMS, Group: "default"}},
	}, wait))
	id := must[client.ManagedKey](r.t)(kms.ManagedKeys().Create(ctx, client.ManagedKeyFields{Vault: vault, Template: "aes", Label: "managed"}, wait)).ID
	must[client.ManagedKey](r.t)(kms.ManagedKeys().Do(ctx, id, client.ActionRotate, wait))
	r.WaitFor("the second version of the managed key in its keystore", func() (bool, string) {
		key, err := kms.ManagedKeys().Get(ctx, id)
		return err == nil && key.Version == 2 && key.InSync(), fmt.Sprint(key, err)
	})
	must[client.WrapResult](r.t)(kms.Wrap(ctx, "managed", nil))
}

// replaceUnit removes a crypto unit and its node, and adds a new unit and node with the same
// number. The new node gets a snapshot, and the new unit gets the master key.
func (r *demoRun) replaceUnit(number uint32) {
	r.t.Helper()
	unit := fmt.Sprint(number)
	r.run("tke", "unenroll", "--units", unit, "--yes")
	r.MustExitWithMessage(number, "was removed from its instance")
	r.ReplaceNode(number)
	r.JoinWithoutWaiting(number)
	r.WaitFor("crypto unit "+unit+" to register, so that it can be enrolled", func() (bool, string) {
		out, err := r.Run("tke", "enroll", "--units", unit, "--yes")
		r.output.WriteString(out)
		return err == nil, out
	})
	r.run("tke", "auto-recover")
	r.WaitReady()
	if log := mustRead(r.t, r.Node(number).Path("log")); !bytes.Contains(log, []byte("Installed remote snapshot")) {
		r.t.Errorf("node %d joined without a snapshot, so this way of sending keys was not tested", number)
	}
}

// run runs a tumbler command, and keeps its output for the search.
func (r *demoRun) run(args ...string) {
	r.t.Helper()
	r.output.WriteString(r.MustRun(args...))
}

// newSearcher returns a searcher for all secrets of the demo and for more needles.
func (r *demoRun) newSearcher(more ...needle) *searcher {
	return newSearcher(slices.Concat(needles(r.seed, plantedKinds()), r.custodians.secrets, more))
}

// searchMemory pauses all nodes after a garbage collection, searches their memory, and resumes
// them. A node can use a key between the collection and the pause. So if a search finds something,
// searchMemory repeats it once.
func (r *demoRun) searchMemory(name string) {
	r.t.Helper()
	s, p := r.newSearcher(), &searchResult{}
	for range 2 {
		r.PauseAfterGC(r.All()...)
		p = &searchResult{name: name}
		for _, n := range r.Nodes {
			if err := s.searchProcess(p, r.excluded, fmt.Sprintf("node %d", n.Number), n.PID()); err != nil {
				r.t.Fatal(err)
			}
		}
		r.Resume(r.All()...)
		r.WaitReady()
		if p.found == 0 || r.tags == unsealedTags {
			break
		}
	}
	r.places = append(r.places, p)
}

// searchAll searches the files, connections and output of the demo, while its nodes are paused. It
// also returns the results of the searches during the demo.
func (r *demoRun) searchAll() []*searchResult {
	r.t.Helper()
	s, state := r.newSearcher(), r.newSearcher(slices.Concat(r.custodians.partPatterns, r.kmipSecret)...)
	list := append(r.places,
		r.searchNodeFiles(state, "files of crypto units", "data/unit"),
		r.searchNodeFiles(state, "Raft logs", "data/raft/log.bolt"),
		r.searchNodeFiles(state, "tables beside these logs", "data/raft/tables"),
		r.searchNodeFiles(state, "snapshots", "data/raft/snapshots"),
		r.searchNodeFiles(state, "stores", "data/state"),
		r.searchNodeFiles(state, "logs of the processes, and audit logs", "log", "data/audit"),
		r.searchFiles(state, "a backup", r.backupFile),
	)
	printed := &searchResult{name: "output of commands"}
	r.newSearcher(r.kmipSecret...).searchBytes(printed, "a command", []byte(r.output.String()))
	replies := &searchResult{name: "replies to custodians"}
	list = append(list, printed)
	list = append(list, r.searchConnections(s, state, replies)...)
	list = append(list, r.searchWorkstation(s, replies)...)
	for _, p := range list {
		if p.bytes == 0 {
			r.t.Errorf("%s: found no data to search", p.name)
		}
	}
	return append(list, cardResults(list)...)
}

// searchNodeFiles searches the same files or directories of every node. Their paths are relative to
// the directory of the node.
func (r *demoRun) searchNodeFiles(s *searcher, name string, relative ...string) *searchResult {
	r.t.Helper()
	var paths []string
	for _, n := range r.Nodes {
		for _, path := range relative {
			paths = append(paths, filepath.Join(n.Dir, path))
		}
	}
	return r.searchFiles(s, name, paths...)
}

func (r *demoRun) searchFiles(s *searcher, name string, paths ...string) *searchResult {
	r.t.Helper()
	return must[*searchResult](r.t)(s.searchFiles(name, filepath.Dir(paths[0]), paths...))
}

// searchConnections decrypts and searches all recorded connections. It searches Raft connections
// with the searcher state, which also looks for what the replicated state must not contain. It adds
// the verification patterns of key parts that nodes send through the API to replies.
func (r *demoRun) searchConnections(s, state *searcher, replies *searchResult) []*searchResult {
	r.t.Helper()
	keys := keyLog{}
	for _, path := range must[[]string](r.t)(filepath.Glob(filepath.Join(r.taps, "*-keys"))) {
		if err := keys.parse(bytes.NewReader(mustRead(r.t, path))); err != nil {
			r.t.Fatalf("reading the key log %s: %v", path, err)
		}
	}
	patterns, betweenNodes := newSearcher(r.custodians.partPatterns), r.newSearcher(r.kmipSecret...)
	raft, calls, api := &searchResult{name: "connections of Raft"}, &searchResult{name: "calls between nodes"}, &searchResult{name: "connections of the API"}
	for _, port := range []string{"cluster", "api"} {
		for _, path := range must[[]string](r.t)(filepath.Glob(filepath.Join(r.taps, "*-"+port+"-*.in"))) {
			path = strings.TrimSuffix(path, ".in")
			o, err := keys.decrypt(mustRead(r.t, path+".in"), mustRead(r.t, path+".out"))
			if errors.Is(err, errNoTLS) {
				continue
			}
			if err != nil {
				r.t.Fatalf("decrypting the connection %s: %v", path, err)
			}
			p, by := api, s
			switch {
			case port == "api":
				patterns.searchBytes(replies, path, o.fromServer)
			case bytes.HasPrefix(o.fromClient[min(len(o.fromClient), logproof.Size):], []byte("PRI * HTTP/2.0")):
				p, by = calls, betweenNodes
			default:
				p, by = raft, state
			}
			for name, b := range map[string][]byte{"to": o.fromClient, "from": o.fromServer, "handshake of": o.handshake} {
				by.searchBytes(p, fmt.Sprintf("%s %s", name, filepath.Base(path)), b)
			}
		}
	}
	return []*searchResult{raft, calls, api}
}
