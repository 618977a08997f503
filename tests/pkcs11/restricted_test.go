//go:build cgo

package pkcs11_test

import (
	"bufio"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	p11 "github.com/miekg/pkcs11"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	ck "tumbler/cryptoki"
	"tumbler/tests/fixtures/level"
)

// testRestrictedRotation holds a rotation with the policy restricted before its cutover, and makes
// each kind of call.
func (s *suite) testRestrictedRotation(t *testing.T) {
	const quickly = 4 * time.Second // less than the module's timeout for one attempt
	defer failOnPanic(t)
	c, e := s.cluster, s.newEnv(t)
	label := s.newLabel()
	slot := e.newToken(label)
	in := e.login(slot)
	lib, h, cbc, mac := s.lib, in.handle, with(p11.CKM_AES_CBC_PAD, iv), with(p11.CKM_AES_CMAC, nil)
	stored := in.importSecret(p11.CKK_AES, secret, p11.CKA_TOKEN, true, p11.CKA_LABEL, "stored")
	held := in.importSecret(p11.CKK_AES, secret, p11.CKA_EXTRACTABLE, true, p11.CKA_SENSITIVE, false)
	kek := in.importSecret(p11.CKK_AES, secret, p11.CKA_WRAP, true, p11.CKA_UNWRAP, true, p11.CKA_ENCRYPT, false, p11.CKA_DECRYPT, false)
	_, ec := in.generatePair(p11.CKM_EC_KEY_PAIR_GEN, attributes(p11.CKA_EC_PARAMS, p256), attributes(p11.CKA_DERIVE, true))
	encrypted, wrapped := must(in.encrypt(cbc, stored, message)), must(lib.WrapKey(h, cbc, kek, held))
	interrupted, resumed := e.open(slot, 0), e.open(slot, 0)
	for _, other := range []session{interrupted, resumed} {
		require.NoError(t, lib.SignInit(other.handle, mac, stored))
		require.NoError(t, lib.SignUpdate(other.handle, message))
	}
	emptySlot, officer, nobody := e.newToken(s.newLabel()), e.open(e.newToken(s.newLabel()), p11.CKF_RW_SESSION), e.open(e.newToken(s.newLabel()), 0)
	require.NoError(t, lib.Login(officer.handle, p11.CKU_SO, officerPIN))
	verifyInJava := func() {}
	if !*oldModule { // it does not import a public key again
		verifyInJava = startVerifier(s.newEnv(t))
	}
	rewrap := startRewrapExample(e)
	rewrap.waitFor("committed state")

	c.StartRotation("--policy", "restricted", "--hold")
	c.WaitRotationState(client.StateRewrapped)
	newKey := attributes(p11.CKA_CLASS, p11.CKO_SECRET_KEY, p11.CKA_KEY_TYPE, p11.CKK_AES)
	for name, call := range map[string]func() error{
		"C_InitToken": func() error { return lib.InitToken(emptySlot, officerPIN, "other") },
		"C_InitPIN":   func() error { return lib.InitPIN(officer.handle, "1234") },
		"C_SetPIN":    func() error { return lib.SetPIN(h, userPIN, "1234") },
		"C_Login":     func() error { return lib.Login(nobody.handle, p11.CKU_USER, userPIN) },
		"C_CreateObject": func() error {
			return errorOf(lib.CreateObject(h, append(attributes(p11.CKA_VALUE, secret), newKey...)))
		},
		"C_CopyObject":        func() error { return errorOf(lib.CopyObject(h, stored, attributes(p11.CKA_LABEL, "copy"))) },
		"C_DestroyObject":     func() error { return lib.DestroyObject(h, stored) },
		"C_GetAttributeValue": func() error { return errorOf(lib.GetAttributeValue(h, held, attributes(p11.CKA_VALUE, nil))) },
		"C_SetAttributeValue": func() error { return lib.SetAttributeValue(h, stored, attributes(p11.CKA_LABEL, "other")) },
		"C_FindObjectsInit":   func() error { return lib.FindObjectsInit(h, nil) },
		"C_Encrypt":           func() error { return errorOf(in.encrypt(cbc, stored, message)) },
		"C_Decrypt":           func() error { return errorOf(in.decrypt(cbc, held, encrypted)) },
		"C_Digest":            func() error { return errorOf(in.digest(message)) },
		"C_Sign":              func() error { return errorOf(in.sign(mac, stored, message)) },
		"C_SignUpdate":        func() error { return lib.SignUpdate(interrupted.handle, message) },
		"C_Verify":            func() error { return in.verify(mac, stored, message, iv) },
		"C_GenerateKey": func() error {
			return errorOf(lib.GenerateKey(h, with(p11.CKM_AES_KEY_GEN, nil), attributes(p11.CKA_VALUE_LEN, 32)))
		},
		"C_WrapKey":        func() error { return errorOf(lib.WrapKey(h, cbc, kek, held)) },
		"C_UnwrapKey":      func() error { return errorOf(lib.UnwrapKey(h, cbc, kek, wrapped, newKey)) },
		"C_GenerateRandom": func() error { return errorOf(lib.GenerateRandom(h, 16)) },
		"C_DeriveKey": func() error {
			return errorOf(lib.DeriveKey(h, with(p11.CKM_ECDH1_DERIVE, p11.NewECDH1DeriveParams(p11.CKD_NULL, nil, secret)), ec, newKey))
		},
		"C_GenerateKeyPair": func() error {
			_, _, err := lib.GenerateKeyPair(h, with(p11.CKM_EC_KEY_PAIR_GEN, nil), attributes(p11.CKA_EC_PARAMS, p256), nil)
			return err
		},
	} {
		start := time.Now()
		assert.Equal(t, p11.Error(ck.CKR_IBM_READONLY), call(), name)
		if level.IsLong() {
			assert.Less(t, time.Since(start), quickly, name)
		}
	}
	require.Equal(t, label, must(lib.GetTokenInfo(slot)).Label)
	require.NotEmpty(t, must(lib.GetMechanismList(slot)))
	require.EqualValues(t, "stored", must(in.get(stored, p11.CKA_LABEL)))
	rewrap.resume()
	rewrap.waitFor("finalized")

	c.MustRun("tke", "rotation", "activate", "--keynum", "1")
	c.WaitRotationState(client.StateComplete)
	rewrap.resume()
	rewrap.waitFor("--- PASS")
	require.Equal(t, message, must(in.decrypt(cbc, stored, encrypted)), "token objects and logins go on")
	in.refused(ck.CKR_IBM_WKID_MISMATCH, errorOf(in.decrypt(cbc, held, encrypted)))
	in.refused(ck.CKR_IBM_WKID_MISMATCH, errorOf(lib.SignFinal(resumed.handle)))
	verifyInJava()

	s.restartApplication(t)
	slots := must(lib.GetSlotList(true))
	in = e.login(slots[slices.IndexFunc(slots, func(slot uint) bool { return must(lib.GetTokenInfo(slot)).Label == label })])
	require.Equal(t, message, must(in.decrypt(cbc, in.find(p11.CKA_LABEL, "stored")[0], encrypted)))
	require.Equal(t, message, must(in.decrypt(cbc, in.importSecret(p11.CKK_AES, secret), encrypted)))
}

