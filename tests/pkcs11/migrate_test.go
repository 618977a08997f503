//go:build cgo

package pkcs11_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	moduleclient "tumbler/pkcs11/client"
	"tumbler/tests/fixtures/hosted"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/softhsm"
	"tumbler/tests/harness"
)

// migration is a check of `tumbler migrate pkcs11` or `tumbler migrate grep11`. The cluster of the
// suite plays the hosted service.
type migration struct {
	*env
	target      *harness.Cluster
	from, to    remote
	apiKey      string            // of a KeyOperator of the target
	objects     objects           // of the source
	certificate ck.Template       // of nginx
	oldResults  map[string][]byte // of each key's oldUse
	service     *hosted.GREP11
	args        []string

	token   string        // the label of the target's token, if there is one
	session *wire.Session // with that token
	out     string        // the path of the new blobs, if blobs move
}

var fixedKeys = []string{"fixed-aes", "fixed-ec"}

func (s *suite) testMigrate(t *testing.T) {
	defer failOnPanic(t)
	target, dir := harness.NewCluster(t, 2, 1), t.TempDir()
	operator := must(target.KMS().CreateAPIKey(t.Context(), client.CreateAPIKeyRequest{Name: "mover", Grants: []client.Grant{{Role: "KeyOperator"}}}))
	shared := migration{target: target, from: remoteOf(s.cluster), to: remoteOf(target), apiKey: operator.Secret, objects: newObjects(level.Pick(20, 1000))}
	shared.certificate = shared.objects["www"+certificateSuffix]
	var done []*migration
	run := func(name string, check func(*migration)) {
		target.Sub(name, func(t *testing.T) {
			defer failOnPanic(t)
			m := shared
			m.env = s.newEnv(t)
			m.dir = filepath.Join(dir, name) // a later check reads the new blobs
			require.NoError(t, os.Mkdir(m.dir, 0o700))
			check(&m)
			done = append(done, &m)
		})
	}
	run("softhsm", checkMoveFromSoftHSM)
	run("token", checkMoveOfHostedToken)
	run("blobs-1", func(m *migration) {
		checkMoveOfBlobs(m, hosted.GREP11Options{Version: 1, OnlySHA1: true, OnlyBooleans: true})
	})
	run("blobs-2", func(m *migration) { checkMoveOfBlobs(m, hosted.GREP11Options{Version: 2}) })
	run("rotation", func(now *migration) {
		target.StartRotation("--policy", "online")
		target.WaitRotationState(client.StateComplete)
		for _, m := range done {
			m.T, m.session = now.T, m.to.login(m.token)
			m.mustHave(m.objects.without(fixedKeys...))
		}
	})
	run("odd-keys", checkMoveOfOddKeys)
	run("odd-blobs", checkMoveOfOddBlobs)
	run("modern", checkMoveUnderModern)
}

// useSoftHSM stores the objects in a token of SoftHSM2.
func (m *migration) useSoftHSM() *softhsm.Cards {
	cards := softhsm.WithPIN(m.T, userPIN, "old")
	source := &env{T: m.T, suite: &suite{lib: p11.New(cards.Module)}}
	require.NoError(m, source.lib.Initialize())
	m.oldResults = source.login(must(source.lib.GetSlotList(true))[0]).fill(m.objects)
	require.NoError(m, source.lib.Finalize())
	m.useModule(cards.Module, "old")
	return cards
}

func checkMoveFromSoftHSM(m *migration) {
	cards := m.useSoftHSM()
	files := func() string { // each login changes token.object
		return m.shell(fmt.Sprintf("cd %q; sha256sum */*.object | grep -v token.object", cards.Dir))
	}
	before := files()
	m.checkDryRun()
	require.Equal(m, len(m.objects)-len(fixedKeys), m.mustMoveAllBut().Changed)
	require.Equal(m, before, files(), "the objects of the source")
	m.checkNginx()
}

func checkMoveOfHostedToken(m *migration) {
	source := m.useHostedToken(hosted.GREP11Options{OnlySHA1: true})
	before, ids := m.from.list(m.env, source)
	m.moveWithFaults(ids)
	after, idsAfter := m.from.list(m.env, source)
	require.Equal(m, before, after, "the objects of the source")
	require.Equal(m, ids, idsAfter)
	m.checkNginx()
}

