package tworeleases_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/fsm"
	"tumbler/tests/fixtures/issuer"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/need"
	"tumbler/tests/harness"
	"tumbler/tests/release"
)

// TestTheStatusNamesWhatAFaultHasCaused uses the faults of 0.8.0, upgrades, and takes the ways out
// that the status names.
func TestTheStatusNamesWhatAFaultHasCaused(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	need.Programs(t, "git", "make")
	old := filepath.Join(release.All[fsm.KMIPLevel-1].Build(t, "build"), "tumbler")
	c := harness.NewCluster(t, 1, 1, harness.WithProgram(old), harness.Configuration("keys: {purge_after: 1ms}"))
	run := func(line string) string { return c.MustRun(strings.Fields(line)...) }
	c.ReplaceFile("shop.pem", issuer.NewIdentity(t, "shop", nil).PEM())
	addIssuer := "kms issuer add mesh --replace --client-ca " + c.Path("shop.pem")
	for _, line := range []string{
		addIssuer, "kms key-ring create bank", "vault create payments", "keystore create here --type internal", "template create aes --state pre-active",
	} {
		run(line)
	}
	var managed struct{ ID string }
	require.NoError(t, json.Unmarshal([]byte(run("key create invoices --output json")), &managed))
	sum := sha256.Sum256(fmt.Appendf(nil, "tumbler/v1/managed-root-key\x00%q", managed.ID+" default invoices 0\n"))
	sum[6], sum[8] = sum[6]&0x0f|0x80, sum[8]&0x3f|0x80
	foreign, keys := fsm.ID(sum[:16]).String(), c.KMS()
	_, err := keys.CreateMany(t.Context(), []client.BulkKey{{ID: foreign, CreateKeyRequest: client.CreateKeyRequest{Name: "harmless", KeyRing: "bank"}}})
	require.NoError(t, err)
	run("key activate invoices")
	c.WaitForSuccess("kms", "key", "show", "invoices")
	wrapped, err := keys.Wrap(t.Context(), "invoices", nil)
	require.NoError(t, err)

	c.Stop(c.All()...)
	c.CommandProgram = harness.Program(t)
	for _, number := range c.All() {
		c.Node(number).Program = c.CommandProgram
	}
	c.Start(c.All()...)
	statusNamesBoth := func(want bool) {
		c.WaitFor("the findings in the status", func() (bool, string) {
			s, err := c.Admin().Status(t.Context())
			return err == nil && strings.Contains(fmt.Sprint(s.Warnings), foreign) == want && strings.Contains(fmt.Sprint(s.Advisories), "issuer mesh") == want,
				fmt.Sprint(s.Warnings, s.Advisories, err)
		})
	}
	statusNamesBoth(true)
	c.WaitForSuccess(finalize...)
	run(addIssuer + " --kind pinned")

	require.NoError(t, keys.DeleteAlias(t.Context(), foreign, "invoices"))
	c.WaitForSuccess("key", "sync", "invoices")
	run("key rotate invoices")
	c.WaitFor("a new root key with the new version", func() (bool, string) {
		root, err := keys.Metadata(t.Context(), "invoices")
		return err == nil && root.ID != foreign && root.KeyVersion.Number == 2, fmt.Sprint(root, err)
	})
	unwrapped, err := keys.Unwrap(t.Context(), foreign, wrapped.Ciphertext)
	require.NoError(t, err)
	require.Empty(t, unwrapped.Ciphertext, "the foreign key has got the new version")
	run("kms key delete --yes " + foreign)
	run("kms apikey create purger --role KeyPurge --secret-out " + c.Path("purger.key"))
	run("kms key purge --yes " + foreign + " --api-key-file " + c.Path("purger.key"))
	statusNamesBoth(false)
}
