package audit

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/audit"
	"tumbler/audit/audittest"
	"tumbler/cli/command"
)

// TestSeveralNodesAreShownByTime checks that entries of two nodes are sorted by time, from one or
// two directories.
func TestSeveralNodesAreShownByTime(t *testing.T) {
	noon := time.Date(2026, 12, 17, 12, 0, 0, 0, time.UTC)
	dir := t.TempDir()
	for node, seconds := range [][]int{{1, 4}, {2, 3}} {
		now := noon
		log := audit.Open(audit.Config{Dir: dir, Unit: audittest.NewUnit(), Node: uint32(node + 1), MaxFileSize: 1 << 20, MaxFileAge: time.Hour, Now: func() time.Time { return now }})
		for _, n := range seconds {
			now = noon.Add(time.Duration(n) * time.Second)
			call := log.Begin("keys.get", "", "")
			call.Caller, call.Key = "an id", fmt.Sprint("key ", n)
			if n == 2 {
				call.Alias = "orders"
			}
			if err := call.End(audit.Done, ""); err != nil {
				t.Fatal(err)
			}
		}
		if err := log.Close(); err != nil {
			t.Fatal(err)
		}
	}
	files, err := audit.Files(dir)
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	var sources []source
	for _, files := range byUnit(files) {
		sources = append(sources, readEntries(files))
	}
	for line, err := range entriesByTime(sources) {
		if err != nil {
			t.Fatal(err)
		}
		if line.Call != nil {
			got = append(got, fmt.Sprintf("%d: %s", line.Node, line.Call.Key))
		}
	}
	if !slices.Equal(got, []string{"1: key 1", "2: key 2", "2: key 3", "1: key 4"}) {
		t.Errorf("the entries in order of time: %q", got)
	}
	if keys, err := keyNames("orders", sources); err != nil || !slices.Equal(keys, []string{"key 2", "orders"}) {
		t.Errorf("an alias selects %q, %v", keys, err)
	}
	for _, err := range entriesByTime(append(sources, readEntries([]string{"missing"}))) {
		if err != nil {
			return
		}
	}
	t.Error("no error for a log that does not exist")
}

// TestWhatACallerChoseStaysInItsColumn checks text that a caller chose, and filters by caller and
// key.
func TestWhatACallerChoseStaysInItsColumn(t *testing.T) {
	const id, one, two = "5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816", "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", "9a2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10"
	log, dir := audittest.Open(t)
	for _, c := range []audit.Event{
		{Action: "keys.delete", Caller: one, Name: "shop", Key: id + "   done   10.1.2.3:4"},
		{Action: "keys.delete", Caller: two, Name: "shop", Key: strings.ToUpper(id)},
		{Action: "GET /admin/v1/x   done", Caller: "tumbler://operator/alice", Name: "alice"},
	} {
		call := log.Begin(c.Action, "", "192.0.2.7:1000")
		call.Caller, call.Name, call.Key = c.Caller, c.Name, c.Key
		if err := call.End(audit.Rejected, "FORBIDDEN_ERR"); err != nil {
			t.Fatal(err)
		}
	}
	blanks := regexp.MustCompile(" {2,}")
	for flags, want := range map[string][]string{
		"": {
			`shop 0c2f8a5e|keys.delete|"` + id + ` \u0020 done \u0020 10.1.2.3:4"|rejected FORBIDDEN_ERR|192.0.2.7:1000`,
			`shop 9a2f8a5e|keys.delete|` + strings.ToUpper(id) + `|rejected FORBIDDEN_ERR|192.0.2.7:1000`,
			`alice|GET "/admin/v1/x \u0020 done"|rejected FORBIDDEN_ERR|192.0.2.7:1000`,
		},
		"--key " + strings.ToUpper(id):     {"shop 9a2f8a5e"},
		"--key " + id[:8]:                  {"shop 9a2f8a5e"},
		"--key " + id:                      {"shop 9a2f8a5e"},
		"--caller " + strings.ToUpper(one): {"shop 0c2f8a5e"},
		"--caller 9a2f8a5e":                {"shop 9a2f8a5e"},
	} {
		out := run(t, slices.Concat([]string{"show", "--wide"}, strings.Fields(flags), []string{dir})...)
		rows := strings.Split(strings.TrimSpace(out), "\n")[1:]
		rows = slices.DeleteFunc(rows, func(row string) bool {
			return strings.HasPrefix(row, "1 of 3 entries are shown: the flags leave out the others.")
		})
		if len(rows) != len(want) {
			t.Errorf("show %s: wrong number of rows: %q", flags, rows)
			continue
		}
		for n, row := range rows {
			if row = blanks.ReplaceAllString(row, "|"); !strings.Contains(row, want[n]) {
				t.Errorf("show %s: got row %s, want %s", flags, row, want[n])
			}
		}
	}
	out := run(t, "show", dir)
	for line := range strings.SplitSeq(out, "\n") {
		if len(line) > command.Columns {
			t.Errorf("the line is too long: %s", line)
		}
	}
	if !regexp.MustCompile(`shop 9a2f8a5e +keys.delete 5BBE3E9B +rejected\n +FORBIDDEN_ERR\n(?s:.*)--wide`).MatchString(out) {
		t.Errorf("without --wide:\n%s", out)
	}
}

func TestANameThatMatchesOnlyFailedLookupsGetsANote(t *testing.T) {
	const id = "5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816"
	log, dir := audittest.Open(t)
	for key, alias := range map[string]string{"orders": "", "shop": "", id: "shop"} {
		call := log.Begin("keys.wrap", "", "")
		call.Caller, call.Key, call.Alias = "an id", key, alias
		if err := call.End(audit.Rejected, ""); err != nil {
			t.Fatal(err)
		}
	}
	for key, want := range map[string]bool{"orders": true, "shop": false, id: false, id[:8]: false} {
		if out := run(t, "show", "--key", key, dir); strings.Contains(out, "failed lookups") != want {
			t.Errorf("--key %s:\n%s", key, out)
		}
	}
}