func checkMoveOfBlobs(m *migration, options hosted.GREP11Options) {
	m.objects = m.objects.without(nameOf(m.certificate))
	blobs := m.useHostedBlobs(options)
	before := m.read("old.jsonl")
	m.checkDryRun()
	m.moveWithFaults(blobs)
	require.Equal(m, before, m.read("old.jsonl"))
	require.NotContains(m, m.read("new.jsonl"), map[int]string{1: `"key_blob"`, 2: `"blob"`}[options.Version])

	m.createToken() // nginx can use blobs only through a token
	moved := m.newBlobs()
	for _, t := range []ck.Template{m.objects["www"], m.objects["www"+publicSuffix], m.certificate} {
		object := &wire.Object{ID: newID(), Blob: moved[nameOf(t)], Attributes: wire.AttributesOf(t)}
		if t.IsKey() {
			object.Attributes = wire.AttributesOf(t.Only(ck.CKA_LABEL, ck.CKA_ID, ck.CKA_TOKEN))
		}
		ask[wire.ObjectList](m.to, moduleclient.Tokens+"CreateObjects", &wire.ObjectsRequest{Session: m.session, Objects: []*wire.Object{object}})
	}
	m.checkNginx()
}

// checkMoveUnderModern has a target that refuses CBC, the only way out for private keys.
func checkMoveUnderModern(m *migration) {
	m.target.MustRun("kms", "mechanisms", "set", "--profile", "modern", "--yes")
	policy := func() string { return m.target.MustRun("kms", "mechanisms", "show", "--output", "json") }
	before := policy()
	m.objects = newObjects(10)
	m.useHostedToken(hosted.GREP11Options{})
	private := []string{keyLabel(6), keyLabel(7), keyLabel(8), keyLabel(9), "www"}
	for _, left := range m.mustMoveAllBut(private...).Left {
		if slices.Contains(private, left.Name) {
			require.Equal(m, "no-way", left.Reason)
			require.Contains(m, left.Advice, "CKM_AES_CBC_PAD")
		}
	}
	require.Equal(m, before, policy())
	m.mustHaveSentNoKey()
}

func grep11Address(c *harness.Cluster) string {
	return fmt.Sprint("127.0.0.1:", c.Node(c.Operational()[0]).Port+client.GREP11PortOffset)
}

func (m *migration) startService(options hosted.GREP11Options) {
	m.service = hosted.NewGREP11(m.T, grep11Address(m.cluster), m.cluster.Transport().TLSClientConfig, options)
}

func (m *migration) createToken() {
	m.token = m.newLabel()
	m.write("pin.txt", userPIN)
	m.write("so-pin.txt", officerPIN)
	m.target.MustRun("pkcs11", "token", "create", m.token, "--so-pin-file", m.dir+"/so-pin.txt", "--pin-file", m.dir+"/pin.txt")
	m.session = m.to.login(m.token)
}

// configureModule lets later programs see one token through the module.
func (m *migration) configureModule(address, ca, apiKey, token string) {
	config := moduleclient.Config{Nodes: []string{address}, CA: ca, APIKey: moduleclient.APIKey{Secret: apiKey}, Tokens: []string{token}}
	m.write("pkcs11.yaml", string(must(config.Encode())))
	m.variables = append(m.variables, "TOKEN="+token, "TUMBLER_PKCS11_CONFIG="+filepath.Join(m.dir, "pkcs11.yaml"))
}

func (m *migration) useModule(module, token string) {
	m.createToken()
	m.args = []string{"pkcs11", "--from-module", module, "--from-token", token, "--from-pin-file", "pin.txt", "--token", m.token, "--pin-file", "pin.txt"}
}

// useHostedToken stores the objects in a token behind the stand-in, and returns a session with it.
func (m *migration) useHostedToken(options hosted.GREP11Options) *wire.Session {
	label := m.newLabel()
	m.oldResults = m.login(m.newToken(label)).fill(m.objects)
	m.startService(options)
	m.configureModule(m.service.Address, m.service.CA, m.config.Secret, label)
	m.useModule(m.module, label)
	return m.from.login(label)
}

// blobLine is a line in the files of `tumbler migrate grep11`.
type blobLine struct {
	Name    string `json:"name"`
	Blob    []byte `json:"blob,omitempty"`
	KeyBlob []byte `json:"key_blob,omitempty"`
	Type    string `json:"type,omitempty"`
}

