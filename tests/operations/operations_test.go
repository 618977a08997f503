// Package operations_test does what operators do with clusters, and causes the problems that they
// can have: it adds and removes crypto units, loses signature keys, fills disks, and sets wrong
// clocks. It uses the command line, and each node is a process. Run it with
// `go test ./tests/operations`.
//
// The tests mostly wait, so all of them are parallel. None may change the environment of
// the process: see harness.Cluster.CommandEnv.
package operations_test

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

var everyStep = flag.Bool("every", level.IsLong(), "kill a restore at every step. Without this flag the test kills it only at a few steps")

func TestMain(m *testing.M) {
	flag.Parse()
	os.Exit(harness.Main(m))
}

// TestUserMistakesAreExplained makes typical mistakes of operators. Each error must say what to do.
func TestUserMistakesAreExplained(t *testing.T) {
	level.CI(t)
	t.Parallel()
	c := harness.NewCluster(t, 2, 1)
	c.Sub("MembersShowHowFarEachNodeIs", func(t *testing.T) {
		c.MustCreateKeys(3)
		c.WaitFor("every node to know the applied index of the others", func() (bool, string) {
			for _, asked := range c.Nodes {
				members, err := c.Admin(asked.Number).Members(t.Context())
				if err != nil {
					return false, err.Error()
				}
				for _, m := range members.Members {
					if !m.Ready || !strings.HasSuffix(m.APIAddress, fmt.Sprintf(":%d", c.Node(m.Number).Port)) {
						return false, fmt.Sprintf("node %d returns %+v", asked.Number, m)
					}
					if status, err := c.Admin(m.Number).Status(t.Context()); err != nil || m.AppliedIndex != status.Node.AppliedIndex {
						return false, fmt.Sprintf("node %d reports the applied index %d for node %d, which itself reports %d (%v)", asked.Number, m.AppliedIndex, m.Number, status.Node.AppliedIndex, err)
					}
				}
			}
			return true, ""
		})
	})
	c.Sub("AnOperatorRemovesASoundNode", func(t *testing.T) {
		mustFail(t, c, "an operator cannot remove it", "cluster", "leave", "--number", "2", "--yes")
	})
	c.Sub("TheLastAPIKeyOfAManagerIsGone", func(t *testing.T) {
		keys, err := c.Admin().APIKeys(t.Context())
		if err != nil || len(keys.APIKeys) != 1 {
			t.Fatalf("the cluster should have one API key, but has %+v (%v)", keys, err)
		}
		if out := c.MustRun("kms", "apikey", "delete", keys.APIKeys[0].ID, "--yes"); !strings.Contains(out, "tumbler tke apikey-add") {
			t.Errorf("the command should say how to create another API key of a Manager:\n%s", out)
		}
		mustFail(t, c, "`tumbler tke apikey-add`", "kms", "apikey", "create", "--role", "Manager", "--name", "more")
		file := filepath.Join(t.TempDir(), "manager.key")
		c.MustRun("tke", "apikey-add", "--name", "emergency", "--secret-out", file)
		secret, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		c.APIKey = strings.TrimSpace(string(secret))
		c.MustRun("kms", "apikey", "create", "--role", "Reader", "--name", "more")
		if out := c.MustRun("kms", "apikey", "list"); !strings.Contains(out, "order 2") || !strings.Contains(strings.Join(strings.Fields(out), " "), "emergency Manager") {
			t.Errorf("the list should name the order that created the API key emergency:\n%s", out)
		}
	})
	c.Sub("AnOrderForAnAPIKeyThatWasDeleted", func(t *testing.T) {
		order := filepath.Join(t.TempDir(), "apikey.order")
		c.MustRun("tke", "apikey-add", "--name", "second", "--secret-out", filepath.Join(t.TempDir(), "secret"), "--order", order, "--keynum", "1,2")
		c.MustRun("tke", "order", "submit", order)
		keys, err := c.Admin().APIKeys(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		for _, k := range keys.APIKeys {
			if k.Name == "second" {
				c.MustRun("kms", "apikey", "delete", k.ID, "--yes")
			}
		}
		mustFail(t, c, "it was deleted since", "tke", "order", "submit", order)
	})
	added := c.AddNode("recovery")
	c.Sub("JoinAtThePortOfTheAPI", func(t *testing.T) {
		token, err := c.Admin().CreateToken(t.Context(), client.CreateTokenRequest{Unit: added})
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), "token")
		if err := os.WriteFile(file, []byte(token.Secret), 0o600); err != nil {
			t.Fatal(err)
		}
		mustFail(t, c, "not the address of its API", "cluster", "join", "--token-file", file, "--address", c.Node(added).Address(), "--member", c.Node(1).Address())
	})
	c.Sub("AskThePortForNodes", func(t *testing.T) {
		mustFail(t, c, "use its API port (`listen.api`)", "cluster", "members", "--address", fmt.Sprintf("localhost:%d", c.Node(1).Port+1))
	})
	c.Sub("AnInventedToken", func(t *testing.T) {
		members, err := c.Admin().Members(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		file := filepath.Join(t.TempDir(), "token")
		if err := os.WriteFile(file, []byte("tumbler-join-"+strings.Repeat("1", 32)+"-"+strings.Repeat("2", 64)), 0o600); err != nil {
			t.Fatal(err)
		}
		mustFail(t, c, "no such join token", "cluster", "join", "--token-file", file, "--address", c.Node(added).Address(), "--member", members.Members[0].Address)
		log, err := c.Admin().Log(t.Context(), 0, 1000)
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range log.Entries {
			if e.Kind == "UseToken" && strings.Contains(string(e.Command), fmt.Sprintf(`"Unit":%d`, added)) {
				t.Errorf("the cluster should reject an unknown join token before it writes it to the Raft log: %s", e.Command)
			}
		}
	})
	c.Sub("TheTokenOfAnotherNode", func(t *testing.T) {
		token, err := c.Admin().CreateToken(t.Context(), client.CreateTokenRequest{Unit: 1})
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.Admin(added).Join(t.Context(), fmt.Sprintf("localhost:%d", c.Node(1).Port+1), token.Secret)
		if err == nil || !strings.Contains(err.Error(), "the join token is for node 1") {
			t.Errorf("node %d should not join with the token of node 1, and the error should say why: %v", added, err)
		}
	})
	c.Sub("ANodeThatDoesNotExist", func(t *testing.T) {
		mustFail(t, c, "there is no crypto unit 17", "tke", "unenroll", "--units", "17", "--yes")
		mustFail(t, c, "not a member of the cluster", "cluster", "leave", "--number", "17", "--yes")
	})
	c.Sub("AUnitThatIsNotEnrolled", func(t *testing.T) {
		c.JoinWithoutWaiting(added)
		c.WaitFor("the unit to register", func() (bool, string) {
			out, err := c.Run("tke", "auto-mk-rotate", "--dry-run")
			return err == nil && strings.Contains(out, fmt.Sprintf("Crypto unit %d has joined the cluster, but is not part of the instance", added)), out
		})
		for range 2 {
			c.MustRun("cluster", "leave", "--number", fmt.Sprint(added), "--yes")
		}
	})
	c.Sub("AnotherCryptoUnitInThePlaceOfAnEnrolledOne", func(t *testing.T) {
		const lost = 3
		c.Kill(lost)
		c.ReplaceNode(lost)
		c.WaitFor("the node to report that it has lost its log", func() (bool, string) {
			out, err := c.Run("cluster", "leave", "--number", fmt.Sprint(lost), "--yes")
			return err == nil, out
		})
		token, err := c.Admin(1).CreateToken(t.Context(), client.CreateTokenRequest{Unit: lost})
		if err != nil {
			t.Fatal(err)
		}
		_, err = c.Admin(lost).Join(t.Context(), fmt.Sprintf("localhost:%d", c.Node(1).Port+1), token.Secret)
		if err == nil || !strings.Contains(err.Error(), "tumbler tke unenroll") {
			t.Errorf("a new crypto unit should not join with the number of an enrolled one, and the error should say what to do: %v", err)
		}
	})
	c.Sub("TooFewNodesRun", func(t *testing.T) { // nodes 1 and 2 are left
		c.Kill(2)
		mustFail(t, c, "start the nodes that are down", "kms", "key", "list", "--address", c.Node(1).Address())
	})
}
