package cluster

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/cli/internal/nodesettings"
)

// reportOf has a letter for each node: O and R are ready, o and r are down, and n is operational
// without the master key.
func reportOf(nodes string) report {
	s := client.Status{Cluster: client.ClusterStatus{Bootstrapped: true, Initialized: true, Leader: 1}}
	for i, letter := range nodes {
		m := client.Member{Number: uint32(i + 1), Voter: true, Role: "operational", Ready: letter < 'a', Alive: letter < 'o'}
		if letter == 'R' || letter == 'r' {
			m.Role = "recovery"
		}
		s.Members = append(s.Members, m)
	}
	return newReport(client.Survey{Best: s})
}

func TestTheMargin(t *testing.T) {
	for nodes, want := range map[string]string{
		"OOORR": "healthy 2",
		"OOR":   "healthy 1; node 3 is the only ready recovery node",
		"OO":    "healthy 0: one more failure stops the service (2 of 2 votes)",
		"OOr":   "degraded 0: one more failure stops the service (2 of 3 votes); no recovery node is ready",
		"OnoRR": "degraded 0: one more failure stops the service, if it is node 1",
	} {
		r := reportOf(nodes)
		require.Equal(t, want, r.Verdict+" "+r.Margin.Summary, nodes)
	}
	require.Nil(t, reportOf("nnR").Margin)
}

func TestAHealthyStatusHasTwelveLines(t *testing.T) {
	r := reportOf("OOOOORR")
	r.Upgrade.State, r.Rotation = upgradeInProgress, &client.RotationSummary{}
	r.StandingOrder, r.Retirement = &client.StandingOrder{Summary: "s"}, &client.Retirement{Summary: "r"}
	r.Backups, r.Unsaved = make([]client.NodeBackups, 2), &client.Unsaved{InNoBucket: &client.UnsavedKeys{}}
	r.Service.BlockedOperations, r.Cluster.CurrentPattern = []string{"create"}, "33"
	r.Proposals = make([]client.Proposal, 3)
	var out strings.Builder
	r.printShort(&out)
	require.Equal(t, 12, strings.Count(out.String(), "\n"), out.String())
	require.Contains(t, out.String(), "3 open")
	r.print(&out)
	require.NotContains(t, out.String(), "none yet", "these nodes have not read their directories")
}

func TestAHealthyStatusShowsTheBuildOfIndexes(t *testing.T) {
	r := reportOf("OOR")
	r.Cluster.IndexBuild = &client.IndexBuild{Missing: []string{"keys", "sessions"}, Records: 1024}
	var out strings.Builder
	r.printShort(&out)
	require.Contains(t, out.String(), "2 to build; keys: 1,024 records done")
}

func TestSettingsFromALyingNodeNameNoFileAndNoCommand(t *testing.T) {
	var out strings.Builder
	nodesettings.Write(&out, nodesettings.Of(client.Status{Settings: []client.Setting{
		{Node: 3, Name: "bucket", Values: []string{"url=s3://b/p", "region=$(id)", "credentials=sealing.key", "other=1"}},
		{Node: 3, Name: "audit-sink:siem", Values: []string{"address=h:1", "type=http\nkey: k", "token_file=sealing.key"}},
		{Node: 3, Name: "audit-sink:a\nb"},
	}}))
	require.Contains(t, out.String(), `
audit_sinks:
  - name: "siem"
    address: "h:1"
    token_file: FILE
# For the bucket, run this on the node when it is set up:
sudo tumbler setup --bucket s3://b/p \
    --bucket-credentials FILE
A node has reported`)
}

func TestALinkThatIsDownIsNeverHealthy(t *testing.T) {
	s := reportOf("OOR").Status
	s.Members[1].Site, s.Node.Number = "b", 1
	s.Sites = &client.Sites{Policy: client.SitePolicy{SecondSite: "preferred"}, Link: &client.SiteLink{State: "down", Unconfirmed: 1200},
		List: []client.Site{{Name: "b", RoundTripSeconds: 0.03,
			IfLost: client.SiteLoss{Serves: "after_takeover", Keys: "no", MasterKey: "yes", RetiredKeys: "unknown", RecoveryUnit: "yes"}}}}
	var out strings.Builder
	newReport(client.Survey{Best: s}).print(&out)
	require.Regexp(t, `(?s)^DEGRADED: the link to a second site is down.*unconfirmed changes: 1,200.*`+
		`node 2; round trip from node 1: 30.0 ms.*b +after takeover +AT RISK +safe +unknown +safe`, out.String())
}
