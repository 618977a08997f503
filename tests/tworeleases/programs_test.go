package tworeleases_test

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"os/exec"
	"strings"
	"testing"

	"golang.org/x/sync/errgroup"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
	moduleclient "tumbler/pkcs11/client"
)

// This file has the programs that people run: both command lines, and the old PKCS #11 module.

const userPIN = "739214"

// createToken creates a PKCS #11 token, and the configuration of the module.
func (u *upgrade) createToken(t *testing.T) {
	u.ReplaceFile("so-pin.txt", "13572468")
	u.ReplaceFile("pin.txt", userPIN)
	u.MustRun("pkcs11", "token", "create", "web", "--so-pin-file", u.Path("so-pin.txt"), "--pin-file", u.Path("pin.txt"))
	u.MustRun("kms", "apikey", "create", "--name", "web", "--role", "KeyOperator", "--only-token", "web", "--secret-out", u.Path("web.key"))
	u.MustRun("pkcs11", "config", "--token", "web", "--api-key-file", u.Path("web.key"), "--out", u.Path("pkcs11.yaml"))
	t.Setenv("TUMBLER_PKCS11_CONFIG", u.Path("pkcs11.yaml"))
}

// useBothCommandLines makes keys with each command line and with the old module. Then it uses all
// keys that they have made so far.
func (u *upgrade) useBothCommandLines(t *testing.T) {
	units, err := u.Admin().Units(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	u.makeKeyWithModule(t)
	for _, program := range []string{u.new, u.old} { // the old one stays in use afterwards
		u.CommandProgram = program
		u.makeKeyWithCommands(t)
		u.WaitForSuccess("cluster", "status")
		for _, args := range []string{
			"cluster upgrade status", "cluster digest", "cluster log dump --limit 5", "notifications list",
			"tke cryptounits", "tke cryptounit-admins", "tke cryptounit-mk", "tke rotation status",
			"kms key list", "kms apikey list", "pkcs11 token show web",
		} {
			u.MustRun(strings.Fields(args)...)
		}
		// From this level on, entries have a field that earlier releases do not read.
		if program == u.new || u.release.FeatureLevel >= fsm.AccessLevel || !u.isFinal {
			u.MustRun("audit", "verify", "--open", "--fingerprint", units.Units[0].Identity, u.Node(1).Path("data/audit"))
		}
		u.MustRun("tke", "cryptounit-thrhld-set", "--signature-threshold", "2", "--revocation-threshold", "2", "--keynum", "1,2")
		u.MustVerifyReceipt()
		for _, use := range u.uses {
			use(t)
		}
	}
}

func (u *upgrade) makeKeyWithCommands(t *testing.T) {
	alias, secret := fmt.Sprint("key-", len(u.uses)), rand.Text()
	u.ReplaceFile(alias, secret)
	u.MustRun("kms", "key", "create", "--name", alias, "--alias", alias)
	u.ReplaceFile(alias+".wrapped", u.MustRun("kms", "key", "wrap", alias, "--in", u.Path(alias)))
	u.uses = append(u.uses, func(t *testing.T) {
		if out := u.MustRun("kms", "key", "unwrap", alias, "--in", u.Path(alias+".wrapped")); out != secret {
			t.Errorf("%s unwraps to %q, want %q", alias, out, secret)
		}
	})
}

// makeKeyWithModule generates a key pair in the token. Signatures with RSA PKCS #1 v1.5 are
// deterministic, so an equal signature shows that the key is the same.
func (u *upgrade) makeKeyWithModule(t *testing.T) {
	id := fmt.Sprintf("%02x", len(u.uses)+1)
	sign := func(t *testing.T) string {
		u.pkcs11Tool(t, "--sign", "--id", id, "--mechanism", "SHA256-RSA-PKCS", "--input-file", u.Path("pin.txt"), "--output-file", u.Path("signature"))
		return u.ReadFile("signature")
	}
	u.pkcs11Tool(t, "--keypairgen", "--key-type", "rsa:2048", "--id", id)
	first := sign(t)
	out := u.pkcs11Tool(t, "--verify", "--id", id, "--mechanism", "SHA256-RSA-PKCS", "--input-file", u.Path("pin.txt"), "--signature-file", u.Path("signature"))
	if !strings.Contains(out, "Signature is valid") {
		t.Fatalf("the signature of key %s does not verify:\n%s", id, out)
	}
	u.uses = append(u.uses, func(t *testing.T) {
		if sign(t) != first {
			t.Errorf("key %s of the token makes another signature than at first", id)
		}
	})
}

func (u *upgrade) pkcs11Tool(t *testing.T, args ...string) string {
	t.Helper()
	tool := exec.CommandContext(t.Context(), "pkcs11-tool", append([]string{"--module", u.module, "--login", "--pin", userPIN}, args...)...)
	out, err := tool.CombinedOutput()
	if err != nil {
		t.Fatalf("pkcs11-tool %s: %v\n%s", strings.Join(args, " "), err, out)
	}
	return string(out)
}

// truncateLogs makes every node drop the start of its Raft log, so that a node without a log needs
// a snapshot from now on. A released program keeps 64 MiB of log, and has no setting for that. So
// this function creates and destroys large objects of a token.
func (u *upgrade) truncateLogs(t *testing.T) {
	const objectSize, total = 60 << 10, 66 << 20
	caller := u.GREP11(1)
	session := newToken(t, caller, "ballast")
	attributes := wire.AttributesOf(ck.Template{
		ck.CKA_CLASS: ck.Number(ck.CKO_DATA), ck.CKA_PRIVATE: ck.Bool(false), ck.CKA_VALUE: bytes.Repeat([]byte{1}, objectSize),
	})
	var group errgroup.Group
	group.SetLimit(8)
	for range total / objectSize {
		group.Go(func() error {
			id := kms.NewID()
			create := &wire.ObjectsRequest{Session: session, Objects: []*wire.Object{{ID: id[:], Attributes: attributes}}}
			if err := caller.Call(moduleclient.Tokens+"CreateObjects", create, &wire.Empty{}); err != nil {
				return err
			}
			return caller.Call(moduleclient.Tokens+"DestroyObject", &wire.ObjectRequest{Session: session, Object: &wire.Object{ID: id[:]}}, &wire.Empty{})
		})
	}
	if err := group.Wait(); err != nil {
		t.Fatal(err)
	}
	for _, number := range u.All() {
		u.saveBackup(t, number)
	}
}
