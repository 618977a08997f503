package upgrade_test

import (
	"fmt"
	"io/fs"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// A team is a further cluster of three nodes, for states that the site's cluster cannot have in its
// open rotation. All teams have the same ports, so only one runs at a time.
type team struct {
	*site
	dir string // of the cluster, as `tumbler setup invite` writes it
}

func teamPort(number int) int { return invitedPort + 10*(number-1) }

var teamHosts = fmt.Sprintf("localhost:%d localhost:%d --recovery localhost:%d", teamPort(1), teamPort(2), teamPort(3))

// team sends all commands to node 1 of a team, until the running function of the kind has returned.
func (s *site) team(dir string) team {
	before := s.CommandEnv
	s.t.Cleanup(func() { s.CommandEnv = before })
	m := team{s, dir}
	m.workAt(dir, "admin")
	return m
}

// workAt chooses the workstation of the next commands.
func (m team) workAt(dir, operator string) {
	dir = m.Path(dir)
	m.CommandEnv = slices.Concat(m.CommandEnv, []string{
		fmt.Sprint("TUMBLER_ADDRESS=localhost:", teamPort(1)), "TUMBLER_INSTANCE=", "TUMBLER_API_KEY=",
		"TUMBLER_DIR=" + dir, "CLOUDTKEFILES=" + dir + "/tke", "TUMBLER_CA=" + dir + "/ca.pem",
		"TUMBLER_CERT=" + dir + "/client-" + operator + ".pem", "TUMBLER_KEY=" + dir + "/client-" + operator + ".key",
	})
}

func (m team) machine(number int) string { return fmt.Sprintf("%s-%d", m.dir, number) }

// start sets up nodes from their invitations, and runs them.
func (m team) start(numbers ...int) {
	for _, n := range numbers {
		m.setUp(m.machine(n), m.Path(fmt.Sprintf("%s/node-%d.invite", m.dir, n)))
		m.runNode(m.machine(n) + "/etc/node.yaml")
	}
}

// resume runs nodes of the archive with their renewed certificates.
func (m team) resume(numbers ...int) {
	for _, n := range numbers {
		m.installCertificates(n)
		m.runNode(m.machine(n)+"/etc/node.yaml", "--accept-copy")
	}
}

func (m team) installCertificates(n int) {
	m.file(m.machine(n)+"/etc/ca.pem", m.ReadFile(m.dir+"/ca.pem"))
	m.file(m.machine(n)+"/etc/node.pem", m.ReadFile(fmt.Sprintf("%s/node-%d.pem", m.dir, n)))
}

// renew renews the certificates in the directory of the cluster, and in these invitations.
func (m team) renew(invitations ...string) {
	names, err := fs.Glob(os.DirFS(m.Dir), m.dir+"/*.pem")
	m.must(err)
	old := map[string]string{}
	for _, name := range names {
		old[name] = strconv.Quote(m.ReadFile(name))
	}
	m.renewCertificates(m.dir)
	for _, file := range invitations {
		before := m.ReadFile(file)
		replaced := 0
		for _, name := range names {
			replaced += strings.Count(before, old[name])
			m.file(file, strings.ReplaceAll(m.ReadFile(file), old[name], strconv.Quote(m.ReadFile(name))))
		}
		m.equal("the renewed certificates in "+file, replaced, 2)
	}
}

// briefly runs f, and then stops the nodes that f has started.
func (m team) briefly(name string, f func()) { m.in(name, kind{name: m.kind}, func(*site) { f() }) }

const thresholds = " --signature-threshold 2 --revocation-threshold 2 --yes"

// writeSetupFile leaves a cluster without a master key, a file for its set-up that Carol has yet to
// sign, and an invitation for the workstation of Bob.
func writeSetupFile(s *site) {
	m := s.team("founded")
	s.run("setup invite --operator admin " + teamHosts)
	s.run("setup invite-admin bob")
	m.start(1, 2, 3)
	command := words("tke auto-init"+thresholds+" --order", s.Path("setup.order"))
	for i, name := range []string{"Alice", "Bob", "Carol"} {
		s.waitForNode(teamPort(i+1), true)
		s.run("tke sigkey-add --name " + name)
		command = append(command, "--public-key", s.publicKey(name))
	}
	s.WaitForSuccess(command...)
	s.run("tke order sign --yes --keynum 1,2", s.Path("setup.order"))
	s.run("tke sigkey-add --name", "Dora Díaz")
	s.keep(s.publicKey("4"))
}

func (s *site) publicKey(key string) string {
	return regexp.MustCompile(`tumbler-admin-1:\S+`).FindString(s.MustRun("tke", "sigkey-public", "--keynum", key))
}

func finishSetup(s *site) {
	m := s.team("founded")
	m.renew("founded/bob.workstation")
	m.resume(1, 2, 3)
	s.run("tke order sign --yes --keynum 3", s.Path("setup.order"))
	s.WaitForSuccess("tke", "order", "submit", s.Path("setup.order"))
	s.run("tke cryptounit-admin-add --keynum 1,2 --public-key", kept[string](s))

	m.workAt("bob", "bob")
	s.run("setup workstation", s.Path("founded/bob.workstation"))
	s.WaitForSuccess("setup", "workstation") // it calls the nodes that the invitation names
}

// nodeChange is what the release has shown of a change of nodes.
type nodeChange struct {
	Proposal, Approval string // IDs
	Problem            string
	Schedule           object
	Instance           string
}

// writeNodeChange replaces a lost node by one that stops before it joins. So the first of four
// consecutive orders is done, and has paused the standing order. An approval with an expiry waits
// for its second signature.
func writeNodeChange(s *site) {
	m := s.team("changed")
	s.run("setup invite --operator admin " + teamHosts)
	m.start(1, 3)
	m.briefly("the old node", func() {
		m.start(2)
		for n := 1; n <= 3; n++ {
			s.waitForNode(teamPort(n), true)
		}
		s.WaitForSuccess(words("tke auto-init --administrators 3 --name Alice --name Bob --name Carol" + thresholds)...)
		s.run("tke standing-order create --every 731d --until 3000d --keep 7 --keynum 1,2 --yes")
		s.acceptOneDisk()
	})
	c := nodeChange{Schedule: s.schedule(), Instance: s.field(s.runDegraded("cluster status"), "cluster", "instance")}
	s.must(os.RemoveAll(s.Path(m.machine(2))))
	s.runDegraded("node replace 2 --detach")
	m.briefly("the new node", func() {
		m.start(2)
		s.waitForNode(teamPort(2), false)
		s.run("node replace 2 --yes --keynum 1,2 --order", s.Path("replace.order"))
	})
	s.background("tke", "order", "submit", s.Path("replace.order"))
	s.WaitFor("the leader to note what it waits for", func() (bool, string) {
		list := fmt.Sprint(s.run("tke order list"))
		return strings.Contains(list, "problem:the new node 2"), list
	})
	list := s.run("tke order list")
	c.Proposal, c.Problem = s.field(list, "proposals", 0, "id"), s.field(list, "proposals", 0, "problem")
	c.Approval = s.field(s.runDegraded("tke cryptounit-mk-clrcur --units 1 --yes --keynum 1"), "id")
	s.keep(c)
}

// schedule returns what a change of nodes must keep of the standing order.
func (s *site) schedule() object {
	shown, fields := s.run("tke standing-order show"), object{}
	for _, name := range []string{"since", "until", "interval_seconds", "keep"} {
		fields[name] = s.field(shown, "standing_order", name)
	}
	return fields
}

// finishNodeChange starts the new node, which applies the whole log of the release.
func finishNodeChange(s *site) {
	m, c := s.team("changed"), kept[nodeChange](s)
	m.mustKnowQuorum(c.Instance)
	m.renew()
	m.resume(1, 3)
	s.WaitForSuccess("tke", "order", "list")
	want := object{"proposals": []any{
		object{"id": c.Proposal, "state": client.ProposalSigned, "orders": 4.0, "accepted": 1.0, "problem": c.Problem},
		object{"id": c.Approval, "state": client.ProposalSigning, "signed_by": []any{"Alice"}},
	}}
	s.equal("what differs in the proposals", difference(want, s.run("tke order list"), false), "")
	s.equal("the paused order is in force", s.field(s.run("tke standing-order show"), "standing_order", "in_force"), false)

	// The approval comes first, since it is valid only while the file of its crypto unit is the
	// same.
	s.WaitForSuccess(words("tke order sign --yes --keynum 2 " + c.Approval)...)
	s.equal("the approval", s.field(s.run("tke order list --all"), "proposals", 1, "state"), client.ProposalDone)

	m.resume(2)
	s.WaitForSuccess("tke", "order", "submit", s.Path("replace.order"))
	s.equal("the continued order is in force", s.field(s.run("tke standing-order show"), "standing_order", "in_force"), true)
	s.equal("its schedule", s.schedule(), c.Schedule)
	s.WaitForSuccess("cluster", "digest")
}

// mustKnowQuorum reads quorum.json itself, since commands would quietly write a new one.
func (m team) mustKnowQuorum(instance string) {
	id, err := order.ParseID(instance)
	m.must(err)
	dir, err := workstation.Open(m.Path(m.dir+"/tke"), workstation.MinWorkFactor)
	m.must(err)
	q, err := dir.Quorum(workstation.Incarnation{Instance: id, Number: 1})
	m.must(err)
	m.equal("the known administrators", q.Administrators, []byte(m.ReadFile(m.dir+"/tke/administrators-"+instance+".der")))
	m.equal("the workstation knows the next order, and what it has signed", q.NextOrder > 1 && q.Signed != "", true)
}

func writeRestoreInvitations(s *site) {
	s.team("lost")
	s.run("setup invite --operator admin " + teamHosts)
	s.run("setup invite --restore " + teamHosts)
}

// setUpForRestore checks that the node which gets the backup will admit the two others.
func setUpForRestore(s *site) {
	m := s.team("lost")
	m.renew("lost/node-3.invite")
	hashes := regexp.MustCompile(`"hash": *("\w+")`).FindAllStringSubmatch(s.ReadFile("lost/node-3.invite"), -1)
	s.equal("the number of join tokens", len(hashes), 2)
	s.setUp(m.machine(3), s.Path("lost/node-3.invite"))
	for _, hash := range hashes {
		s.equal("the node knows the token "+hash[1], strings.Contains(s.ReadFile("lost-3/data/join.json"), hash[1]), true)
	}
}
