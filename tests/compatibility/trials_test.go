package compatibility_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"tumbler/tests/fixtures/level"
)

// A trial is a change of the source, with the beginning of a fact that it must break.
type trial struct{ old, new, breaks string }

// trials has a break for each reader that follows the source. Flags and configuration keys are read
// from the running program: tests/mutants/planted breaks those. No trial names a file, so that
// code can move.
var trials = []trial{
	{`json:"platform"`, `json:"-"`, "output tumbler version .platform: string"},
	{`"versions": versions, "total": total`, `"versions": versions`, "output tumbler kms key versions .total: integer"},
	{`k.noun + "s": all`, `k.noun: all`, "output tumbler template list .templates[]"},
	{`"in_sync": v.Keys`, `"synced": v.Keys`, "output tumbler key sync .in_sync: integer"},
	{`json:"access_token"`, `json:"token"`, "answer POST /identity/token .access_token: string"},
	{`json:"batch_input"`, `json:"batch"`, "request POST /v1/transit/encrypt/{} .batch_input[]"},
	{`"GET /readyz/keys"`, `"GET /ready/keys"`, "route GET /readyz/keys: exists"},
	{`send(gauge, "has_leader"`, `send(counter, "has_leader"`, "metric tumbler_has_leader: gauge"},
	{`"TUMBLER_JOIN_TOKEN", "token-file"`, `"", "token-file"`, "env tumbler cluster join: TUMBLER_JOIN_TOKEN"},
	{`command.Exit(command.ExitDegraded)`, `command.Exit(5)`, "exit tumbler cluster status: 3"},
	{`func YesNo(b bool)`, `func YesNo(b bool, _ ...int)`, "go cli/command.YesNo: func(bool)"},
}

// renamedWithAlias renames a type that many signatures have, and keeps the old name as an alias.
var renamedWithAlias = strings.NewReplacer(
	"type Streams struct {", "type Streams = Channels\n\ntype Channels struct {",
)

// TestBreaksAreNoticed checks the readers themselves.
func TestBreaksAreNoticed(t *testing.T) {
	level.CI(t) // it reads the source a second time
	level.WithoutRace(t)
	edited, err := source(t).Edited(func(_, text string) string {
		for _, trial := range trials {
			text = strings.ReplaceAll(text, trial.old, trial.new)
		}
		return renamedWithAlias.Replace(text)
	})
	must(t, err)
	broken, _ := compare(edited, recorded(t, "testdata/*.txt"), read(t, edited, readers...))
	for _, trial := range trials {
		if !slices.ContainsFunc(broken, func(fact string) bool { return strings.HasPrefix(fact, trial.breaks) }) {
			t.Errorf("replacing %s with %s does not break %q, or the source has no such text", trial.old, trial.new, trial.breaks)
		}
	}
	if edited.Lookup("tumbler/cli/command", "Channels") == nil {
		t.Error("the source has no type Streams to rename")
	}
	if i := slices.IndexFunc(broken, regexp.MustCompile(`command\.Streams`).MatchString); i >= 0 {
		t.Errorf("an alias keeps the old name of a type, and yet this counts as broken: %s", broken[i])
	}
}
