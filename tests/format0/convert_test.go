package format0_test

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

const keyOfNode3 = " --sealing-key node-3/sealing.key"

func TestConvertedDataWorksBeforeAndAfterARotation(t *testing.T) {
	for i, test := range []struct {
		name, sources string
		moment        string // whose keys the sources have
		warns         string
		remove        []string
		byParts       bool
	}{
		{name: "backup in a rotation", sources: "open.tumbler", moment: "backup", warns: "a rotation was open", byParts: true},
		{name: "backup under a retired key", sources: "first.tumbler --unit-file open.tumbler", moment: "first"},
		{name: "killed follower", sources: "node-3/data", moment: "held", warns: "the newest keys are missing"},
		{name: "nodes before and after the cutover", sources: "node-3/data node-1/data", moment: "last", warns: "had not activated"},
		{
			name: "nothing but the log", sources: "node-1/data --unit-file node-3/data/unit/unit.sealed", moment: "last",
			remove: []string{"node-1/data/state", "node-1/data/raft/snapshots"},
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			if i > 0 {
				level.CI(t)
			}
			t.Parallel()
			f := thaw(t)
			for _, name := range test.remove {
				require.NoError(t, os.RemoveAll(f.path(name)))
			}
			files := f.digests()
			out := f.mustRun("cluster backup convert --out new.tumbler " + test.sources + keyOfNode3)
			require.Contains(t, out, test.warns)
			require.NotRegexp(t, "(lacks|still has) the retired master key", out)
			files["new.tumbler"] = sha256.Sum256(f.read("new.tumbler"))
			require.Equal(t, files, f.digests(), "the conversion must write one file, and change none")
			m := f.Moments[test.moment]
			for id, payload := range m.Payloads {
				require.NotContains(t, string(f.read("new.tumbler")), string(payload), "key %s is in the clear", id)
			}

			c := f.restore(3)
			c.ReplaceNode(1)
			c.JoinWithoutWaiting(1)
			c.MustRun("tke", "enroll", "--units", "1", "--yes")
			c.MustRun("tke", "auto-recover")
			c.WaitReady()
			mustHaveAdministratorsAndRetiredKeys(t, c)
			mustHaveKeys(t, c, m)
			mustHaveAPIKeys(t, c, m)

			if test.byParts {
				c.MustRun("tke", "mk-add", "--random", "--description", "new part")
				c.MustRun("tke", "cryptounit-mk-load", "--mk", "1 3")
				c.MustRun("tke", "cryptounit-mk-commit")
				c.MustRun("tke", "cryptounit-mk-rotate", "--yes")
			} else {
				c.MustRun("tke", "auto-mk-rotate")
			}
			mustHaveKeys(t, c, m)
			mustHaveAPIKeys(t, c, m)
			mustGetKeysBack(t, c, m)
		})
	}
}

func TestAnOperationalNodeConvertsAlone(t *testing.T) {
	level.CI(t)
	t.Parallel()
	f := thaw(t)
	out := f.mustRun("cluster backup convert node-1/data --sealing-key node-1/sealing.key --out new.tumbler")
	require.Contains(t, out, "has no retired master keys")
	c := f.restore(1)
	mustHaveKeys(t, c, f.Moments["last"])
}

// restore restores new.tumbler, and starts its node. The nodes have their old configurations, with
// other ports and new certificates.
func (f *frozen) restore(number uint32) *harness.Cluster {
	t := f.t
	t.Helper()
	old, err := devcluster.Create(t.TempDir())
	require.NoError(t, err)
	require.NoError(t, os.RemoveAll(old.Path("tke")))
	require.NoError(t, os.Symlink(f.path("tke"), old.Path("tke")))
	old.Instance, old.APIKey = f.Instance, f.Moments["first"].APIKeys[0].Secret
	model := &harness.Cluster{Cluster: old}
	for _, role := range []string{"operational", "operational", "recovery"} {
		model.Nodes = append(model.Nodes, &harness.Node{Node: &devcluster.Node{Role: role}})
	}
	c := model.NewDrill(t)
	harness.Passwords(f.SigKeyPassword, f.KeyPartPassword)(c)
	for _, n := range []uint32{1, 3} {
		name := fmt.Sprintf("node-%d/node.yaml", n)
		text := string(f.read(name)) + "timeouts: {heartbeat: 2s, election: 2s, lease: 8s, fence: 15m}\n"
		for i := range 4 {
			text = strings.Replace(text, fmt.Sprintf(": 230%d%d\n", n, i), fmt.Sprintf(": %d\n", c.Node(n).Port+i), 1)
		}
		c.ReplaceFile(name, text)
	}
	restore := []string{
		"cluster", "backup", "restore", f.path("new.tumbler"), "--config", c.Node(number).Path("node.yaml"),
		"--sealing-key", f.path(fmt.Sprintf("node-%d/sealing.key", number)), "--lost", "--yes",
	}
	for _, signers := range []string{"2", "1,2"} { // too few, and one who was removed
		out, err := c.Run(append(restore, "--keynum", signers)...)
		require.Error(t, err, "signature keys %s are no quorum: %s", signers, out)
	}
	require.Contains(t, c.MustRun(restore...), "has decrypted all")
	c.Start(number)
	return c
}

