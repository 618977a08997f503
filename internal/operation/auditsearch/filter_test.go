package auditsearch

import (
	"encoding/json"
	"testing"
	"time"

	"tumbler/audit"
)

func TestFilterByKeyCallerAndTime(t *testing.T) {
	noon := time.Date(2026, 12, 17, 12, 0, 0, 0, time.UTC)
	wrap := &audit.Line{Time: noon, Call: &audit.Event{Action: "keys.wrap", Outcome: audit.Done, Caller: "an id", Name: "billing", Key: "key 1", Alias: "orders"}}
	bulk := &audit.Line{Time: noon, Call: &audit.Event{Caller: "another id", Name: "loader", Keys: []string{"key 1", "key 2"}}}
	unauthenticated := &audit.Line{Time: noon, Unauthenticated: &audit.Summary{Calls: 3, Actions: map[string]int{"token.issue": 3}}}
	signature := &audit.Line{Time: noon, Signed: &audit.Signed{}}
	for name, c := range map[string]struct {
		filter                      Filter
		wrap, bulk, unauthenticated bool
	}{
		"all":          {Filter{}, true, true, true},
		"key":          {Filter{Keys: []string{"key 1"}}, true, true, false},
		"other key":    {Filter{Keys: []string{"key 2"}}, false, true, false},
		"alias":        {Filter{Keys: []string{"orders"}}, true, false, false},
		"caller":       {Filter{Caller: "billing"}, true, false, false},
		"caller's id":  {Filter{Caller: "another id"}, false, true, false},
		"action":       {Filter{Action: "keys.wrap"}, true, false, false},
		"counted":      {Filter{Action: "token.issue"}, false, false, true},
		"done":         {Filter{Outcome: "done"}, true, false, false},
		"rejected":     {Filter{Outcome: "rejected"}, false, false, true},
		"since then":   {Filter{Since: noon}, true, true, true},
		"since later":  {Filter{Since: noon.Add(1)}, false, false, false},
		"until then":   {Filter{Until: noon}, false, false, false},
		"until later":  {Filter{Until: noon.Add(1)}, true, true, true},
		"key and time": {Filter{Keys: []string{"key 1"}, Since: noon.Add(1)}, false, false, false},
	} {
		if c.filter.Matches(wrap) != c.wrap || c.filter.Matches(bulk) != c.bulk || c.filter.Matches(unauthenticated) != c.unauthenticated || c.filter.Matches(signature) {
			t.Errorf("%s: wrap %t, bulk %t, unauthenticated %t, signature %t", name,
				c.filter.Matches(wrap), c.filter.Matches(bulk), c.filter.Matches(unauthenticated), c.filter.Matches(signature))
		}
		for _, line := range []*audit.Line{wrap, bulk, unauthenticated} {
			if text, _ := json.Marshal(line); c.filter.Matches(line) && !newSieve(c.filter).passes(text) {
				t.Errorf("%s: the sieve rejects %s", name, text)
			}
		}
	}
}
