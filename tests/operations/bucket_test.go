package operations_test

import (
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/api/client"
	"tumbler/node"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
	"tumbler/tests/harness"
)

// TestDemandingBucket uses a service that wants the bucket in the host name and a header for
// encryption, and that has no conditional writes.
func TestDemandingBucket(t *testing.T) {
	level.CI(t)
	t.Parallel()
	server := s3server.Start(t)
	server.RefuseIf(func(r *http.Request) bool {
		return !strings.HasPrefix(r.Host, "backups.") || r.Header.Get("If-None-Match") != "" ||
			r.Method == http.MethodPut && r.URL.RawQuery == "" && r.Header.Get("X-Amz-Server-Side-Encryption") == ""
	}, http.StatusNotImplemented, "NotImplemented")
	s := server.Hosted
	flags := []string{"--bucket-endpoint", s.Endpoint, "--bucket-ca", s.CAFile, "--bucket-credentials", s.CredentialsFile, "--bucket-name-in-host"}
	configure := func(c *harness.Cluster) {
		c.ReplaceFile("node-2/node.yaml", c.ReadFile("node-2/node.yaml")+fmt.Sprintf("\nbackup: {every: 3s, keep: 7, to: backups, bucket: "+
			"{endpoint: %q, credentials_file: %q, name: backups, prefix: prod, name_in_host: true, encryption: AES256}}\n", s.Endpoint, s.CredentialsFile))
	}
	c := harness.NewCluster(t, 1, 1, configure)
	c.Sub("Setup", func(t *testing.T) { testSetupWithABucket(t, c, flags) })
	c.Sub("MistakenDrill", func(t *testing.T) { testMistakenDrill(t, c, configure, flags) })
	c.CommandEnv = append(c.CommandEnv, "TMPDIR="+c.Path("missing"))
	mustFail(t, c, "set TMPDIR", append([]string{"cluster", "backup", "show", "s3://backups/prod/a.tumbler"}, flags...)...)
}

func testSetupWithABucket(t *testing.T, c *harness.Cluster, flags []string) {
	dir := t.TempDir()
	c.MustRun("setup", "invite", "--dir", dir+"/cluster", "localhost", "--recovery", "localhost:8453", "--recovery", "localhost:8463")
	invitation := func(n int) string { return fmt.Sprintf("%s/cluster/node-%d.invite", dir, n) }
	setup := func(n int, more ...string) []string {
		at := fmt.Sprint(dir, "/", n)
		return append([]string{"setup", "--no-start", "--config-dir", at, "--data-dir", at + "/data", "--backup-dir", at + "/backups"}, more...)
	}
	withBucket := func(n int, more ...string) []string {
		return setup(n, slices.Concat(flags, []string{"--bucket", "s3://backups/new"}, more)...)
	}
	const encrypted = "--bucket-encryption=AES256"
	mustFail(t, c, "writes no backups", withBucket(1, encrypted, invitation(1))...)
	mustFail(t, c, "needs --bucket", setup(2, encrypted, invitation(2))...)
	mustFail(t, c, "NotImplemented", withBucket(2, invitation(2))...)
	require.NoDirExists(t, dir+"/2")
	c.MustRun(withBucket(2, encrypted, invitation(2))...)

	c.MustRun(setup(3, invitation(3))...)
	before, err := node.LoadConfig(dir + "/3/node.yaml")
	require.NoError(t, err)
	require.Contains(t, c.MustRun(withBucket(3, encrypted)...), "restart it")
	require.NotContains(t, c.MustRun(withBucket(3, encrypted)...), "restart it")
	mustFail(t, c, "other settings", withBucket(3)...)
	after, err := node.LoadConfig(dir + "/3/node.yaml")
	require.NoError(t, err)
	require.Equal(t, dir+"/3/bucket.credentials", after.Backup.Bucket.CredentialsFile)
	after.Backup.Bucket = nil
	require.Equal(t, before, after)
	for _, config := range []string{"/2/node.yaml", "/3/node.yaml"} {
		require.JSONEq(t, `{"url": "s3://backups/new"}`, c.MustRun("cluster", "backup", "check-bucket", "--config", dir+config, "--output", "json"))
	}
}

// testMistakenDrill restores with --lost while the cluster goes on, so that the bucket has a stale
// backup of a higher incarnation.
func testMistakenDrill(t *testing.T, live *harness.Cluster, configure func(*harness.Cluster), flags []string) {
	copiedAfter := func(c *harness.Cluster, after time.Time) (b *client.BackupBucket) {
		c.WaitFor("a copy in the bucket", func() (bool, string) {
			status, err := c.Admin(2).Status(t.Context())
			if len(status.Backups) > 0 {
				b = status.Backups[0].Bucket
			}
			return b != nil && b.Last.After(after), fmt.Sprint(b, err)
		})
		return b
	}
	restore := func(to *harness.Cluster, url string, more ...string) []string {
		return slices.Concat([]string{"cluster", "backup", "restore", url, "--lost", "--yes",
			"--config", to.Node(2).Path("node.yaml"), "--sealing-key", live.Node(2).Path("sealing.key")}, flags, more)
	}
	copiedAfter(live, time.Time{})
	drill, workstation := live.NewDrill(t), filepath.Join(t.TempDir(), "tke")
	configure(drill)
	require.NoError(t, os.CopyFS(workstation, os.DirFS(live.WorkstationDir())))
	live.MustRun(restore(drill, "s3://backups/prod", "--files", workstation)...)
	drill.Start(2)
	stale := copiedAfter(drill, time.Time{})
	drill.Kill(2)
	keys := live.MustCreateKeys(2)
	copiedAfter(live, time.Now().Add(time.Second))
	live.Kill(live.All()...)

	restored := live.NewDrill(t)
	out, err := live.Run(restore(restored, "s3://backups/prod")...)
	require.Error(t, err, out)
	named := regexp.MustCompile(`s3://\S+\.tumbler`).FindAllString(out, -1)
	require.Len(t, named, 2, out)
	require.Equal(t, filepath.Dir(stale.Object), filepath.Dir(named[1]))
	require.Regexp(t, `--incarnation\s+3`, out)
	t.Log(out)
	live.MustRun(restore(restored, named[0], "--incarnation", "3")...)
	restored.Start(2)
	restored.ReplaceNode(1)
	restored.JoinWithoutWaiting(1)
	restored.MustRun("tke", "enroll", "--units", "1", "--yes")
	restored.MustRun("tke", "auto-recover")
	restored.WaitReady()
	keys.In(restored).MustUnwrapAll()
}
