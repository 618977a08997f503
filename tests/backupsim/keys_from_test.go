package backupsim_test

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// keyFact matches the facts about what --keys-from takes.
var keyFact = regexp.MustCompile(`^(?:root key|managed key|KMIP object|token)(?:, \S+)? (\S+)`)

// idIn returns the id of the key or token that a fact is about, or "".
func idIn(fact string) string {
	if match := keyFact.FindStringSubmatch(fact); match != nil {
		return match[1]
	}
	return ""
}

func idsIn(facts []string) (ids []string) {
	for _, fact := range facts {
		if id := idIn(fact); id != "" {
			ids = append(ids, id)
		}
	}
	return ids
}

func (l *lostHistory) saved() []string { return l.history[len(l.history)-1].facts }

// isVersionFor reports whether a fact is about a version of a key that works in m.
func isVersionFor(m moment, fact string) bool {
	return strings.Contains(fact, " has version ") && slices.Contains(idsIn(m.facts), idIn(fact)) ||
		strings.Contains(fact, " opens ") && slices.Contains(m.facts, "root key, active "+idIn(fact))
}

// mayGive reports whether --keys-from may add a fact to m, if the restore has printed out.
func (l *lostHistory) mayGive(fact string, m moment, out string) bool {
	switch id := idIn(fact); {
	case isVersionFor(m, fact): // also of a key that the lost history has disabled since
		return slices.ContainsFunc(l.history, func(m moment) bool { return slices.Contains(m.facts, fact) })
	case id == "" || !slices.Contains(l.saved(), fact) || slices.Contains(idsIn(m.facts), id):
		return false
	case slices.Contains(m.had, id): // it was deleted on purpose. Only a root key leaves a trace
		return !strings.HasPrefix(fact, "root key") && regexp.MustCompile(`WARNING:[^<]*`+id+`[^<]*BACK`).MatchString(out)
	}
	return true
}

// mustGive returns the facts that --keys-from must add to m, except for those that out refuses.
func (l *lostHistory) mustGive(m moment, out string) []string {
	_, refused, _ := strings.Cut(out, "NOT TAKEN")
	return slices.DeleteFunc(slices.Clone(l.saved()), func(fact string) bool {
		id := idIn(fact)
		return id == "" || strings.Contains(refused, id) || slices.Contains(m.had, id) && !isVersionFor(m, fact)
	})
}

func TestTheModelTellsWhatIsNewFromWhatWasDeleted(t *testing.T) {
	lost := lostHistory{history: []moment{
		{state: &state{facts: []string{"token dropped"}}},
		{state: &state{facts: []string{"token new", "token old", "KMIP object gone", "root key, active purged", "API key other"}}},
	}}
	own := moment{state: &state{}, had: []string{"old", "gone", "purged"}}
	for out, want := range map[string][]string{
		"Taken: token old":                    {"token new"},
		"==> WARNING: token old is BACK <==":  {"token new", "token old"},
		"==> WARNING: key purged is BACK <==": {"token new"},
	} {
		all := slices.Concat(lost.history[0].facts, lost.saved())
		require.Equal(t, want, slices.DeleteFunc(all, func(fact string) bool { return !lost.mayGive(fact, own, out) }), out)
	}
	require.Equal(t, []string{"token new"}, lost.mustGive(own, "NOT TAKEN: token other"))
	require.Empty(t, lost.mustGive(own, "NOT TAKEN: token new"))
}
