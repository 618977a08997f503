package setup_test

import (
	"fmt"
	"testing"

	"tumbler/tests/fixtures/document"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

func TestTheSitesDocumentIsTrue(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	document.NewShell(t, 5, map[string]string{"bin/tumbler": ""}).RunDocument("../../docs/operate/sites.md", 15)
}

func TestTheTakeoverDocumentIsTrue(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	document.NewShell(t, 5, map[string]string{"bin/tumbler": ""}).RunDocument("../../docs/operate/takeover.md", 16)
}

// TestInvitationsWithSites sets up two sites, and invites an added, a replaced and a restored node.
func TestInvitationsWithSites(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	s := newSite(t)
	const policy = "tumbler cluster sites set --leader east --second-site required"
	invite := fmt.Sprintf("tumbler setup invite %s=east %s=west --recovery %s", s.host(1), s.host(2), s.host(3))
	s.fail(invite, "write HOST=SITE for each node")
	s.fail(invite+"=", "is not a site name")
	s.run(invite+"=east --dir other --output json", `"site": "west"`, `"warnings"`, policy)
	s.run(invite+"=east", policy, "if site east is lost, no recovery unit")
	machines := []string{"a", "b", "c"}
	for n, machine := range machines {
		s.run(fmt.Sprintf("setup %s tumbler-cluster/node-%d.invite", machine, n+1))
		s.start(machine)
	}
	for _, machine := range machines {
		s.waitForMember(machine)
	}
	s.run("cat b/etc/node.yaml", `site: "west"`, "reads: kept-lease")
	s.fail("grep kept-lease c/etc/node.yaml")
	s.run(initialize)
	s.run(policy)

	for _, command := range []string{"setup invite", "node add --detach", "node replace 2 --detach --with"} {
		s.fail("tumbler "+command+" "+s.host(4), "has no site, but all members have one")
	}
	s.run("tumbler setup invite "+s.host(4)+"=north; setup d tumbler-cluster/node-4.invite", "localhost=north")
	s.fail("tumbler node add --detach "+s.host(4)+"=south", "if site east is lost")
	s.fail("setup d tumbler-cluster/node-4.invite", "the invitation is for site south")
	s.start("d")
	s.waitForMember("d")
	s.fail("tumbler node add --detach "+s.host(4)+"=south", "is not at site south")

	s.lose("c")
	s.fail("tumbler node replace 3 --detach", "node-3.invite")
	s.run("cat tumbler-cluster/node-3.invite", `"site": "east"`)

	for _, machine := range []string{"a", "b", "d"} {
		s.lose(machine)
	}
	s.run(fmt.Sprintf("tumbler setup invite --restore %s --recovery %s=north", s.host(2), s.host(3)), "localhost=west", "tumbler cluster sites set")
	s.run("setup c tumbler-cluster/node-3.invite; cat c/etc/node.yaml", `site: "north"`)
}
