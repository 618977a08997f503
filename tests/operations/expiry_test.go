package operations_test

import (
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"tumbler/api/client"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/harness"
)

// TestCertificatesExpire lets the certificates of a whole cluster expire, and renews them.
func TestCertificatesExpire(t *testing.T) {
	level.CI(t)
	t.Parallel()
	var posted sync.Map // the texts of the notifications that a webhook got
	receiver := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var event struct{ Data client.Notification }
		if body, err := io.ReadAll(r.Body); err == nil && json.Unmarshal(body, &event) == nil {
			posted.Store(event.Data.Kind, event.Data.Text)
		}
	}))
	defer receiver.Close()
	secret := filepath.Join(t.TempDir(), "secret")
	mustWrite(t, secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n")
	c := harness.NewCluster(t, 1, 1, harness.Configuration(fmt.Sprintf("webhooks: [{url: %q, secret_file: %q}]", receiver.URL, secret)))
	keys, day := c.MustCreateKeys(3), 24*time.Hour
	const ca, node1, node2, operator = "ca", "node-1", "node-2", "client-admin"
	check := []string{"node", "run", "--check", "--config", c.Node(2).Path("node.yaml")}

	c.Sub("Check", func(t *testing.T) {
		for _, tc := range []struct {
			name, says string
			change     func(*x509.Certificate)
		}{
			{node2, "the certificate expired at", endsIn(-time.Minute)},
			{ca, "the certificate of the CA expired at", endsIn(-time.Minute)},
			{node2, "is not valid before", func(x *x509.Certificate) { x.NotBefore = time.Now().Add(time.Hour) }},
			{node2, "not for both servers and clients", func(x *x509.Certificate) { x.ExtKeyUsage = x.ExtKeyUsage[:1] }},
			{node2, "belongs to node 7", func(x *x509.Certificate) { x.URIs[0].Path = "/7" }},
			{node2, "clients cannot connect to", func(x *x509.Certificate) { x.DNSNames, x.IPAddresses = nil, nil }},
			{ca, "not signed by tls.ca", func(x *x509.Certificate) { x.RawSubject, x.Subject.CommonName = nil, "another CA" }},
		} {
			copied := filepath.Join(t.TempDir(), "changed.pem") // the running nodes do not see it
			mustWrite(t, copied, reissued(t, c, tc.name, tc.change))
			c.ReplaceFile("node-2/check.yaml", strings.Replace(c.ReadFile("node-2/node.yaml"), "../pki/"+tc.name+".pem", copied, 1))
			mustFail(t, c, tc.says, "node", "run", "--check", "--config", c.Node(2).Path("check.yaml"))
		}
	})
	c.Sub("Operator", func(t *testing.T) {
		file := filepath.Join(t.TempDir(), "operator.pem")
		for left, warns := range map[time.Duration]bool{8 * day: false, 6 * day: true} {
			mustWrite(t, file, reissued(t, c, operator, func(x *x509.Certificate) { x.NotBefore, x.NotAfter = time.Now().Add(left-30*day), time.Now().Add(left) }))
			if out := c.MustRun("cluster", "members", "--cert", file); strings.Contains(out, "your certificate") != warns {
				t.Errorf("%v before the operator's certificate expires, a warning is expected: %v\n%s", left, warns, out)
			}
		}
		mustWrite(t, file, reissued(t, c, operator, endsIn(-time.Minute)))
		mustFail(t, c, file+" expired at", "cluster", "members", "--cert", file)
	})
	c.Sub("Announced", func(t *testing.T) {
		c.ReplaceFile("pki/node-1.pem", reissued(t, c, node1, endsIn(31*day)))
		c.ReplaceFile("pki/node-2.pem", reissued(t, c, node2, endsIn(29*day)))
		c.ReplaceFile("pki/ca.pem", reissued(t, c, ca, endsIn(28*day)))
		c.Hangup(1, 2)
		c.WaitFor("the announcements", func() (bool, string) {
			status, err := c.Admin(1).Status(t.Context())
			warnings, log := strings.Join(status.Warnings, "\n"), c.Node(2).Log(t)
			_, nodePosted := posted.Load("certificate-expiring")
			_, caPosted := posted.Load("ca-expiring")
			return nodePosted && caPosted && strings.Count(warnings, "of the CA expires") == 1 && strings.Contains(warnings, "of node 2 expires") &&
				strings.Contains(log, "of node 2 expires") && status.Certificates[0].Expires.Before(time.Now().Add(32*day)), fmt.Sprint(warnings, err)
		})
		status, err := c.Admin(2).Status(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		own := status.Certificates[1]
		for name, at := range map[string]time.Time{"node": own.Expires, "ca": own.CAExpires} {
			if want := fmt.Sprintf("tumbler_certificate_expiry_timestamp_seconds{certificate=%q} %v", name, float64(at.Unix())); !strings.Contains(c.Metrics(2), want) {
				t.Errorf("the metrics lack %q", want)
			}
		}
		if out := c.MustRun(check...); !strings.Contains(out, "of node 2 expires") {
			t.Errorf("the check of the configuration should warn:\n%s", out)
		}
	})
	c.Sub("AllExpire", func(t *testing.T) {
		c.TransferLeadership(2)
		good, soon := map[string]string{}, endsIn(4*time.Second)
		for _, name := range []string{node1, node2} {
			good[name] = reissued(t, c, name, endsIn(90*day))
			c.ReplaceFile("pki/"+name+".pem", reissued(t, c, name, soon))
		}
		c.Hangup(1, 2)
		c.WaitFor("both nodes to be not ready", func() (bool, string) { return !c.Ready(1) && !c.Ready(2), "one is" })
		mustFail(t, c, "tumbler pki renew", "cluster", "members")
		c.Kill(2) // so that the nodes need new connections
		c.StartWithoutWaiting(2)
		c.MustExitWithMessage(2, "the certificate expired at")
		for name, text := range good {
			c.ReplaceFile("pki/"+name+".pem", text)
		}
		c.Start(2)
		c.WaitReady() // node 1 was not restarted
		keys.MustUnwrapAll()

		all, err := c.Admin().Notifications(t.Context(), client.NotificationFilter{})
		seen := map[string]int{}
		for _, n := range all.Notifications {
			if strings.HasSuffix(n.Kind, "-expiring") {
				seen[n.Text]++
			}
		}
		for text, count := range seen {
			if count > 1 {
				t.Errorf("%d notifications say: %s", count, text)
			}
		}
		if err != nil || len(seen) < 2 {
			t.Errorf("the notifications about certificates are %v, %v", seen, err)
		}
	})
}

func endsIn(d time.Duration) func(*x509.Certificate) {
	return func(x *x509.Certificate) { x.NotAfter = time.Now().Add(d) }
}

// reissued returns a changed copy of the certificate pki/NAME.pem, for the same key, signed by the
// cluster's CA.
func reissued(t *testing.T, c *harness.Cluster, name string, change func(*x509.Certificate)) string {
	t.Helper()
	load := func(name string) tls.Certificate {
		pair, err := tls.LoadX509KeyPair(c.Path("pki/"+name+".pem"), c.Path("pki/"+name+".key"))
		if err != nil {
			t.Fatal(err)
		}
		return pair
	}
	ca, x := load("ca"), load(name).Leaf
	change(x)
	der, err := x509.CreateCertificate(rand.Reader, x, ca.Leaf, x.PublicKey, ca.PrivateKey)
	if err != nil {
		t.Fatal(err)
	}
	return string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}
