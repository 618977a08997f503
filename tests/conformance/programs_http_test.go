package conformance_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// tokenForm is how every program asks for a token. The secret of the API key follows.
const tokenForm = "grant_type=urn%3Aibm%3Aparams%3Aoauth%3Agrant-type%3Aapikey&apikey="

// plainCaller sends the requests of a program that does not use the published Go client. Like these
// programs, it repeats nothing.
type plainCaller struct {
	*env
	transport http.RoundTripper
	headers   map[string]string // of every request
}

// jsonAnswer is the body of an answer.
type jsonAnswer struct {
	*env
	body any
}

// send sends a request with further headers, each a name and a value. It ends the check unless the
// answer has the status.
func (c plainCaller) send(status int, method, url, body string, headers ...string) jsonAnswer {
	c.Helper()
	request, err := http.NewRequestWithContext(c.ctx, method, url, strings.NewReader(body))
	c.ok(err)
	for name, value := range c.headers {
		request.Header.Set(name, value)
	}
	for pair := range slices.Chunk(headers, 2) {
		request.Header.Set(pair[0], pair[1])
	}
	response, err := c.transport.RoundTrip(request)
	c.ok(err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	c.ok(err)
	if response.StatusCode != status {
		c.Fatalf("%s %s: status %d, not %d: %s", method, url, response.StatusCode, status, text)
	}
	answer := jsonAnswer{env: c.env}
	if len(text) > 0 {
		c.ok(json.Unmarshal(text, &answer.body))
	}
	return answer
}

// token sends a form that asks for a token.
func (c plainCaller) token(url, form string, headers ...string) jsonAnswer {
	c.Helper()
	return c.send(http.StatusOK, "POST", url, form, append(headers, "Content-Type", "application/x-www-form-urlencoded", "Accept", "application/json")...)
}

// at returns the value at a path such as resources.0.id as text. It ends the check if there is
// none.
func (a jsonAnswer) at(path string) string {
	a.Helper()
	value := a.body
	for step := range strings.SplitSeq(path, ".") {
		list, _ := value.([]any)
		object, _ := value.(map[string]any)
		value = object[step]
		if i, err := strconv.Atoi(step); err == nil && i < len(list) {
			value = list[i]
		}
	}
	if value == nil {
		a.Fatalf("the answer has no %s: %v", path, a.body)
	}
	return fmt.Sprint(value)
}

// has checks the value at a path.
func (a jsonAnswer) has(path string, want any) jsonAnswer {
	a.Helper()
	if got := a.at(path); got != fmt.Sprint(want) {
		a.Errorf("%s is %s, not %v", path, got, want)
	}
	return a
}

// fixedNamesOnce makes only the first check renew the certificates.
var fixedNamesOnce sync.Once

// withFixedNames follows the section "Fixed host names" of docs/use/programs/README.md. Its caller
// reaches the node of the check at port 443 of the names there.
func (e *env) withFixedNames() plainCaller {
	e.Helper()
	p := e.readPage("README.md")
	fixedNamesOnce.Do(func() { p.shell(p.block("sh")) })
	names, node := strings.Fields(p.block("hosts"))[1:], e.cluster.Node(e.node).Address()
	trust := &tls.Config{RootCAs: http.DefaultTransport.(*http.Transport).TLSClientConfig.RootCAs}
	for _, name := range names {
		e.waitFor("a certificate for "+name, func() bool {
			conn, err := tls.Dial("tcp", node, &tls.Config{RootCAs: trust.RootCAs, ServerName: name})
			return err == nil && conn.Close() == nil
		})
	}
	transport := &http.Transport{TLSClientConfig: trust, ForceAttemptHTTP2: true, DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		if !slices.Contains(names, strings.TrimSuffix(address, ":443")) {
			return nil, fmt.Errorf("README.md does not give %s to the cluster", address)
		}
		return new(net.Dialer).DialContext(ctx, network, node)
	}}
	e.Cleanup(transport.CloseIdleConnections)
	return plainCaller{env: e, transport: transport}
}
