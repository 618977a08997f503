//go:build cgo

package orchestrator_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os/exec"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/tests/harness"
)

// relay passes the calls of the nodes on to AWS KMS. It can withhold the answer to a CreateKey: the
// key then exists, but has no alias, and no node knows its id.
type relay struct {
	*httptest.Server
	withholdNext atomic.Bool
	waiting      chan string // gets the address of the caller that waits for the withheld answer
}

func newRelay(t *testing.T, target string) *relay {
	address, err := url.Parse(target)
	require.NoError(t, err)
	r, proxy := &relay{waiting: make(chan string, 1)}, httputil.NewSingleHostReverseProxy(address)
	proxy.ErrorHandler = func(w http.ResponseWriter, _ *http.Request, _ error) { w.WriteHeader(http.StatusBadGateway) }
	proxy.ModifyResponse = func(answer *http.Response) error {
		if call := answer.Request; strings.HasSuffix(call.Header.Get("X-Amz-Target"), ".CreateKey") && r.withholdNext.Swap(false) {
			r.waiting <- call.RemoteAddr
			<-call.Context().Done()
		}
		return nil
	}
	r.Server = httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, call *http.Request) {
		_ = http.NewResponseController(w).EnableFullDuplex() // or the server may close the call's body while the proxy still reads it
		proxy.ServeHTTP(w, call)
	}))
	t.Cleanup(r.Close)
	return r
}

// waitingNode returns the node whose answer is withheld, when there is one.
func (r *relay) waitingNode(t *testing.T, c *harness.Cluster) uint32 {
	c.WaitFor("a node to create a key in AWS", func() (bool, string) { return len(r.waiting) > 0, "none has" })
	sockets, err := exec.CommandContext(t.Context(), "ss", "--no-header", "--tcp", "--numeric", "--processes", "src", <-r.waiting).Output()
	require.NoError(t, err)
	for _, n := range c.Nodes {
		if strings.Contains(string(sockets), fmt.Sprintf("pid=%d,", n.PID())) {
			return n.Number
		}
	}
	t.Fatalf("no node has the connection: %s", sockets)
	return 0
}
