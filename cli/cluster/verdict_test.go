package cluster

import (
	"errors"
	"strings"
	"testing"

	"tumbler/api/client"
)

func TestVerdicts(t *testing.T) {
	down := func(s *client.Status, numbers ...int) {
		for _, n := range numbers {
			s.Members[n-1].Alive, s.Members[n-1].Ready, s.Members[n-1].FeatureLevel = false, false, 0
			s.Cluster.Alive--
		}
	}
	other := func(s *client.Survey, a client.StatusAnswer) { a.Address = "b:1"; s.Answers = append(s.Answers, a) }
	for want, change := range map[string]func(*client.Survey){
		"healthy: 3 of 3 nodes are ready | none":        func(*client.Survey) {},
		"healthy: 3 of 3 nodes are ready | in_progress": func(s *client.Survey) { s.Best.Members[0].FeatureLevel = 2 },
		"healthy: 3 of 3 nodes are ready | awaits_finalize": func(s *client.Survey) {
			for i := range s.Best.Members {
				s.Best.Members[i].FeatureLevel = 2
			}
		},
		"degraded: node 2 is down. The cluster serves keys | unknown": func(s *client.Survey) {
			down(&s.Best, 2)
			other(s, client.StatusAnswer{Err: errors.New("refused")})
		},
		"degraded: node 2 is down. The cluster serves keys | unknown | this command gets no status from b:1: certificate rejected": func(s *client.Survey) {
			down(&s.Best, 2)
			other(s, client.StatusAnswer{Err: client.ErrCertificateRejected})
		},
		"degraded: node 3 is down. The cluster serves keys | unknown": func(s *client.Survey) { // b:1 was replaced by c:1
			for i, address := range []string{"a:1", "c:1", "d:1"} {
				s.Best.Members[i].APIAddress = address
			}
			s.Answers = []client.StatusAnswer{{Address: "a:1", Status: client.Status{Node: s.Best.Node}}, {Address: "d:1", Err: errors.New("refused")}}
			down(&s.Best, 3)
			other(s, client.StatusAnswer{Err: errors.New("refused")})
		},
		"degraded: node 3 is not ready. The cluster serves keys | none": func(s *client.Survey) { s.Best.Members[2].Ready = false },
		"degraded: 1 warning. The cluster serves keys | none | this command gets no status from b:1, and no member has that address: expired. If its node was removed or lost, add a new one with `tumbler node add`, or take it out of TUMBLER_ADDRESS": func(s *client.Survey) {
			other(s, client.StatusAnswer{Err: errors.New("expired")})
		},
		"degraded: 1 warning. The cluster serves keys | none | node 4 at b:1 is not a member of this cluster": func(s *client.Survey) {
			other(s, client.StatusAnswer{Status: client.Status{Node: client.NodeStatus{Number: 4}}})
		},
		"degraded: 1 warning. The cluster serves keys | none | node 2 at b:1 belongs to another cluster (c, incarnation 2)": func(s *client.Survey) {
			other(s, client.StatusAnswer{Status: client.Status{Node: client.NodeStatus{Number: 2}, Cluster: client.ClusterStatus{Bootstrapped: true, ID: "c", Incarnation: 2}}})
		},
		"degraded: node 2 is not ready. The cluster serves keys | none | node 2 does not serve: it is new": func(s *client.Survey) {
			other(s, client.StatusAnswer{Status: client.Status{Node: client.NodeStatus{Number: 2, NotReady: "it is new"}, Cluster: s.Best.Cluster}})
		},
		"degraded: node 2 is not ready. The cluster serves keys | none | this command gets no status from b:1: refused": func(s *client.Survey) {
			s.Best.Members[1].APIAddress = "b:1"
			other(s, client.StatusAnswer{Err: errors.New("refused")})
		},
		"unavailable: node 1 reaches no leader; nodes 2, 3 are down | unknown": func(s *client.Survey) { down(&s.Best, 2, 3); s.Best.Cluster.Leader = 0 },
		"unavailable: no operational node is ready; nodes 1, 2 are not ready | none": func(s *client.Survey) {
			s.Best.Members[0].Ready, s.Best.Members[1].Ready = false, false
		},
		"unavailable: there is no master key yet | none":                        func(s *client.Survey) { s.Best.Cluster.Initialized = false },
		"unavailable: node 1 does not know the state of its cluster yet | none": func(s *client.Survey) { s.Best.Cluster.Initialized, s.Best.Node.Stale = false, true },
		"unavailable: node 1 is not a member of a cluster | none":               func(s *client.Survey) { s.Best = client.Status{Node: s.Best.Node} },
	} {
		s := client.Survey{Best: client.Status{Node: client.NodeStatus{Number: 1},
			Cluster: client.ClusterStatus{Bootstrapped: true, ID: "c", Incarnation: 1, Leader: 1, Members: 3, Alive: 3, Initialized: true, FeatureLevel: 1}}}
		for i, role := range []string{"operational", "operational", "recovery"} {
			s.Best.Members = append(s.Best.Members, client.Member{Number: uint32(i + 1), Role: role, Alive: true, Ready: true, FeatureLevel: 1})
		}
		change(&s)
		r := newReport(s)
		if got := strings.Join(append([]string{r.Verdict + ": " + r.Summary, r.Upgrade.State}, r.Warnings...), " | "); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

func TestTheStatusShowsFIPSModes(t *testing.T) {
	for fips, want := range map[client.FIPS]string{
		{}:                              "",
		{Mode: "off", Module: "v1.0.0"}: "",
		{Mode: "strict"}:                "strict, but without the validated module",
		{Mode: "on", Module: "v1.26.0"}: "on, but without the validated module",
		{Mode: "on", Module: "v1.0.0", Validated: true}: "on, with the Go Cryptographic Module v1.0.0",
	} {
		var out strings.Builder
		report{Status: client.Status{Members: []client.Member{{Alive: true, SelfCheck: client.SelfCheck{FIPS: fips}}}}}.printCluster(&out)
		if _, got, shown := strings.Cut(out.String(), "FIPS MODE"); shown != (want != "") || !strings.Contains(got, want) {
			t.Errorf("%#v gives %q", fips, got)
		}
	}
}