// useHostedBlobs writes the objects into a file, as blobs of the stand-in. It returns the blobs.
func (m *migration) useHostedBlobs(options hosted.GREP11Options) map[string][]byte {
	var file bytes.Buffer
	blobs := map[string][]byte{}
	m.oldResults, m.out = map[string][]byte{}, filepath.Join(m.dir, "new.jsonl")
	for _, name := range namesOf(m.objects) {
		t := m.objects[name]
		blobs[name] = ask[wire.KeyBlob](m.from, moduleclient.Tokens+"ImportKey", &wire.ImportKeyRequest{Template: wire.AttributesOf(t)}).KeyBlobs[0]
		if f, mechanism := oldUse(t); f != 0 {
			m.oldResults[name] = m.from.operate(f, mechanism, blobs[name], message, nil)
		}
		line := blobLine{Name: name, Blob: blobs[name]}
		if options.Version == 2 { // the vendor does not say which attributes the message has
			line = blobLine{Name: name, KeyBlob: must(proto.Marshal(&wire.KeyBlob{KeyBlobs: [][]byte{blobs[name]}}))}
		}
		if options.OnlyBooleans && isSecret(t) {
			line.Type = strings.ToLower(strings.TrimPrefix(t.KeyType().String(), "CKK_"))
		}
		require.NoError(m, json.NewEncoder(&file).Encode(line))
	}
	m.startService(options)
	m.write("old.jsonl", file.String())
	m.write("old.key", m.config.Secret)
	m.write("old-ca.pem", string(must(os.ReadFile(m.service.CA)))+m.cluster.ReadFile("pki/ca.pem"))
	m.args = []string{
		"grep11", "--from-grep11", m.service.Address, "--from-instance", m.cluster.Instance, "--from-api-key-file", "old.key", "--from-ca", "old-ca.pem",
		"--from-token-endpoint", "https://" + m.cluster.Node(sparedNode).Address(), "--out", m.out, "old.jsonl",
	}
	return blobs
}

// newBlobs returns the blobs that the command has written. No name may occur twice.
func (m *migration) newBlobs() map[string][]byte {
	blobs := map[string][]byte{}
	file, _ := os.ReadFile(m.out) // it may not exist yet
	for text := range bytes.Lines(file[:bytes.LastIndexByte(file, '\n')+1]) {
		var line blobLine
		var key wire.KeyBlob
		require.NoError(m, json.Unmarshal(text, &line))
		require.NoError(m, proto.Unmarshal(line.KeyBlob, &key))
		require.Nil(m, blobs[line.Name], "the file has %s twice", line.Name)
		blobs[line.Name] = slices.Concat(append(key.KeyBlobs, line.Blob)...)
	}
	return blobs
}

// arrived returns all objects in the target, and the blob or the reference of each.
func (m *migration) arrived() (found objects, keys map[string][]byte) {
	if m.out == "" {
		found, keys = m.to.list(m.env, m.session)
		for name, id := range keys {
			keys[name] = ck.Reference([16]byte(id), m.session.Ticket)
		}
		return found, keys
	}
	found, keys = objects{}, m.newBlobs()
	for name, blob := range keys {
		answer := ask[wire.GetAttributeValueResponse](m.to, moduleclient.Crypto+"GetAttributeValue", &wire.GetAttributeValueRequest{Object: blob})
		found[name] = wire.TemplateOf(answer.Attributes)
	}
	return found, keys
}

// mustHave checks that the target has exactly these objects, and so no transport key. They must
// have their old attributes, decrypt the old ciphertexts, and verify old and new signatures.
func (m *migration) mustHave(want objects) {
	found, keys := m.arrived()
	require.Equal(m, namesOf(want), namesOf(found))
	for name, t := range want {
		kept := append([]ck.Attribute{ck.CKA_CLASS, ck.CKA_KEY_TYPE, ck.CKA_EXTRACTABLE, ck.CKA_MODULUS, ck.CKA_EC_POINT}, usesOf[t.Class()]...)
		if m.out == "" {
			kept = append(kept, ck.CKA_ID, ck.CKA_PRIVATE, ck.CKA_SUBJECT)
		}
		if t.Is(ck.CKA_SENSITIVE) {
			kept = append(kept, ck.CKA_SENSITIVE)
		}
		for a, value := range t.Only(kept...) {
			require.Equal(m, value, found[name][a], "%v of %s", a, name)
		}
		f, mechanism := oldUse(t)
		if secret := keys[string(t[ck.CKA_LABEL])]; f == ck.Sign {
			for _, signature := range [][]byte{m.oldResults[name], m.to.operate(f, mechanism, secret, message, nil)} {
				m.to.operate(ck.Verify, mechanism, keys[name+publicSuffix], message, signature)
			}
		} else if f == ck.Encrypt && secret != nil {
			require.Equal(m, message, m.to.operate(ck.Decrypt, mechanism, secret, m.oldResults[name], nil), name)
		}
	}
}

// moveResult is the output of both commands.
type moveResult struct {
	Changed, Unchanged int
	Way                string
	Left               []struct{ Name, Reason, Advice string }
	Objects            []struct{ Name, Proof string }
}

func (m *migration) migrate(flags ...string) *exec.Cmd {
	command := m.command(m.target.Binary(), slices.Concat([]string{"migrate"}, m.args, []string{"--output", "json"}, flags)...)
	command.Env = slices.Concat(command.Env, m.target.Environment(), []string{"TUMBLER_API_KEY=" + m.apiKey, "TUMBLER_CERT=", "TUMBLER_KEY="})
	command.Stderr = new(bytes.Buffer)
	return command
}

