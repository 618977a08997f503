package upgrade_test

import (
	"fmt"
	"strings"

	"tumbler/api/client"
)

// inviteToSites puts the nodes of a team at these sites, one letter each.
func (m team) inviteToSites(sites string) {
	m.run(fmt.Sprintf("setup invite --operator admin localhost:%d=%c localhost:%d=%c --recovery localhost:%d=%c",
		teamPort(1), sites[0], teamPort(2), sites[1], teamPort(3), sites[2]))
}

// requireSecondSite sets up the running nodes, and stores a key and a vault under that policy.
func (m team) requireSecondSite() {
	for n := 1; n <= 3; n++ {
		m.waitForNode(teamPort(n), true)
	}
	m.WaitForSuccess(words("tke auto-init --administrators 3 --name Alice --name Bob --name Carol" + thresholds)...)
	m.run("tke apikey-add --name program --keynum 1,2 --secret-out", m.Path(m.dir+"/program.key"))
	m.useAPIKey()
	m.WaitForSuccess(words("cluster sites set --leader a --second-site required")...)
	m.WaitForSuccess(words("kms key create --name orders --alias orders")...)
	m.run("vault create payments")
	m.file(m.dir+"/wrapped", m.field(m.run("kms key wrap orders --in", m.file("plaintext", message)), "ciphertext"))
}

func (m team) useAPIKey() {
	m.CommandEnv = append(m.CommandEnv, "TUMBLER_API_KEY="+strings.TrimSpace(m.ReadFile(m.dir+"/program.key")))
}

func (m team) waitForUnwrap() {
	m.WaitForOutput(message, words("kms key unwrap orders --in", m.Path(m.dir+"/wrapped"))...)
}

func (m team) waitForLink(state string) {
	m.WaitFor("the link to be "+state, func() (bool, string) {
		out, _ := m.Run(words("cluster sites --output json")...)
		return strings.Contains(out, `"state": "`+state+`"`), out
	})
}

func (m team) mustFailWith(text string, args ...string) {
	m.t.Helper()
	if out, err := m.Run(args...); err == nil || !strings.Contains(out, text) {
		m.t.Fatalf("tumbler %v should fail with %q: %v\n%s", args, text, err, out)
	}
}

// writeLinkDown leaves a cluster that refuses changes, because its second site is off.
func writeLinkDown(s *site) {
	m := s.team("parted")
	m.inviteToSites("aba")
	m.start(1, 3)
	m.briefly("the second site", func() {
		m.start(2)
		m.requireSecondSite()
	})
	m.waitForLink(client.SiteLinkDown)
}

func mendLink(s *site) {
	m, create := s.team("parted"), words("kms key create --name invoices")
	m.useAPIKey()
	m.renew()
	m.resume(1, 3)
	m.waitForUnwrap()
	m.mustFailWith("SECOND_SITE_UNAVAILABLE_ERR", create...)
	m.resume(2)
	m.waitForLink(client.SiteLinkUp)
	s.WaitForSuccess(create...)
	s.WaitForSuccess("cluster", "digest")
}

// mustStop runs a node of the site that was taken over.
func (m team) mustStop(number int) {
	m.t.Helper()
	m.installCertificates(number)
	m.mustFailWith("another site has taken over", m.nodeCommand(m.machine(number)+"/etc/node.yaml", "--accept-copy")...)
}

// writeTakeover lets node 1 take over. Node 2 learns of that, and node 3 stays off.
func writeTakeover(s *site) {
	m := s.team("taken")
	m.inviteToSites("baa")
	m.start(1)
	m.briefly("the larger site", func() {
		m.start(2, 3)
		m.requireSecondSite()
	})
	s.WaitForSuccess(words("cluster takeover --site b --others-are-off --yes --keynum 1,2")...)
	m.mustStop(2)
}

func stopOldSite(s *site) {
	m := s.team("taken")
	m.useAPIKey()
	m.renew()
	m.mustStop(2) // only its own disk can tell it
	m.resume(1)
	m.waitForUnwrap()
	m.mustStop(3)
	s.run("cluster backup save --data-dir", s.Path("taken-1/data/before-takeover-2"), s.Path("taken.tumbler"))
}
