package cli

import (
	"regexp"
	"strings"
	"testing"

	"tumbler/cli/command"
	"tumbler/tests/fixtures/testtoken"
	"tumbler/tests/testcluster"
)

func TestAdministratorsAreWarnedBeforeARotationHarmsGREP11(t *testing.T) {
	parallel(t)
	c := newPartsCluster(t, 1, true, "Alice")
	check := func(interrupts, loses bool, args ...string) {
		t.Helper()
		out := c.mustRun("", append([]string{"tke"}, append(args, "--order", t.TempDir()+"/order")...)...)
		if strings.Contains(out, "interrupts GREP11") != interrupts || strings.Contains(out, "loses the keys that programs hold") != loses {
			t.Errorf("%v prints:\n%s", args, out)
		}
	}
	check(false, false, "auto-mk-rotate", "--retired-key", "destroy")
	token := testtoken.New(t, c.Cluster, "web")
	check(true, false, "auto-mk-rotate", "--retired-key", "destroy") // no program has got a blob yet
	token.AddKeys()
	check(false, false, "auto-mk-rotate", "--policy", "online")
	check(false, true, "auto-mk-rotate", "--policy", "online", "--retired-key", "destroy")
	check(true, true, "cryptounit-mk-load", "--parts", "2", "--retired-key", "destroy")
}

func TestATokenWithKeysIsDeletedOnlyWithForceAndAnAnswer(t *testing.T) {
	parallel(t)
	f, cluster := newFakeNode(t), testcluster.New(t, testcluster.Options{})
	f.mux.Handle("/", testtoken.New(t, cluster, "web").AddKeys().AddData("\x1b[2J", "").Guess(1).Handler)
	f.env[command.EnvAPIKey], f.env[command.EnvInstance] = cluster.APIKey, testcluster.InstanceID.String()
	f.mustFail("--force destroys them", "y\n", "pkcs11", "token", "delete", "web")
	f.mustFail("", "n\n", "pkcs11", "token", "delete", "web", "--force")
	out := f.mustRun("", "pkcs11", "token", "show", "web")
	if !regexp.MustCompile(`(?s)9 of 10 attempts left.*\ntls +01 +private key +EC P-256 +private +sign`).MatchString(out) || strings.Contains(out, "\x1b") {
		t.Errorf("the token is shown as:\n%s", out)
	}
	f.mustPrint("destroy its 4 objects?", "y\n", "pkcs11", "token", "delete", "web", "--force")
	f.mustPrint(`"tokens": []`, "", "pkcs11", "token", "list", "--output", "json")
}
