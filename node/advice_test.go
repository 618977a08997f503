package node

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/cluster"
	"tumbler/cryptounit"
	"tumbler/fsm"
)

// TestAdviceFitsTheState lists for each state of a node all commands that its reason may name.
// TestStatusOfASickCluster in tests/operations causes such states.
func TestAdviceFitsTheState(t *testing.T) {
	// alone returns the reason of node 1, with a letter for each other member: alive, down, or
	// running with a lost log.
	alone := func(others string, change func(*isolation)) string {
		i := isolation{number: 1, address: "a:1", members: []cluster.Member{{Number: 1, Address: "a:1", Voter: true, Alive: true}}}
		for n, state := range others {
			i.members = append(i.members, cluster.Member{Number: uint32(n + 2), Address: "b:1", Voter: true, Alive: state == 'a', LostLog: state == 'l'})
		}
		if change != nil {
			change(&i)
		}
		return i.reason()
	}
	moved := func(i *isolation) { i.address = "new:1" }
	unit := func(openOrder uint64, change func(*unitStanding)) string {
		s := unitStanding{known: true, record: fsm.Unit{Number: 1, EnrolledBy: fsm.Digest{1}}, pattern: fsm.Pattern{1}, openOrder: openOrder}
		s.status.Registers.CurrentPattern = s.pattern
		change(&s)
		return s.reason()
	}
	notEnrolled := func(s *unitStanding) { s.record = fsm.Unit{Number: 1} }
	noKey := func(s *unitStanding) { s.status.Registers.CurrentPattern = fsm.Pattern{} }
	zeroized := func(s *unitStanding) { noKey(s); s.status.Identity = fsm.Identity{2} }

	for _, test := range []struct{ state, reason, says, commands string }{
		{"a new node", noClusterReason(cryptounit.Status{}), "only if no cluster exists", "setup, cluster join, cluster bootstrap"},
		{"the log is gone, and no member calls", noClusterReason(cryptounit.Status{Cluster: fsm.ID{1}}), "mount it", "cluster join"},
		{"an election", alone("ad", nil), "no leader yet", ""},
		{"all others are down", alone("dd", nil), "Start node 2 at b:1, node 3 at b:1", ""},
		{"a majority is down", alone("addd", nil), "2 of 5", ""},
		{"one is down, and one has lost its log", alone("ld", nil), "Start node 3 at b:1, or", ""},
		{"a majority has lost its logs", alone("ll", nil), "mount them", "cluster backup save"},
		{"this node has moved, and finds nobody", alone("dd", moved), "needs no token", "cluster join --member HOST:PORT"},
		{"this node has moved, and has found a member", alone("addd", moved), "2 of 5", ""},
		{"the others were restored", alone("ll", func(i *isolation) { moved(i); i.inOtherCluster = []uint32{2, 3} }), "stop node 1", ""},
		{"this node was removed", alone("dd", func(i *isolation) { moved(i); i.removed = true }), "was removed", "cluster join"},
		{"a sound unit during a rotation", unit(2, func(*unitStanding) {}), "", ""},
		{"before the first master key", unit(0, func(s *unitStanding) { notEnrolled(s); s.pattern = fsm.Pattern{} }), "", ""},
		{"a new unit", unit(0, notEnrolled), "not enrolled", "tke enroll"},
		{"a new unit during a rotation", unit(2, notEnrolled), "order 2", "tke rotation status"},
		{"an enrolled unit without the key", unit(0, noKey), "master key", "tke auto-recover"},
		{"the same unit during the recovery", unit(3, noKey), "order 3", "tke rotation status"},
		{"a zeroized unit", unit(0, zeroized), "zeroized", "tke unenroll --units 1"},
		{"a fenced unit", unit(0, func(s *unitStanding) { noKey(s); s.record.FencedBy = fsm.Digest{2} }), "fenced", ""},
	} {
		var commands []string
		for _, match := range regexp.MustCompile("`tumbler ([^`]*)`").FindAllStringSubmatch(test.reason, -1) {
			commands = append(commands, match[1])
		}
		if strings.Join(slices.Compact(commands), ", ") != test.commands || !strings.Contains(test.reason, test.says) || test.says == "" && test.reason != "" {
			t.Errorf("%s: the reason is %q. It should say %q, and name the commands %q", test.state, test.reason, test.says, test.commands)
		}
	}
}
