package layers_test

import (
	"os"
	"regexp"
	"slices"
	"testing"
)

// TestTheLeaderVerifiesEachCommandWithSignatures compares the table of commands with the cases of
// the verifier. The leader would reject a command without a case, and never reach a case whose row
// lacks the check.
func TestTheLeaderVerifiesEachCommandWithSignatures(t *testing.T) {
	commands := func(file, pattern string) (names []string) {
		text, err := os.ReadFile(root + "/" + file)
		if err != nil {
			t.Fatal(err)
		}
		for _, match := range regexp.MustCompile(pattern).FindAllSubmatch(text, -1) {
			names = append(names, string(match[1]))
		}
		slices.Sort(names)
		return names
	}
	rows := commands("fsm/command_types.go", `command: &(\w+)\{\}[^}]*check: [^,]*signatures`)
	cases := commands("reconcile/proposal_verifier.go", `case \*fsm\.(\w+):`)
	if len(rows) == 0 || !slices.Equal(rows, cases) {
		t.Errorf("the commands %q have signatures, but ProposalVerifier.checkSignatures verifies %q", rows, cases)
	}
}
