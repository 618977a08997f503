package main

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/cluster"
)

// TestIntrudersMakeEveryCall checks that nodeCalls has every call between nodes for which packages
// cluster and node declare a method name.
func TestIntrudersMakeEveryCall(t *testing.T) {
	var got []string
	want := []string{"x-" + cluster.ReportMethod} // cluster declares it for node
	for dir, prefix := range map[string]string{"cluster": "", "node": "x-"} {
		files, err := filepath.Glob("../../" + dir + "/*.go")
		if err != nil {
			t.Fatal(err)
		}
		for _, path := range files {
			source, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			for _, found := range regexp.MustCompile(`(?m)^(?:const |\t)(?:method|call)[A-Z]\w* += "([a-z-]+)"`).FindAllSubmatch(source, -1) {
				want = append(want, prefix+string(found[1]))
			}
		}
	}
	for _, c := range nodeCalls() {
		got = append(got, c.method)
	}
	slices.Sort(want)
	slices.Sort(got)
	if !slices.Equal(got, want) {
		t.Errorf("nodeCalls has\n%s\nbut the source code declares\n%s", strings.Join(got, " "), strings.Join(want, " "))
	}
}

// TestEachClaimHasAttempts checks that claims has the same lines as the table in
// docs/design/security.md, and attempts for each line.
func TestEachClaimHasAttempts(t *testing.T) {
	document, err := os.ReadFile("../../docs/design/security.md")
	if err != nil {
		t.Fatal(err)
	}
	_, table, _ := strings.Cut(string(document), "\n| who has | gets |\n| --- | --- |\n")
	table, _, _ = strings.Cut(table, "\n\n")
	var want, got []string
	for line := range strings.Lines(table) {
		want = append(want, strings.TrimSpace(strings.Split(line, "|")[1]))
	}
	for _, c := range claims() {
		got = append(got, c.who)
		if len(c.attempts) == 0 {
			t.Errorf("the claim about %q has no attempts", c.who)
		}
	}
	if !slices.Equal(got, want) {
		t.Errorf("claims has the lines\n%s\nbut the table in docs/design/security.md has\n%s", strings.Join(got, "\n"), strings.Join(want, "\n"))
	}
}
