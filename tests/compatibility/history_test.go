package compatibility_test

import (
	"os/exec"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
)

// TestNoCommitTakesBackARecordedFact guards the records that have no checksum yet: that of the
// interface, and that of the newest feature level. Every commit on main counts as released.
func TestNoCommitTakesBackARecordedFact(t *testing.T) {
	level.CI(t)
	git := func(args ...string) string {
		out, err := exec.CommandContext(t.Context(), "git", args...).Output()
		if err != nil {
			t.Fatalf("git %s: %v", strings.Join(args, " "), err)
		}
		return strings.TrimSpace(string(out))
	}
	withoutGoName := func(line string) string {
		fact, _, _ := strings.Cut(strings.TrimSpace(line), "  # ")
		return fact
	}
	since := git("log", "-1", "--diff-filter=A", "--format=%H", "--", "history_test.go")
	for _, files := range []string{"testdata/*.txt", "../formats/testdata/level-*.txt"} {
		isRecorded := map[string]bool{}
		for _, line := range recorded(t, files) {
			isRecorded[withoutGoName(line)] = true
		}
		var gone []string
		changes := git("log", "--patch", "--format=", "--no-color", "--no-ext-diff", "--output-indicator-old=<", since+"..HEAD", "--", files)
		for line := range strings.Lines(changes) {
			if was, isRemoved := strings.CutPrefix(line, "<"); isRemoved && !isRecorded[withoutGoName(was)] {
				gone = append(gone, withoutGoName(was))
			}
		}
		if len(gone) > 0 {
			t.Errorf("An earlier commit has promised these facts in %s:%s"+
				"Bring them back. If nobody else has that commit yet, you can change it instead.", files, listed(gone))
		}
	}
}
