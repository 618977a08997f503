package kmip_test

import (
	"context"
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha1"
	"encoding/base64"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"tumbler/tests/fixtures/daemon"
	"tumbler/tests/harness"
)

// cephConfig is for one monitor, one disk in memory and a gateway, all at 127.0.0.1. Its arguments
// are the directory, and the ports of the monitor, the gateway, and the first and last of the disk.
const cephConfig = `[global]
fsid = ` + cephID + `
mon host = [v1:127.0.0.1:%[2]d]
public addr = 127.0.0.1
cluster addr = 127.0.0.1
ms bind msgr2 = false
ms bind port min = %[4]d
ms bind port max = %[5]d
auth cluster required = none
auth service required = none
auth client required = none
run dir = %[1]s
crash dir = %[1]s
mon data = %[1]s/mon
osd data = %[1]s/osd
rgw data = %[1]s
keyring = %[1]s/keyring
admin socket =
log to file = false
mon cluster log to file = false
mon data avail crit = 0
osd objectstore = memstore
osd crush chooseleaf type = 0
osd pool default size = 1
osd pool default pg num = 1
osd pool default pgp num = 1
osd pool default pg autoscale mode = off
rgw frontends = beast endpoint=127.0.0.1:%[3]d
rgw thread pool size = 8
rgw enable gc threads = false
rgw enable lc threads = false
rgw crypt require ssl = false
`

const cephID, s3User, s3Secret = "6f0f8c1e-52b4-4f0b-9d57-7a3c1e9b2d40", "tester", "a-test-needs-no-secret"

// A gateway is a Ceph Object Gateway with one bucket.
type gateway struct {
	*suite
	setup
	url string
}

func (s *suite) startCeph() *gateway {
	port, dir := must(harness.FreeBasePort(2))+10, s.t.TempDir()
	g := &gateway{s, s.setUp("ceph-rgw"), fmt.Sprint("http://127.0.0.1:", port+1)}
	config := fmt.Sprintf(cephConfig, dir, port, port+1, port+2, port+19) + g.Settings + "\n"
	check.NoError(os.WriteFile(filepath.Join(dir, "ceph.conf"), []byte(config), 0o600))
	check.NoError(os.Mkdir(filepath.Join(dir, "osd"), 0o700))
	ctx := daemon.Context(s.t)
	run := func(name string, args ...string) {
		limited, cancel := context.WithTimeout(ctx, 5*time.Minute)
		defer cancel()
		tool := exec.CommandContext(limited, name, append([]string{"-c", "ceph.conf"}, args...)...)
		outputOf(inDir(dir, tool), "")
	}
	start := func(name string, args ...string) *daemon.Daemon {
		return daemon.Start(s.t, command(dir, name, append([]string{"-c", filepath.Join(dir, "ceph.conf"), "-d"}, args...)...))
	}
	run("monmaptool", "--create", "--fsid", cephID, "--addv", "a", fmt.Sprintf("[v1:127.0.0.1:%d]", port), "monmap")
	run("ceph-mon", "-i", "a", "--mkfs", "--monmap", "monmap")
	check.NoError(start("ceph-mon", "-i", "a").Wait(ctx, daemon.Listens("tcp", fmt.Sprint("127.0.0.1:", port))))
	// Without --no-mon-config, ceph-osd first asks the monitor for settings. Then it connects
	// again, with the addresses from that answer, but without the fsid of ceph.conf. If it sends
	// its first command before the monitor's map has arrived, it gets "wrong fsid", and ends. The
	// command `ceph` connects in the same way, so ceph-osd registers the disk itself.
	run("ceph-osd", "-i", "0", "--no-mon-config", "--mkfs")
	start("ceph-osd", "-i", "0", "--no-mon-config")
	run("radosgw-admin", "user", "create", "--uid", s3User, "--display-name", s3User, "--access-key", s3User, "--secret", s3Secret)
	check.NoError(start("radosgw").Wait(ctx, func() error { return attempt(func() { g.send("GET", "/", "") }) }))
	response, text := g.send("PUT", "/bucket", "")
	check.Equal(http.StatusOK, response.StatusCode, text)
	return g
}

const encryptionHeader = "x-amz-server-side-encryption"

// send sends a request of S3, with a signature of version 2. It asks to encrypt a body.
func (g *gateway) send(method, path, body string) (*http.Response, string) {
	request, date := must(http.NewRequestWithContext(daemon.Context(g.t), method, g.url+path, strings.NewReader(body))), time.Now().UTC().Format(http.TimeFormat)
	signed := hmac.New(sha1.New, []byte(s3Secret))
	fmt.Fprintf(signed, "%s\n\n\n%s\n", method, date)
	if body != "" {
		for _, header := range [][2]string{{encryptionHeader, "aws:kms"}, {encryptionHeader + "-aws-kms-key-id", g.KeyName}} {
			request.Header.Set(header[0], header[1])
			fmt.Fprintf(signed, "%s:%s\n", header[0], header[1])
		}
	}
	fmt.Fprint(signed, path)
	request.Header.Set("Date", date)
	request.Header.Set("Authorization", "AWS "+s3User+":"+base64.StdEncoding.EncodeToString(signed.Sum(nil)))
	response := must((&http.Client{Timeout: 5 * time.Minute}).Do(request))
	defer response.Body.Close()
	return response, string(must(io.ReadAll(response.Body)))
}

// put stores an object, whose content is its path many times.
func (g *gateway) put() (path string, open func()) {
	path = "/bucket/" + rand.Text()
	content := strings.Repeat(path, 300)
	response, text := g.send("PUT", path, content)
	check.Equal(http.StatusOK, response.StatusCode, text)
	return path, func() {
		response, text := g.send("GET", path, "")
		check.Equal([]string{"aws:kms", content}, []string{response.Header.Get(encryptionHeader), text})
	}
}

func (g *gateway) use() func() {
	_, open := g.put()
	return open
}

// needsRootKey checks that no object comes out while the adapter's root key is disabled.
func (g *gateway) needsRootKey() {
	path, open := g.put()
	keys := g.cluster.KeyProtectClient(calledNode)
	check.NoError(keys.DisableKey(g.t.Context(), g.RootKeyID))
	response, text := g.send("GET", path, "")
	check.NoError(keys.EnableKey(g.t.Context(), g.RootKeyID))
	check.GreaterOrEqual(response.StatusCode, http.StatusBadRequest)
	check.NotContains(text, path)
	open()
}
