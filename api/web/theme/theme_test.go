package theme

import (
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"tumbler/api/client"
)

const current, next = "7b47894c0000", "2d5f1e980000"

// page has every template of the package.
const page = `{{template "top" .Page}}<main>{{template "brand" "Tumbler"}}{{template "units" .Units}}{{template "steps" .Steps}}{{template "progress" .Progress}}` +
	`{{template "notifications" .Notices}}{{template "commands" .Commands}}{{template "opener" .Dialog}}{{template "dialog" .Dialog}}{{template "pattern" "2d5f1e98a39a"}}</main>{{template "bottom" .Page}}`

// TestPageWithAllTemplates compares a page of a rotation with testdata/page.html. Run it
// with UPDATE_GOLDEN=1 to write the file.
func TestPageWithAllTemplates(t *testing.T) {
	now := time.Date(2026, 12, 12, 14, 2, 13, 0, time.UTC)
	at := func(seconds float64) time.Time { return now.Add(-time.Duration(seconds * float64(time.Second))) }
	valid := client.Register{State: client.RegisterValid, Pattern: current}
	o := client.Overview{
		Cluster: client.ClusterStatus{Initialized: true, CurrentPattern: current},
		Units: []client.OverviewUnit{
			{Number: 1, Role: "operational", Location: "eu-de.zone-1.01.01", Enrolled: true, Alive: true, Ready: true, Leader: true,
				Registers: client.Registers{Current: valid, New: client.Register{State: client.RegisterFullCommitted, Pattern: next}}},
			{Number: 2, Role: "recovery", Enrolled: true, Fenced: true, Registers: client.Registers{Current: client.Register{State: client.RegisterValid, Pattern: "c19a02f4"}}},
			{Number: 3, Role: "operational", Alive: true, KeyParts: []client.KeyPart{{Number: 1}}},
		},
		Rotation: &client.RotationStatus{
			State: client.StateRewrapping, PatternAfter: next, Order: &client.RotationOrder{Kind: "rotate", Generator: 2, KeyParts: 3},
			Keys: client.KeyProgress{Total: 1000, Rewrapped: 640, Verified: 520, Percent: 58, KeysPerSecond: 128, Classes: client.ClassProgress{
				SystemInternal: client.Progress{Done: 14, Verified: 14, Total: 14}, KMS: client.Progress{Done: 626, Verified: 506, Total: 986}}},
			Partitions: client.PartitionProgress{Total: 32, Verified: 12},
			Times:      []client.StateTime{{State: client.StatePreparing, At: at(5.6)}, {State: client.StateGenerating, At: at(5.5)}, {State: client.StateRewrapping, At: at(5)}},
		},
		Notifications: []client.Notification{{Number: 7, At: at(7200), Severity: "warning", Text: "Unit 2 is <down>"}},
	}
	templates, err := Parse(fstest.MapFS{"page.html": {Data: []byte(page)}}, "page.html")
	if err != nil {
		t.Fatal(err)
	}
	var out strings.Builder
	err = templates.ExecuteTemplate(&out, "page.html", map[string]any{
		"Page": Page{Title: "Overview", Scripts: true}, "Units": Units(o), "Steps": Steps(*o.Rotation, now), "Progress": RewrapProgress(*o.Rotation),
		"Notices":  Notices(o.Notifications, now, func(uint64) string { return "/dismiss" }),
		"Commands": Commands{Where: "Run this", Items: []Command{{"Cancel", "No key changes.", "tumbler tke rotation cancel --keynum 1 --yes"}}},
		"Dialog":   Dialog{ID: "cancel", Button: "Cancel rotation…", Title: "Cancel the rotation", Text: "Run this.", Command: "tumbler tke rotation cancel"},
	})
	if err != nil {
		t.Fatal(err)
	}
	if regexp.MustCompile(`<script>|style=| on[a-z]+=`).MatchString(out.String()) {
		t.Error("the page has an inline script or style, which its headers forbid")
	}
	got := regexp.MustCompile(StaticPath+"[0-9a-f]{12}/").ReplaceAllString(out.String(), StaticPath+"HASH/")
	if os.Getenv("UPDATE_GOLDEN") != "" {
		if err := os.WriteFile("testdata/page.html", []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if want, err := os.ReadFile("testdata/page.html"); err != nil || string(want) != got {
		t.Errorf("the page differs from testdata/page.html (%v):\n%s", err, got)
	}
}

func TestStaticFilesCanBeCachedForever(t *testing.T) {
	style, err := staticURL("style.css")
	if err != nil {
		t.Fatal(err)
	}
	for url, status := range map[string]int{style: http.StatusOK, StaticPath + "style.css": http.StatusNotFound, style + "x": http.StatusNotFound} {
		w := httptest.NewRecorder()
		ServeStatic(w, httptest.NewRequest("GET", url, nil))
		cached := strings.Contains(w.Header().Get("Cache-Control"), "immutable")
		if w.Code != status || cached != (status == http.StatusOK) {
			t.Errorf("%s: status %d, headers %v", url, w.Code, w.Header())
		}
	}
	if _, err := staticURL("nothing.css"); err == nil {
		t.Error("a file that does not exist has a URL")
	}
}

func TestText(t *testing.T) {
	now := time.Date(2026, 12, 31, 12, 0, 0, 0, time.UTC)
	for got, want := range map[string]string{
		Count(1204311): "1,204,311", Count(999): "999", Count(0): "0",
		Words(1, "key"): "one key", Words(0, "key"): "no keys", Words(13, "key"): "13 keys", Words(2, "policy", "policies"): "two policies",
		Sentence("all five"): "All five", Sentence(""): "", Sentence("élodie and Bob"): "Élodie and Bob",
		List([]string{"Alice", "Bob", "Carol"}): "Alice, Bob and Carol", UnitNames([]uint32{3}): "unit 3", UnitNames([]uint32{1, 2}): "units 1 and 2",
		Moment(now): "31 December 2026, 12:00 UTC", Date(time.Time{}): "",
		Ago(now.Add(-5*time.Second), now): "5 s ago", Ago(now.Add(time.Hour), now): "0 s ago", Ago(now.Add(-90*time.Minute), now): "1 h ago",
		Ago(now.Add(-5*24*time.Hour), now): "5 days ago", Ago(now.Add(-60*24*time.Hour), now): "1 Nov 2026",
		Duration(8900 * time.Millisecond): "8.9 s", Duration(9990 * time.Millisecond): "10 s", Duration(200 * time.Second): "3 min 20 s", Duration(2 * time.Hour): "2 h 0 min",
		Estimate(0): "1 second", Estimate(4200 * time.Millisecond): "4 seconds", Estimate(100 * time.Second): "2 minutes",
	} {
		if got != want {
			t.Errorf("%q, not %q", got, want)
		}
	}
}

// TestStepsOfOtherOrders checks the steps of an init with key parts, and of a rotation that was
// cancelled.
func TestStepsOfOtherOrders(t *testing.T) {
	names := func(steps []Step) (out string) {
		for _, s := range steps {
			out += s.Name
			if s.Begun {
				out += "+"
			}
			if s.Current {
				out += "*"
			}
			out += " "
		}
		return out
	}
	now := time.Now()
	for _, test := range []struct {
		status client.RotationStatus
		want   string
	}{
		{client.RotationStatus{State: client.StateLoading, Order: &client.RotationOrder{Kind: "init", KeyParts: 3}}, "Prepare+ Load+* Commit Activate "},
		{client.RotationStatus{State: client.StateComplete, Order: &client.RotationOrder{Kind: "init", Generator: 4}}, "Prepare+ Generate+ Transfer+ Commit+ Activate+ "},
		{client.RotationStatus{State: client.StateCancelled, Hold: true, Order: &client.RotationOrder{Kind: "rotate", Generator: 4},
			Times: []client.StateTime{{State: client.StateCommitting, At: now}, {State: client.StateCancelling, At: now}}},
			"Prepare+ Generate+ Transfer+ Commit+ Rewrap Verify Approve Activate "},
		{client.RotationStatus{}, ""},
	} {
		if got := names(Steps(test.status, now)); got != test.want {
			t.Errorf("%s: the steps are %s, not %s", test.status.State, got, test.want)
		}
	}
}

func TestTimesAreWrittenForPeople(t *testing.T) {
	const same = "of 2026-11-28.tumbler, the key 2026-11-28, `restore --before 2026-11-28T09:30:00Z`"
	for text, want := range map[string]string{
		"until 2027-01-02T03:04:05Z; next at 2026-11-28T10:30:00+01:00.": "until 2 January 2027, 03:04 UTC; next on 28 November 2026, 09:30 UTC.",
		"ended on 2026-11-28, because":                                   "ended on 28 Nov 2026, because",
		same:                                                             same,
	} {
		var parts []string
		for _, part := range marked(text) {
			parts = append(parts, part.Text)
		}
		if got := strings.Join(parts, "`"); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestNodesHaveTheirHostNames(t *testing.T) {
	for want, u := range map[string]client.OverviewUnit{
		"kms-1":             {APIAddress: "kms-1:8443", Location: "local.zone-1.01.01"},
		"kms-1, eu.a.01.01": {APIAddress: "kms-1:8443", Location: "eu.a.01.01"},
		"localhost:8453":    {APIAddress: "localhost:8453"},
	} {
		if got := Units(client.Overview{Units: []client.OverviewUnit{u}})[0].Location; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