// startVerifier lets Java verify a signature. The result lets it do so again, with the same key.
func startVerifier(e *env) (again func()) {
	e.useTokens(e.newLabel())
	command := e.command("java", "-XX:TieredStopAtLevel=1", must(filepath.Abs("testdata/Verifier.java")))
	in, out := must(command.StdinPipe()), bufio.NewReader(must(command.StdoutPipe()))
	command.Stderr = os.Stderr
	require.NoError(e, command.Start())
	e.Cleanup(func() { _ = command.Wait() }) // the end of the test has killed it
	require.Equal(e, "verified: true\n", must(out.ReadString('\n')))
	return func() {
		must(in.Write([]byte("\n")))
		require.Equal(e, "verified: true\n", must(out.ReadString('\n')))
	}
}

// rewrapExample is the published example of RewrapKeyBlob. It pauses twice, until somebody has
// rotated the master key and types Ctrl-C.
type rewrapExample struct {
	*env
	process *os.Process
	lines   *bufio.Scanner
}

func startRewrapExample(e *env) rewrapExample {
	command := e.examplesCommand("-test.run=^" + enabledRewrapTest + "$")
	must(command.StdinPipe()) // at the end of its input the example would spin
	out := must(command.StdoutPipe())
	command.Stderr = command.Stdout
	require.NoError(e, command.Start())
	e.Cleanup(func() { _ = command.Wait() }) // its output has said whether it passed
	return rewrapExample{e, command.Process, bufio.NewScanner(out)}
}

func (r rewrapExample) resume() { require.NoError(r, r.process.Signal(os.Interrupt)) }

func (r rewrapExample) waitFor(text string) {
	var seen []string
	for r.lines.Scan() {
		if seen = append(seen, r.lines.Text()); strings.Contains(r.lines.Text(), text) {
			return
		}
	}
	r.Fatalf("the example has ended without printing %q:\n%s", text, strings.Join(seen, "\n"))
}
