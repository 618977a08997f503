package outbound

import (
	"crypto/x509"
	"errors"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"testing"
	"time"
)

// The test calls the dialer's check itself, so it connects to none of the addresses.
func TestForbiddenAddressesAreRejectedByDefault(t *testing.T) {
	const refusal = ForbiddenError("a bucket")
	check := Config{Forbidden: refusal}.dialer().Control
	for _, host := range []string{
		"169.254.169.254", "[::ffff:169.254.169.254]", "[64:ff9b::a9fe:a9fe]", "[fe80::1%eth0]", "[fd00:ec2::254%eth0]", "[fd20:ce::254]",
		"100.100.100.200", "[::ffff:100.100.100.200]", "168.63.129.16", "192.0.0.192", "0.0.0.0", "[::]", "224.0.0.1", "[ff02::1]", "unresolved",
	} {
		if err := check("tcp", host+":443", nil); !errors.Is(err, refusal) {
			t.Errorf("%s: %v", host, err)
		}
	}
	for _, host := range []string{"127.0.0.1", "[::1]", "10.0.0.1", "100.100.100.201", "[2001:db8::1]", "[64:ff9b::c000:201]"} {
		if err := check("tcp", host+":443", nil); err != nil {
			t.Errorf("%s: %v", host, err)
		}
	}
	if (Config{}).dialer().Control == nil || (Config{AnyAddress: true}).dialer().Control != nil {
		t.Error("AnyAddress does not decide whether addresses are checked")
	}
}

func TestAClientDoesOnlyWhatItsConfigNames(t *testing.T) {
	routes := http.NewServeMux()
	routes.Handle("/old", http.RedirectHandler("/new", http.StatusFound))
	server := httptest.NewUnstartedServer(routes)
	server.EnableHTTP2, server.Config.ErrorLog = true, log.New(io.Discard, "", 0)
	server.StartTLS()
	defer server.Close()
	trust := Trust(x509.NewCertPool())
	trust.RootCAs.AddCert(server.Certificate())
	for _, c := range []struct {
		config Config
		want   string
	}{
		{Config{}, "no answer"},
		{Config{TLS: trust, HTTP2: true}, "HTTP/2.0 302 Found"},
		{Config{TLS: trust}, "HTTP/1.1 302 Found"},
		{Config{TLS: trust, FollowRedirects: true}, "HTTP/1.1 404 Not Found"},
	} {
		got := "no answer"
		answer, err := NewClient(c.config).Get(server.URL + "/old")
		if err == nil {
			got = answer.Proto + " " + answer.Status
			answer.Body.Close()
		}
		if got != c.want {
			t.Errorf("got %s (%v), not %s", got, err, c.want)
		}
	}
}

func TestTheRuleDecidesOnTheProxy(t *testing.T) {
	if NewTransport(Config{}).(*http.Transport).Proxy != nil {
		t.Error("the zero Config uses the proxy")
	}
	if NewTransport(Config{Proxy: ProxyOnly()}).(*http.Transport).Proxy == nil {
		t.Error("ProxyOnly uses no proxy")
	}
	if both := NewTransport(Config{Proxy: ProxyFirst(time.Second)}).(*proxyFirst); both.viaProxy.Proxy == nil || both.direct.Proxy != nil {
		t.Error("ProxyFirst lacks one of its two ways")
	}
}
