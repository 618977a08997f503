package setup_test

import (
	"maps"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestTheManualWithThreeWorkstations does every task of the administrators as the manual says.
func TestTheManualWithThreeWorkstations(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	m := newTeam(t)
	for _, heading := range []string{"1. Invite the nodes", "2. Set up each node", "Prepare the workstations", "Sign the set-up"} {
		m.follow("operate/install.md", heading)
	}
	m.at("carol", "tumbler tke order submit setup.order", "has been initialized")
	m.until("alice", "tumbler cluster status", "^HEALTHY")
	m.at("alice", "tumbler kms key create --name orders --alias orders; echo a secret | tumbler kms key wrap orders --in - > wrapped")
	m.endTask("the set-up", 3, "setup.order")

	m.follow("operate/standing-orders.md", "Standing orders")
	m.endTask("a standing order", 2)
	schedule := m.schedule()

	// The operational node gets another host, so the addresses of Bob and Carol are old.
	m.lose("node-2")
	m.until("alice", "tumbler tke order list", "No proposal is open") // there is a leader again
	m.follow("operate/nodes.md", "Add or replace a node", "replace node-3", "replace node-2 --with node-4", "node-3$", "node-4$", "node-3.", "node-2.")
	m.endTask("replacing an operational node", 2)
	m.at("bob", "tumbler setup workstation; grep ADDRESS tumbler-cluster/env", m.host(1)+","+m.host(4)+","+m.host(3))

	// Carol has not seen the first replacement, and Bob does not see this one.
	m.lose("node-3")
	m.until("alice", "tumbler tke order list", "No proposal is open")
	m.follow("operate/nodes.md", "Add or replace a node", "bob$", "carol$")
	m.endTask("replacing a recovery node", 2)
	if now := m.schedule(); now != schedule {
		t.Errorf("the replacements have changed the standing order from %s to %s", schedule, now)
	}

	m.follow("administer/signing.md", "Sign on your own workstation")
	m.at("carol", "tumbler tke rotation watch")
	m.at("carol", "tumbler tke rotation receipt --out receipt; tumbler tke rotation receipt --verify receipt", "by Alice, Bob")
	m.endTask("a rotation", 2)

	m.follow("administer/ceremonies.md", "Replacing an administrator")
	m.fail(inDirectoryOf("bob", "tumbler tke order list"), "revoked")
	m.checkSignatures("a change of administrators", 2)
	m.follow("operate/standing-orders.md", "Standing orders", "bob$", "dora$")
	m.endTask("a standing order of the new administrators", 2)

	// The new cluster has a second recovery node, which must get the retired master key too.
	m.at("alice", "tumbler cluster backup save --unit 3 ../backup; cp ../node-3/etc/sealing.key ../kept.key")
	m.values["BACKUP"], m.values["KEPT_KEY"] = m.path("backup"), m.path("kept.key")
	for _, machine := range []string{"node-1", "node-3", "node-4"} {
		m.lose(machine)
	}
	m.follow("operate/backup-and-restore.md", "Restore with `tumbler setup`", "bob$", "dora$",
		"new-2 --recovery new-3", "--recovery new-3 --recovery new-2", "--operational 2", "--recovery 2")
	m.at("dora", "tumbler tke order submit restore.order.signed")
	m.until("dora", "tumbler tke retired-key list", `\s2,\s+3\s`)
	m.checkSignatures("a restore", 2, "restore.order", "restore.order.signed")
	m.follow("operate/standing-orders.md", "Standing orders", "bob$", "carol$")
	m.endTask("a standing order of the new cluster", 2)
}

// schedule returns the times of the standing order, which must be in force.
func (m *team) schedule() string {
	m.t.Helper()
	out := m.at("alice", "tumbler tke standing-order show --output json", `"in_force": true`)
	return strings.Join(regexp.MustCompile(`"(interval_seconds|until|keep|next)": .*`).FindAllString(out, -1), " ")
}

// until repeats a line until its output matches a pattern.
func (m *team) until(who, line, pattern string) {
	m.t.Helper()
	last := ""
	m.waitFor(line+" to print "+pattern, func() bool {
		out, _ := m.shell(inDirectoryOf(who, line)).CombinedOutput()
		if first, _, _ := strings.Cut(string(out), "\n"); first != last {
			last = first
			m.t.Logf("%s$ %s\n%s", who, line, out)
		}
		return regexp.MustCompile(pattern).Match(out)
	})
}

// checkSignatures checks that so many people have signed, each of them once, and that they have
// carried no other orders than these. Every secret must be where it was made.
func (m *team) checkSignatures(name string, signers int, carried ...string) {
	m.t.Helper()
	if !slices.Equal(slices.Collect(maps.Values(m.signed)), slices.Repeat([]int{1}, signers)) || !slices.Equal(slices.Compact(m.carried), carried) {
		m.t.Errorf("%s took the signatures %v, and the files %v", name, m.signed, m.carried)
	}
	m.signed, m.carried = map[string]int{}, nil
	for path := range strings.FieldsSeq(m.run("find * -name data -prune -o -name backups -prune -o -name '*.sigkey' -print -o -name ca.key -print -o -name manager.key -print")) {
		who, _, _ := strings.Cut(path, "/")
		if isKey := filepath.Ext(path) == ".sigkey"; isKey && !strings.Contains(strings.ToLower(m.read(path)), `"name": "`+who+`"`) || !isKey && who != "alice" {
			m.t.Errorf("after %s there is %s", name, path)
		}
	}
}

// endTask calls checkSignatures, and waits until the cluster is healthy and unwraps the key.
func (m *team) endTask(name string, signers int, carried ...string) {
	m.t.Helper()
	m.checkSignatures(name, signers, carried...)
	m.until("carol", "tumbler cluster status", "^HEALTHY")
	m.until("alice", unwrap, "^a secret")
}
