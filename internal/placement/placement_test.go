package placement

import (
	"fmt"
	"slices"
	"strings"
	"testing"
)

// nodesOf has a word for each node: its site or "-", and then r (recovery), d (down), f (fenced),
// j (joining) or n (not ready).
func nodesOf(text string) (nodes []Node) {
	for i, word := range strings.Fields(text) {
		is := func(letters string) bool { return strings.ContainsAny(word[1:], letters) }
		nodes = append(nodes, Node{Number: uint32(i + 1), Site: strings.Trim(word[:1], "-"), Recovery: is("r"),
			Voter: !is("j"), Up: !is("d"), HasMasterKey: !is("fj"), NotReady: is("n")})
	}
	return nodes
}

func TestTheLossOfASite(t *testing.T) {
	required := Cluster{SecondSite: Required}
	for _, test := range []struct {
		nodes   string
		cluster Cluster
		want    string // for site a: serves, keys, master key, retired keys, recovery unit
		problem string
	}{
		{"a ar b br c", Cluster{}, "yes yes yes yes yes", ""},
		{"a ar b br c", required, "yes yes yes yes yes", ""},
		{"a ar b br cd", Cluster{}, "after_takeover yes yes yes yes", ""},
		{"ad ard b br cd", Cluster{Stale: true}, "after_takeover unknown yes yes yes", ""},
		{"a ar b br -", Cluster{}, "after_takeover no yes yes yes", "newest keys"},
		{"a ar bf br cn", Cluster{}, "no yes yes yes yes", ""},
		{"a ar b brn c", Cluster{}, "yes yes yes yes unknown", ""},
		{"a ar b br cj", Cluster{}, "after_takeover yes yes yes yes", ""},
		{"a br cr", Cluster{}, "no yes yes yes yes", "no node can serve"},
		{"ar b c", Cluster{}, "yes yes yes yes no", "no recovery unit"},
		{"a a ar", Cluster{}, "no no no yes no", "the master key is lost"},
		{"a a ar bj", required, "no no no yes no", "the master key is lost"},
		{"a a ar bf", required, "no unknown no yes no", "the master key is lost"},

		{"a a ar b br", Cluster{}, "after_takeover no yes yes yes", "newest keys"},
		{"a ad ar b br", Cluster{}, "after_takeover no yes yes yes", "newest keys"},
		{"a a ar b br", required, "after_takeover yes yes yes yes", ""},
		{"a ar b b br", required, "yes(reads) yes yes yes yes", ""},
		{"a a ar bd brd", required, "no unknown unknown yes unknown", ""},
		{"a a ar b br", Cluster{SecondSite: Required, LinkDown: true}, "after_takeover unknown yes yes yes", ""},
		{"a a ar b br", Cluster{SecondSite: Preferred, LinkDown: true, Unconfirmed: 1}, "after_takeover no yes yes yes", ""},
		{"ad ad ard b br", Cluster{SecondSite: Required, Stale: true}, "after_takeover unknown yes yes yes", ""},
		{"ad ad ard b brd", Cluster{SecondSite: Required, Stale: true}, "after_takeover unknown yes yes unknown", ""},
		{"ad ad ard b br", Cluster{SecondSite: Preferred, Stale: true}, "after_takeover unknown yes yes yes", ""},

		{"a ar b br c", Cluster{RetiredKeys: [][]uint32{{2, 4}, {}}}, "yes yes yes yes yes", ""},
		{"a ar b br c crd", Cluster{RetiredKeys: [][]uint32{{2}, {6}, {4}}}, "after_takeover yes yes no yes", "retired master keys"},
	} {
		test.cluster.Nodes = nodesOf(test.nodes)
		l := Losses(test.cluster)[0]
		if l.RefusesChanges {
			l.Serves += "(reads)"
		}
		got, problems := fmt.Sprintf("%s %s %s %s %s", l.Serves, l.Keys, l.MasterKey, l.RetiredKeys, l.RecoveryUnit), strings.Join(l.Problems, "\n")
		if got != test.want || !strings.Contains(problems, test.problem) || test.problem == "" && problems != "" {
			t.Errorf("%s: got %s with %q, want %s with %q", test.nodes, got, problems, test.want, test.problem)
		}
	}
}

func TestOnlyALostMajorityAndSiteSuggestATakeover(t *testing.T) {
	for nodes, want := range map[string][]string{
		"ad ad ard b br":  {"b"},
		"ad ad ard b c":   {"b", "c"},
		"a a ar bd brd":   nil,
		"ad ad ar b brd":  nil,
		"ad ad ard bf br": nil,
	} {
		if got := TakeoverSites(Cluster{Nodes: nodesOf(nodes)}); !slices.Equal(got, want) {
			t.Errorf("%s: got %q, want %q", nodes, got, want)
		}
	}
}
