package operations_test

import (
	"crypto/rand"
	"encoding/base64"
	"flag"
	"fmt"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/internal/remote/bucket"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
	"tumbler/tests/harness"
)

var backupKeys = flag.Int("backup-keys", 0, "run TestBackupsOfALargeStore with a tenth of so many keys, and then with all")

// largeStore is a cluster whose node 2 writes to a bucket, through a proxy that counts the bytes.
type largeStore struct {
	*harness.Cluster
	t        *testing.T
	uploaded atomic.Int64
	onPart   atomic.Pointer[func(number int)]
}

// TestBackupsOfALargeStore is `make bench-backups`. It measures increments at two sizes of the
// store. At the larger one it first kills the node halfway through the upload of the whole backup,
// and at last restores from the bucket.
func TestBackupsOfALargeStore(t *testing.T) {
	level.OnRequest(t, *backupKeys > 0)
	server, s := s3server.Start(t), &largeStore{Cluster: harness.NewCluster(t, 1, 1), t: t}
	server.Intercept(func(w http.ResponseWriter, r *http.Request, service http.Handler) {
		s.uploaded.Add(max(0, r.ContentLength))
		if number, _ := strconv.Atoi(r.URL.Query().Get("partNumber")); number > 0 && s.onPart.Load() != nil {
			(*s.onPart.Load())(number)
		}
		service.ServeHTTP(w, r)
	})
	plain := s.ReadFile("node-2/node.yaml")
	restartWith := func(config string) { s.Stop(2); s.ReplaceFile("node-2/node.yaml", config); s.Start(2); s.WaitReady() }
	s.importKeys(*backupKeys / 10)
	restartWith(plain + scheduleWithBucket(10*time.Second, server.Proxied))
	_, smallBytes := s.measure()

	restartWith(plain)
	s.importKeys(*backupKeys - *backupKeys/10)
	require.NoError(t, os.RemoveAll(s.Node(2).Path("backups")))
	halfway, killed := make(chan int, 1), make(chan struct{})
	release := sync.OnceFunc(func() { s.onPart.Store(nil); close(killed) })
	defer release()
	s.onPart.Store(new(func(number int) {
		all, _ := bucket.InDirectory(s.Node(2).Path("backups"), func(string) bool { return true })
		if parts := int(all[0].Manifest.State.Size/bucket.PartSize) + 1; number == parts/2+1 {
			halfway <- parts
			<-killed
		}
	}))
	restartWith(plain + scheduleWithBucket(10*time.Second, server.Proxied))
	s.WaitFor("half of the upload", func() (bool, string) { return len(halfway) > 0, "" })
	s.Kill(2)
	release()
	require.Len(t, server.Uploads(), 1)
	t.Logf("killed the node halfway through %d parts", <-halfway)
	s.Start(2)
	s.WaitReady()
	newest, largeBytes := s.measure()
	require.Empty(t, server.Uploads(), "parts have stayed behind")
	require.LessOrEqual(t, float64(max(smallBytes, largeBytes)), 1.5*float64(min(smallBytes, largeBytes)))

	s.Kill(s.All()...)
	restored := s.NewDrill(t)
	t.Log(s.MustRun(append([]string{"cluster", "backup", "restore", "s3://backups/test/one", "--lost", "--yes",
		"--config", restored.Node(2).Path("node.yaml"), "--sealing-key", s.Node(2).Path("sealing.key")}, flagsOf(server.Direct)...)...))
	startRestored(restored, 2)
	newest.In(restored).MustUnwrapAll()
}

func (s *largeStore) importKeys(count int) {
	var lines strings.Builder
	for i, material := 0, make([]byte, 32); i < count; i++ {
		rand.Read(material)
		fmt.Fprintf(&lines, "{\"name\":\"key-%d-%d\",\"payload\":%q}\n", count, i, base64.StdEncoding.EncodeToString(material))
	}
	name := fmt.Sprint(count, ".jsonl")
	s.ReplaceFile(name, lines.String())
	s.MustRun("kms", "import", "--bulk", s.Path(name))
}

// measure creates a key every second for a minute. It returns them, and the bytes that the bucket
// has got for each.
func (s *largeStore) measure() (keys *harness.Keys, bytes int64) {
	const count = 60
	keys = s.MustCreateKeys(1)
	before, admin := waitUntilSaved(s.t, s.Cluster).Bucket, s.Admin(2)
	s.uploaded.Store(0)
	var asked []time.Time
	var worst time.Duration
	for start, now := time.Now(), before; now.Keys < before.Keys+count; time.Sleep(200 * time.Millisecond) {
		if len(asked) < count && time.Since(start) >= time.Duration(len(asked))*time.Second {
			asked = append(asked, time.Now())
			require.NoError(s.t, keys.Add(fmt.Sprint("new-", len(asked))))
		}
		status, err := admin.Status(s.t.Context())
		require.NoError(s.t, err)
		if saved := int(now.Keys - before.Keys); saved < len(asked) {
			worst = max(worst, time.Since(asked[saved]))
		}
		require.Less(s.t, worst, 10*time.Second, "%+v", now)
		now = status.Backups[0].Bucket
	}
	bytes = s.uploaded.Load() / count
	s.t.Logf("%d keys: a new one is in the bucket after at most %v, and takes %d bytes", before.Keys, worst.Round(100*time.Millisecond), bytes)
	return keys, bytes
}
