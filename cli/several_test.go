package cli

import (
	"errors"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
)

// severalTargets lists the commands that take several things, by the reason why a refusal does not
// leave their work half done.
var severalTargets = map[string]string{
	"a test in this file":       "tke cryptounit-zeroize, tke cryptounit-mk-clrcur, pki renew",
	"one entry in the log":      "tke enroll, tke unenroll, tke auto-recover, notifications dismiss, kms token revoke, cluster accept",
	"one loop checks, one acts": "tke cryptounit-add, tke cryptounit-rm, dev kill, dev stop, dev start, setup invite, setup invite-admin",
	"it lists what it has left": "kms key rotate, kms key min-version, key sync, migrate vault, migrate kms, migrate pkcs11",
	"it changes none of them": "dev wait, audit verify, audit show, cluster backup compare, cluster backup convert, " +
		"kms key list, kms mechanisms show, notifications, notifications list, notifications follow, tke order list",
}

func TestEveryCommandWithSeveralTargetsIsKnown(t *testing.T) {
	parallel(t)
	known := strings.Split(strings.Join(slices.Collect(maps.Values(severalTargets)), ", "), ", ")
	isList := func(f urfave.Flag) bool { return slices.Contains([]string{"units", "all", "only"}, f.Names()[0]) }
	var visit func(path string, commands []*urfave.Command)
	visit = func(path string, commands []*urfave.Command) {
		for _, c := range commands {
			if (strings.Contains(c.ArgsUsage, "...") || slices.ContainsFunc(c.Flags, isList)) && !slices.Contains(known, path+c.Name) {
				t.Errorf("%s takes several things: let it check all of them first, and add it to severalTargets", path+c.Name)
			}
			visit(path+c.Name+" ", c.VisibleCommands())
		}
	}
	visit("", newApp(command.Streams{Env: func(string) string { return "" }}).VisibleCommands())
}

func TestARefusedCommandErasesNoUnit(t *testing.T) {
	parallel(t)
	p := newPartsCluster(t, 1, true, "Alice")
	refuse := func(want string, args ...string) {
		t.Helper()
		p.mustFail(want, "", append([]string{"tke"}, args...)...)
		require.Equal(t, 3, p.countHolders(), args)
	}
	const lastCopy = "no other crypto unit"
	for _, erase := range []string{"cryptounit-zeroize", "cryptounit-mk-clrcur"} {
		refuse(lastCopy, erase, "--yes", "--units", "1,2,3")
		refuse("no crypto unit 9", erase, "--yes", "--units", "1,9")
		file := filepath.Join(t.TempDir(), "order")
		p.mustRun("", "tke", erase, "--yes", "--units", "1,2", "--order", file)
		p.mustRun("", "tke", "order", "sign", file, "--yes")
		p.Nodes[2].Unreachable.Set(errors.New("it is down"))
		refuse("start its node", erase, "--yes", "--units", "1,3")
		refuse(lastCopy, erase, "--yes", "--units", "1,2")
		refuse(lastCopy, "order", "submit", file)
		refuse(lastCopy, "order", "submit", file, "--destroy-master-key", strings.Repeat("0", 16))
		p.Nodes[2].Unreachable.Set(nil)
	}
	p.mustRun("", "tke", "cryptounit-zeroize", "--yes", "--units", "1,2,3", "--destroy-master-key", p.pattern().String())
	require.Zero(t, p.countHolders())
}

func TestARefusedRenewalChangesNoCertificate(t *testing.T) {
	parallel(t)
	f, ours, theirs := newFakeNode(t), t.TempDir(), t.TempDir()
	for dir, number := range map[string]string{ours: "1", theirs: "2"} {
		f.mustRun("", "pki", "init", "--dir", dir)
		f.mustRun("", "pki", "node", "--dir", dir, "--number", number)
	}
	require.NoError(t, os.Rename(filepath.Join(theirs, "node-2.pem"), filepath.Join(ours, "node-2.pem")))
	before := f.mustRun("", "pki", "list", "--dir", ours, "--output", "json")
	f.mustFail("has not issued", "", "pki", "renew", "--dir", ours, "--new-key", "node-1", "node-2")
	require.Equal(t, before, f.mustRun("", "pki", "list", "--dir", ours, "--output", "json"))
}

func TestARefusedNameCreatesNoSignatureKey(t *testing.T) {
	parallel(t)
	f := newRealCluster(t)
	const args = "tke auto-init --yes --administrators 2 --signature-threshold 1 --revocation-threshold 1 --name Dora --name "
	f.mustExit(command.ExitUsage, "30", "", strings.Fields(args+strings.Repeat("x", 99))...)
	require.NotContains(t, f.mustRun("", "tke", "sigkeys"), "Dora")
}
