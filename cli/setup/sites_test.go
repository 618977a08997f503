package setup

import (
	"regexp"
	"strings"
	"testing"

	"tumbler/api/client"
	"tumbler/node"
)

func TestAdviceForALayout(t *testing.T) {
	for _, c := range []struct{ sites, flags, warnings string }{ // a capital is a recovery node
		{"- - -", "", "^$"},
		{"a b c A B", "--leader a", "^$"},
		{"b a a A B", "--leader a --second-site required", "^if site a is lost.*takeover.*$"},
		{"a b A B", "--leader a --second-site required", "site a.*takeover.*\n.*site b.*takeover"},
		{"a b C", "--leader a", "^if site c is lost, no recovery unit.*$"},
		{"a a A", "", "master key is lost"},
		{"a - B", "", "^node 2 has no site.*$"},
	} {
		var nodes []member
		for n, site := range strings.Fields(c.sites) {
			m := member{Number: uint32(n + 1), Role: node.RoleOperational, Site: strings.Trim(strings.ToLower(site), "-")}
			if site != strings.ToLower(site) {
				m.Role = node.RoleRecovery
			}
			nodes = append(nodes, m)
		}
		got := layoutOf(nodes, nil).advice()
		if strings.TrimPrefix(got.command, "tumbler cluster sites set ") != c.flags || !regexp.MustCompile(c.warnings).MatchString(strings.Join(got.warnings, "\n")) {
			t.Errorf("%s: the advice is %q", c.sites, got.lines())
		}
	}
}

func TestOnlyTheSameMachineKeepsASite(t *testing.T) {
	at := func(number uint32, host, site string) member {
		return member{number, node.RoleOperational, host, defaultPort, site}
	}
	d := directory{Nodes: []member{at(1, "n1", "a"), at(2, "n2", "a"), at(3, "n3", "a"), at(4, "n4", "a")}}
	nodes := []member{at(1, "n1", ""), at(2, "other", ""), at(3, "n3", "given"), at(4, "n4", "")}
	d.keepSites(nodes, []client.Member{{Number: 4, Address: "n4:8444", Site: "renamed"}})
	for n, want := range []string{"a", "", "given", "renamed"} {
		if nodes[n].Site != want {
			t.Errorf("node %d is at site %q, not %q", n+1, nodes[n].Site, want)
		}
	}
}

func TestANewNodeNeedsASiteIfAllMembersHaveOne(t *testing.T) {
	for _, c := range []struct {
		first, second, added string
		refused              bool
	}{{"a", "b", "", true}, {"a", "b", "c", false}, {"a", "", "", false}, {"", "", "", false}} {
		if err := checkNewSites([]member{{Site: c.added}}, []client.Member{{Site: c.first}, {Site: c.second}}); (err != nil) != c.refused {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