func mustHaveAdministratorsAndRetiredKeys(t *testing.T, c *harness.Cluster) {
	t.Helper()
	administrators := c.MustRun("tke", "cryptounit-admins")
	for name, is := range map[string]bool{"first": false, "second": true, "third": true, "fourth": true} {
		require.Equal(t, is, strings.Contains(administrators, name), "%s in %s", name, administrators)
	}
	require.Regexp(t, `\s2 +3\s`, c.MustRun("tke", "cryptounit-thrhlds"))
	out := c.MustRun("tke", "retired-key", "list", "--output", "json")
	require.Equal(t, 2, strings.Count(out, `"since"`), out)
}

func mustHaveKeys(t *testing.T, c *harness.Cluster, m moment) {
	t.Helper()
	ctx, keys := t.Context(), c.KMS()
	list, err := keys.List(ctx, client.ListOptions{States: []int{0, 1, 2, 3, 5}})
	require.NoError(t, err)
	require.Len(t, list, len(m.Keys))
	deleted := map[string]bool{}
	for _, want := range m.Keys {
		got, err := keys.Metadata(ctx, want.ID)
		require.NoError(t, err)
		require.JSONEq(t, describe(t, want.Key), describe(t, got))
		versions, _, err := keys.Versions(ctx, want.ID, 100, 0)
		require.NoError(t, err)
		require.Len(t, versions, len(want.Versions))
		for i, v := range versions {
			require.Equal(t, want.Versions[i], v.ID)
		}
		for _, alias := range want.Aliases {
			got, err := keys.Metadata(ctx, alias)
			if want.Deleted {
				require.ErrorContains(t, err, want.ID+" had it")
				continue
			}
			require.NoError(t, err)
			require.Equal(t, want.ID, got.ID)
		}
		deleted[want.ID] = want.Deleted
	}
	for _, w := range m.Wraps {
		got, err := keys.Unwrap(ctx, w.Key, w.Ciphertext, w.AAD...)
		if deleted[w.Key] || w.Quarantined != nil {
			require.Error(t, err, "key %s is deleted or quarantined", w.Key)
			continue
		}
		require.NoError(t, err, "key %s", w.Key)
		require.Equal(t, w.Plaintext, got.Plaintext)
	}
	for id, payload := range m.Payloads {
		got, err := keys.Get(ctx, id)
		require.NoError(t, err)
		require.Equal(t, payload, got.Payload)
	}
}

// describe returns those fields of a key that both releases show.
func describe(t *testing.T, k client.Key) string {
	text, err := json.Marshal([]any{
		k.ID, k.Name, k.Description, k.Aliases, k.State, k.Extractable, k.Imported, k.KeyRingID, k.CreatedBy,
		k.CreationDate, k.LastUpdateDate, k.LastRotateDate, k.Expiration, k.DeletionDate,
	})
	require.NoError(t, err)
	return string(text)
}

func mustHaveAPIKeys(t *testing.T, c *harness.Cluster, m moment) {
	t.Helper()
	defer func(manager string) { c.APIKey = manager }(c.APIKey)
	for _, k := range m.APIKeys {
		c.APIKey = k.Secret
		keys := c.KMS()
		_, err := keys.Wrap(t.Context(), "orders", []byte("data"))
		require.Equal(t, k.Deleted, err != nil, "API key %s wraps: %v", k.Name, err)
		_, err = keys.Get(t.Context(), "standard")
		require.Equal(t, k.Deleted || k.Role == "Reader", err != nil, "API key %s reads a payload: %v", k.Name, err)
		_, err = keys.Purge(t.Context(), "orders") // it is not deleted
		require.Equal(t, !k.Deleted && k.Role != "Manager", strings.Contains(fmt.Sprint(err), "KeyPurge"), "API key %s purges: %v", k.Name, err)
	}
}

// mustGetKeysBack imports the quarantined key again, and gives an old key a new version.
func mustGetKeysBack(t *testing.T, c *harness.Cluster, m moment) {
	t.Helper()
	ctx, keys := t.Context(), c.KMS()
	require.NoError(t, keys.Rotate(ctx, "orders", nil))
	for _, w := range m.Wraps {
		if w.Quarantined != nil {
			_, err := keys.RestoreMaterial(ctx, w.Key, w.Quarantined, w.Ciphertext, w.AAD...)
			require.NoError(t, err)
			got, err := keys.Unwrap(ctx, w.Key, w.Ciphertext, w.AAD...)
			require.NoError(t, err)
			require.Equal(t, w.Plaintext, got.Plaintext)
		}
	}
}