// mustLeave runs the command. It must list these keys, and those that are not extractable.
func (m *migration) mustLeave(names []string, flags ...string) (result moveResult) {
	command, start := m.migrate(flags...), time.Now()
	out, err := command.Output()
	require.EqualError(m, err, "exit status 1", "%s", command.Stderr)
	require.NoError(m, json.Unmarshal(out, &result), "%s", command.Stderr)
	m.Logf("%v %d moved, %d were here, in %v: %s", flags, result.Changed, result.Unchanged, time.Since(start).Round(time.Millisecond), result.Way)
	var listed []string
	for _, left := range result.Left {
		listed = append(listed, left.Name)
		require.Equal(m, slices.Contains(fixedKeys, left.Name), left.Reason == "not-extractable", "%+v", left)
		require.NotEmpty(m, left.Advice)
	}
	require.ElementsMatch(m, slices.Concat(names, fixedKeys), listed, "%+v", result.Left)
	return result
}

func (m *migration) mustMoveAllBut(names ...string) moveResult {
	result, want := m.mustLeave(names), m.objects.without(slices.Concat(names, fixedKeys)...)
	require.Equal(m, len(want), result.Changed+result.Unchanged)
	m.mustHave(want)
	return result
}

func (m *migration) checkDryRun() {
	m.mustLeave(nil, "--dry-run")
	m.mustHave(nil)
}

// moveWithFaults runs the command three times. The first run is killed. In the first two, the
// service returns two wrong keys. keys has the blobs or ids in the source.
func (m *migration) moveWithFaults(keys map[string][]byte) {
	corrupted, replaced := keyLabel(1), keyLabel(6)
	faults := hosted.GREP11Faults{Corrupt: keys[corrupted], Replace: keys[replaced], With: keys[keyLabel(7)], Hold: keys[keyLabel(level.Pick(10, 500))]}
	m.service.SetFaults(faults)
	m.killWhenHeld()

	faults.Hold = nil
	m.service.SetFaults(faults)
	result := m.mustMoveAllBut(corrupted, replaced)
	require.Positive(m, result.Changed, "the killed run has not moved all")
	require.Positive(m, result.Unchanged, "the killed run has moved some")
	for _, left := range result.Left {
		if left.Name == replaced {
			require.Equal(m, "proof-failed", left.Reason)
		}
	}

	m.service.SetFaults(hosted.GREP11Faults{})
	require.Equal(m, 2, m.mustMoveAllBut().Changed)
	m.mustHaveSentNoKey()
}

// killWhenHeld starts the command, and kills it when some objects have arrived and one cannot.
func (m *migration) killWhenHeld() {
	command, ended := m.migrate(), make(chan error, 1)
	require.NoError(m, command.Start())
	go func() { ended <- command.Wait() }()
	for found := (objects{}); len(found) == 0; {
		select {
		case err := <-ended:
			m.Fatalf("the command has ended too early: %v\n%s", err, command.Stderr)
		case <-time.After(10 * time.Millisecond):
		}
		if m.service.HasHeld() {
			found, _ = m.arrived()
		}
	}
	require.EqualError(m, cmp.Or(command.Process.Kill(), <-ended), "signal: killed")
	must(m.target.KMS().CreateAPIKey(m.Context(), client.CreateAPIKeyRequest{Name: m.newLabel(), Grants: []client.Grant{{Role: "Reader"}}})) // after its last writes
}

func (m *migration) mustHaveSentNoKey() {
	require.True(m, m.service.HasSeen(m.objects[keyLabel(9)][ck.CKA_MODULUS]), "the search finds a public key")
	for name, t := range m.objects {
		for a, value := range t.Only(ck.CKA_VALUE, ck.CKA_PRIVATE_EXPONENT, ck.CKA_PRIME_1) {
			require.False(m, isSecret(t) && m.service.HasSeen(value), "%v of %s was sent in the clear", a, name)
		}
	}
}

// checkNginx lets nginx serve the certificate in the target's token, with the key in that token.
func (m *migration) checkNginx() {
	m.configureModule(grep11Address(m.target), m.target.Path("pki/ca.pem"), m.apiKey, m.token)
	m.shell(tool + "--read-object --type cert --label www --output-file cert.der")
	require.Equal(m, m.certificate[ck.CKA_VALUE], []byte(m.read("cert.der")))
	m.write("cert.pem", string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: m.certificate[ck.CKA_VALUE]})))
	checkHandshakes(m.env, recipe("nginx")[0])
}
